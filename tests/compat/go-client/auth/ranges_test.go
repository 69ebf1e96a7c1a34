package auth

import (
	"testing"

	"google.golang.org/grpc/codes"

	clientv3 "go.etcd.io/etcd/client/v3"

	"kv/go-client/auth/accounts"
	. "kv/go-client/harness"
)

// TestRangesOfRolesAreMerged gives one user several permissions and asks for ranges.
func TestRangesOfRolesAreMerged(t *testing.T) {
	t.Parallel()
	c, root := accounts.Secured(t)
	type p = accounts.Permission
	for _, group := range []struct {
		user        string
		permissions []p
		allowed     [][2]string
		refused     [][2]string
	}{
		{
			user:        "adjacent",
			permissions: []p{accounts.MayRead("a", "b"), accounts.MayRead("b", "c")},
			allowed:     [][2]string{{"a", "c"}, {"a", "b"}, {"a5", "b5"}, {"b", ""}, {"bzzz", ""}},
			refused:     [][2]string{{"a", "c\x00"}, {"", "\x00"}, {"c", ""}, {"A", "c"}, {"a", "\x00"}},
		},
		{
			user:        "overlapping",
			permissions: []p{accounts.MayRead("a", "f"), accounts.MayRead("c", "k"), accounts.MayRead("b", "d")},
			allowed:     [][2]string{{"a", "k"}, {"b", "j"}, {"e", "g"}, {"j", ""}},
			refused:     [][2]string{{"a", "l"}, {"k", ""}, {"j", "k\x00"}},
		},
		{
			user:        "gap",
			permissions: []p{accounts.MayRead("a", "b"), accounts.MayRead("c", "d")},
			allowed:     [][2]string{{"a", "b"}, {"c", "d"}, {"a1", ""}, {"c1", ""}},
			refused:     [][2]string{{"a", "d"}, {"b", ""}, {"b", "c"}, {"a", "c"}, {"bzz", "d"}},
		},
		{
			user:        "open",
			permissions: []p{accounts.MayRead("c", "d"), accounts.MayRead("d", "\x00")},
			allowed:     [][2]string{{"c", "\x00"}, {"x", "\x00"}, {"c", "z"}, {"\xff", ""}, {"\xff", "\xff\xff"}},
			refused:     [][2]string{{"b", "\x00"}, {"\x00", "\x00"}, {"b", ""}, {"b", "d"}},
		},
		{
			user:        "all",
			permissions: []p{accounts.MayRead("\x00", "\x00")},
			allowed:     [][2]string{{"\x00", "\x00"}, {"a", ""}, {"\x00", ""}, {"\xff\xff", "\x00"}, {"a", "b"}},
		},
		{
			user:        "points",
			permissions: []p{accounts.MayRead("k", ""), accounts.MayRead("k\x00", "")},
			allowed:     [][2]string{{"k", ""}, {"k\x00", ""}, {"k", "k\x00"}, {"k", "k\x00\x00"}},
			refused:     [][2]string{{"k", "k\x00\x00\x00"}, {"k0", ""}, {"k", "\x00"}, {"k", "l"}},
		},
		{
			user:        "mixed",
			permissions: []p{accounts.MayRead("a", "b"), accounts.MayWrite("b", "c"), accounts.May("c", "d")},
			allowed:     [][2]string{{"a", "b"}, {"c", "d"}},
			refused:     [][2]string{{"a", "d"}, {"b", "c"}, {"b", ""}},
		},
	} {
		accounts.AddUser(t, root, group.user, group.permissions...)
		client := c.Client(t, accounts.As(group.user))
		for _, r := range group.allowed {
			if _, err := client.Get(Context(t), r[0], end(r)...); err != nil {
				t.Errorf("%s may not read %q: %v", group.user, r, err)
			}
		}
		for _, r := range group.refused {
			if _, err := client.Get(Context(t), first(r), end(r)...); err == nil {
				t.Errorf("%s may read %q", group.user, r)
			} else {
				WantError(t, err, codes.PermissionDenied, denied)
			}
		}
	}
}

// first lets a case write the whole key space as {"", "\x00"}.
func first(r [2]string) string {
	if r[0] == "" {
		return "\x00"
	}
	return r[0]
}

func end(r [2]string) []clientv3.OpOption {
	if r[1] == "" {
		return nil
	}
	return []clientv3.OpOption{clientv3.WithRange(r[1])}
}

func TestPermissionsOfSeveralRolesAddUp(t *testing.T) {
	t.Parallel()
	c, root := accounts.Secured(t)
	ctx := Context(t)
	accounts.AddUser(t, root, "u", accounts.MayRead("a", "c"))
	Must(root.RoleAdd(ctx, "second"))(t)
	Must(root.RoleGrantPermission(ctx, "second", "b", "e", accounts.ReadWrite))(t)
	user := c.Client(t, accounts.As("u"))
	_, err := user.Get(ctx, "a", clientv3.WithRange("e"))
	WantError(t, err, codes.PermissionDenied, denied)

	Must(root.UserGrantRole(ctx, "u", "second"))(t)
	Must(user.Get(ctx, "a", clientv3.WithRange("e")))(t)
	Must(user.Delete(ctx, "b", clientv3.WithRange("e"), clientv3.WithPrevKV()))(t)
	_, err = user.Delete(ctx, "a", clientv3.WithRange("e"))
	WantError(t, err, codes.PermissionDenied, denied)

	Must(root.UserRevokeRole(ctx, "u", "u"))(t)
	_, err = user.Get(ctx, "a")
	WantError(t, err, codes.PermissionDenied, denied)
	Must(user.Get(ctx, "b"))(t)
}

func TestOpenWatchOutlivesItsPermission(t *testing.T) {
	t.Parallel()
	c, root := accounts.Secured(t)
	accounts.AddUser(t, root, "u", accounts.MayRead("k", ""))
	user := c.Client(t, accounts.As("u"))
	events := user.Watch(Context(t), "k", clientv3.WithCreatedNotify())
	if answer := <-events; !answer.Created {
		t.Fatalf("watch: %+v", answer)
	}
	Must(root.RoleRevokePermission(Context(t), "u", "k", ""))(t)
	Must(root.Put(Context(t), "k", "v"))(t)
	if answer := <-events; len(answer.Events) != 1 || string(answer.Events[0].Kv.Value) != "v" {
		t.Errorf("events after the permission went: %+v", answer)
	}
	refused := <-user.Watch(Context(t), "k")
	Equal(t, "refusal of a new watch", refused.Err().Error(), "rpc error: code = PermissionDenied desc = "+denied)
}
