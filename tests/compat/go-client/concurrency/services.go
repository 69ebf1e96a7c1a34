// Package concurrency covers what is built on top of keys, leases and watches: the server-side Lock and Election
// services, and the packages of the official client (concurrency, recipes, namespace, mirror, ordering, leasing,
// naming) with many clients at once. This file holds hand-made messages of the two services, so that the suite does
// not depend on the server module; other suites use it too.
package concurrency

import (
	"context"
	"fmt"
	"reflect"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	. "kv/go-client/harness"
)

// Messages of v3lock.proto and v3election.proto. A field's place is its number; Key of an UnlockRequest, for
// instance, is number 1.
type (
	LockRequest struct {
		Name  []byte
		Lease int64
	}
	LockResponse struct {
		Header *pb.ResponseHeader
		Key    []byte
	}
	UnlockRequest   struct{ Key []byte }
	UnlockResponse  struct{ Header *pb.ResponseHeader }
	CampaignRequest struct {
		Name  []byte
		Lease int64
		Value []byte
	}
	CampaignResponse struct {
		Header *pb.ResponseHeader
		Leader *LeaderKey
	}
	LeaderKey struct {
		Name, Key  []byte
		Rev, Lease int64
	}
	LeaderRequest  struct{ Name []byte }
	LeaderResponse struct {
		Header *pb.ResponseHeader
		KV     *mvccpb.KeyValue
	}
	ResignRequest   struct{ Leader *LeaderKey }
	ResignResponse  struct{ Header *pb.ResponseHeader }
	ProclaimRequest struct {
		Leader *LeaderKey
		Value  []byte
	}
	ProclaimResponse struct{ Header *pb.ResponseHeader }
)

// Services are the Lock and Election services behind one connection.
type Services struct{ conn *grpc.ClientConn }

// NewServices connects to a member.
func NewServices(t testing.TB, m *Member) Services {
	t.Helper()
	return Services{m.Conn(t)}
}

// Lock waits for a lock.
func (s Services) Lock(ctx context.Context, r *LockRequest) (*LockResponse, error) {
	return invoke[LockResponse](ctx, s, "/v3lockpb.Lock/Lock", r)
}

// Unlock gives a lock up.
func (s Services) Unlock(ctx context.Context, r *UnlockRequest) (*UnlockResponse, error) {
	return invoke[UnlockResponse](ctx, s, "/v3lockpb.Lock/Unlock", r)
}

// Campaign waits for leadership.
func (s Services) Campaign(ctx context.Context, r *CampaignRequest) (*CampaignResponse, error) {
	return invoke[CampaignResponse](ctx, s, "/v3electionpb.Election/Campaign", r)
}

// Proclaim changes the leader's value.
func (s Services) Proclaim(ctx context.Context, r *ProclaimRequest) (*ProclaimResponse, error) {
	return invoke[ProclaimResponse](ctx, s, "/v3electionpb.Election/Proclaim", r)
}

// Leader asks who leads.
func (s Services) Leader(ctx context.Context, r *LeaderRequest) (*LeaderResponse, error) {
	return invoke[LeaderResponse](ctx, s, "/v3electionpb.Election/Leader", r)
}

// Resign gives leadership up.
func (s Services) Resign(ctx context.Context, r *ResignRequest) (*ResignResponse, error) {
	return invoke[ResignResponse](ctx, s, "/v3electionpb.Election/Resign", r)
}

// Observe streams the leaders. The function returned receives the next one.
func (s Services) Observe(ctx context.Context, r *LeaderRequest) (func() (*LeaderResponse, error), error) {
	description := &grpc.StreamDesc{ServerStreams: true}
	stream, err := s.conn.NewStream(ctx, description, "/v3electionpb.Election/Observe", grpc.ForceCodec(codec{}))
	if err != nil {
		return nil, err
	}
	if err := stream.SendMsg(r); err != nil {
		return nil, err
	}
	if err := stream.CloseSend(); err != nil {
		return nil, err
	}
	return func() (*LeaderResponse, error) {
		var response LeaderResponse
		err := stream.RecvMsg(&response)
		return &response, err
	}, nil
}

func invoke[Response any](ctx context.Context, s Services, method string, request any) (*Response, error) {
	var response Response
	err := s.conn.Invoke(ctx, method, request, &response, grpc.ForceCodec(codec{}))
	return &response, err
}

// codec encodes and decodes the messages above.
type codec struct{}

func (codec) Name() string { return "proto" }

func (codec) Marshal(message any) ([]byte, error) { return encode(reflect.ValueOf(message).Elem()) }

func encode(message reflect.Value) ([]byte, error) {
	var out []byte
	for i := range message.NumField() {
		field, number := message.Field(i), protowire.Number(i+1)
		if field.IsZero() {
			continue
		}
		switch value := field.Interface().(type) {
		case int64:
			out = protowire.AppendVarint(protowire.AppendTag(out, number, protowire.VarintType), uint64(value))
		case []byte:
			out = protowire.AppendBytes(protowire.AppendTag(out, number, protowire.BytesType), value)
		default:
			inner, err := encode(field.Elem())
			if err != nil {
				return nil, err
			}
			out = protowire.AppendBytes(protowire.AppendTag(out, number, protowire.BytesType), inner)
		}
	}
	return out, nil
}

func (codec) Unmarshal(data []byte, message any) error {
	return decode(data, reflect.ValueOf(message).Elem())
}

func decode(data []byte, message reflect.Value) error {
	for len(data) > 0 {
		number, kind, n := protowire.ConsumeTag(data)
		if n < 0 || int(number) > message.NumField() {
			return fmt.Errorf("bad field %d in %s", number, message.Type())
		}
		data = data[n:]
		field := message.Field(int(number) - 1)
		if kind == protowire.VarintType {
			value, n := protowire.ConsumeVarint(data)
			if n < 0 || field.Kind() != reflect.Int64 {
				return fmt.Errorf("bad number in field %d of %s", number, message.Type())
			}
			data = data[n:]
			field.SetInt(int64(value))
			continue
		}
		value, n := protowire.ConsumeBytes(data)
		if n < 0 || kind != protowire.BytesType {
			return fmt.Errorf("bad field %d of %s", number, message.Type())
		}
		data = data[n:]
		if field.Kind() == reflect.Slice {
			field.SetBytes(append([]byte(nil), value...))
			continue
		}
		field.Set(reflect.New(field.Type().Elem()))
		var err error
		if generated, ok := field.Interface().(proto.Message); ok {
			err = proto.Unmarshal(value, generated)
		} else {
			err = decode(value, field.Elem())
		}
		if err != nil {
			return err
		}
	}
	return nil
}
