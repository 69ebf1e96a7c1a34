package auth

import (
	"slices"
	"strings"
	"testing"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"

	"kv/go-client/auth/accounts"
	. "kv/go-client/harness"
)

func TestUsersAndRolesRefuseBadRequests(t *testing.T) {
	t.Parallel()
	client := Start(t, Options{Flags: accounts.Cheap}).Client(t)
	ctx := Context(t)
	Must(client.UserAdd(ctx, "u", "p"))(t)
	Must(client.RoleAdd(ctx, "r"))(t)
	Must(client.RoleGrantPermission(ctx, "r", "a", "b", accounts.Read))(t)
	for _, try := range []struct {
		name    string
		code    codes.Code
		message string
		do      func() error
	}{
		{"user without name", codes.InvalidArgument, userEmpty, func() error { _, err := client.UserAdd(ctx, "", "p"); return err }},
		{"user twice", codes.FailedPrecondition, "etcdserver: user name already exists", func() error { _, err := client.UserAdd(ctx, "u", "p"); return err }},
		{"password of 73 bytes", codes.Unknown, "bcrypt: password length exceeds 72 bytes", func() error { _, err := client.UserAdd(ctx, "v", strings.Repeat("p", 73)); return err }},
		{"get unknown user", codes.FailedPrecondition, userNotFound, func() error { _, err := client.UserGet(ctx, "nosuch"); return err }},
		{"delete unknown user", codes.FailedPrecondition, userNotFound, func() error { _, err := client.UserDelete(ctx, "nosuch"); return err }},
		{"grant to unknown user", codes.FailedPrecondition, userNotFound, func() error { _, err := client.UserGrantRole(ctx, "nosuch", "nosuch"); return err }},
		{"grant unknown role", codes.FailedPrecondition, roleNotFound, func() error { _, err := client.UserGrantRole(ctx, "u", "nosuch"); return err }},
		{"revoke from unknown user", codes.FailedPrecondition, userNotFound, func() error { _, err := client.UserRevokeRole(ctx, "nosuch", "r"); return err }},
		{"revoke a role not granted", codes.FailedPrecondition, "etcdserver: role is not granted to the user", func() error { _, err := client.UserRevokeRole(ctx, "u", "r"); return err }},
		{"revoke an unknown role", codes.FailedPrecondition, "etcdserver: role is not granted to the user", func() error { _, err := client.UserRevokeRole(ctx, "u", "nosuch"); return err }},
		{"role without name", codes.InvalidArgument, "etcdserver: role name is empty", func() error { _, err := client.RoleAdd(ctx, ""); return err }},
		{"role twice", codes.FailedPrecondition, "etcdserver: role name already exists", func() error { _, err := client.RoleAdd(ctx, "r"); return err }},
		{"get unknown role", codes.FailedPrecondition, roleNotFound, func() error { _, err := client.RoleGet(ctx, "nosuch"); return err }},
		{"get the role root before it is made", codes.FailedPrecondition, roleNotFound, func() error { _, err := client.RoleGet(ctx, "root"); return err }},
		{"delete unknown role", codes.FailedPrecondition, roleNotFound, func() error { _, err := client.RoleDelete(ctx, "nosuch"); return err }},
		{"permission for unknown role", codes.FailedPrecondition, roleNotFound, func() error {
			_, err := client.RoleGrantPermission(ctx, "nosuch", "a", "", accounts.Read)
			return err
		}},
		{"revoke from unknown role", codes.FailedPrecondition, roleNotFound, func() error { _, err := client.RoleRevokePermission(ctx, "nosuch", "a", ""); return err }},
		{"revoke a part of a permission", codes.FailedPrecondition, "etcdserver: permission is not granted to the role", func() error { _, err := client.RoleRevokePermission(ctx, "r", "a", ""); return err }},
		{"revoke a wider permission", codes.FailedPrecondition, "etcdserver: permission is not granted to the role", func() error { _, err := client.RoleRevokePermission(ctx, "r", "a", "c"); return err }},
	} {
		t.Log(try.name)
		WantError(t, try.do(), try.code, try.message)
	}
	Equal(t, "users", Must(client.UserList(ctx))(t).Users, []string{"u"})
	Equal(t, "roles", Must(client.RoleList(ctx))(t).Roles, []string{"r"})
}

func TestListsAreInByteOrder(t *testing.T) {
	t.Parallel()
	client := Start(t, Options{Flags: accounts.Cheap}).Client(t)
	ctx := Context(t)
	names := []string{"b", "a", "B", "aa", "é", "0", "with space", "a/b", strings.Repeat("n", 300)}
	for _, name := range names {
		Must(client.UserAddWithOptions(ctx, name, "", &clientv3.UserAddOptions{NoPassword: true}))(t)
		Must(client.RoleAdd(ctx, name))(t)
	}
	for _, name := range names {
		Must(client.UserGrantRole(ctx, "b", name))(t)
	}
	sorted := slices.Sorted(slices.Values(names))
	Equal(t, "users", Must(client.UserList(ctx))(t).Users, sorted)
	Equal(t, "roles", Must(client.RoleList(ctx))(t).Roles, sorted)
	Equal(t, "roles of a user", Must(client.UserGet(ctx, "b"))(t).Roles, sorted)
}

func TestNewUserAndRoleAreEmpty(t *testing.T) {
	t.Parallel()
	client := Start(t, Options{Flags: accounts.Cheap}).Client(t)
	ctx := Context(t)
	Equal(t, "users", len(Must(client.UserList(ctx))(t).Users), 0)
	Equal(t, "roles", len(Must(client.RoleList(ctx))(t).Roles), 0)
	Must(client.UserAdd(ctx, "u", "p"))(t)
	Must(client.RoleAdd(ctx, "r"))(t)
	Equal(t, "roles of the user", len(Must(client.UserGet(ctx, "u"))(t).Roles), 0)
	answer := Must(client.RoleGet(ctx, "r"))(t)
	Equal(t, "permissions of the role", len(answer.Perm), 0)
	Equal(t, "header revision", answer.Header.Revision, 1)
	if answer.Header.ClusterId == 0 || answer.Header.MemberId == 0 || answer.Header.RaftTerm == 0 {
		t.Errorf("header is %v", answer.Header)
	}
}

func TestRoleRootAlwaysShowsEverything(t *testing.T) {
	t.Parallel()
	client := Start(t, Options{Flags: accounts.Cheap}).Client(t)
	ctx := Context(t)
	Must(client.RoleAdd(ctx, "root"))(t)
	Must(client.RoleGrantPermission(ctx, "root", "a", "b", accounts.Read))(t)
	perm := Must(client.RoleGet(ctx, "root"))(t).Perm
	Equal(t, "permissions", accounts.Describe(perm), []string{"READWRITE [,\x00)"})
}

func TestDeletedRoleLeavesItsUsers(t *testing.T) {
	t.Parallel()
	client := Start(t, Options{Flags: accounts.Cheap}).Client(t)
	ctx := Context(t)
	for _, role := range []string{"a", "b", "c"} {
		Must(client.RoleAdd(ctx, role))(t)
	}
	for _, user := range []string{"x", "y"} {
		Must(client.UserAdd(ctx, user, "p"))(t)
		Must(client.UserGrantRole(ctx, user, "b"))(t)
		Must(client.UserGrantRole(ctx, user, "a"))(t)
	}
	Must(client.RoleDelete(ctx, "b"))(t)
	for _, user := range []string{"x", "y"} {
		Equal(t, "roles of "+user, Must(client.UserGet(ctx, user))(t).Roles, []string{"a"})
	}
	Must(client.RoleAdd(ctx, "b"))(t)
	Equal(t, "roles of x when the name is back", Must(client.UserGet(ctx, "x"))(t).Roles, []string{"a"})
}

func TestGrantKeepsPermissionsSortedByKey(t *testing.T) {
	t.Parallel()
	client := Start(t, Options{Flags: accounts.Cheap}).Client(t)
	ctx := Context(t)
	Must(client.RoleAdd(ctx, "r"))(t)
	grant := func(p accounts.Permission) { Must(client.RoleGrantPermission(ctx, "r", p.Key, p.End, p.Type))(t) }
	list := func() []string { return accounts.Describe(Must(client.RoleGet(ctx, "r"))(t).Perm) }
	grant(accounts.MayRead("m", "n"))
	grant(accounts.MayWrite("a", ""))
	grant(accounts.May("z", "\x00"))
	Equal(t, "permissions", list(), []string{"WRITE [a,)", "READ [m,n)", "READWRITE [z,\x00)"})
	grant(accounts.MayWrite("m", "n"))
	Equal(t, "permissions after a change of type", list(), []string{"WRITE [a,)", "WRITE [m,n)", "READWRITE [z,\x00)"})
	grant(accounts.MayRead("b", "c"))
	Must(client.RoleRevokePermission(ctx, "r", "m", "n"))(t)
	Equal(t, "permissions after a revocation", list(), []string{"WRITE [a,)", "READ [b,c)", "READWRITE [z,\x00)"})
}

func TestGrantRefusesEmptyRanges(t *testing.T) {
	t.Parallel()
	m := Start(t, Options{Flags: accounts.Cheap}).Members[0]
	auth := pb.NewAuthClient(m.Conn(t))
	ctx := Context(t)
	Must(auth.RoleAdd(ctx, &pb.AuthRoleAddRequest{Name: "r"}))(t)
	for _, try := range []struct {
		name    string
		perm    *authpb.Permission
		code    codes.Code
		message string
	}{
		{"none", nil, codes.InvalidArgument, "etcdserver: permission not given"},
		{"empty", &authpb.Permission{}, codes.InvalidArgument, badMgmt},
		{"end without key", &authpb.Permission{RangeEnd: []byte("b")}, codes.InvalidArgument, badMgmt},
		{"open end without key", &authpb.Permission{RangeEnd: []byte{0}}, codes.InvalidArgument, badMgmt},
		{"end is the key", &authpb.Permission{Key: []byte("a"), RangeEnd: []byte("a")}, codes.InvalidArgument, badMgmt},
		{"end before the key", &authpb.Permission{Key: []byte("b"), RangeEnd: []byte("a")}, codes.InvalidArgument, badMgmt},
		{"two zero bytes as end", &authpb.Permission{Key: []byte("b"), RangeEnd: []byte{0, 0}}, codes.InvalidArgument, badMgmt},
		{"one key", &authpb.Permission{Key: []byte("a")}, codes.OK, ""},
		{"everything", &authpb.Permission{Key: []byte{0}, RangeEnd: []byte{0}}, codes.OK, ""},
		{"smallest range", &authpb.Permission{Key: []byte("a"), RangeEnd: []byte("a\x00")}, codes.OK, ""},
	} {
		t.Log(try.name)
		_, err := auth.RoleGrantPermission(ctx, &pb.AuthRoleGrantPermissionRequest{Name: "r", Perm: try.perm})
		WantError(t, err, try.code, try.message)
	}
}
