package gateway

import (
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net/http"
	"testing"
	"time"

	"kv/go-client/gateway/web"
	. "kv/go-client/harness"
	"kv/go-client/tls/certs"
)

const waitLong = 30 * time.Second

// secure is a member on which a stream can talk both ways.
func secure(t *testing.T) (*Member, *tls.Config) {
	t.Helper()
	authority := certs.NewAuthority(t)
	pair := authority.Issue(t, certs.Subject{})
	config := &tls.Config{RootCAs: authority.Pool}
	return certs.Serve(t, config, "--cert-file", pair.Cert, "--key-file", pair.Key), config
}

func TestWatchStreamsWhileItsRequestIsOpen(t *testing.T) {
	t.Parallel()
	m, config := secure(t)
	client := certs.Client(t, m, config)
	s := web.OpenStream(t, m, config, "/v3/watch", `{"create_request":{"key":"YQ==","range_end":"Yw=="}}`)
	Equal(t, "status", s.Response.StatusCode, 200)
	Equal(t, "content type", s.Response.Header.Get("Content-Type"), "application/json")
	created := s.Result(t)
	Equal(t, "created", []any{created["created"], created["watch_id"], created["canceled"]}, []any{true, nil, nil})

	Must(client.Put(Context(t), "a", "1"))(t)
	event := s.Result(t)["events"].([]any)[0].(map[string]any)
	Equal(t, "put", []any{event["type"], event["kv"].(map[string]any)["key"], event["kv"].(map[string]any)["value"]}, []any{nil, "YQ==", "MQ=="})

	s.Send(t, `{"createRequest":{"key":"eg==","watchId":"41","prevKv":true,"filters":["NOPUT"]}}`)
	Equal(t, "id of the second", s.Result(t)["watch_id"], "41")
	Must(client.Put(Context(t), "z", "1"))(t)
	Must(client.Delete(Context(t), "z"))(t)
	deleted := s.Result(t)
	Equal(t, "watch of the deletion", deleted["watch_id"], "41")
	event = deleted["events"].([]any)[0].(map[string]any)
	Equal(t, "delete", []any{event["type"], event["prev_kv"].(map[string]any)["value"]}, []any{"DELETE", "MQ=="})

	s.Send(t, "\n"+`{"cancel_request":{"watch_id":41}}`)
	canceled := s.Result(t)
	Equal(t, "canceled", []any{canceled["watch_id"], canceled["canceled"]}, []any{"41", true})
	s.Send(t, `{"progress_request":{}}`)
	progress := s.Result(t)
	Equal(t, "progress", []any{progress["watch_id"], progress["events"]}, []any{"-1", nil})
	Equal(t, "revision of the progress", progress["header"].(map[string]any)["revision"], "4")

	// The end of the request body ends nothing.
	s.CloseSend()
	Must(client.Put(Context(t), "b", "2"))(t)
	Equal(t, "events after the end of the body", len(s.Result(t)["events"].([]any)), 1)
}

func TestWatchRefusalsInTheStream(t *testing.T) {
	t.Parallel()
	m, config := secure(t)
	client := certs.Client(t, m, config)
	for range 3 {
		Must(client.Put(Context(t), "a", "1"))(t)
	}
	Must(client.Compact(Context(t), 3))(t)
	s := web.OpenStream(t, m, config, "/v3/watch", `{"create_request":{"key":"Yg==","range_end":"YQ=="}}`)
	empty := s.Result(t)
	Equal(t, "empty range", []any{empty["watch_id"], empty["created"], empty["canceled"], empty["cancel_reason"]},
		[]any{"-1", true, true, "mvcc: watcher range is empty"})
	s.Send(t, `{"create_request":{"key":"YQ==","start_revision":"2"}}`)
	Equal(t, "created", s.Result(t)["created"], true)
	old := s.Result(t)
	Equal(t, "compacted", []any{old["canceled"], old["compact_revision"]}, []any{true, "3"})

	// What is no message is passed over in silence, and the watches of the stream go on.
	s.Send(t, `{"create_request":{"key":"aw=="}}`)
	s.Result(t)
	s.Send(t, `{"create_request":5}`)
	Must(client.Put(Context(t), "k", "v"))(t)
	Equal(t, "events after nonsense", len(s.Result(t)["events"].([]any)), 1)
}

func TestKeepAliveStreamRenews(t *testing.T) {
	t.Parallel()
	m, config := secure(t)
	client := certs.Client(t, m, config)
	lease := Must(client.Grant(Context(t), 3))(t)
	message := fmt.Sprintf(`{"ID":"%d"}`, lease.ID)
	s := web.OpenStream(t, m, config, "/v3/lease/keepalive", message)
	begun := time.Now()
	for time.Since(begun) < 6*time.Second {
		Equal(t, "TTL", s.Result(t)["TTL"], "3")
		time.Sleep(300 * time.Millisecond)
		s.Send(t, message)
	}
	left := Must(client.TimeToLive(Context(t), lease.ID))(t)
	Equal(t, "granted TTL of the living lease", left.GrantedTTL, 3)
	s.Send(t, `{"ID":12345}`)
	s.Result(t)
	unknown := s.Result(t)
	Equal(t, "unknown lease", []any{unknown["ID"], unknown["TTL"]}, []any{"12345", nil})
	s.CloseSend()
	if _, err := s.Next(); !errors.Is(err, io.EOF) {
		t.Errorf("after the end of the body: %v", err)
	}
}

func TestLockWaitsAndElectionChanges(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	post := func(path, body string) map[string]any {
		s := web.Open(t, m, http.MethodPost, path, readerOf(body))
		return decode(t, s.Body)
	}
	first := post("/v3/lock/lock", `{"name":"bA=="}`)
	if first["key"] == nil {
		t.Fatalf("lock answers %v", first)
	}
	waiting := make(chan map[string]any, 1)
	go func() { waiting <- post("/v3/lock/lock", `{"name":"bA=="}`) }()
	Eventually(t, waitLong, "the second waits with a key of its own", func() bool {
		return post("/v3/kv/range", `{"key":"bC8=","range_end":"bDA=","count_only":true}`)["count"] == "2"
	})
	select {
	case got := <-waiting:
		t.Fatalf("both have the lock: %v", got)
	default:
	}
	post("/v3/lock/unlock", fmt.Sprintf(`{"key":"%s"}`, first["key"]))
	if second := <-waiting; second["key"] == nil || second["key"] == first["key"] {
		t.Errorf("second lock answers %v", second)
	}

	web.SameJSON(t, "no leader", web.Do(t, m, http.MethodPost, "/v3/election/leader", `{"name":"ZQ=="}`).Body, web.ErrorBody(2, "election: no leader"))
	leader := post("/v3/election/campaign", `{"name":"ZQ==","value":"MQ=="}`)["leader"].(map[string]any)
	key := fmt.Sprintf(`{"name":"%s","key":"%s","rev":"%s","lease":"%s"}`, leader["name"], leader["key"], leader["rev"], leader["lease"])
	observe := web.Plain(t, m, "/v3/election/observe", `{"name":"ZQ=="}`)
	value := func(answer map[string]any) any { return answer["kv"].(map[string]any)["value"] }
	Equal(t, "observed", value(observe.Result(t)), "MQ==")
	post("/v3/election/proclaim", `{"leader":`+key+`,"value":"Mg=="}`)
	Equal(t, "observed after the proclamation", value(observe.Result(t)), "Mg==")
	Equal(t, "leader", value(post("/v3/election/leader", `{"name":"ZQ=="}`)), "Mg==")
	post("/v3/election/resign", `{"leader":`+key+`}`)
	after := web.Do(t, m, http.MethodPost, "/v3/election/proclaim", `{"leader":`+key+`,"value":"Mw=="}`)
	Equal(t, "status of a proclamation after resigning", after.Status, 500)
	web.SameJSON(t, "proclamation after resigning", after.Body, web.ErrorBody(2, "election: not leader"))
	for _, path := range []string{"proclaim", "resign"} {
		without := web.Do(t, m, http.MethodPost, "/v3/election/"+path, `{}`)
		web.SameJSON(t, path+" without leader", without.Body, web.ErrorBody(2, `"leader" field must be provided`))
	}
}
