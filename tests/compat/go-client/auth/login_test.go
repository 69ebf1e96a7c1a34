package auth

import (
	"regexp"
	"strings"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"

	"kv/go-client/auth/accounts"
	. "kv/go-client/harness"
)

const waitLong = 30 * time.Second

func TestAuthenticateRefusals(t *testing.T) {
	t.Parallel()
	c, root := accounts.Secured(t)
	ctx := Context(t)
	Must(root.UserAddWithOptions(ctx, "certonly", "", &clientv3.UserAddOptions{NoPassword: true}))(t)
	Must(root.UserAdd(ctx, "blank", ""))(t)
	long := strings.Repeat("p", 72)
	Must(root.UserAdd(ctx, "long", long))(t)
	noPassword := "auth: authentication failed, password was given for no password user"
	auth := pb.NewAuthClient(c.Members[0].Conn(t))
	for _, try := range []struct {
		name, user, password string
		code                 codes.Code
		message              string
	}{
		{"right", "root", accounts.Password, codes.OK, ""},
		{"wrong password", "root", "wrong", codes.InvalidArgument, loginFailed},
		{"no password", "root", "", codes.InvalidArgument, loginFailed},
		{"longer password", "root", accounts.Password + "x", codes.InvalidArgument, loginFailed},
		{"unknown user", "nosuch", accounts.Password, codes.InvalidArgument, loginFailed},
		{"empty user", "", accounts.Password, codes.InvalidArgument, loginFailed},
		{"name in other case", "Root", accounts.Password, codes.InvalidArgument, loginFailed},
		{"user without password", "certonly", "x", codes.Unknown, noPassword},
		{"user without password, none given", "certonly", "", codes.Unknown, noPassword},
		{"user whose password is empty", "blank", "", codes.OK, ""},
		{"user whose password is empty, some given", "blank", "x", codes.InvalidArgument, loginFailed},
		{"72 bytes", "long", long, codes.OK, ""},
		{"71 bytes", "long", long[1:], codes.InvalidArgument, loginFailed},
	} {
		answer, err := auth.Authenticate(ctx, &pb.AuthenticateRequest{Name: try.user, Password: try.password})
		t.Log(try.name)
		WantError(t, err, try.code, try.message)
		if (err == nil) != (answer.GetToken() != "") {
			t.Errorf("%s: token is %q", try.name, answer.GetToken())
		}
	}
}

func TestClientWithWrongPasswordIsRefused(t *testing.T) {
	t.Parallel()
	c, _ := accounts.Secured(t)
	_, err := clientv3.New(clientv3.Config{Endpoints: c.Endpoints(), Username: "root", Password: "no", DialTimeout: 20 * time.Second})
	WantError(t, err, codes.InvalidArgument, loginFailed)
}

func TestSimpleTokenHasSixteenLettersAndAnIndex(t *testing.T) {
	t.Parallel()
	c, _ := accounts.Secured(t)
	conn := c.Members[0].Conn(t)
	shape := regexp.MustCompile(`^[a-zA-Z]{16}\.[0-9]+$`)
	first, second := accounts.Token(t, conn, "root"), accounts.Token(t, conn, "root")
	if !shape.MatchString(first) || first == second {
		t.Errorf("tokens are %q and %q", first, second)
	}
	for _, token := range []string{first, second} {
		if err := accounts.Get(accounts.With(t, "token", token), conn, "k"); err != nil {
			t.Errorf("token %q of two: %v", token, err)
		}
	}
}

func TestWhereTheTokenMayStand(t *testing.T) {
	t.Parallel()
	c, _ := accounts.Secured(t)
	conn := c.Members[0].Conn(t)
	good := accounts.Token(t, conn, "root")
	prefix, index, _ := strings.Cut(good, ".")
	for _, try := range []struct {
		name    string
		pairs   []string
		code    codes.Code
		message string
	}{
		{"token", []string{"token", good}, codes.OK, ""},
		{"token with Bearer", []string{"token", "Bearer " + good}, codes.OK, ""},
		{"authorization", []string{"authorization", good}, codes.OK, ""},
		{"authorization with Bearer", []string{"authorization", "Bearer " + good}, codes.OK, ""},
		{"bearer in lower case", []string{"authorization", "bearer " + good}, codes.Unauthenticated, badToken},
		{"token wins over authorization", []string{"token", good, "authorization", "bad"}, codes.OK, ""},
		{"bad token hides authorization", []string{"token", "bad", "authorization", good}, codes.Unauthenticated, badToken},
		{"first of two", []string{"token", good, "token", "bad"}, codes.OK, ""},
		{"second of two", []string{"token", "bad", "token", good}, codes.Unauthenticated, badToken},
		{"empty", []string{"token", ""}, codes.Unauthenticated, badToken},
		{"none", nil, codes.InvalidArgument, userEmpty},
		{"other case", []string{"token", strings.ToLower(prefix) + "x." + index}, codes.Unauthenticated, badToken},
		{"other index", []string{"token", prefix + ".0"}, codes.Unauthenticated, badToken},
		{"index that is no number", []string{"token", prefix + ".x"}, codes.Unauthenticated, badToken},
		{"no index", []string{"token", prefix}, codes.Unauthenticated, badToken},
		{"three parts", []string{"token", good + ".1"}, codes.Unauthenticated, badToken},
	} {
		t.Log(try.name)
		WantError(t, accounts.Get(accounts.With(t, try.pairs...), conn, "k"), try.code, try.message)
	}
}

func TestWhatEndsASimpleToken(t *testing.T) {
	t.Parallel()
	c, root := accounts.Secured(t)
	conn, ctx := c.Members[0].Conn(t), Context(t)
	for _, user := range []string{"changed", "deleted", "other"} {
		accounts.AddUser(t, root, user, accounts.MayRead("k", ""))
	}
	read := func(token string) error { return accounts.Get(accounts.With(t, "token", token), conn, "k") }

	t.Run("password change of that user only", func(t *testing.T) {
		changed, other := accounts.Token(t, conn, "changed"), accounts.Token(t, conn, "other")
		Must(root.UserChangePassword(ctx, "changed", "new"))(t)
		WantError(t, read(changed), codes.Unauthenticated, badToken)
		WantError(t, read(other), codes.OK, "")
	})
	t.Run("deletion, also when the name comes back", func(t *testing.T) {
		deleted := accounts.Token(t, conn, "deleted")
		Must(root.UserDelete(ctx, "deleted"))(t)
		WantError(t, read(deleted), codes.Unauthenticated, badToken)
		Must(root.UserAdd(ctx, "deleted", accounts.Password))(t)
		WantError(t, read(deleted), codes.Unauthenticated, badToken)
	})
	t.Run("not a change of roles, which works at once", func(t *testing.T) {
		token := accounts.Token(t, conn, "other")
		Must(root.UserRevokeRole(ctx, "other", "other"))(t)
		WantError(t, read(token), codes.PermissionDenied, denied)
		Must(root.UserGrantRole(ctx, "other", "root"))(t)
		WantError(t, read(token), codes.OK, "")
		Must(root.UserRevokeRole(ctx, "other", "root"))(t)
		Must(root.UserGrantRole(ctx, "other", "other"))(t)
		WantError(t, read(token), codes.OK, "")
		Must(root.RoleRevokePermission(ctx, "other", "k", ""))(t)
		WantError(t, read(token), codes.PermissionDenied, denied)
		Must(root.RoleDelete(ctx, "other"))(t)
		WantError(t, read(token), codes.PermissionDenied, denied)
	})
}

func TestSimpleTokenLivesAsLongAsItIsUsed(t *testing.T) {
	t.Parallel()
	c, _ := accounts.Secured(t, Options{Flags: []string{"--auth-token-ttl", "4"}})
	conn := c.Members[0].Conn(t)
	used, idle := accounts.Token(t, conn, "root"), accounts.Token(t, conn, "root")
	begun := time.Now()
	for time.Since(begun) < 8*time.Second {
		if err := accounts.Get(accounts.With(t, "token", used), conn, "k"); err != nil {
			t.Fatalf("a token in use ended after %v: %v", time.Since(begun), err)
		}
		time.Sleep(200 * time.Millisecond)
	}
	WantError(t, accounts.Get(accounts.With(t, "token", idle), conn, "k"), codes.Unauthenticated, badToken)
}

func TestOfficialClientFetchesANewTokenWhenItsOwnEnds(t *testing.T) {
	t.Parallel()
	c, root := accounts.Secured(t, Options{Flags: []string{"--auth-token-ttl", "2"}})
	accounts.AddUser(t, root, "u", accounts.May("k", ""))
	user := c.Client(t, accounts.As("u"))
	Must(user.Put(Context(t), "k", "1"))(t)
	time.Sleep(4 * time.Second)
	Must(user.Put(Context(t), "k", "2"))(t)
	events := user.Watch(Context(t), "k")
	Must(user.Put(Context(t), "k", "3"))(t)
	if answer := <-events; answer.Err() != nil || len(answer.Events) != 1 {
		t.Errorf("watch of a client with a new token: %+v", answer)
	}
}

func TestPasswordChangeDecidesTheNextLogin(t *testing.T) {
	t.Parallel()
	c, root := accounts.Secured(t)
	ctx := Context(t)
	auth := pb.NewAuthClient(c.Members[0].Conn(t))
	login := func(password string) error {
		_, err := auth.Authenticate(ctx, &pb.AuthenticateRequest{Name: "u", Password: password})
		return err
	}
	Must(root.UserAdd(ctx, "u", "one"))(t)
	Must(root.UserChangePassword(ctx, "u", "two"))(t)
	WantError(t, login("one"), codes.InvalidArgument, loginFailed)
	WantError(t, login("two"), codes.OK, "")
	_, err := root.UserChangePassword(ctx, "nosuch", "x")
	WantError(t, err, codes.FailedPrecondition, userNotFound)
	_, err = root.UserChangePassword(ctx, "u", strings.Repeat("x", 73))
	WantError(t, err, codes.Unknown, "bcrypt: password length exceeds 72 bytes")
	WantError(t, login("two"), codes.OK, "")

	_, err = auth.UserChangePassword(accounts.With(t, "token", accounts.Token(t, c.Members[0].Conn(t), "root")),
		&pb.AuthUserChangePasswordRequest{Name: "u"})
	WantError(t, err, codes.OK, "")
	WantError(t, login("two"), codes.InvalidArgument, loginFailed)

	Must(auth.UserAdd(accounts.With(t, "token", accounts.Token(t, c.Members[0].Conn(t), "root")),
		&pb.AuthUserAddRequest{Name: "none", Password: "ignored", Options: &authpb.UserAddOptions{NoPassword: true}}))(t)
	Must(root.UserChangePassword(ctx, "none", "given"))(t)
	_, err = auth.Authenticate(ctx, &pb.AuthenticateRequest{Name: "none", Password: "given"})
	WantError(t, err, codes.Unknown, "auth: authentication failed, password was given for no password user")
}
