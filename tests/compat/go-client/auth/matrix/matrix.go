// Package matrix runs one call as every kind of caller against a server with auth on and compares the outcomes.
//
// A row is one call. Its expectation has one letter per caller, in the order of Callers:
//
//	.  served                      E  InvalidArgument   user name is empty
//	T  Unauthenticated bad token   D  PermissionDenied  permission denied
//	!  the row's own error         -  not tried
//	e t d are E T D with the code Unknown, as the lock and election services answer.
package matrix

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"regexp"
	"strings"
	"sync/atomic"
	"testing"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	. "kv/go-client/harness"
)

// Callers in the order of the letters of a row.
var Callers = []string{"nobody", "forged", "roleless", "reader", "writer", "owner", "single", "tail", "root"}

// Permissions of the callers; each of them has one role of the same name.
var permissions = map[string]*authpb.Permission{
	"reader": {PermType: authpb.Permission_READ, Key: []byte("app/"), RangeEnd: []byte("app0")},
	"writer": {PermType: authpb.Permission_WRITE, Key: []byte("app/"), RangeEnd: []byte("app0")},
	"owner":  {PermType: authpb.Permission_READWRITE, Key: []byte("app/"), RangeEnd: []byte("app0")},
	"single": {PermType: authpb.Permission_READWRITE, Key: []byte("app/a")},
	"tail":   {PermType: authpb.Permission_READWRITE, Key: []byte("m"), RangeEnd: []byte{0}},
}

// World is a server with auth on, the callers and the keys app/a, app/b, app/c and z/x.
type World struct {
	Cluster     *Cluster
	Member      *Member
	KV          pb.KVClient
	Watch       pb.WatchClient
	Lease       pb.LeaseClient
	Members     pb.ClusterClient
	Maintenance pb.MaintenanceClient
	Auth        pb.AuthClient
	tokens      map[string]string
}

// Cell is one row tried by one caller. Lease, User and Role are names nobody has used before.
type Cell struct {
	*World
	T          testing.TB
	Caller     string
	Ctx        context.Context
	Root       context.Context
	Lease      int64
	User, Role string
}

// Row is one call. Before runs as root; Call runs as the caller.
type Row struct {
	Name   string
	Want   string
	Call   func(c *Cell) error
	Before func(c *Cell)
	Error  error // what '!' stands for
}

// Password of every user.
const Password = "secret"

// New starts the server, makes the callers and turns auth on.
func New(t testing.TB, flags ...string) *World {
	t.Helper()
	cluster := Start(t, Options{Flags: append([]string{"--bcrypt-cost", "4"}, flags...)})
	member := cluster.Members[0]
	conn := member.Conn(t)
	w := &World{
		Cluster: cluster, Member: member,
		KV: pb.NewKVClient(conn), Watch: pb.NewWatchClient(conn), Lease: pb.NewLeaseClient(conn),
		Members: pb.NewClusterClient(conn), Maintenance: pb.NewMaintenanceClient(conn), Auth: pb.NewAuthClient(conn),
		tokens: map[string]string{"forged": "not-a-token"},
	}
	ctx := Context(t)
	for _, key := range []string{"app/a", "app/b", "app/c", "z/x"} {
		Must(w.KV.Put(ctx, &pb.PutRequest{Key: []byte(key), Value: []byte("1")}))(t)
	}
	for _, name := range Callers[2:] {
		Must(w.Auth.UserAdd(ctx, &pb.AuthUserAddRequest{Name: name, Password: Password}))(t)
		if name == "roleless" {
			continue
		}
		Must(w.Auth.RoleAdd(ctx, &pb.AuthRoleAddRequest{Name: name}))(t)
		if perm := permissions[name]; perm != nil {
			Must(w.Auth.RoleGrantPermission(ctx, &pb.AuthRoleGrantPermissionRequest{Name: name, Perm: perm}))(t)
		}
		Must(w.Auth.UserGrantRole(ctx, &pb.AuthUserGrantRoleRequest{User: name, Role: name}))(t)
	}
	Must(w.Auth.AuthEnable(ctx, &pb.AuthEnableRequest{}))(t)
	for _, name := range Callers[2:] {
		w.tokens[name] = Must(w.Auth.Authenticate(ctx, &pb.AuthenticateRequest{Name: name, Password: Password}))(t).Token
	}
	return w
}

// As is a context that carries the token of this caller.
func (w *World) As(t testing.TB, caller string) context.Context {
	t.Helper()
	if token, ok := w.tokens[caller]; ok {
		return metadata.AppendToOutgoingContext(Context(t), "token", token)
	}
	return Context(t)
}

// Post sends JSON to the gateway with the caller's token and turns a refusal into an error.
func (c *Cell) Post(path, body string) error {
	request, err := http.NewRequestWithContext(Context(c.T), http.MethodPost, c.Member.ClientURL+path, strings.NewReader(body))
	if err != nil {
		return err
	}
	if token, ok := c.tokens[c.Caller]; ok {
		request.Header.Set("Authorization", token)
	}
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	if response.StatusCode == http.StatusOK {
		return nil
	}
	var refusal struct {
		Code    codes.Code
		Message string
	}
	if err := json.NewDecoder(response.Body).Decode(&refusal); err != nil {
		return err
	}
	return status.Error(refusal.Code, refusal.Message)
}

// OpenWatch creates one watch and returns the refusal that its first answer holds.
func (c *Cell) OpenWatch(key, end string) error {
	ctx, cancel := context.WithCancel(c.Ctx)
	defer cancel()
	stream, err := c.Watch.Watch(ctx)
	if err != nil {
		return err
	}
	create := &pb.WatchCreateRequest{Key: []byte(key), RangeEnd: []byte(end)}
	if err := stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}); err != nil {
		return err
	}
	answer, err := stream.Recv()
	if err != nil {
		return err
	}
	if !answer.Created {
		c.T.Errorf("first answer of a watch is not created: %v", answer)
	}
	if !answer.Canceled {
		return nil
	}
	Equal(c.T, "watch id of a refused watch", answer.WatchId, -1)
	return reasonError(answer.CancelReason)
}

// KeepAlive renews one lease once.
func (c *Cell) KeepAlive(id int64) error {
	ctx, cancel := context.WithCancel(c.Ctx)
	defer cancel()
	stream, err := c.World.Lease.LeaseKeepAlive(ctx)
	if err != nil {
		return err
	}
	if err := stream.Send(&pb.LeaseKeepAliveRequest{ID: id}); err != nil {
		return err
	}
	_, err = stream.Recv()
	return err
}

// GrantLease makes Cell.Lease as root and attaches it to the keys.
func (c *Cell) GrantLease(keys ...string) {
	Must(c.World.Lease.LeaseGrant(c.Root, &pb.LeaseGrantRequest{ID: c.Lease, TTL: 600}))(c.T)
	for _, key := range keys {
		Must(c.KV.Put(c.Root, &pb.PutRequest{Key: []byte(key), Lease: c.Lease}))(c.T)
	}
}

// WithLease is GrantLease as a Before.
func WithLease(keys ...string) func(*Cell) { return func(c *Cell) { c.GrantLease(keys...) } }

// Drain reads a server stream to its end.
func Drain[M any](stream interface{ Recv() (*M, error) }, err error) error {
	for err == nil {
		_, err = stream.Recv()
	}
	if errors.Is(err, io.EOF) {
		return nil
	}
	return err
}

var fresh atomic.Int64

// Run tries every row as every caller. A refused call must change neither the store's nor the auth revision.
func (w *World) Run(t *testing.T, rows []Row) {
	for _, row := range rows {
		t.Run(row.Name, func(t *testing.T) {
			var got strings.Builder
			var details []string
			for i, caller := range Callers {
				if i < len(row.Want) && row.Want[i] == '-' {
					got.WriteByte('-')
					continue
				}
				letter, err := w.try(t, row, caller)
				got.WriteByte(letter)
				if i >= len(row.Want) || row.Want[i] != letter {
					details = append(details, fmt.Sprintf("%s: %v", caller, err))
				}
			}
			if len(details) > 0 {
				t.Errorf("outcomes are %s\nwant         %s  for %s\n%s", &got, row.Want, strings.Join(Callers, " "), strings.Join(details, "\n"))
			}
		})
	}
}

func (w *World) try(t *testing.T, row Row, caller string) (byte, error) {
	id := 1000 + fresh.Add(1)
	c := &Cell{
		World: w, T: t, Caller: caller, Ctx: w.As(t, caller), Root: w.As(t, "root"),
		Lease: id, User: fmt.Sprintf("user%d", id), Role: fmt.Sprintf("role%d", id),
	}
	if row.Before != nil {
		row.Before(c)
	}
	before := w.revisions(c.Root, t)
	err := row.Call(c)
	letter := letterOf(err, row.Error)
	if strings.ContainsRune("ETDetd", rune(letter)) {
		Equal(t, caller+": revisions of store and auth after the refusal", w.revisions(c.Root, t), before)
	}
	if row.Before != nil {
		_, _ = w.Lease.LeaseRevoke(c.Root, &pb.LeaseRevokeRequest{ID: c.Lease})
	}
	return letter, err
}

func (w *World) revisions(ctx context.Context, t *testing.T) [2]int64 {
	answer := Must(w.Auth.AuthStatus(ctx, &pb.AuthStatusRequest{}))(t)
	return [2]int64{answer.Header.Revision, int64(answer.AuthRevision)}
}

func letterOf(err, own error) byte {
	code, message := Refusal(err)
	ownCode, ownMessage := Refusal(own)
	switch {
	case err == nil:
		return '.'
	case own != nil && code == ownCode && message == ownMessage:
		return '!'
	}
	for _, known := range []struct {
		letter  byte
		code    codes.Code
		message string
	}{
		{'E', codes.InvalidArgument, "etcdserver: user name is empty"},
		{'T', codes.Unauthenticated, "etcdserver: invalid auth token"},
		{'D', codes.PermissionDenied, "etcdserver: permission denied"},
	} {
		if message == known.message && code == known.code {
			return known.letter
		}
		if message == known.message && code == codes.Unknown {
			return known.letter | 0x20
		}
	}
	return '?'
}

var reasonShape = regexp.MustCompile(`^rpc error: code = (\w+) desc = (.*)$`)

// reasonError reads the text form of a status, which is what the cancel reason of a watch holds.
func reasonError(reason string) error {
	parts := reasonShape.FindStringSubmatch(reason)
	if parts == nil {
		return errors.New(reason)
	}
	for code := range codes.Code(17) {
		if code.String() == parts[1] {
			return status.Error(code, parts[2])
		}
	}
	return errors.New(reason)
}
