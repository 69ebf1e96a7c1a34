package auth

import (
	"testing"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"

	. "kv/go-client/auth/matrix"
	. "kv/go-client/harness"
)

func TestWhoMayChangeTheCluster(t *testing.T) {
	t.Parallel()
	New(t).Run(t, []Row{
		{Name: "list members", Want: "ET.......", Call: func(c *Cell) error {
			_, err := c.Members.MemberList(c.Ctx, &pb.MemberListRequest{})
			return err
		}},
		{Name: "list members linearizable", Want: "ET.......", Call: func(c *Cell) error {
			_, err := c.Members.MemberList(c.Ctx, &pb.MemberListRequest{Linearizable: true})
			return err
		}},
		{Name: "add a member without URL", Want: "!!!!!!!!!", Error: status.Error(codes.InvalidArgument, "etcdserver: given member URLs are invalid"), Call: func(c *Cell) error {
			_, err := c.Members.MemberAdd(c.Ctx, &pb.MemberAddRequest{})
			return err
		}},
		{Name: "remove an unknown member", Want: "ETDDDDDD!", Error: status.Error(codes.NotFound, "etcdserver: member not found"), Call: func(c *Cell) error {
			_, err := c.Members.MemberRemove(c.Ctx, &pb.MemberRemoveRequest{ID: 1})
			return err
		}},
		{Name: "promote an unknown member", Want: "ETDDDDDD!", Error: status.Error(codes.NotFound, "etcdserver: member not found"), Call: func(c *Cell) error {
			_, err := c.Members.MemberPromote(c.Ctx, &pb.MemberPromoteRequest{ID: 1})
			return err
		}},
	})
}

func TestWhoMayMaintain(t *testing.T) {
	t.Parallel()
	New(t).Run(t, []Row{
		{Name: "compact", Want: "ETDDDDDD.", Before: WithLease("app/held"), Call: func(c *Cell) error {
			now, err := c.KV.Range(c.Root, RangeOf("app/a", ""))
			if err == nil {
				_, err = c.KV.Compact(c.Ctx, &pb.CompactionRequest{Revision: now.Header.Revision})
			}
			return err
		}},
		{Name: "status", Want: "ET.......", Call: func(c *Cell) error {
			_, err := c.Maintenance.Status(c.Ctx, &pb.StatusRequest{})
			return err
		}},
		{Name: "list alarms", Want: "ET.......", Call: alarm(pb.AlarmRequest_GET)},
		{Name: "disarm", Want: "ETDDDDDD.", Call: alarm(pb.AlarmRequest_DEACTIVATE)},
		{Name: "defragment", Want: "ETDDDDDD.", Call: func(c *Cell) error {
			_, err := c.Maintenance.Defragment(c.Ctx, &pb.DefragmentRequest{})
			return err
		}},
		{Name: "hash of the key space", Want: "ETDDDDDD.", Call: func(c *Cell) error {
			_, err := c.Maintenance.HashKV(c.Ctx, &pb.HashKVRequest{})
			return err
		}},
		{Name: "snapshot", Want: "ETDDDDDD.", Call: func(c *Cell) error { return Drain(c.Maintenance.Snapshot(c.Ctx, &pb.SnapshotRequest{})) }},
		{Name: "downgrade", Want: "ETDDDDDD.", Call: func(c *Cell) error {
			_, err := c.Maintenance.Downgrade(c.Ctx, &pb.DowngradeRequest{Action: pb.DowngradeRequest_CANCEL})
			return err
		}},
		{Name: "health service", Want: ".........", Call: func(c *Cell) error {
			_, err := grpc_health_v1.NewHealthClient(c.Member.Conn(c.T)).Check(c.Ctx, &grpc_health_v1.HealthCheckRequest{})
			return err
		}},
	})
}

func alarm(action pb.AlarmRequest_AlarmAction) func(*Cell) error {
	return func(c *Cell) error {
		_, err := c.Maintenance.Alarm(c.Ctx, &pb.AlarmRequest{Action: action, Alarm: pb.AlarmType_NOSPACE})
		return err
	}
}

// withUser makes the user and the role that the cell may change, as root.
func withUser(c *Cell) {
	Must(c.Auth.UserAdd(c.Root, &pb.AuthUserAddRequest{Name: c.User, Options: &authpb.UserAddOptions{NoPassword: true}}))(c.T)
	Must(c.Auth.RoleAdd(c.Root, &pb.AuthRoleAddRequest{Name: c.Role}))(c.T)
}

func TestWhoMayManageUsers(t *testing.T) {
	t.Parallel()
	New(t).Run(t, []Row{
		{Name: "add", Want: "ETDDDDDD.", Call: func(c *Cell) error {
			_, err := c.Auth.UserAdd(c.Ctx, &pb.AuthUserAddRequest{Name: c.User, Password: "p"})
			return err
		}},
		{Name: "get oneself", Want: "ET.......", Call: func(c *Cell) error {
			_, err := c.Auth.UserGet(c.Ctx, &pb.AuthUserGetRequest{Name: c.Caller})
			return err
		}},
		{Name: "get another", Want: "ETDDDDDD.", Before: withUser, Call: func(c *Cell) error {
			_, err := c.Auth.UserGet(c.Ctx, &pb.AuthUserGetRequest{Name: c.User})
			return err
		}},
		{Name: "list", Want: "ETDDDDDD.", Call: func(c *Cell) error {
			_, err := c.Auth.UserList(c.Ctx, &pb.AuthUserListRequest{})
			return err
		}},
		{Name: "delete", Want: "ETDDDDDD.", Before: withUser, Call: func(c *Cell) error {
			_, err := c.Auth.UserDelete(c.Ctx, &pb.AuthUserDeleteRequest{Name: c.User})
			return err
		}},
		{Name: "change the password of another", Want: "ETDDDDDD.", Before: withUser, Call: func(c *Cell) error {
			_, err := c.Auth.UserChangePassword(c.Ctx, &pb.AuthUserChangePasswordRequest{Name: c.User, Password: "q"})
			return err
		}},
		{Name: "grant a role", Want: "ETDDDDDD.", Before: withUser, Call: func(c *Cell) error {
			_, err := c.Auth.UserGrantRole(c.Ctx, &pb.AuthUserGrantRoleRequest{User: c.User, Role: c.Role})
			return err
		}},
		{Name: "give oneself the root role", Want: "ETDDDDDD.", Call: func(c *Cell) error {
			_, err := c.Auth.UserGrantRole(c.Ctx, &pb.AuthUserGrantRoleRequest{User: c.Caller, Role: "root"})
			return err
		}},
	})
}

func TestWhoMayManageRoles(t *testing.T) {
	t.Parallel()
	New(t).Run(t, []Row{
		{Name: "add", Want: "ETDDDDDD.", Call: func(c *Cell) error {
			_, err := c.Auth.RoleAdd(c.Ctx, &pb.AuthRoleAddRequest{Name: c.Role})
			return err
		}},
		{Name: "get one's own", Want: "ETD......", Call: func(c *Cell) error {
			_, err := c.Auth.RoleGet(c.Ctx, &pb.AuthRoleGetRequest{Role: c.Caller})
			return err
		}},
		{Name: "get that of another", Want: "ETDDDDDD.", Before: withUser, Call: func(c *Cell) error {
			_, err := c.Auth.RoleGet(c.Ctx, &pb.AuthRoleGetRequest{Role: c.Role})
			return err
		}},
		{Name: "list", Want: "ETDDDDDD.", Call: func(c *Cell) error {
			_, err := c.Auth.RoleList(c.Ctx, &pb.AuthRoleListRequest{})
			return err
		}},
		{Name: "delete", Want: "ETDDDDDD.", Before: withUser, Call: func(c *Cell) error {
			_, err := c.Auth.RoleDelete(c.Ctx, &pb.AuthRoleDeleteRequest{Role: c.Role})
			return err
		}},
		{Name: "grant a permission", Want: "ETDDDDDD.", Before: withUser, Call: func(c *Cell) error {
			_, err := c.Auth.RoleGrantPermission(c.Ctx, &pb.AuthRoleGrantPermissionRequest{Name: c.Role, Perm: &authpb.Permission{Key: []byte("k")}})
			return err
		}},
	})
}

func TestWhoMaySwitchAuth(t *testing.T) {
	t.Parallel()
	New(t).Run(t, []Row{
		{Name: "status", Want: ".T.......", Call: func(c *Cell) error {
			_, err := c.Auth.AuthStatus(c.Ctx, &pb.AuthStatusRequest{})
			return err
		}},
		{Name: "log in", Want: ".........", Call: func(c *Cell) error {
			_, err := c.Auth.Authenticate(c.Ctx, &pb.AuthenticateRequest{Name: "reader", Password: Password})
			return err
		}},
		{Name: "disable", Want: "ETDDDDDD.", Call: func(c *Cell) error {
			_, err := c.Auth.AuthDisable(c.Ctx, &pb.AuthDisableRequest{})
			return err
		}},
	})
}
