package auth

import (
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"

	"kv/go-client/auth/accounts"
	"kv/go-client/auth/signing"
	. "kv/go-client/harness"
)

func TestRevocationHoldsOnEveryMemberAtOnce(t *testing.T) {
	t.Parallel()
	c, root := accounts.Secured(t, Options{Members: 3})
	ctx := Context(t, waitLong)
	accounts.AddUser(t, root, "u", accounts.May("k", ""))
	var clients []*clientv3.Client
	for _, m := range c.Members {
		clients = append(clients, m.Client(t, accounts.As("u")))
	}
	for round := range 5 {
		for i, client := range clients {
			if _, err := client.Put(ctx, "k", "v"); err != nil {
				t.Fatalf("round %d, member %d, granted: %v", round, i, err)
			}
		}
		Must(root.RoleRevokePermission(ctx, "u", "k", ""))(t)
		for _, client := range clients {
			_, err := client.Get(ctx, "k")
			WantError(t, err, codes.PermissionDenied, denied)
			_, err = client.Put(ctx, "k", "v")
			WantError(t, err, codes.PermissionDenied, denied)
		}
		Must(root.RoleGrantPermission(ctx, "u", "k", "", accounts.ReadWrite))(t)
	}
	for _, client := range clients {
		status := Must(client.AuthStatus(ctx))(t)
		Equal(t, "auth revision of every member", status.AuthRevision, Must(clients[0].AuthStatus(ctx))(t).AuthRevision)
		Equal(t, "enabled", status.Enabled, true)
	}
}

func TestTokenOfOneMemberIsGoodOnAll(t *testing.T) {
	t.Parallel()
	for name, options := range map[string]Options{
		"simple": {Members: 3},
		"jwt":    {Members: 3, Flags: []string{"--auth-token", signing.New(t, "ES256").Flag()}},
	} {
		t.Run(name, func(t *testing.T) {
			c, root := accounts.Secured(t, options)
			accounts.AddUser(t, root, "u", accounts.MayRead("k", ""))
			for i, from := range c.Members {
				token := accounts.Token(t, from.Conn(t), "u")
				for j, to := range c.Members {
					conn := to.Conn(t)
					if err := accounts.Get(accounts.With(t, "token", token), conn, "k"); err != nil {
						t.Errorf("token of member %d on member %d: %v", i, j, err)
					}
					_, err := pb.NewKVClient(conn).Put(accounts.With(t, "token", token), &pb.PutRequest{Key: []byte("k")})
					WantError(t, err, codes.PermissionDenied, denied)
				}
			}
		})
	}
}
