package gateway

import (
	"bufio"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"testing"
	"time"

	"kv/go-client/gateway/web"
	. "kv/go-client/harness"
)

func readerOf(text string) io.Reader { return strings.NewReader(text) }

func decode(t *testing.T, body io.Reader) map[string]any {
	t.Helper()
	var value map[string]any
	if err := json.NewDecoder(body).Decode(&value); err != nil {
		t.Error(err)
	}
	return value
}

func TestOnlyPostIsAllowedOnEveryPath(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	for _, path := range []string{
		"/v3/kv/txn", "/v3/kv/compaction", "/v3/watch", "/v3/lease/grant", "/v3/lease/keepalive", "/v3/cluster/member/list",
		"/v3/maintenance/status", "/v3/maintenance/snapshot", "/v3/auth/enable", "/v3/lock/lock", "/v3/election/observe",
	} {
		for _, method := range []string{http.MethodGet, http.MethodPut, http.MethodPatch, http.MethodDelete} {
			answer := web.Do(t, m, method, path, "")
			Equal(t, method+" "+path, answer.Status, 501)
			web.SameJSON(t, method+" "+path, answer.Body, web.ErrorBody(12, "Method Not Allowed"))
		}
		options := web.Do(t, m, http.MethodOptions, path, "")
		Equal(t, "OPTIONS "+path, []any{options.Status, options.Body}, []any{200, ""})
	}
	for _, path := range []string{"/v3/", "/v3/kv/range/", "/v3/kv/Range", "/v3/kv/put/x", "/v3/rangestream", "/v3/kv/rangestream"} {
		answer := web.Do(t, m, http.MethodPost, path, "{}")
		Equal(t, "POST "+path, answer.Status, 404)
		web.SameJSON(t, "POST "+path, answer.Body, web.ErrorBody(5, "Not Found"))
	}
	for path, want := range map[string]string{"//v3/kv/range": "/v3/kv/range", "/v3/../health": "/health", "/v3/kv/./put": "/v3/kv/put"} {
		answer := web.Do(t, m, http.MethodGet, path, "")
		Equal(t, path, []any{answer.Status / 100, answer.Header.Get("Location")}, []any{3, want})
	}
}

func TestTypeOfTheRequestDoesNotMatter(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	for _, kind := range []string{"application/x-www-form-urlencoded", "application/json; charset=utf-8", "multipart/form-data", "application/grpc-web", "nonsense"} {
		answer := web.Do(t, m, http.MethodPost, "/v3/kv/put", `{"key":"YQ=="}`, "Content-Type", kind, "Accept", "text/html")
		Equal(t, "answer to "+kind, []any{answer.Status, answer.Header.Get("Content-Type")}, []any{200, "application/json"})
	}
}

func TestOneConnectionCarriesManyRequests(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	conn := Must(net.Dial("tcp", m.Address))(t)
	defer conn.Close()
	_ = conn.SetDeadline(time.Now().Add(waitLong))
	reader := bufio.NewReader(conn)
	exchange := func(request string) (*http.Response, string) {
		t.Helper()
		fmt.Fprint(conn, request)
		response := Must(http.ReadResponse(reader, nil))(t)
		return response, string(Must(io.ReadAll(response.Body))(t))
	}
	body := `{"key":"YQ=="}`
	for i := range 10 {
		response, text := exchange(fmt.Sprintf("POST /v3/kv/put HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n%s", len(body), body))
		Equal(t, "status", response.StatusCode, 200)
		if want := fmt.Sprintf(`"revision":"%d"`, i+2); !strings.Contains(strings.ReplaceAll(text, ": ", ":"), want) {
			t.Errorf("answer %d is %s", i, text)
		}
	}
	response, text := exchange("POST /v3/kv/range HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n7\r\n{\"key\":\r\n7\r\n\"YQ==\"}\r\n0\r\n\r\n")
	if response.StatusCode != 200 || !strings.Contains(text, `"count"`) {
		t.Errorf("chunked request is answered %d %s", response.StatusCode, text)
	}
	response, _ = exchange("GET /health HTTP/1.1\r\nHost: x\r\n\r\n")
	Equal(t, "health", response.StatusCode, 200)
	response, _ = exchange("GET /nosuch HTTP/1.1\r\nHost: x\r\n\r\n")
	Equal(t, "unknown path", response.StatusCode, 404)

	// Two requests at once are answered in order.
	fmt.Fprint(conn, "GET /version HTTP/1.1\r\nHost: x\r\n\r\nGET /nosuch HTTP/1.1\r\nHost: x\r\n\r\n")
	for _, want := range []int{200, 404} {
		response := Must(http.ReadResponse(reader, nil))(t)
		_, _ = io.Copy(io.Discard, response.Body)
		Equal(t, "pipelined", response.StatusCode, want)
	}
	response, _ = exchange("GET /version HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")
	Equal(t, "last", []any{response.StatusCode, response.Close}, []any{200, true})
	if _, err := reader.ReadByte(); err != io.EOF {
		t.Errorf("connection after Connection: close: %v", err)
	}
}

func TestOldAndBrokenHTTP(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	for _, try := range []struct{ name, request, want string }{
		{"HTTP/1.0", "GET /version HTTP/1.0\r\n\r\n", "HTTP/1.0 200 OK"},
		{"no host", "GET /version HTTP/1.1\r\n\r\n", "HTTP/1.1 400 Bad Request: missing required Host header"},
		{"bad length", "POST /v3/kv/put HTTP/1.1\r\nHost: x\r\nContent-Length: -1\r\n\r\n", "HTTP/1.1 400 Bad Request"},
		{"no HTTP at all", "\x00\x01\x02\x03\r\n\r\n", ""},
	} {
		conn := Must(net.Dial("tcp", m.Address))(t)
		_ = conn.SetDeadline(time.Now().Add(waitLong))
		fmt.Fprint(conn, try.request)
		line, _ := bufio.NewReader(conn).ReadString('\n')
		_ = conn.Close()
		Equal(t, try.name, strings.TrimSpace(line), try.want)
	}
}

func TestCORSHeadersOfTheDefault(t *testing.T) {
	t.Parallel()
	m := Start(t).Members[0]
	for _, path := range []string{"/version", "/health", "/nosuch"} {
		answer := web.Do(t, m, http.MethodGet, path, "", "Origin", "http://any.example")
		Equal(t, path, []string{
			answer.Header.Get("Access-Control-Allow-Origin"), answer.Header.Get("Access-Control-Allow-Methods"),
			answer.Header.Get("Access-Control-Allow-Headers"),
		}, []string{"*", "POST, GET, OPTIONS, PUT, DELETE", "accept, content-type, authorization"})
	}
}

func TestListedOriginsOnly(t *testing.T) {
	t.Parallel()
	m := Start(t, Options{Flags: []string{"--cors", "http://a.example:80,https://b.example:443"}}).Members[0]
	for origin, want := range map[string]string{
		"http://a.example:80": "http://a.example:80", "https://b.example:443": "https://b.example:443",
		"http://b.example:443": "", "http://a.example": "", "null": "", "": "",
	} {
		for _, method := range []string{http.MethodOptions, http.MethodPost} {
			answer := web.Do(t, m, method, "/v3/kv/range", `{"key":"YQ=="}`, "Origin", origin)
			Equal(t, method+" from "+origin, []any{answer.Status, answer.Header.Get("Access-Control-Allow-Origin")}, []any{200, want})
		}
	}
}

func TestListedHostsOnly(t *testing.T) {
	t.Parallel()
	m := Start(t, Options{Flags: []string{"--host-whitelist", "a.example,127.0.0.1"}}).Members[0]
	for host, want := range map[string]int{
		"a.example": 200, "a.example:1234": 200, m.Address: 200, "A.example": 421, "b.example": 421, "localhost": 421, "[::1]:80": 421, "x.a.example": 421,
	} {
		for _, path := range []string{"/health", "/version", "/metrics"} {
			Equal(t, host+path, web.Do(t, m, http.MethodGet, path, "", "Host", host).Status, want)
		}
		Equal(t, host+" gateway", web.Do(t, m, http.MethodPost, "/v3/kv/range", `{"key":"YQ=="}`, "Host", host).Status, want)
	}
	refused := web.Do(t, m, http.MethodGet, "/version", "", "Host", "evil.example")
	if !strings.Contains(refused.Body, "evil.example") || !strings.Contains(refused.Body, "CVE-2018-5702") {
		t.Errorf("text is %q", refused.Body)
	}
}
