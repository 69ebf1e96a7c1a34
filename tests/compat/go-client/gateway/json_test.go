package gateway

import (
	"net/http"
	"strings"
	"testing"

	"kv/go-client/gateway/web"
	. "kv/go-client/harness"
)

func TestHowJSONIsRead(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	for _, key := range []string{"a", "b", "c"} {
		m.Post(t, "/v3/kv/put", `{"key":"`+web.B(key)+`","value":"MQ=="}`)
	}
	for _, try := range []struct {
		name, path, body string
		status           int
		contains         string // in the answer
		lacks            string
	}{
		{"limit as number", "/v3/kv/range", `{"key":"AA==","range_end":"AA==","limit":1}`, 200, `"more":true`, ""},
		{"limit as text", "/v3/kv/range", `{"key":"AA==","range_end":"AA==","limit":"1"}`, 200, `"more":true`, ""},
		{"limit with an exponent", "/v3/kv/range", `{"key":"AA==","range_end":"AA==","limit":1e0}`, 200, `"more":true`, ""},
		{"limit with zero decimals", "/v3/kv/range", `{"key":"AA==","range_end":"AA==","limit":1.0}`, 200, `"more":true`, ""},
		{"limit with a fraction", "/v3/kv/range", `{"key":"AA==","range_end":"AA==","limit":1.5}`, 400, `"code":3`, ""},
		{"limit beyond 63 bits", "/v3/kv/range", `{"key":"AA==","limit":"9223372036854775808"}`, 400, `"code":3`, ""},
		{"greatest limit", "/v3/kv/range", `{"key":"AA==","range_end":"AA==","limit":"9223372036854775807"}`, 200, `"count":"3"`, `"more"`},
		{"negative limit", "/v3/kv/range", `{"key":"AA==","range_end":"AA==","limit":-1}`, 200, `"count":"3"`, `"more"`},
		{"limit with spaces", "/v3/kv/range", `{"key":"AA==","limit":" 1"}`, 400, `"code":3`, ""},
		{"limit as bool", "/v3/kv/range", `{"key":"AA==","limit":true}`, 400, `"code":3`, ""},
		{"limit null", "/v3/kv/range", `{"key":"AA==","range_end":"AA==","limit":null}`, 200, `"count":"3"`, `"more"`},
		{"bool as text", "/v3/kv/range", `{"key":"AA==","count_only":"true"}`, 400, `"code":3`, ""},
		{"bool as number", "/v3/kv/range", `{"key":"AA==","count_only":1}`, 400, `"code":3`, ""},
		{"bool false", "/v3/kv/range", `{"key":"AA==","range_end":"AA==","count_only":false}`, 200, `"kvs"`, ""},
		{"enum by name", "/v3/kv/range", `{"key":"AA==","range_end":"AA==","limit":1,"sort_order":"DESCEND"}`, 200, `"key":"Yw=="`, `"key":"YQ=="`},
		{"enum by number", "/v3/kv/range", `{"key":"AA==","range_end":"AA==","limit":1,"sortOrder":2}`, 200, `"key":"Yw=="`, `"key":"YQ=="`},
		{"enum by number as text", "/v3/kv/range", `{"key":"AA==","range_end":"AA==","limit":1,"sortOrder":"2"}`, 200, `"key":"YQ=="`, `"key":"Yw=="`},
		{"enum in lower case is unknown", "/v3/kv/range", `{"key":"AA==","range_end":"AA==","limit":1,"sort_order":"descend"}`, 200, `"key":"YQ=="`, `"key":"Yw=="`},
		{"undefined number of an enum", "/v3/kv/range", `{"key":"AA==","sort_target":9}`, 400, `etcdserver: invalid sort option`, ""},
		{"unknown field", "/v3/kv/range", `{"key":"YQ==","nosuch":{"deep":[1,{"x":null}]}}`, 200, `"count":"1"`, ""},
		{"names are case-sensitive", "/v3/kv/range", `{"Key":"YQ=="}`, 400, `etcdserver: key is not provided`, ""},
		{"both spellings of one name", "/v3/kv/range", `{"key":"YQ==","range_end":"Yg==","rangeEnd":"Yw=="}`, 400, `"code":3`, ""},
		{"bytes as array", "/v3/kv/range", `{"key":[97]}`, 400, `"code":3`, ""},
		{"bytes null", "/v3/kv/range", `{"key":null}`, 400, `etcdserver: key is not provided`, ""},
		{"bytes with a line break", "/v3/kv/range", `{"key":"YQ==\n"}`, 400, `"code":3`, ""},
		{"bytes with a space", "/v3/kv/range", `{"key":"YQ ="}`, 400, `"code":3`, ""},
		{"empty object", "/v3/kv/range", `{}`, 400, `etcdserver: key is not provided`, ""},
		{"nothing", "/v3/cluster/member/list", ``, 200, `"members"`, ""},
		{"only spaces", "/v3/cluster/member/list", "  \n", 200, `"members"`, ""},
		{"null", "/v3/cluster/member/list", `null`, 400, `"code":3`, ""},
		{"text", "/v3/cluster/member/list", `"x"`, 400, `"code":3`, ""},
		{"spaces around", "/v3/kv/range", " \t{ \"key\" :\n\"YQ==\" }\r\n ", 200, `"count":"1"`, ""},
		{"garbage after the value", "/v3/kv/range", `{"key":"YQ=="} garbage`, 200, `"count":"1"`, ""},
		{"cut short", "/v3/kv/range", `{"key":"YQ=="`, 400, `"code":3`, ""},
		{"trailing comma", "/v3/kv/range", `{"key":"YQ==",}`, 400, `"code":3`, ""},
		{"single quotes", "/v3/kv/range", `{'key':'YQ=='}`, 400, `"code":3`, ""},
		{"comment", "/v3/kv/range", `{/* */"key":"YQ=="}`, 400, `"code":3`, ""},
		{"byte order mark", "/v3/kv/range", "\ufeff{\"key\":\"YQ==\"}", 400, `"code":3`, ""},
		{"escaped name", "/v3/kv/range", `{"\u006bey":"YQ=="}`, 200, `"count":"1"`, ""},
		{"repeated field is no array", "/v3/kv/txn", `{"compare":{"key":"YQ=="}}`, 400, `"code":3`, ""},
		{"null in an array", "/v3/kv/txn", `{"compare":[null]}`, 400, `"code":3`, ""},
		{"two members of a oneof", "/v3/kv/txn", `{"success":[{"request_put":{"key":"YQ=="},"request_range":{"key":"YQ=="}}]}`, 400, `"code":3`, ""},
		{"null member of a oneof", "/v3/kv/txn", `{"success":[{"request_put":null,"request_range":{"key":"YQ=="}}]}`, 200, `"response_range"`, ""},
		{"unsigned id as text", "/v3/cluster/member/remove", `{"ID":"18446744073709551615"}`, 404, `etcdserver: member not found`, ""},
		{"unsigned id that is negative", "/v3/cluster/member/remove", `{"ID":-1}`, 400, `"code":3`, ""},
		{"name of another case", "/v3/cluster/member/remove", `{"id":"7"}`, 404, `etcdserver: member not found`, ""},
	} {
		answer := web.Do(t, m, http.MethodPost, try.path, try.body)
		flat := strings.ReplaceAll(strings.ReplaceAll(answer.Body, `": `, `":`), `, "`, `,"`)
		if answer.Status != try.status || !strings.Contains(flat, try.contains) || try.lacks != "" && strings.Contains(flat, try.lacks) {
			t.Errorf("%s: %d %s\nwant %d with %s and without %s", try.name, answer.Status, flat, try.status, try.contains, try.lacks)
		}
	}
}

func TestHowJSONIsWritten(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	header := `"header":{"cluster_id":"*","member_id":"*","revision":"*","raft_term":"*"}`
	for _, try := range []struct{ name, path, body, want string }{
		{"no key, no default", "/v3/kv/range", `{"key":"YQ=="}`, `{` + header + `}`},
		{"put", "/v3/kv/put", `{"key":"YQ==","value":"/+8="}`, `{` + header + `}`},
		{"pair without lease", "/v3/kv/range", `{"key":"YQ=="}`, `{` + header + `,"kvs":[{"key":"YQ==","create_revision":"2","mod_revision":"2","version":"1","value":"/+8="}],"count":"1"}`},
		{"empty value is left out", "/v3/kv/put", `{"key":"YQ==","prev_kv":true}`, `{` + header + `,"prev_kv":{"key":"YQ==","create_revision":"2","mod_revision":"2","version":"1","value":"/+8="}}`},
		{"pair without value", "/v3/kv/range", `{"key":"YQ=="}`, `{` + header + `,"kvs":[{"key":"YQ==","create_revision":"2","mod_revision":"3","version":"2"}],"count":"1"}`},
		{"negative id", "/v3/lease/grant", `{"ID":-5,"TTL":100}`, `{` + header + `,"ID":"-5","TTL":"100"}`},
		{"leased pair", "/v3/kv/put", `{"key":"YQ==","lease":"-5","prev_kv":true}`, `{` + header + `,"prev_kv":{"key":"YQ==","create_revision":"2","mod_revision":"3","version":"2"}}`},
		{"lease of a pair", "/v3/kv/range", `{"key":"YQ=="}`, `{` + header + `,"kvs":[{"key":"YQ==","create_revision":"2","mod_revision":"4","version":"3","lease":"-5"}],"count":"1"}`},
		{"deleted", "/v3/kv/deleterange", `{"key":"YQ=="}`, `{` + header + `,"deleted":"1"}`},
		{"32 bit numbers are numbers", "/v3/maintenance/hashkv", `{"revision":1}`, `{` + header + `,"hash":1084519789,"compact_revision":"-1","hash_revision":"1"}`},
		{"enum by name", "/v3/maintenance/alarm", `{"action":"ACTIVATE","memberID":"7","alarm":"NOSPACE"}`, `{` + header + `,"alarms":[{"memberID":"7","alarm":"NOSPACE"}]}`},
	} {
		answer := web.Do(t, m, http.MethodPost, try.path, try.body)
		Equal(t, try.name+": status", answer.Status, 200)
		web.SameJSON(t, try.name, answer.Body, try.want)
	}
}

func TestTooLargeBodies(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	put := func(size int) web.Answer {
		return web.Do(t, m, http.MethodPost, "/v3/kv/put", `{"key":"YQ==","value":"`+web.B(strings.Repeat("x", size))+`"}`)
	}
	Equal(t, "status of 1 MiB", put(1<<20).Status, 200)
	large := put(1600 << 10)
	Equal(t, "status of 1.6 MiB", large.Status, 400)
	web.SameJSON(t, "answer to 1.6 MiB", large.Body, web.ErrorBody(3, "etcdserver: request is too large"))
	huge := put(3 << 20)
	Equal(t, "status of 3 MiB", huge.Status, 429)
	if !strings.Contains(huge.Body, `"code":8`) {
		t.Errorf("answer to 3 MiB is %s", huge.Body)
	}
	Equal(t, "status afterwards", put(1).Status, 200)
}
