//! TLS: which certificates are accepted, and how they are rotated without a restart.

use std::fs;
use std::time::Duration;

use kv_api::etcdserverpb::PutRequest;
use kv_client::{Client, Config};
use kv_doctor::peer_objection;
use kv_net::rpc::Method;
use kv_net::tls::{Options, make_certificate};
use kv_net::{Address, Dialer, Url};
use rcgen::{CertificateParams, DnType};
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;

use crate::harness::rpc::{call, secure_channel};
use crate::harness::shell::{run, text};
use crate::harness::tls::{Authority, TIMEOUT, ask, files, greet, named, replace, secure};
use crate::harness::{Server, TempDir, eventually, free_port};

#[tokio::test]
async fn trusted_client_certificate_is_accepted_with_its_common_name() {
    let dir = TempDir::new("tls-names");
    let (ours, theirs) = (Authority::new("ours"), Authority::new("theirs"));
    let target = greet(&files(dir.path(), "server", &ours, &ours));
    let alice = files(dir.path(), "alice", &ours, &ours);
    assert_eq!(ask(&target, alice.clone()).await, Ok("alice".into()));

    let mallory = files(dir.path(), "mallory", &theirs, &ours);
    ask(&target, mallory)
        .await
        .expect_err("a foreign certificate");
    let no_certificate = Options {
        trusted_ca: alice.trusted_ca.clone(),
        ..Options::default()
    };
    ask(&target, no_certificate)
        .await
        .expect_err("no certificate");
    let trusting = files(dir.path(), "trusting", &ours, &theirs);
    let refusal = ask(&target, trusting).await.expect_err("a foreign server");
    assert!(refusal.contains("signed by unknown authority"), "{refusal}");
}

/// Each certificate is signed by the trusted CA and is wrong in exactly one respect.
#[tokio::test]
async fn certificates_with_wrong_dates_usage_or_name_are_rejected() {
    let dir = TempDir::new("tls-wrong");
    let authority = Authority::new("ours");
    let mut server = files(dir.path(), "server", &authority, &authority);
    server.allowed_cns = vec!["alice".into()];
    let target = greet(&server);
    let alice = files(dir.path(), "alice", &authority, &authority);
    let ask = async |change: &dyn Fn(&mut CertificateParams)| {
        let mut params = named("alice", &["127.0.0.1"]);
        change(&mut params);
        authority.sign(params, &alice.cert, &alice.key);
        ask(&target, alice.clone()).await
    };
    use rcgen::ExtendedKeyUsagePurpose::*;
    let day = rcgen::date_time_ymd;
    assert_eq!(ask(&|_| {}).await, Ok("alice".into()));
    let usage = |params: &mut CertificateParams| params.extended_key_usages = vec![ClientAuth];
    assert_eq!(ask(&usage).await, Ok("alice".into()));
    type Change<'a> = &'a dyn Fn(&mut CertificateParams);
    let wrong: [(&str, Change<'_>); 4] = [
        ("it has expired", &|params| {
            params.not_after = day(2020, 1, 1);
        }),
        ("it is not valid yet", &|params| {
            params.not_before = day(3000, 1, 1);
        }),
        ("it is for servers", &|params| {
            params.extended_key_usages = vec![ServerAuth];
        }),
        ("it has another common name", &|params| {
            params.distinguished_name.push(DnType::CommonName, "bob");
        }),
    ];
    for (why, change) in wrong {
        assert!(ask(change).await.is_err(), "accepted, although {why}");
    }
}

/// Every listener must check the CRL. etcd once skipped it for gRPC when HTTP had a separate address.
#[tokio::test]
async fn revoked_certificate_is_rejected_on_every_listener() {
    let dir = TempDir::new("tls-doors");
    let authority = Authority::new("ours");
    let own = files(dir.path(), "server", &authority, &authority);
    let (good, bad) = (
        files(dir.path(), "good", &authority, &authority),
        files(dir.path(), "bad", &authority, &authority),
    );
    let crl = dir.path().join("crl").display().to_string();
    replace(&crl, &authority.revoke(&[&bad.cert]));
    let mut server = Server::prepare(dir.path(), &[]);
    secure(&mut server, &own);
    let address = || format!("https://127.0.0.1:{}", free_port());
    let (pages, metrics) = (address(), address());
    for flag in [
        format!("--listen-client-http-urls={pages}"),
        format!("--listen-metrics-urls={metrics}"),
        format!("--client-crl-file={crl}"),
        format!("--peer-crl-file={crl}"),
        format!("--peer-crl-file={crl}"),
        format!(
            "--initial-cluster=default={}",
            server.peer_url().replace("http", "https")
        ),
    ] {
        server.add_flag(flag);
    }
    server.restart();
    let peers = server.peer_url().replace("http", "https");
    for (url, path) in [
        (pages, "/health"),
        (metrics, "/metrics"),
        (peers, "/raft/probing"),
    ] {
        let target = Url::parse(&url).expect("an address").target();
        let get = async |options: &Options| {
            Dialer::new(options.clone())
                .get(&target, path, TIMEOUT)
                .await
        };
        let page = get(&good).await.expect("a page");
        assert_eq!(page.status, 200, "{path}");
        assert!(get(&bad).await.is_err(), "{path}");
    }
    let url = server.client_url().replace("http", "https");
    let check = async |options: &Options| {
        let channel = secure_channel(&url, Dialer::new(options.clone()));
        call(&channel, Method::HealthCheck, None, Vec::new()).await
    };
    check(&good).await.expect("an answer");
    check(&bad).await.expect_err("a revoked certificate");
}

/// The peer port accepts only clients with a certificate from the cluster's own CA.
#[tokio::test]
async fn peers_from_another_ca_are_rejected() {
    let dir = TempDir::new("tls-strangers");
    let (ours, theirs) = (Authority::new("ours"), Authority::new("theirs"));
    let own = files(dir.path(), "server", &ours, &ours);
    let mut server = Server::prepare(dir.path(), &[]);
    secure(&mut server, &own);
    let peers = server.peer_url().replace("http", "https");
    server.add_flag(format!("--initial-cluster=default={peers}"));
    server.restart();
    let target = Url::parse(&peers).expect("an address").target();
    let get = async |options: Options| Dialer::new(options).get(&target, "/members", TIMEOUT).await;
    let page = get(own.clone()).await.expect("a page");
    assert!(page.text().contains("default"), "{}", page.text());
    let foreign = files(dir.path(), "stranger", &theirs, &ours);
    assert!(get(foreign).await.is_err());
    let no_certificate = Options {
        trusted_ca: own.trusted_ca.clone(),
        ..Options::default()
    };
    assert!(get(no_certificate).await.is_err());
    let plain = Url::parse(&server.peer_url()).expect("an address").target();
    let plain = Dialer::default().get(&plain, "/members", TIMEOUT).await;
    assert_eq!(plain.expect("a page").status, 400);

    // A member with the right addresses but a certificate from another CA cannot join.
    let other = files(dir.path(), "other", &theirs, &theirs);
    let mut member = Server::prepare_member(dir.path(), 1, &["--initial-cluster-state=existing"]);
    secure(&mut member, &other);
    let joining = member.peer_url().replace("http", "https");
    member.add_flag(format!("--initial-cluster=default={peers},m1={joining}"));
    member.spawn();
    let rejected = "rejected connection on peer endpoint";
    server.logged(rejected).await;
    assert!(!member.log().contains("ready to serve client requests"));
    put(std::slice::from_ref(&server), &Dialer::new(own)).await;
}

#[tokio::test]
async fn updated_crl_takes_effect_without_a_restart() {
    let dir = TempDir::new("tls-revoked");
    let authority = Authority::new("ours");
    let mut server = files(dir.path(), "server", &authority, &authority);
    server.crl = dir.path().join("crl").display().to_string();
    replace(&server.crl, &authority.revoke(&[]));
    let target = greet(&server);
    let (one, two) = (
        files(dir.path(), "one", &authority, &authority),
        files(dir.path(), "two", &authority, &authority),
    );
    assert_eq!(ask(&target, one.clone()).await, Ok("one".into()));
    replace(&server.crl, &authority.revoke(&[&one.cert]));
    ask(&target, one).await.expect_err("a revoked certificate");
    assert_eq!(ask(&target, two).await, Ok("two".into()));
}

#[tokio::test]
async fn auto_tls_certificate_is_reused_and_can_be_trusted() {
    let dir = TempDir::new("tls-made");
    let make = || make_certificate(dir.path(), &["127.0.0.1".into()], 1).expect("a certificate");
    let (cert, key) = make();
    let text = fs::read_to_string(&cert).expect("a file");
    assert_eq!(make(), (cert.clone(), key.clone()));
    assert_eq!(fs::read_to_string(&cert).expect("a file"), text);
    let target = greet(&Options {
        cert: cert.clone(),
        key,
        ..Options::default()
    });
    let trusting = Options {
        trusted_ca: cert,
        ..Options::default()
    };
    assert_eq!(ask(&target, trusting).await, Ok(String::new()));
    let refusal = ask(&target, Options::default()).await;
    refusal.expect_err("an untrusted certificate");
}

#[tokio::test]
async fn reload_ignores_invalid_files_and_applies_valid_ones_at_once() {
    let dir = TempDir::new("tls-reload");
    let (old, new) = (Authority::new("old"), Authority::new("new"));
    let server = files(dir.path(), "server", &old, &old);
    let target = greet(&server);
    let client = files(dir.path(), "client", &old, &old);
    let newer = files(dir.path(), "newer", &new, &new);
    for path in [&server.cert, &server.key, &server.trusted_ca] {
        let good = fs::read_to_string(path).expect("a file");
        replace(path, "no certificate");
        assert_eq!(
            ask(&target, client.clone()).await,
            Ok("client".into()),
            "{path}"
        );
        replace(path, &good);
    }
    new.issue("server", &server.cert, &server.key);
    replace(&server.trusted_ca, &new.pem);
    assert_eq!(ask(&target, newer).await, Ok("newer".into()));
    ask(&target, client).await.expect_err("the old authority");
}

#[tokio::test]
async fn common_name_in_an_older_encoding_is_read_by_server_and_proxy() {
    let dir = TempDir::new("tls-name-encoding");
    let authority = Authority::new("ours");
    let target = greet(&files(dir.path(), "server", &authority, &authority));

    for name in [
        rcgen::DnValue::TeletexString("app_user".try_into().expect("ASCII")),
        rcgen::DnValue::BmpString("app_user".try_into().expect("ASCII")),
    ] {
        let mut options = files(dir.path(), "client", &authority, &authority);
        let mut params = rcgen::CertificateParams::default();
        params
            .distinguished_name
            .push(rcgen::DnType::CommonName, name);
        authority.sign(params, &options.cert, &options.key);

        let greeting = ask(&target, options.clone()).await.expect("a response");
        assert!(greeting.contains("app_user"), "{greeting}");

        options.forbid_common_name = true;
        let refusal = Dialer::new(options).check().expect_err("a name");
        assert!(refusal.text.contains("(app_user)"), "{}", refusal.text);
    }
}

#[tokio::test]
async fn nameless_dialer_never_presents_a_common_name() {
    let dir = TempDir::new("tls-no-common-name");
    let authority = Authority::new("ours");
    let target = greet(&files(dir.path(), "server", &authority, &authority));
    let options = Options {
        forbid_common_name: true,
        ..files(dir.path(), "proxy", &authority, &authority)
    };
    let refusal = Dialer::new(options.clone())
        .check()
        .map_err(|reason| reason.text);
    let refusal = refusal.expect_err("a certificate with a name");
    assert_eq!(
        refusal,
        format!("cert has non empty Common Name (proxy): {}", options.cert)
    );
    authority.issue("", &options.cert, &options.key);
    let dialer = Dialer::new(options.clone());
    let greeted = async || {
        dialer
            .get(&target, "/", TIMEOUT)
            .await
            .expect("a page")
            .text()
    };
    assert_eq!(greeted().await, "");
    authority.issue("root", &options.cert, &options.key);
    assert_eq!(greeted().await, "");
}

#[tokio::test(start_paused = true)]
async fn silent_connections_time_out_in_the_handshake() {
    let dir = TempDir::new("tls-silent");
    let authority = Authority::new("ours");
    let target = greet(&files(dir.path(), "server", &authority, &authority));
    let Address::Tcp(address) = &target.address else {
        panic!("a port");
    };
    let mut silent = Vec::new();
    for _ in 0..300 {
        silent.push(TcpStream::connect(address).await.expect("a connection"));
    }
    let start = tokio::time::Instant::now();
    for connection in &mut silent {
        assert_eq!(connection.read(&mut [0]).await.expect("the end"), 0);
    }
    assert!(
        start.elapsed() <= Duration::from_secs(11),
        "{:?}",
        start.elapsed()
    );
}

/// Puts a key through each member, on new connections.
async fn put(servers: &[Server], dialer: &Dialer) {
    for server in servers {
        let mut config = Config::new([server.client_url().replace("http", "https")]);
        config.dialer = dialer.clone();
        config.request_timeout = Some(TIMEOUT);
        let client = Client::connect(config).await.expect("a client");
        let request = PutRequest {
            key: b"k".to_vec(),
            ..Default::default()
        };
        client.kv().put(request).await.expect("a put");
    }
}

#[tokio::test]
#[ignore = "full set: slow"]
async fn ca_rotation_causes_no_failed_request() {
    let dir = TempDir::new("tls-cluster");
    let (old, new) = (Authority::new("old"), Authority::new("new"));
    let name = |number: usize| format!("m{number}");
    let all: Vec<Options> = (0..3)
        .map(|number| files(dir.path(), &name(number), &old, &old))
        .collect();
    let client = files(dir.path(), "client", &old, &old);
    let mut servers: Vec<Server> = (0..3)
        .map(|number| Server::prepare_member(dir.path(), number, &[]))
        .collect();
    let cluster = crate::harness::initial_cluster(&servers).replace("http", "https");
    for (server, options) in servers.iter_mut().zip(&all) {
        secure(server, options);
        server.add_flag(cluster.clone());
        server.spawn();
    }
    for server in &mut servers {
        server.wait_ready_or_end().expect("a member that runs");
    }
    let dialer = Dialer::new(client.clone());
    put(&servers, &dialer).await;

    let all_options: Vec<&Options> = all.iter().chain([&client]).collect();
    let both = format!("{}{}", old.pem, new.pem);
    for options in &all_options {
        replace(&options.trusted_ca, &both);
        put(&servers, &dialer).await;
    }
    for options in &all_options {
        new.issue("renewed", &options.cert, &options.key);
        put(&servers, &dialer).await;
    }
    for options in &all_options {
        replace(&options.trusted_ca, &new.pem);
        put(&servers, &dialer).await;
    }
    // Existing peer connections survive the rotation. Restart a member to test new connections in both directions.
    servers[0].stop();
    servers[0].restart();
    put(&servers, &dialer).await;
}

/// etcd accepts all of these certificates.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "full set: needs other programs"]
async fn unsupported_certificates_are_found_in_files_and_at_peer_urls() {
    let dir = TempDir::new("tls-unsupported");
    let sh = |line: &str| text(&run(&format!("cd {}; {line}", dir.path().display()), false));
    let path = |name: &str| dir.path().join(name).display().to_string();
    let new_key = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes";
    sh(&format!(
        "openssl req -x509 {new_key} -subj /CN=ca -keyout ca.key -out ca.crt"
    ));
    let cases = [
        ("basicConstraints=CA:FALSE", None),
        ("extendedKeyUsage=clientAuth", None),
        ("basicConstraints=CA:TRUE", Some("is marked as a CA")),
        (
            "certificatePolicies=critical,1.2.3",
            Some("critical extension"),
        ),
        ("extendedKeyUsage=anyExtendedKeyUsage", Some("key usage")),
        ("", Some("X.509 version 1")),
    ];
    for (extension, reason) in cases {
        let extensions = if extension.is_empty() {
            ""
        } else {
            "-extfile ext"
        };
        let made = sh(&format!(
            "echo {extension} >ext; openssl req {new_key} -subj /CN=m -keyout m.key |
             openssl x509 -req -CA ca.crt -CAkey ca.key {extensions} -out m.crt; openssl x509 -in m.crt -text"
        ));
        // Since version 3.2, OpenSSL always adds extensions.
        if extension.is_empty() && made.contains("Version: 3") {
            continue;
        }
        for flags in ["", "--key=m.key --cacert=ca.crt"] {
            let shown = sh(&format!("kv adopt check m.crt {flags}"));
            assert!(
                shown.contains(reason.unwrap_or("kv accepts")),
                "{extension}: {shown}"
            );
        }
        let target = greet(&Options {
            cert: path("m.crt"),
            key: path("m.key"),
            ..Options::default()
        });
        let urls = [format!("https://{}", target.address.authority())];
        let fetch = async || peer_objection(&Dialer::default(), &urls).await;
        let found = eventually("the certificate", fetch).await;
        assert_eq!(found.is_some(), reason.is_some(), "{extension}: {found:?}");
        let Some(reason) = reason else { continue };
        assert!(
            found.is_some_and(|objection| objection.contains(reason)),
            "{extension}"
        );
        // A member logs this text about another one.
        let trusting = Options {
            trusted_ca: path("ca.crt"),
            ..Options::default()
        };
        let refusal = ask(&target, trusting).await.expect_err("a rejection");
        assert!(refusal.contains(reason), "{refusal}");
    }
}
