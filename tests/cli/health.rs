//! What `kv health`, `kv status`, `kv top`, the doctor and `snapshot save` say about a cluster is true, and their probes
//! leave no warnings in its logs.

use std::os::unix::fs::symlink;

use crate::harness::http::get_at;
use crate::harness::proxy::{OWN_ADDRESS, Proxy};
use crate::harness::shell::{Fixture, Shell};
use crate::harness::tls::{Authority, files, secure};
use crate::harness::{Server, TempDir, ask_until, binary, free_port, initial_cluster};

/// Repeats the line until it exits with `code`, and prints `wanted`. Returns its output.
fn expect(cluster: &Fixture, line: &str, code: i32, wanted: &str) -> String {
    let is_wanted = |shown: &(i32, String)| shown.0 == code && shown.1.contains(wanted);
    ask_until(|| cluster.sh(line), is_wanted).1
}

/// Runs the commands in a report that have a line of their own.
fn paste(cluster: &Fixture, report: &str) {
    let lines = report.lines().map(str::trim);
    for command in lines.filter(|line| line.starts_with("kv ")) {
        expect(cluster, command, 0, "");
    }
}

fn assert_two_clusters(cluster: &Fixture, endpoints: &str) {
    for command in ["health", "status", "endpoint health", "doctor"] {
        let line = format!("kv {command} --endpoints={endpoints}");
        expect(cluster, &line, 1, "belong to different clusters");
    }

    let line = format!("kv backup b.db --endpoints={endpoints}");
    expect(cluster, &line, 5, "belong to different clusters");
    let line = format!("kv top --endpoints={endpoints}");
    expect(cluster, &line, 0, "2 separate clusters");
}

#[test]
fn endpoints_of_two_clusters_are_unhealthy_and_both_can_be_saved() {
    let (one, other) = (Fixture::new(1), Fixture::new(1));
    let urls = [&one, &other].map(|cluster| cluster.servers[0].client_url());
    let both = urls.join(",");
    assert_two_clusters(&one, &both);
    one.check(&[(
        &format!("ETCDCTL_ENDPOINTS={both} etcdctl endpoint health"),
        0,
        "is healthy",
    )]);

    paste(&one, &one.sh(&format!("kv doctor --endpoints={both}")).1);
    one.check(&[("ls cluster-1.db cluster-2.db", 0, "")]);
}

#[test]
#[ignore = "full set: slow"]
fn two_clusters_with_one_id_are_found_through_a_single_member() {
    let mut cluster = Fixture::new(3);
    expect(&cluster, "kv health", 0, "is healthy");
    cluster.servers.iter_mut().for_each(Server::kill);
    cluster.servers[2].add_flag("--force-new-cluster".into());
    // The old members would exit if they reached this one.
    cluster.servers[2].add_flag(format!(
        "--listen-peer-urls=http://127.0.0.1:{}",
        free_port()
    ));
    cluster.servers[2].restart();
    cluster.servers[0].spawn();
    cluster.servers[1].restart();

    let [old, _, forced] = [0, 1, 2].map(|at| cluster.servers[at].client_url());
    assert_two_clusters(&cluster, &format!("{forced},{old}"));
    let line = format!("kv health --endpoints={old}");
    expect(&cluster, &line, 1, "belong to different clusters");
    let line = format!("kv backup b.db --endpoints={old}");
    expect(&cluster, &line, 0, "form another cluster");
}

#[test]
fn dead_endpoint_fails_although_no_member_lists_it() {
    let cluster = Fixture::new(1);
    let dead = format!("127.0.0.1:{}", free_port());
    let flags = format!("--endpoints=$ETCDCTL_ENDPOINTS,{dead}");
    for command in ["health", "status"] {
        let line = format!("unset ETCDCTL_COMMAND_TIMEOUT; kv {command} {flags}");
        expect(&cluster, &line, 1, &format!("nothing listens on {dead}"));
    }

    // This is also what remains of a removed member.
    let line = format!("kv doctor {flags}");
    let report = expect(&cluster, &line, 1, "no member has this address");
    assert!(!report.contains("Start the server"), "{report}");
}

#[test]
fn member_with_two_addresses_has_one_line() {
    let cluster = Fixture::new(1);
    let alias = format!("localhost:{}", cluster.servers[0].client_port());
    for command in ["health", "status"] {
        let (code, shown) = cluster.sh(&format!("kv {command} --endpoints={alias}"));
        assert!(code == 0 && shown.lines().count() == 1, "{shown}");
        assert!(
            shown.starts_with(&cluster.servers[0].client_url()),
            "{shown}"
        );
    }
}

#[test]
fn member_that_has_never_started_is_unhealthy() {
    Fixture::new(1).check(&[
        (
            "kv member add b --learner --peer-urls=http://127.0.0.1:1",
            0,
            "",
        ),
        ("kv health", 1, "never started"),
    ]);
}

#[test]
#[ignore = "full set: slow"]
fn doctor_corrects_a_wrong_peer_url_and_notices_unequal_quotas() {
    let mut cluster = Fixture::new(3);
    let right = cluster.servers[1].peer_url();
    let mistakes = [right.replace("http", "https"), "http://127.0.0.1:1".into()];
    let at_m0 = format!("--endpoints={}", cluster.servers[0].client_url());

    // In the second round, m0 must forward the correction to the very member that it cannot dial.
    for (leader, wrong) in ["m0", "m1"].into_iter().zip(mistakes) {
        expect(&cluster, &format!("kv move-leader {leader}"), 0, "");
        let update = format!("kv member update m1 --peer-urls={wrong}");
        expect(&cluster, &update, 0, "updated");

        let doctor = || cluster.sh(&format!("kv doctor {at_m0}")).1;
        paste(
            &cluster,
            &ask_until(doctor, |report| report.contains("cannot dial m1")),
        );
        cluster.check(&[("kv member list", 0, &right)]);
    }

    cluster.servers[1].stop();
    cluster.servers[1].add_flag("--quota-backend-bytes=100000000".into());
    cluster.servers[1].restart();
    let report = expect(&cluster, "kv doctor", 0, "different quotas");
    assert!(
        report.contains("m1: 100 MB") && !report.contains("cannot dial"),
        "{report}"
    );
}

#[test]
#[ignore = "full set: slow"]
fn failed_handshake_is_no_lost_quorum() {
    let mut cluster = Fixture::new(3);
    expect(&cluster, "kv health", 0, "is healthy");
    let authority = Authority::new("ours");
    let own = files(cluster.dir(), "own", &authority, &authority);
    for server in &mut cluster.servers[1..] {
        server.stop();
        let url = server.client_url().replace("http", "https");
        server.add_flag(format!("--listen-client-urls={url}"));
        server.add_flag(format!("--advertise-client-urls={url}"));
        server.add_flag(format!("--cert-file={}", own.cert));
        server.add_flag(format!("--key-file={}", own.key));
        server.restart();
    }

    let first = format!("--endpoints={}", cluster.servers[0].client_url());
    expect(
        &cluster,
        &format!("kv health {first}"),
        1,
        "cannot be seen from here",
    );
    expect(&cluster, &format!("kv top {first}"), 0, "cannot see");
    let report = expect(
        &cluster,
        &format!("kv doctor {first}"),
        1,
        "1 of 3 members can be queried",
    );
    assert!(
        !report.contains("No quorum") && !report.contains("is down"),
        "{report}"
    );
}

#[test]
#[ignore = "full set: needs other programs"]
fn top_continues_with_the_other_members_and_names_the_dead_one() {
    let mut cluster = Fixture::new(3);
    expect(&cluster, "kv health", 0, "is healthy");
    symlink(binary(), cluster.dir().join("kv")).expect("a link");
    let mut top = Shell::start(
        "kv top --keys",
        cluster.dir(),
        &cluster.servers[0].client_url(),
    );
    top.shows("3 of 3 members answer");

    cluster.servers[0].kill();
    top.shows("2 of 3 members answer");
    top.shows("\nm0 ");
    top.shows("no reply");
    expect(&cluster, "kv put after/the/failure 1", 0, "OK");
    top.shows("after/the/");
}

/// Returns the warnings in a member's log that a probe can cause.
fn complaints(server: &Server) -> Vec<String> {
    let log = server.log();
    let about_probes = ["denied a request", "rejected connection", "serving /health"];
    let lines = log.lines().map(String::from);
    lines
        .filter(|line| about_probes.iter().any(|words| line.contains(words)))
        .collect()
}

#[test]
#[ignore = "full set: slow"]
fn probes_of_tools_and_proxies_are_not_logged_as_denials() {
    let cluster = Fixture::with_flags(3, &["--bcrypt-cost=4"]);
    let users = "kv user add root:secret && kv user add alice:secret && kv auth enable";
    cluster.check(&[(users, 0, "Enabled")]);
    let advertise = format!("--advertise-client-url={OWN_ADDRESS}");
    let proxy = Proxy::in_front_of(&cluster.servers, cluster.dir(), &[&advertise]);
    for page in ["/health", "/proxy/health"] {
        ask_until(
            || get_at(proxy.port(), page),
            |page| page.contains(r#""true""#),
        );
    }

    // With one endpoint, the other members get no password.
    let first = format!("--endpoints={}", cluster.servers[0].client_url());
    for command in ["health", "status", "top", "doctor"] {
        expect(
            &cluster,
            &format!("kv {command} --user=alice:secret"),
            0,
            "",
        );
        expect(
            &cluster,
            &format!("kv {command} --user=alice:secret {first}"),
            0,
            "",
        );
    }

    for server in &cluster.servers {
        assert_eq!(complaints(server), [""; 0]);
    }
}

#[test]
#[ignore = "full set: slow"]
fn doctor_causes_no_warnings_while_a_member_is_down() {
    let dir = TempDir::new("quiet-doctor");
    let authority = Authority::new("ours");
    let own = files(dir.path(), "own", &authority, &authority);
    let mut servers =
        Vec::from_iter((0..2).map(|number| Server::prepare_member(dir.path(), number, &[])));
    let members = initial_cluster(&servers).replace("http", "https");
    for server in &mut servers {
        // Only the peer port has TLS, so the doctor has no certificate for it.
        secure(server, &own);
        server.add_flag(format!("--listen-client-urls={}", server.client_url()));
        server.add_flag(format!("--advertise-client-urls={}", server.client_url()));
        server.add_flag(members.clone());
        server.spawn();
    }
    for server in &mut servers {
        server.wait_ready_or_end().expect("a member that runs");
    }

    servers[1].kill();
    let shell = Fixture::new(0);
    let doctor = format!("kv doctor --endpoints={}", servers[0].client_url());
    let status = format!("kv endpoint status --endpoints={}", servers[0].client_url());
    expect(&shell, &status, 0, "no leader");
    expect(&shell, &doctor, 1, "No quorum");
    assert_eq!(complaints(&servers[0]), [""; 0]);
}
