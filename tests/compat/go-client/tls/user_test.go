package tls

import (
	"encoding/json"
	"io"
	"net/http"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"

	"kv/go-client/auth/accounts"
	. "kv/go-client/harness"
	"kv/go-client/tls/certs"
)

const (
	userEmpty = "etcdserver: user name is empty"
	badToken  = "etcdserver: invalid auth token"
	denied    = "etcdserver: permission denied"
)

func TestCommonNameIsTheUser(t *testing.T) {
	t.Parallel()
	authority := certs.NewAuthority(t)
	nameless, alice := authority.Issue(t, certs.Subject{}), authority.Issue(t, certs.Subject{CommonName: "alice"})
	flags := with(listen(authority.Issue(t, certs.Subject{})), "--trusted-ca-file", authority.File, "--client-cert-auth")
	m := certs.Serve(t, trusting(authority, nameless), flags...)
	setup := certs.Client(t, m, trusting(authority, nameless))
	accounts.Enable(t, setup)
	root := certs.Client(t, m, trusting(authority, nameless), accounts.As("root"))
	accounts.AddUser(t, root, "alice", accounts.May("a", "b"))
	accounts.AddUser(t, root, "bob", accounts.May("b", "c"))
	Must(root.UserAddWithOptions(Context(t), "carol", "", &clientv3.UserAddOptions{NoPassword: true}))(t)
	Must(root.UserGrantRole(Context(t), "carol", "alice"))(t)

	put := func(key string, own *certs.Pair, login ...func(*clientv3.Config)) error {
		_, err := certs.Client(t, m, trusting(authority, own), login...).Put(Context(t), key, "v")
		return err
	}
	carol := authority.Issue(t, certs.Subject{CommonName: "carol"})
	stranger := authority.Issue(t, certs.Subject{CommonName: "nosuch"})
	boss := authority.Issue(t, certs.Subject{CommonName: "root"})
	for _, try := range []struct {
		name    string
		err     error
		code    codes.Code
		message string
	}{
		{"name with permission", put("a", alice), codes.OK, ""},
		{"name without permission", put("b", alice), codes.PermissionDenied, denied},
		{"name without password", put("a", carol), codes.OK, ""},
		{"unknown name", put("a", stranger), codes.PermissionDenied, denied},
		{"no name", put("a", nameless), codes.PermissionDenied, denied},
		{"root", put("zzz", boss), codes.OK, ""},
		{"login wins over the name", put("b", alice, accounts.As("bob")), codes.OK, ""},
		{"login hides the name", put("a", alice, accounts.As("bob")), codes.PermissionDenied, denied},
	} {
		t.Log(try.name)
		WantError(t, try.err, try.code, try.message)
	}
	_, err := certs.Client(t, m, trusting(authority, stranger)).UserList(Context(t))
	WantError(t, err, codes.FailedPrecondition, "etcdserver: user name not found")
	Must(certs.Client(t, m, trusting(authority, boss)).UserList(Context(t)))(t)
	Equal(t, "roles", Must(certs.Client(t, m, trusting(authority, alice)).UserGet(Context(t), "alice"))(t).Roles, []string{"alice"})
}

func TestWithoutClientCertAuthTheNameDoesNotCount(t *testing.T) {
	t.Parallel()
	authority := certs.NewAuthority(t)
	root := authority.Issue(t, certs.Subject{CommonName: "root"})
	m := certs.Serve(t, trusting(authority, root), with(listen(authority.Issue(t, certs.Subject{})), "--trusted-ca-file", authority.File)...)
	client := certs.Client(t, m, trusting(authority, root))
	accounts.Enable(t, client)
	_, err := client.Put(Context(t), "k", "v")
	WantError(t, err, codes.InvalidArgument, userEmpty)
	Must(certs.Client(t, m, trusting(authority, root), accounts.As("root")).Put(Context(t), "k", "v"))(t)
}

// TestGatewayWithClientCertificates: the server dials itself with its own certificate, so names must not leak through.
func TestGatewayWithClientCertificates(t *testing.T) {
	t.Parallel()
	authority := certs.NewAuthority(t)
	named, nameless := authority.Issue(t, certs.Subject{CommonName: "root"}), authority.Issue(t, certs.Subject{})
	server := authority.Issue(t, certs.Subject{CommonName: "root"})
	m := certs.Serve(t, trusting(authority, nameless), with(listen(server), "--trusted-ca-file", authority.File, "--client-cert-auth")...)
	post := func(own *certs.Pair, path, body, token string) (int, string) {
		config := trusting(authority, own)
		response := Must(certs.AskWith(m, config, http.MethodPost, path, strings.NewReader(body), token))(t)
		defer response.Body.Close()
		body = strings.ReplaceAll(string(Must(io.ReadAll(response.Body))(t)), `, "`, `,"`) // spaces come and go
		return response.StatusCode, body
	}
	put := `{"key":"aw==","value":"dg=="}`
	status, body := post(named, "/v3/kv/put", put, "")
	Equal(t, "status with a name while auth is off", status, 200)
	if strings.Contains(body, "CommonName") {
		t.Errorf("answer is %s", body)
	}

	accounts.Enable(t, certs.Client(t, m, trusting(authority, nameless)))
	status, body = post(named, "/v3/kv/put", put, "")
	Equal(t, "status with a name", status, 400)
	Equal(t, "answer with a name", strings.TrimSpace(body), "CommonName of client sending a request against gateway will be ignored and not used as expected")
	status, body = post(nameless, "/v3/kv/put", put, "")
	Equal(t, "status without a name", status, 400)
	Equal(t, "answer without a name", body, `{"code":3,"message":"`+userEmpty+`"}`)
	status, _ = post(nameless, "/v3/kv/put", put, "wrong")
	Equal(t, "status with a bad token", status, 401)

	status, body = post(nameless, "/v3/auth/authenticate", `{"name":"root","password":"`+accounts.Password+`"}`, "")
	Equal(t, "status of the login", status, 200)
	var answer struct{ Token string }
	if err := json.Unmarshal([]byte(body), &answer); err != nil {
		t.Fatal(err)
	}
	status, _ = post(nameless, "/v3/kv/put", put, answer.Token)
	Equal(t, "status with a token", status, 200)
	status, _ = post(named, "/v3/kv/put", put, answer.Token)
	Equal(t, "status with a token and a name", status, 400)

	response := Must(certs.Ask(m, trusting(authority, named), http.MethodGet, "/version", nil))(t)
	_ = response.Body.Close()
	Equal(t, "status of other paths with a name", response.StatusCode, 200)
}

func TestCommonNameRightsAreCheckedByRevisionOfNow(t *testing.T) {
	t.Parallel()
	authority := certs.NewAuthority(t)
	root, alice := authority.Issue(t, certs.Subject{CommonName: "root"}), authority.Issue(t, certs.Subject{CommonName: "alice"})
	m := certs.Serve(t, trusting(authority, root), with(listen(authority.Issue(t, certs.Subject{})), "--trusted-ca-file", authority.File, "--client-cert-auth")...)
	admin := certs.Client(t, m, trusting(authority, root))
	accounts.Enable(t, admin)
	user := certs.Client(t, m, trusting(authority, alice))
	_, err := user.Get(Context(t), "a")
	WantError(t, err, codes.PermissionDenied, denied)
	accounts.AddUser(t, admin, "alice", accounts.MayRead("a", ""))
	Must(user.Get(Context(t), "a"))(t)
	Must(admin.UserDelete(Context(t), "alice"))(t)
	_, err = user.Get(Context(t), "a")
	WantError(t, err, codes.PermissionDenied, denied)
	_, err = pb.NewKVClient(user.ActiveConnection()).Range(accounts.With(t, "token", "bad"), &pb.RangeRequest{Key: []byte("a")})
	WantError(t, err, codes.Unauthenticated, badToken)
}
