// Package gateway checks JSON over HTTP on the client port and the plain endpoints beside it.
package gateway

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	"kv/go-client/gateway/web"
	. "kv/go-client/harness"
)

// httpStatus is how a gRPC code shows in HTTP.
var httpStatus = map[codes.Code]int{
	codes.OK: 200, codes.Canceled: 499, codes.Unknown: 500, codes.InvalidArgument: 400, codes.DeadlineExceeded: 504, codes.NotFound: 404,
	codes.AlreadyExists: 409, codes.PermissionDenied: 403, codes.ResourceExhausted: 429, codes.FailedPrecondition: 400, codes.Aborted: 409,
	codes.OutOfRange: 400, codes.Unimplemented: 501, codes.Internal: 500, codes.Unavailable: 503, codes.DataLoss: 500, codes.Unauthenticated: 401,
}

// call invokes a unary method by name; the answer has the type of out.
type call struct {
	path, method string
	in, out      proto.Message
	changes      bool // the second of two calls sees another revision
}

func TestEveryPathAnswersAsGRPC(t *testing.T) {
	t.Parallel()
	m := Start(t, Options{Flags: []string{"--bcrypt-cost", "4"}}).Members[0]
	client := m.Client(t)
	for _, key := range []string{"a", "b", "c"} {
		Must(client.Put(Context(t), key, "v"))(t)
	}
	Must(client.Grant(Context(t), 1000))(t)
	Must(client.RoleAdd(Context(t), "r"))(t)
	Must(client.UserAdd(Context(t), "u", "p"))(t)
	Must(client.UserGrantRole(Context(t), "u", "r"))(t)
	conn := m.Conn(t)
	kv, auth, lease := "/etcdserverpb.KV/", "/etcdserverpb.Auth/", "/etcdserverpb.Lease/"
	cluster, maintenance := "/etcdserverpb.Cluster/", "/etcdserverpb.Maintenance/"
	for _, c := range []call{
		{"/v3/kv/range", kv + "Range", &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}, SortTarget: pb.RangeRequest_VALUE, SortOrder: pb.RangeRequest_DESCEND, Limit: 2}, &pb.RangeResponse{}, false},
		{"/v3/kv/range", kv + "Range", &pb.RangeRequest{Key: []byte("a"), Revision: 77}, &pb.RangeResponse{}, false},
		{"/v3/kv/range", kv + "Range", &pb.RangeRequest{}, &pb.RangeResponse{}, false},
		{"/v3/kv/put", kv + "Put", &pb.PutRequest{Key: []byte("a"), Value: []byte("v"), IgnoreLease: true}, &pb.PutResponse{}, true},
		{"/v3/kv/put", kv + "Put", &pb.PutRequest{Key: []byte("a"), Lease: 99}, &pb.PutResponse{}, false},
		{"/v3/kv/put", kv + "Put", &pb.PutRequest{Key: []byte("none"), IgnoreValue: true}, &pb.PutResponse{}, false},
		{"/v3/kv/deleterange", kv + "DeleteRange", &pb.DeleteRangeRequest{Key: []byte("none"), PrevKv: true}, &pb.DeleteRangeResponse{}, false},
		{"/v3/kv/deleterange", kv + "DeleteRange", &pb.DeleteRangeRequest{RangeEnd: []byte("b")}, &pb.DeleteRangeResponse{}, false},
		{"/v3/kv/txn", kv + "Txn", &pb.TxnRequest{Success: []*pb.RequestOp{{Request: &pb.RequestOp_RequestRange{RequestRange: &pb.RangeRequest{Key: []byte("a"), KeysOnly: true}}}}}, &pb.TxnResponse{}, false},
		{"/v3/kv/txn", kv + "Txn", &pb.TxnRequest{Success: []*pb.RequestOp{{}}}, &pb.TxnResponse{}, false},
		{"/v3/kv/compaction", kv + "Compact", &pb.CompactionRequest{Revision: 1000}, &pb.CompactionResponse{}, false},
		{"/v3/lease/grant", lease + "LeaseGrant", &pb.LeaseGrantRequest{TTL: 9000000001}, &pb.LeaseGrantResponse{}, false},
		{"/v3/lease/revoke", lease + "LeaseRevoke", &pb.LeaseRevokeRequest{ID: 12}, &pb.LeaseRevokeResponse{}, false},
		{"/v3/kv/lease/revoke", lease + "LeaseRevoke", &pb.LeaseRevokeRequest{ID: -1}, &pb.LeaseRevokeResponse{}, false},
		{"/v3/lease/timetolive", lease + "LeaseTimeToLive", &pb.LeaseTimeToLiveRequest{ID: 12, Keys: true}, &pb.LeaseTimeToLiveResponse{}, false},
		{"/v3/kv/lease/timetolive", lease + "LeaseTimeToLive", &pb.LeaseTimeToLiveRequest{ID: -9}, &pb.LeaseTimeToLiveResponse{}, false},
		{"/v3/lease/leases", lease + "LeaseLeases", &pb.LeaseLeasesRequest{}, &pb.LeaseLeasesResponse{}, false},
		{"/v3/kv/lease/leases", lease + "LeaseLeases", &pb.LeaseLeasesRequest{}, &pb.LeaseLeasesResponse{}, false},
		{"/v3/cluster/member/list", cluster + "MemberList", &pb.MemberListRequest{Linearizable: true}, &pb.MemberListResponse{}, false},
		{"/v3/cluster/member/add", cluster + "MemberAdd", &pb.MemberAddRequest{PeerURLs: []string{"bad"}}, &pb.MemberAddResponse{}, false},
		{"/v3/cluster/member/remove", cluster + "MemberRemove", &pb.MemberRemoveRequest{ID: 5}, &pb.MemberRemoveResponse{}, false},
		{"/v3/cluster/member/update", cluster + "MemberUpdate", &pb.MemberUpdateRequest{ID: 5, PeerURLs: []string{"http://127.0.0.1:9"}}, &pb.MemberUpdateResponse{}, false},
		{"/v3/cluster/member/promote", cluster + "MemberPromote", &pb.MemberPromoteRequest{ID: 5}, &pb.MemberPromoteResponse{}, false},
		{"/v3/maintenance/alarm", maintenance + "Alarm", &pb.AlarmRequest{}, &pb.AlarmResponse{}, false},
		{"/v3/maintenance/hashkv", maintenance + "HashKV", &pb.HashKVRequest{Revision: 3}, &pb.HashKVResponse{}, false},
		{"/v3/maintenance/hashkv", maintenance + "HashKV", &pb.HashKVRequest{Revision: 1 << 60}, &pb.HashKVResponse{}, false},
		{"/v3/maintenance/transfer-leadership", maintenance + "MoveLeader", &pb.MoveLeaderRequest{TargetID: 1 << 63}, &pb.MoveLeaderResponse{}, false},
		{"/v3/maintenance/downgrade", maintenance + "Downgrade", &pb.DowngradeRequest{Version: "x"}, &pb.DowngradeResponse{}, false},
		{"/v3/maintenance/downgrade", maintenance + "Downgrade", &pb.DowngradeRequest{Action: 7}, &pb.DowngradeResponse{}, false},
		{"/v3/maintenance/defragment", maintenance + "Defragment", &pb.DefragmentRequest{}, &pb.DefragmentResponse{}, false},
		{"/v3/auth/status", auth + "AuthStatus", &pb.AuthStatusRequest{}, &pb.AuthStatusResponse{}, false},
		{"/v3/auth/enable", auth + "AuthEnable", &pb.AuthEnableRequest{}, &pb.AuthEnableResponse{}, false},
		{"/v3/auth/disable", auth + "AuthDisable", &pb.AuthDisableRequest{}, &pb.AuthDisableResponse{}, false},
		{"/v3/auth/authenticate", auth + "Authenticate", &pb.AuthenticateRequest{Name: "u", Password: "p"}, &pb.AuthenticateResponse{}, false},
		{"/v3/auth/user/add", auth + "UserAdd", &pb.AuthUserAddRequest{Name: "u", Password: "p"}, &pb.AuthUserAddResponse{}, false},
		{"/v3/auth/user/add", auth + "UserAdd", &pb.AuthUserAddRequest{Name: "v", Password: strings.Repeat("p", 73)}, &pb.AuthUserAddResponse{}, false},
		{"/v3/auth/user/get", auth + "UserGet", &pb.AuthUserGetRequest{Name: "u"}, &pb.AuthUserGetResponse{}, false},
		{"/v3/auth/user/list", auth + "UserList", &pb.AuthUserListRequest{}, &pb.AuthUserListResponse{}, false},
		{"/v3/auth/user/delete", auth + "UserDelete", &pb.AuthUserDeleteRequest{Name: "none"}, &pb.AuthUserDeleteResponse{}, false},
		{"/v3/auth/user/changepw", auth + "UserChangePassword", &pb.AuthUserChangePasswordRequest{Name: "none", Password: "p"}, &pb.AuthUserChangePasswordResponse{}, false},
		{"/v3/auth/user/grant", auth + "UserGrantRole", &pb.AuthUserGrantRoleRequest{User: "u", Role: "none"}, &pb.AuthUserGrantRoleResponse{}, false},
		{"/v3/auth/user/revoke", auth + "UserRevokeRole", &pb.AuthUserRevokeRoleRequest{Name: "u", Role: "none"}, &pb.AuthUserRevokeRoleResponse{}, false},
		{"/v3/auth/role/add", auth + "RoleAdd", &pb.AuthRoleAddRequest{Name: "r"}, &pb.AuthRoleAddResponse{}, false},
		{"/v3/auth/role/get", auth + "RoleGet", &pb.AuthRoleGetRequest{Role: "r"}, &pb.AuthRoleGetResponse{}, false},
		{"/v3/auth/role/list", auth + "RoleList", &pb.AuthRoleListRequest{}, &pb.AuthRoleListResponse{}, false},
		{"/v3/auth/role/delete", auth + "RoleDelete", &pb.AuthRoleDeleteRequest{Role: "none"}, &pb.AuthRoleDeleteResponse{}, false},
		{"/v3/auth/role/grant", auth + "RoleGrantPermission", &pb.AuthRoleGrantPermissionRequest{Name: "r"}, &pb.AuthRoleGrantPermissionResponse{}, false},
		{"/v3/auth/role/revoke", auth + "RoleRevokePermission", &pb.AuthRoleRevokePermissionRequest{Role: "r", Key: []byte("k")}, &pb.AuthRoleRevokePermissionResponse{}, false},
	} {
		compare(t, m, conn, c)
	}
}

// compare posts the message in both spellings of its names and wants what gRPC answers.
func compare(t *testing.T, m *Member, conn *grpc.ClientConn, c call) {
	t.Helper()
	for _, protoNames := range []bool{true, false} {
		body := string(Must(protojson.MarshalOptions{UseProtoNames: protoNames}.Marshal(c.in))(t))
		answer := web.Do(t, m, http.MethodPost, c.path, body)
		ctx, cancel := context.WithCancel(Context(t))
		err := conn.Invoke(ctx, c.method, c.in, c.out)
		cancel()
		code, message := Refusal(err)
		Equal(t, fmt.Sprintf("%s %s: status", c.path, body), answer.Status, httpStatus[code])
		Equal(t, c.path+": content type", answer.Header.Get("Content-Type"), "application/json")
		if err != nil {
			web.SameJSON(t, c.path+": refusal", answer.Body, web.ErrorBody(int(code), message))
			continue
		}
		Equal(t, c.path+": gRPC content type", answer.Header.Get("Grpc-Metadata-Content-Type"), "application/grpc")
		want := string(Must(protojson.MarshalOptions{UseProtoNames: true}.Marshal(c.out))(t))
		if c.changes {
			want = anyRevision(t, want)
		}
		web.SameJSON(t, c.path+": answer", answer.Body, want)
	}
}

func anyRevision(t *testing.T, text string) string {
	t.Helper()
	var value map[string]any
	if err := json.Unmarshal([]byte(text), &value); err != nil {
		t.Fatal(err)
	}
	value["header"].(map[string]any)["revision"] = "*"
	return string(Must(json.Marshal(value))(t))
}
