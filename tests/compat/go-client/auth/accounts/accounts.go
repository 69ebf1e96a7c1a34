// Package accounts makes users and roles and logs in, for the tests that need auth on.
package accounts

import (
	"context"
	"testing"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	. "kv/go-client/harness"
)

// Password of every user that this package makes.
const Password = "secret"

// Permission types, shorter than their generated names.
const (
	Read      = clientv3.PermissionType(clientv3.PermRead)
	Write     = clientv3.PermissionType(clientv3.PermWrite)
	ReadWrite = clientv3.PermissionType(clientv3.PermReadWrite)
)

// Permission on [Key, End); End "" is the one key and "\x00" is open.
type Permission struct {
	Type     clientv3.PermissionType
	Key, End string
}

// MayRead, MayWrite and May (both) are permissions on a range.
func MayRead(key, end string) Permission { return Permission{Read, key, end} }

// MayWrite is described at MayRead.
func MayWrite(key, end string) Permission { return Permission{Write, key, end} }

// May is described at MayRead.
func May(key, end string) Permission { return Permission{ReadWrite, key, end} }

// Cheap makes password checks fast; it is no part of what is tested.
var Cheap = []string{"--bcrypt-cost", "4"}

// Secured starts a cluster with auth on and returns it with a client that is root.
func Secured(t testing.TB, options ...Options) (*Cluster, *clientv3.Client) {
	t.Helper()
	var o Options
	if len(options) > 0 {
		o = options[0]
	}
	o.Flags = append(append([]string{}, Cheap...), o.Flags...)
	c := Start(t, o)
	Enable(t, c.Client(t))
	return c, c.Client(t, As("root"))
}

// Enable makes the user and the role root and turns auth on.
func Enable(t testing.TB, client *clientv3.Client) {
	t.Helper()
	ctx := Context(t)
	Must(client.UserAdd(ctx, "root", Password))(t)
	Must(client.RoleAdd(ctx, "root"))(t)
	Must(client.UserGrantRole(ctx, "root", "root"))(t)
	Must(client.AuthEnable(ctx))(t)
}

// AddUser makes a user with a role of the same name that has the permissions.
func AddUser(t testing.TB, root *clientv3.Client, name string, permissions ...Permission) {
	t.Helper()
	ctx := Context(t)
	Must(root.UserAdd(ctx, name, Password))(t)
	Must(root.RoleAdd(ctx, name))(t)
	for _, p := range permissions {
		Must(root.RoleGrantPermission(ctx, name, p.Key, p.End, p.Type))(t)
	}
	Must(root.UserGrantRole(ctx, name, name))(t)
}

// As gives a client the name and the common password.
func As(name string) func(*clientv3.Config) { return Login(name, Password) }

// Login gives a client this name and password.
func Login(name, password string) func(*clientv3.Config) {
	return func(c *clientv3.Config) { c.Username, c.Password = name, password }
}

// Token logs in over a bare connection.
func Token(t testing.TB, conn *grpc.ClientConn, name string) string {
	t.Helper()
	answer := Must(pb.NewAuthClient(conn).Authenticate(Context(t), &pb.AuthenticateRequest{Name: name, Password: Password}))(t)
	return answer.Token
}

// With is a context whose calls carry this metadata (name, value, ...).
func With(t testing.TB, pairs ...string) context.Context {
	t.Helper()
	return metadata.AppendToOutgoingContext(Context(t), pairs...)
}

// Get reads one key over a bare connection and returns only the error.
func Get(ctx context.Context, conn *grpc.ClientConn, key string) error {
	_, err := pb.NewKVClient(conn).Range(ctx, &pb.RangeRequest{Key: []byte(key)})
	return err
}

// Describe writes permissions as "READ [a, b)".
func Describe(perms []*authpb.Permission) []string {
	lines := []string{}
	for _, p := range perms {
		lines = append(lines, p.PermType.String()+" ["+string(p.Key)+","+string(p.RangeEnd)+")")
	}
	return lines
}
