//! Which single endpoints get the user's password or token. tests/cli/console.rs covers the console and `kv doctor`.

use std::fs;
use std::os::unix::process::CommandExt;
use std::process::Command;

use kv_client::Config;

use crate::harness::tls::Authority;
use crate::harness::{Server, TempDir, binary, free_port};

#[test]
fn credentials_go_only_to_endpoints_that_cannot_reveal_them() {
    let cases = [
        // the configured endpoints, a single endpoint, and the one that gets the token
        ("https://a:1,http://b:1", "http://b:1", None),
        ("HTTPS://a:1", "HTTP://b:1", None),
        ("unixs://a", "http://b:1", None),
        ("https://a:1", "https://b:1", Some("https://b:1")),
        ("a:1", "http://10.0.0.2:1", Some("http://10.0.0.2:1")),
        ("a:1", "http://0a.example:1", Some("http://0a.example:1")),
        ("a:1,[::1]:2", "http://[::1]:2", Some("http://[::1]:2")),
        ("127.0.0.1:1", "http://localhost:1", Some("127.0.0.1:1")),
        ("127.0.0.1:1", "http://127.0.0.1:2", None),
        ("127.0.0.1:1", "http://127.0.0.2:1", None),
        ("127.0.0.1:1", "http://[::1]:1", None),
        ("unix:///a", "unix:///a", Some("unix:///a")),
        ("unix:///a", "unix:///b", None),
        ("unix:///a", "http://localhost:1", None),
        ("a:1", "http://LocalHost.:1", None),
        ("a:1", "http://0.0.0.0:1", None),
        ("a:1", "http://[::ffff:127.0.0.1]:1", None),
        ("a:1", "http://127.1:1", None),
        ("a:1", "http://0x7f000001:1", None),
        ("a:1", "http://:1", None),
    ];
    for (endpoints, endpoint, wanted) in cases {
        let mut config = Config::new(endpoints.split(','));
        config.token = Some("secret".into());
        let single = config.only(endpoint);
        let receiver = single.token.map(|_| &single.endpoints[0][..]);
        assert_eq!(receiver, wanted, "{endpoints} {endpoint}");
    }
    assert!(Config::new(["https://a:1", "b:1"]).only("b:1").tls);
}

#[test]
fn only_etcdctl_sends_a_password_without_the_tls_of_the_first_endpoint() {
    let dir = TempDir::new("trust");
    let file = |name: &str| dir.path().join(name).display().to_string();
    let authority = Authority::new("ca");
    fs::write(file("ca"), &authority.pem).unwrap();
    authority.issue("member", &file("crt"), &file("key"));
    let [secure, plain] =
        ["https", "http"].map(|scheme| format!("{scheme}://127.0.0.1:{}", free_port()));
    let mut server = Server::prepare(dir.path(), &["--bcrypt-cost=4"]);
    let listen = format!(
        "--listen-client-urls={},{secure},{plain}",
        server.client_url()
    );
    server.add_flag(listen);
    server.add_flag(format!("--cert-file={}", file("crt")));
    server.add_flag(format!("--key-file={}", file("key")));
    server.restart();
    let run = |name: &str, words: &str| {
        let mut command = Command::new(binary());
        command.arg0(name).args(words.split(' '));
        command.arg(format!("--endpoints={secure},{plain}"));
        command.arg(format!("--cacert={}", file("ca")));
        command.args(["--command-timeout=60s", "--dial-timeout=60s"]);
        let output = command.output().unwrap();
        (
            output.status.success(),
            String::from_utf8(output.stderr).unwrap(),
        )
    };
    assert!(run("kv", "endpoint status").0, "no credentials are at risk");
    for words in [
        "user add root:pw",
        "user grant-role root root",
        "auth enable",
    ] {
        assert!(run("kv", words).0, "{words}");
    }
    for words in [
        "endpoint health --user=root:pw",
        "endpoint status --user=root:pw",
    ] {
        assert_eq!(run("etcdctl", words), (true, String::new()), "{words}");
        let (is_ok, errors) = run("kv", words);
        let is_explained = errors.contains("gets no password or token: it has no TLS");
        assert!(
            !is_ok && is_explained && errors.contains("user name is empty"),
            "{errors}"
        );
    }
}

#[test]
fn cluster_flag_reaches_the_members_of_a_local_cluster_with_a_password() {
    let dir = TempDir::new("trust-local");
    let advertised = format!("http://127.0.0.1:{}", free_port());
    let mut server = Server::prepare(dir.path(), &["--bcrypt-cost=4"]);
    let named = server.client_url();
    server.add_flag(format!("--listen-client-urls={named},{advertised}"));
    server.add_flag(format!("--advertise-client-urls={advertised}"));
    server.restart();
    for words in [
        "user add root:pw",
        "user grant-role root root",
        "auth enable",
        "endpoint status --cluster --user=root:pw",
    ] {
        let mut command = Command::new(binary());
        command
            .args(words.split(' '))
            .arg(format!("--endpoints={named}"));
        command.args(["--command-timeout=60s", "--dial-timeout=60s"]);
        let output = command.output().unwrap();
        assert!(output.status.success(), "{words}: {output:?}");
    }
}
