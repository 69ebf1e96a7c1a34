package auth

import (
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"

	"kv/go-client/auth/accounts"
	. "kv/go-client/harness"
)

const (
	userEmpty    = "etcdserver: user name is empty"
	badToken     = "etcdserver: invalid auth token"
	denied       = "etcdserver: permission denied"
	oldRevision  = "etcdserver: revision of auth store is old"
	loginFailed  = "etcdserver: authentication failed, invalid user ID or password"
	userNotFound = "etcdserver: user name not found"
	roleNotFound = "etcdserver: role name not found"
	badMgmt      = "etcdserver: invalid auth management"
)

func TestEnableWantsAUserRootWithTheRoleRoot(t *testing.T) {
	t.Parallel()
	client := Start(t, Options{Flags: accounts.Cheap}).Client(t)
	ctx := Context(t)
	_, err := client.AuthEnable(ctx)
	WantError(t, err, codes.FailedPrecondition, "etcdserver: root user does not exist")
	Must(client.UserAdd(ctx, "root", "x"))(t)
	_, err = client.AuthEnable(ctx)
	WantError(t, err, codes.FailedPrecondition, "etcdserver: root user does not have root role")
	Must(client.RoleAdd(ctx, "other"))(t)
	Must(client.UserGrantRole(ctx, "root", "other"))(t)
	_, err = client.AuthEnable(ctx)
	WantError(t, err, codes.FailedPrecondition, "etcdserver: root user does not have root role")
	Must(client.UserGrantRole(ctx, "root", "root"))(t) // the role itself need not exist
	Must(client.AuthEnable(ctx))(t)

	status := Must(client.AuthStatus(ctx))(t)
	Equal(t, "enabled", status.Enabled, true)
	_, err = client.Get(ctx, "k")
	WantError(t, err, codes.InvalidArgument, userEmpty)
}

func TestDisableOpensTheServerAndForgetsTokens(t *testing.T) {
	t.Parallel()
	c, root := accounts.Secured(t)
	m := c.Members[0]
	conn, anonymous := m.Conn(t), c.Client(t)
	token := accounts.Token(t, conn, "root")
	if err := accounts.Get(accounts.With(t, "token", token), conn, "k"); err != nil {
		t.Fatal(err)
	}
	before := Must(anonymous.AuthStatus(Context(t)))(t).AuthRevision
	Must(root.AuthDisable(Context(t)))(t)
	Must(anonymous.Put(Context(t), "k", "v"))(t)

	status := Must(anonymous.AuthStatus(Context(t)))(t)
	Equal(t, "enabled", status.Enabled, false)
	Equal(t, "auth revision", status.AuthRevision, before+1)
	Must(anonymous.AuthDisable(Context(t)))(t)
	Equal(t, "auth revision after disabling twice", Must(anonymous.AuthStatus(Context(t)))(t).AuthRevision, before+1)

	if err := accounts.Get(accounts.With(t, "token", "anything"), conn, "k"); err != nil {
		t.Errorf("a bad token matters while auth is off: %v", err)
	}
	_, err := pb.NewAuthClient(conn).Authenticate(Context(t), &pb.AuthenticateRequest{Name: "root", Password: accounts.Password})
	WantError(t, err, codes.FailedPrecondition, "etcdserver: authentication is not enabled")

	Must(anonymous.AuthEnable(Context(t)))(t)
	WantError(t, accounts.Get(accounts.With(t, "token", token), conn, "k"), codes.Unauthenticated, badToken)
	Equal(t, "auth revision after enabling", Must(anonymous.AuthStatus(Context(t)))(t).AuthRevision, before+1)
}

func TestAuthRevisionCountsChangesOnly(t *testing.T) {
	t.Parallel()
	client := Start(t, Options{Flags: accounts.Cheap}).Client(t)
	ctx := Context(t)
	Equal(t, "first auth revision", Must(client.AuthStatus(ctx))(t).AuthRevision, 1)
	steps := []struct {
		name string
		adds uint64
		do   func() error
	}{
		{"add a user", 1, func() error { _, err := client.UserAdd(ctx, "u", "p"); return err }},
		{"add it again", 0, func() error { _, err := client.UserAdd(ctx, "u", "p"); return err }},
		{"add a role", 1, func() error { _, err := client.RoleAdd(ctx, "r"); return err }},
		{"add it again", 0, func() error { _, err := client.RoleAdd(ctx, "r"); return err }},
		{"grant a role", 1, func() error { _, err := client.UserGrantRole(ctx, "u", "r"); return err }},
		{"grant it again", 0, func() error { _, err := client.UserGrantRole(ctx, "u", "r"); return err }},
		{"grant a permission", 1, func() error { _, err := client.RoleGrantPermission(ctx, "r", "a", "b", accounts.Read); return err }},
		{"grant it again", 1, func() error { _, err := client.RoleGrantPermission(ctx, "r", "a", "b", accounts.Read); return err }},
		{"revoke an unknown permission", 0, func() error { _, err := client.RoleRevokePermission(ctx, "r", "a", "c"); return err }},
		{"revoke a permission", 1, func() error { _, err := client.RoleRevokePermission(ctx, "r", "a", "b"); return err }},
		{"read", 0, func() error { _, err := client.UserGet(ctx, "u"); return err }},
		{"change a password", 1, func() error { _, err := client.UserChangePassword(ctx, "u", "q"); return err }},
		{"change it to the same", 1, func() error { _, err := client.UserChangePassword(ctx, "u", "q"); return err }},
		{"revoke a role", 1, func() error { _, err := client.UserRevokeRole(ctx, "u", "r"); return err }},
		{"revoke it again", 0, func() error { _, err := client.UserRevokeRole(ctx, "u", "r"); return err }},
		{"delete a role", 1, func() error { _, err := client.RoleDelete(ctx, "r"); return err }},
		{"delete a user", 1, func() error { _, err := client.UserDelete(ctx, "u"); return err }},
		{"delete it again", 0, func() error { _, err := client.UserDelete(ctx, "u"); return err }},
		{"write a key", 0, func() error { _, err := client.Put(ctx, "k", "v"); return err }},
	}
	for _, step := range steps {
		before := Must(client.AuthStatus(ctx))(t).AuthRevision
		err := step.do()
		if step.adds > 0 && err != nil {
			t.Errorf("%s: %v", step.name, err)
		}
		Equal(t, step.name+": auth revision", Must(client.AuthStatus(ctx))(t).AuthRevision, before+step.adds)
	}
	Equal(t, "store revision after all that", Must(client.AuthStatus(ctx))(t).Header.Revision, 2)
}

func TestRootCannotBeTakenAwayWhileAuthIsOn(t *testing.T) {
	t.Parallel()
	_, root := accounts.Secured(t)
	ctx := Context(t)
	_, err := root.UserDelete(ctx, "root")
	WantError(t, err, codes.InvalidArgument, badMgmt)
	_, err = root.UserRevokeRole(ctx, "root", "root")
	WantError(t, err, codes.InvalidArgument, badMgmt)
	_, err = root.RoleDelete(ctx, "root")
	WantError(t, err, codes.InvalidArgument, badMgmt)

	Must(root.AuthDisable(ctx))(t)
	Must(root.UserRevokeRole(ctx, "root", "root"))(t)
	_, err = root.AuthEnable(ctx)
	WantError(t, err, codes.FailedPrecondition, "etcdserver: root user does not have root role")
	Must(root.RoleDelete(ctx, "root"))(t)
	Must(root.UserDelete(ctx, "root"))(t)
	_, err = root.AuthEnable(ctx)
	WantError(t, err, codes.FailedPrecondition, "etcdserver: root user does not exist")
}

func TestAuthSurvivesARestart(t *testing.T) {
	t.Parallel()
	c, root := accounts.Secured(t)
	m := c.Members[0]
	accounts.AddUser(t, root, "u", accounts.May("a", "b"))
	user := c.Client(t, accounts.As("u"))
	Must(user.Put(Context(t), "a1", "v"))(t)
	conn := m.Conn(t)
	token := accounts.Token(t, conn, "u")
	before := Must(root.AuthStatus(Context(t)))(t).AuthRevision

	m.Restart(t)
	status := Must(c.Client(t).AuthStatus(Context(t)))(t)
	Equal(t, "enabled", status.Enabled, true)
	Equal(t, "auth revision", status.AuthRevision, before)
	WantError(t, accounts.Get(accounts.With(t, "token", token), conn, "a1"), codes.Unauthenticated, badToken)

	// The official client logs in again by itself.
	var answer *clientv3.GetResponse
	Eventually(t, waitLong, "the client works again", func() (ok bool) {
		var err error
		answer, err = user.Get(Context(t), "a1")
		return err == nil
	})
	Equal(t, "value", string(answer.Kvs[0].Value), "v")
	_, err := user.Get(Context(t), "b")
	WantError(t, err, codes.PermissionDenied, denied)
	Equal(t, "roles", Must(root.UserGet(Context(t), "u"))(t).Roles, []string{"u"})
}
