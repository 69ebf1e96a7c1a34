// Package web sends HTTP requests to a member and reads what comes back.
package web

import (
	"bufio"
	"context"
	"crypto/tls"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"reflect"
	"strings"
	"testing"
	"time"

	. "kv/go-client/harness"
)

// Answer is a whole response.
type Answer struct {
	Status int
	Header http.Header
	Body   string
}

// Do sends one request; headers are name, value, name, value. A "Host" header sets the host.
func Do(t testing.TB, m *Member, method, path, body string, headers ...string) Answer {
	t.Helper()
	response := Open(t, m, method, path, strings.NewReader(body), headers...)
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	if err != nil {
		t.Fatal(err)
	}
	return Answer{response.StatusCode, response.Header, string(text)}
}

// Open sends a request and returns as soon as the head of the response is there.
func Open(t testing.TB, m *Member, method, path string, body io.Reader, headers ...string) *http.Response {
	t.Helper()
	request, err := http.NewRequestWithContext(Context(t, time.Minute), method, m.ClientURL+path, body)
	if err != nil {
		t.Fatal(err)
	}
	for i := 0; i+1 < len(headers); i += 2 {
		if headers[i] == "Host" {
			request.Host = headers[i+1]
		}
		request.Header.Add(headers[i], headers[i+1])
	}
	client := &http.Client{CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }}
	response, err := client.Do(request)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = response.Body.Close() })
	return response
}

// Stream is a streaming call that is still open.
type Stream struct {
	Response *http.Response
	lines    *bufio.Reader
	input    *io.PipeWriter
}

// OpenStream posts the first message over HTTP/2 and TLS and keeps the request body open for Send. (HTTP/1.1 servers
// may want the whole request before they answer, so a plain stream cannot talk both ways.)
func OpenStream(t testing.TB, m *Member, config *tls.Config, path, first string) *Stream {
	t.Helper()
	out, in := io.Pipe()
	ctx := Context(t, time.Minute)
	context.AfterFunc(ctx, func() { _ = in.CloseWithError(ctx.Err()) })
	go func() { _, _ = io.WriteString(in, first) }()
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, m.ClientURL+path, out)
	if err != nil {
		t.Fatal(err)
	}
	client := &http.Client{Transport: &http.Transport{TLSClientConfig: config, ForceAttemptHTTP2: true}}
	response, err := client.Do(request)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = response.Body.Close() })
	return &Stream{response, bufio.NewReader(response.Body), in}
}

// Plain posts a whole body without TLS and reads the answer line by line.
func Plain(t testing.TB, m *Member, path, body string) *Stream {
	t.Helper()
	response := Open(t, m, http.MethodPost, path, strings.NewReader(body))
	return &Stream{Response: response, lines: bufio.NewReader(response.Body)}
}

// Send writes one more message.
func (s *Stream) Send(t testing.TB, message string) {
	t.Helper()
	if _, err := io.WriteString(s.input, message); err != nil {
		t.Fatal(err)
	}
}

// CloseSend ends the request body.
func (s *Stream) CloseSend() { _ = s.input.Close() }

// Next is the next line as a value, or io.EOF.
func (s *Stream) Next() (map[string]any, error) {
	line, err := s.lines.ReadString('\n')
	if err != nil {
		return nil, err
	}
	var value map[string]any
	return value, json.Unmarshal([]byte(line), &value)
}

// Result is the next line, which must be a result.
func (s *Stream) Result(t testing.TB) map[string]any {
	t.Helper()
	value, err := s.Next()
	if err != nil {
		t.Fatal(err)
	}
	result, ok := value["result"].(map[string]any)
	if !ok {
		t.Fatalf("line is %v", value)
	}
	return result
}

// SameJSON fails unless the texts mean the same; "*" in want fits any value.
func SameJSON(t testing.TB, what, got, want string) {
	t.Helper()
	var g, w any
	if err := json.Unmarshal([]byte(got), &g); err != nil {
		t.Errorf("%s is no JSON: %q", what, got)
		return
	}
	if err := json.Unmarshal([]byte(want), &w); err != nil {
		t.Fatal(err)
	}
	if !fits(g, w) {
		t.Errorf("%s is %s\nwant %s", what, got, want)
	}
}

func fits(got, want any) bool {
	if want == "*" {
		return true
	}
	switch w := want.(type) {
	case map[string]any:
		g, ok := got.(map[string]any)
		if !ok || len(g) != len(w) {
			return false
		}
		for name, value := range w {
			if inner, there := g[name]; !there || !fits(inner, value) {
				return false
			}
		}
		return true
	case []any:
		g, ok := got.([]any)
		if !ok || len(g) != len(w) {
			return false
		}
		for i := range w {
			if !fits(g[i], w[i]) {
				return false
			}
		}
		return true
	}
	return reflect.DeepEqual(got, want)
}

// ErrorBody is the body of an error.
func ErrorBody(code int, message string) string {
	text, _ := json.Marshal(message)
	return fmt.Sprintf(`{"code":%d,"message":%s}`, code, text)
}

// B is base64.
func B(text string) string { return base64.StdEncoding.EncodeToString([]byte(text)) }
