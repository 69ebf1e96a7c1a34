//! Cluster discovery: through the built-in discovery service, and through DNS SRV records from a name server on
//! loopback.

use std::net::UdpSocket;
use std::process::Command;
use std::{fs, thread};

use crate::harness::tls::Authority;
use crate::harness::v2::{ask, poll};
use crate::harness::{Server, TempDir, binary, free_port};

const DOMAIN: &str = "kv.test";

/// Priority, weight and port of an SRV record. Its target is `localhost`.
type SrvRecord = (u16, u16, u16);

/// Answers SRV queries until the process ends. Returns the environment variable that makes `kv` use this name server.
fn serve_names(services: Vec<(String, Vec<SrvRecord>)>) -> String {
    let socket = UdpSocket::bind("127.0.0.1:0").expect("a free port");
    let address = socket.local_addr().expect("it is bound");
    thread::spawn(move || {
        let mut question = [0; 1024];
        while let Ok((length, from)) = socket.recv_from(&mut question) {
            let answer = answer(&question[..length], &services);
            socket.send_to(&answer, from).expect("sent");
        }
    });
    format!("KV_NAME_SERVERS={address}")
}

fn answer(question: &[u8], services: &[(String, Vec<SrvRecord>)]) -> Vec<u8> {
    let (mut name, mut at) = (Vec::new(), 12);
    while question[at] != 0 {
        let end = at + 1 + usize::from(question[at]);
        name.push(String::from_utf8_lossy(&question[at + 1..end]).into_owned());
        at = end;
    }
    let known = services
        .iter()
        .find(|(service, _)| *service == name.join("."));
    let records = known.map_or(&[][..], |(_, records)| records);
    // Response code NOERROR, or NXDOMAIN for an unknown name.
    let code = if known.is_some() { 0x80 } else { 0x83 };
    let mut answer = [
        &question[..2],
        &[0x81, code, 0, 1, 0, records.len() as u8, 0, 0, 0, 0],
    ]
    .concat();
    answer.extend(&question[12..at + 5]);
    for (priority, weight, port) in records {
        // A pointer to the queried name, type SRV, class IN, a TTL of 60 seconds, and 17 bytes of data.
        answer.extend([0xc0, 12, 0, 33, 0, 1, 0, 0, 0, 60, 0, 17]);
        for number in [priority, weight, port] {
            answer.extend(number.to_be_bytes());
        }
        answer.extend(b"\x09localhost\0");
    }
    answer
}

/// Prepares two members that are configured only with the discovery domain.
fn prepare_srv_members(dir: &TempDir, scheme: &str) -> Vec<Server> {
    let members = (0..2).map(|number| {
        let mut server = Server::prepare_member(dir.path(), number, &["--initial-cluster="]);
        let port = server.peer_port();
        for flag in [
            format!("--discovery-srv={DOMAIN}"),
            format!("--listen-peer-urls={scheme}://127.0.0.1:{port}"),
            format!("--initial-advertise-peer-urls={scheme}://localhost:{port}"),
        ] {
            server.add_flag(flag);
        }
        server
    });
    members.collect()
}

fn start_cluster(mut servers: Vec<Server>) -> Vec<Server> {
    servers.iter_mut().for_each(Server::spawn);
    for server in &mut servers {
        assert_eq!(server.wait_ready_or_end(), Ok(()), "{}", server.log());
    }
    let list = poll(&servers[1], "GET /v2/members", r#""name":"m0""#);
    assert!(list.contains(r#""name":"m1""#), "{list}");
    servers
}

fn service(name: &str) -> String {
    format!("_{name}._tcp.{DOMAIN}")
}

#[test]
fn members_and_clients_use_srv_records() {
    let dir = TempDir::new("srv");
    // Prepare the members first, because the records need their ports.
    let members = prepare_srv_members(&dir, "http");
    let peers = members.iter().map(|member| (0, 0, member.peer_port()));
    // The client record with the best priority points to a closed port.
    let clients = vec![(20, 0, members[1].client_port()), (10, 9, free_port())];
    let names = serve_names(vec![
        (service("etcd-server"), peers.collect()),
        (service("etcd-client"), clients),
    ]);
    let environment = ["env".to_string(), names.clone()];
    let members = members.into_iter();
    let members = members.map(|member| member.behind(environment.to_vec()));
    let _members = start_cluster(members.collect());

    let (name, value) = names.split_once('=').expect("a variable");
    let put = Command::new(binary())
        .env(name, value)
        .args(["ctl", "put", "a", "1", "--discovery-srv", DOMAIN])
        .output()
        .expect("kv ctl runs");
    let complaint = String::from_utf8_lossy(&put.stderr);
    assert_eq!(put.stdout, b"OK\n", "{complaint}");

    // A command for each endpoint must not fall back to 127.0.0.1:2379, where any local user can listen.
    let health = Command::new(binary())
        .env(name, value)
        .args(["endpoint", "health", "--discovery-srv", DOMAIN])
        .output()
        .expect("kv runs");
    let report = String::from_utf8([health.stdout, health.stderr].concat()).unwrap();
    assert!(
        report.contains("is healthy") && !report.contains(":2379 "),
        "{report}"
    );
}

/// The certificates name only the domain, not a host. No flag names a CA, so the system's roots are used.
#[test]
fn srv_discovery_accepts_peer_certificates_for_the_domain() {
    let dir = TempDir::new("srv-tls");
    let authority = Authority::new("ours");
    let path = |name: &str| dir.path().join(name).display().to_string();
    let (cert, key, trusted) = (path("cert"), path("key"), path("trusted"));
    authority.issue_for(DOMAIN, "member", &cert, &key);
    fs::write(&trusted, &authority.pem).expect("written");
    let members = prepare_srv_members(&dir, "https");
    let peers = members.iter().map(|member| (0, 0, member.peer_port()));
    let names = serve_names(vec![(service("etcd-server-ssl"), peers.collect())]);
    let environment = ["env".into(), names, format!("SSL_CERT_FILE={trusted}")];
    let members = members.into_iter().map(|member| {
        let mut member = member.behind(environment.to_vec());
        member.add_flag(format!("--peer-cert-file={cert}"));
        member.add_flag(format!("--peer-key-file={key}"));
        member
    });
    start_cluster(members.collect());
}

#[test]
fn discovery_service_forms_a_cluster_and_extra_members_become_proxies() {
    let dir = TempDir::new("discovery");
    let service = Server::start(dir.path(), &["--serve-discovery"]);
    // A made-up discovery URL must not store any data.
    let invented = "PUT /0123456789abcdef0123456789abcdef/a";
    let refusal = ask(&service, invented, "value=a");
    assert!(refusal.starts_with("HTTP/1.1 404 "), "{refusal}");
    let refusal = ask(&service, "GET /new?size=0", "");
    assert!(refusal.starts_with("HTTP/1.1 400"), "{refusal}");
    let url = || {
        let answer = ask(&service, "GET /new?size=2", "");
        let (_, url) = answer.split_once("\r\n\r\n").expect("a body");
        // The `Host` header of the request was `x`, without a port.
        url.replace("http://x", &service.client_url())
    };
    let (found, other) = (url(), url());
    assert_ne!(found, other);
    let prepare_member = |number: usize| {
        let mut server = Server::prepare_member(dir.path(), number, &["--initial-cluster="]);
        server.add_flag(format!("--discovery={found}"));
        server
    };
    let members = start_cluster((0..2).map(prepare_member).collect());

    let mut late = prepare_member(2);
    late.add_flag("--discovery-fallback=proxy".into());
    late.spawn();
    poll(
        &late,
        "GET /v2/config/local/proxy",
        &members[0].client_url(),
    );
    let answer = ask(&late, "PUT /v2/keys/a", "value=1");
    assert!(answer.starts_with("HTTP/1.1 201"), "{answer}");
    assert!(ask(&members[1], "GET /v2/keys/a?quorum=true", "").contains(r#""value":"1""#));
    // After a restart the server is still a proxy, even without the discovery service.
    late.stop();
    drop(service);
    late.spawn();
    poll(&late, "GET /v2/keys/a", r#""value":"1""#);
}
