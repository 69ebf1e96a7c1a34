package auth

import (
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"

	"kv/go-client/auth/accounts"
	"kv/go-client/auth/signing"
	. "kv/go-client/harness"
)

func jwt(key *signing.Key, more ...string) Options {
	return Options{Flags: []string{"--auth-token", key.Flag(more...)}}
}

func TestJWTCarriesUserRevisionAndExpiry(t *testing.T) {
	t.Parallel()
	for _, method := range []string{"RS256", "PS512", "ES384", "EdDSA", "HS256"} {
		t.Run(method, func(t *testing.T) {
			t.Parallel()
			key := signing.New(t, method)
			c, root := accounts.Secured(t, jwt(key, "ttl=90s"))
			conn := c.Members[0].Conn(t)
			before := time.Now()
			token := accounts.Token(t, conn, "root")
			header, claims := signing.Decode(t, token)
			Equal(t, "method", header["alg"], method)
			Equal(t, "user", claims["username"], "root")
			Equal(t, "revision", claims["revision"], Must(root.AuthStatus(Context(t)))(t).AuthRevision)
			left := time.Unix(int64(claims["exp"].(float64)), 0).Sub(before)
			if left < 85*time.Second || left > 120*time.Second {
				t.Errorf("token expires after %v, want 90 s", left)
			}
			WantError(t, accounts.Get(accounts.With(t, "token", token), conn, "k"), codes.OK, "")
			made := key.Sign(t, signing.Claims("root", claims["revision"]))
			WantError(t, accounts.Get(accounts.With(t, "authorization", "Bearer "+made), conn, "k"), codes.OK, "")
		})
	}
}

func TestJWTRefusals(t *testing.T) {
	t.Parallel()
	key, stranger := signing.New(t, "RS256"), signing.New(t, "RS256")
	c, root := accounts.Secured(t, jwt(key))
	accounts.AddUser(t, root, "u", accounts.MayRead("k", ""))
	conn := c.Members[0].Conn(t)
	now := Must(root.AuthStatus(Context(t)))(t).AuthRevision
	good := key.Sign(t, signing.Claims("u", now))
	parts := strings.Split(good, ".")
	other := strings.Split(key.Sign(t, signing.Claims("root", now)), ".")
	with := func(name string, value any) string {
		claims := signing.Claims("u", now)
		if value == nil {
			delete(claims, name)
		} else {
			claims[name] = value
		}
		return key.Sign(t, claims)
	}
	minute := func(n time.Duration) int64 { return time.Now().Add(n * time.Minute).Unix() }
	for _, try := range []struct {
		name, token string
		code        codes.Code
		message     string
	}{
		{"good", good, codes.OK, ""},
		{"key of a stranger", stranger.Sign(t, signing.Claims("u", now)), codes.Unauthenticated, badToken},
		{"other method in the header", key.SignAs(t, "RS512", signing.Claims("u", now)), codes.Unauthenticated, badToken},
		{"method none", key.SignAs(t, "none", signing.Claims("u", now)), codes.Unauthenticated, badToken},
		{"no signature", parts[0] + "." + parts[1] + ".", codes.Unauthenticated, badToken},
		{"claims of another token", parts[0] + "." + other[1] + "." + parts[2], codes.Unauthenticated, badToken},
		{"two parts", parts[0] + "." + parts[1], codes.Unauthenticated, badToken},
		{"expired", with("exp", minute(-1)), codes.Unauthenticated, badToken},
		{"not valid yet", with("nbf", minute(5)), codes.Unauthenticated, badToken},
		{"no user", with("username", nil), codes.Unauthenticated, badToken},
		{"user is a number", with("username", 5), codes.Unauthenticated, badToken},
		{"no revision", with("revision", nil), codes.Unauthenticated, badToken},
		{"revision is text", with("revision", "7"), codes.Unauthenticated, badToken},
		{"older revision", with("revision", now-1), codes.InvalidArgument, oldRevision},
		{"no revision yet", with("revision", 0), codes.InvalidArgument, userEmpty},
		{"newer revision", with("revision", now+1), codes.InvalidArgument, oldRevision},
		{"no expiry", with("exp", nil), codes.OK, ""},
		{"user that does not exist", with("username", "nosuch"), codes.PermissionDenied, denied},
		{"a simple token", "abcdefghijklmnop.1", codes.Unauthenticated, badToken},
	} {
		t.Log(try.name)
		WantError(t, accounts.Get(accounts.With(t, "token", try.token), conn, "k"), try.code, try.message)
	}
}

func TestJWTIsOldAfterAnyAuthChange(t *testing.T) {
	t.Parallel()
	c, root := accounts.Secured(t, jwt(signing.New(t, "ES256")))
	conn := c.Members[0].Conn(t)
	ctx := Context(t)
	token := accounts.Token(t, conn, "root")
	Must(root.RoleAdd(ctx, "unrelated"))(t)
	old := accounts.With(t, "token", token)
	WantError(t, accounts.Get(old, conn, "k"), codes.InvalidArgument, oldRevision)
	_, err := pb.NewKVClient(conn).Put(old, &pb.PutRequest{Key: []byte("k")})
	WantError(t, err, codes.InvalidArgument, oldRevision)

	// What asks only for the root role does not look at the revision.
	_, err = pb.NewAuthClient(conn).UserList(old, &pb.AuthUserListRequest{})
	WantError(t, err, codes.OK, "")
	_, err = pb.NewMaintenanceClient(conn).HashKV(old, &pb.HashKVRequest{})
	WantError(t, err, codes.OK, "")
	_, err = pb.NewLeaseClient(conn).LeaseGrant(old, &pb.LeaseGrantRequest{TTL: 60})
	WantError(t, err, codes.OK, "")

	// The official client logs in again and goes on.
	Must(root.Put(ctx, "k", "v"))(t)
}

func TestJWTOutlivesARestart(t *testing.T) {
	t.Parallel()
	c, _ := accounts.Secured(t, jwt(signing.New(t, "ES256")))
	conn := c.Members[0].Conn(t)
	token := accounts.Token(t, conn, "root")
	c.Members[0].Restart(t)
	Eventually(t, waitLong, "the connection is back", func() bool {
		return accounts.Get(accounts.With(t, "token", token), conn, "k") == nil
	})
}

func TestJWTExpires(t *testing.T) {
	t.Parallel()
	c, _ := accounts.Secured(t, jwt(signing.New(t, "ES256"), "ttl=4s"))
	conn := c.Members[0].Conn(t)
	token := accounts.Token(t, conn, "root")
	Eventually(t, waitLong, "the token has expired", func() bool {
		code, message := Refusal(accounts.Get(accounts.With(t, "token", token), conn, "k"))
		return code == codes.Unauthenticated && message == badToken
	})
	WantError(t, accounts.Get(accounts.With(t, "token", accounts.Token(t, conn, "root")), conn, "k"), codes.OK, "")
}
