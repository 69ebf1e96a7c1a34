//! Tests each rule on a cluster that is otherwise healthy.

use std::collections::BTreeSet;
use std::time::Duration;

use jiff::Timestamp;
use kv_api::error::ApiError;
use kv_api::etcdserverpb::{
    AlarmMember, AlarmType, DowngradeInfo, HashKvResponse, Member, ResponseHeader, StatusResponse,
};
use kv_api::fence::Stage;
use kv_client::Metrics;
use kv_interfaces::disk_space;
use kv_net::tls::{Cause, Summary};

use super::*;
use crate::cluster::{ArchiveState, HashError, Silence};

/// Three healthy members. `m1` is the leader.
fn healthy() -> Cluster {
    healthy_of(3)
}

fn healthy_of(size: u64) -> Cluster {
    let member = |id: u64| Member {
        id,
        name: format!("m{id}"),
        client_urls: vec![format!("http://10.0.0.{id}:2379")],
        peer_urls: vec![format!("http://10.0.0.{id}:2380")],
        ..Default::default()
    };
    let node = |id: u64| MemberProbe {
        endpoint: format!("10.0.0.{id}:2379"),
        advertised: true,
        status: Some(StatusResponse {
            header: Some(ResponseHeader {
                cluster_id: 7,
                member_id: id,
                revision: 500_000,
                raft_term: 2,
                ..Default::default()
            }),
            version: "3.7.1".into(),
            leader: 1,
            raft_term: 2,
            raft_index: 10_000,
            raft_applied_index: 10_000,
            db_size: 1 << 30,
            db_size_in_use: 1 << 30,
            db_size_quota: 2 << 30,
            ..Default::default()
        }),
        ..MemberProbe::default()
    };
    Cluster {
        members: (1..=size).map(member).collect(),
        nodes: (1..=size).map(node).collect(),
        alarms: Vec::new(),
        read: Some(Ok(Duration::from_millis(1))),
        ..Cluster::default()
    }
}

fn status(cluster: &mut Cluster, at: usize) -> &mut StatusResponse {
    cluster.nodes[at].status.as_mut().unwrap()
}

fn alarm(cluster: &mut Cluster, kind: AlarmType) {
    cluster.alarms.push(AlarmMember {
        member_id: 1,
        alarm: kind.into(),
    });
}

fn silence(cluster: &mut Cluster, at: usize) {
    cluster.nodes[at].status = None;
    cluster.nodes[at].problem = "nothing listens".into();
}

/// Leaves the first member without a leader, and lets the others fail for the given reason.
fn lose_sight(cluster: &mut Cluster, fail: fn(&mut MemberProbe)) {
    status(cluster, 0).leader = 0;
    cluster.read = Some(Err("context deadline exceeded".into()));
    for at in [1, 2] {
        silence(cluster, at);
        fail(&mut cluster.nodes[at]);
    }
}

/// Sets both metric samples of the first server.
fn show(cluster: &mut Cluster, before: &str, now: &str) {
    cluster.nodes[0].before = Metrics::parse(before);
    cluster.nodes[0].metrics = Metrics::parse(now);
}

const MEMORY_FULL: &str = "kv_memory_full 1\nkv_memory_limit_bytes 1e9\n";

fn require_certificates(cluster: &mut Cluster, client: u8, peer: u8) {
    let line = |port, value| format!("kv_tls_requires_certificate{{port=\"{port}\"}} {value}\n");
    show(cluster, "", &(line("client", client) + &line("peer", peer)));
}

fn slow(cluster: &mut Cluster, metric: &str) {
    let lines = format!("{metric}_bucket{{le=\"0.001\"}} 50\n{metric}_bucket{{le=\"4\"}} 100\n");
    show(cluster, "", &lines);
}

/// Shows the metrics `kv_client_NAME` of the user `backup`, beside a user whose calls wait.
fn backup_uses(cluster: &mut Cluster, name: &str, priority: &str, value: f64) {
    let limit = "kv_memory_limit_bytes 1e9\n";
    let backup =
        format!(r#"kv_client_{name}{{client="user:backup",priority="{priority}"}} {value}"#);
    let alice = r#"kv_client_wait_seconds_total{client="user:alice",priority="normal"} 2"#;
    show(cluster, limit, &format!("{limit}{backup}\n{alice}\n"));
}

#[test]
fn noisy_client_is_named_in_the_flag_that_lowers_its_priority() {
    let mut cluster = healthy();
    backup_uses(&mut cluster, "work_seconds_total", "normal", 0.9);
    let fix = &performance::noisy_client(&cluster)[0].fix;
    assert!(fix.ends_with("--priority=user:backup=low"), "{fix}");
}

#[test]
fn mixed_versions_of_kv_are_listed_with_their_levels() {
    let mut cluster = healthy();
    show(
        &mut cluster,
        "",
        "kv_version{version=\"0.1.0\"} 1\nkv_format_level 1\n",
    );
    assert!(members::versions_differ(&cluster).is_empty());

    cluster.nodes[1].metrics =
        Metrics::parse("kv_version{version=\"0.2.0\"} 1\nkv_format_level 2\n");
    let evidence = &members::versions_differ(&cluster)[0].evidence;
    assert!(
        evidence.contains("kv 0.1.0 (API 3.7.1, level 1)"),
        "{evidence}"
    );
    assert!(
        evidence.contains("kv 0.2.0 (API 3.7.1, level 2)"),
        "{evidence}"
    );
}

fn fail_read(cluster: &mut Cluster, at: usize) {
    cluster.nodes[at].read = Some(Err("context deadline exceeded".into()));
}

/// Metrics that identify the kind of server.
const KV: &str = "kv_stalled 0\n";
const ETCD: &str = "";

/// Gives each member the `common` metrics and those of its links. In `broken`, `1>2` is one direction, and `1-2` both.
/// A round trip to member N takes N ms.
fn break_links(cluster: &mut Cluster, common: &str, broken: &str) {
    let size = cluster.nodes.len();
    for from in 1..=size {
        let mut text = format!("{common}etcd_server_id{{server_id=\"{from}\"}} 1\n");
        for to in (1..=size).filter(|to| *to != from) {
            let spellings = [
                format!("{from}>{to}"),
                format!("{from}-{to}"),
                format!("{to}-{from}"),
            ];
            let active = u8::from(!spellings.iter().any(|link| broken.contains(link.as_str())));
            text += &format!(
                "etcd_network_active_peers{{Local=\"{from}\",Remote=\"{to}\"}} {active}\n\
                 etcd_network_peer_round_trip_time_seconds_sum{{To=\"{to}\"}} {to}\n\
                 etcd_network_peer_round_trip_time_seconds_count{{To=\"{to}\"}} 1000\n"
            );
        }

        cluster.nodes[from - 1].before = Metrics::parse(&text);
        cluster.nodes[from - 1].metrics = Metrics::parse(&text);
    }
}

#[test]
fn broken_link_is_named_with_its_consequence() {
    let report = |size: u64, server: &str, broken: &str| {
        let mut cluster = healthy_of(size);
        break_links(&mut cluster, server, broken);
        let finding = network::broken_link(&cluster).remove(0);
        format!("{}: {}", finding.level.name(), finding.problem)
    };

    for server in [KV, ETCD] {
        assert_eq!(
            report(3, server, "2-3"),
            "risk: m2 cannot reach m3; if m1 fails, the cluster stops"
        );
        assert_eq!(
            report(3, server, "1-2"),
            "broken: m1 cannot reach m2; writes at m2 fail; if m3 fails, the cluster stops"
        );
        assert_eq!(
            report(3, server, "1-3 2-3"),
            "broken: m3 cannot reach m1 or m2; writes at m3 fail; if m1 or m2 fails, the cluster stops"
        );
        assert_eq!(
            report(2, server, "1-2"),
            "broken: m1 cannot reach m2; no member reaches a majority, so writes fail"
        );
        assert_eq!(
            report(5, server, "2-3"),
            "risk: m2 cannot reach m3; if one end of a broken link becomes the leader, writes at the other fail"
        );
    }

    assert_eq!(
        report(5, KV, "3>1"),
        "broken: m3 cannot reach m1; writes at m3 fail"
    );
    assert_eq!(
        report(3, KV, "1>3 2>3"),
        "broken: m1 and m2 cannot reach m3; writes at m3 fail; if m1 or m2 fails, the cluster stops"
    );
    assert_eq!(
        report(5, ETCD, "1>3 2>3"),
        "risk: m1 and m2 cannot reach m3; etcd may fail with only one direction, and kv needs both"
    );
}

#[test]
fn learner_does_not_count_towards_a_connected_majority() {
    let mut cluster = healthy_of(4);
    cluster.members[3].is_learner = true;
    break_links(&mut cluster, KV, "2-3");

    let problem = &network::broken_link(&cluster)[0].problem;
    assert_eq!(
        problem,
        "m2 cannot reach m3; if m1 fails, the cluster stops"
    );
}

#[test]
fn broken_link_shows_each_direction_with_its_round_trip() {
    let mut cluster = healthy();
    break_links(&mut cluster, KV, "2>3");

    let (_, finding) = &examine(&cluster)[0];
    let evidence = "m1 reaches m2 (2.0 ms) and m3 (3.0 ms)\n\
                    m2 reaches m1 (1.0 ms), but not m3\n\
                    m3 reaches m1 (1.0 ms) and m2 (2.0 ms)";
    assert_eq!(finding.evidence, evidence);
    assert!(
        finding.fix.contains("m2:  nc -vz 10.0.0.3 2380"),
        "{finding:?}"
    );

    let links = &to_json(&cluster, &[])["links"];
    assert_eq!(
        links[3],
        json!({ "from": "m2", "to": "m3", "state": "broken", "round_trip_ms": null })
    );
    assert_eq!(
        links[5],
        json!({ "from": "m3", "to": "m2", "state": "up", "round_trip_ms": 2.0 })
    );
}

#[test]
fn blocked_member_is_reported_with_the_name_of_its_peer() {
    let mut cluster = healthy();
    cluster.nodes[2].unhealthy = Some("BLOCKED:no entries from 1, for 12 s".into());

    let evidence = &network::blocked(&cluster)[0].evidence;
    assert_eq!(
        evidence,
        "its /health reports: no entries from m1, for 12 s"
    );
}

fn issued_by(issuer: &str) -> Summary {
    Summary {
        issuer: issuer.into(),
        is_self_signed: false,
        not_before: Timestamp::UNIX_EPOCH,
        not_after: Timestamp::MAX,
        objection: None,
        encoded: Vec::new(),
    }
}

fn hash(hash: u32, compact_revision: i64) -> Result<HashKvResponse, HashError> {
    Ok(HashKvResponse {
        hash,
        compact_revision,
        ..Default::default()
    })
}

#[test]
fn causes_come_before_their_consequences() {
    let mut cluster = healthy();
    silence(&mut cluster, 1);
    silence(&mut cluster, 2);
    cluster.read = None;
    let findings = examine(&cluster);
    let (name, first) = &findings[0];
    assert_eq!(*name, "no-quorum");
    assert!(
        first
            .problem
            .starts_with("No quorum: 1 of 3 members answer"),
        "{first:?}"
    );
    assert_eq!(first.evidence, "no answer from m2 and m3");
}

#[test]
fn member_that_serves_no_clients_is_not_taken_for_a_part_of_a_majority() {
    let mut cluster = healthy();
    lose_sight(&mut cluster, |_| {});
    cluster.nodes[1].silence = Some(Silence::NotServing);

    let (_, first) = &examine(&cluster)[0];
    assert!(first.problem.starts_with("Too few members"), "{first:?}");
    assert!(first.fix.contains("#recover-from-a-lost"), "{first:?}");
}

#[test]
fn quorum_of_kv_may_not_need_a_voter_that_has_never_started() {
    for (server, is_certain) in [(KV, false), (ETCD, true)] {
        let mut cluster = healthy_of(4);
        show(&mut cluster, "", server);
        cluster.members[3].name.clear();
        cluster.nodes.pop();

        let evidence = &consensus::no_redundancy(&cluster)[0].evidence;
        assert_eq!(evidence.contains("3 are needed"), is_certain, "{evidence}");
    }
}

#[test]
fn endpoints_with_the_same_tls_error_are_one_finding() {
    let mut cluster = Cluster {
        own_certificate: Some("client.crt: issued by ours".into()),
        ..Cluster::default()
    };
    cluster.nodes = ["https://a:1", "https://b:1"]
        .map(|endpoint| MemberProbe {
            endpoint: endpoint.into(),
            problem: "remote error: tls: expired certificate".into(),
            cause: Some(kv_client::Cause::Tls(Cause::ClientExpired)),
            ..MemberProbe::default()
        })
        .into();
    let findings = examine(&cluster);
    let [(_, finding)] = &findings[..] else {
        panic!("{findings:?}");
    };
    let evidence = "https://a:1 and https://b:1: remote error: tls: expired certificate\nclient.crt: issued by ours";
    assert_eq!(finding.evidence, evidence);
    assert!(
        finding
            .problem
            .contains("client certificate (--cert) has expired")
    );
}

#[test]
fn each_rule_detects_its_condition() {
    type Case = (&'static [&'static str], fn(&mut Cluster));
    let cases: &[Case] = &[
        (&[], |_| {}),
        (&["unreachable", "no-redundancy"], |c| silence(c, 2)),
        // Without a quorum, failed reads and a missing leader are consequences, and are not reported.
        (&["no-quorum", "unreachable"], |c| {
            silence(c, 1);
            silence(c, 2);
            status(c, 0).leader = 0;
            c.read = Some(Err("context deadline exceeded".into()));
        }),
        (&["unreachable"], |c| {
            silence(c, 1);
            silence(c, 2);
        }),
        (&["tls"], |c| {
            silence(c, 2);
            c.nodes[2].problem = "remote error: tls: certificate required".into();
            c.nodes[2].cause = Some(kv_client::Cause::Tls(Cause::ClientCertificateMissing));
        }),
        (&["peer-certificates"], |c| {
            c.peer_certificates = vec![(1, issued_by("old")), (2, issued_by("new"))];
        }),
        (&["peer-certificates"], |c| {
            let mut expired = issued_by("old");
            expired.not_after = Timestamp::UNIX_EPOCH;
            c.peer_certificates = vec![(1, issued_by("old")), (2, expired)];
        }),
        (&[], |c| {
            let mut own = [issued_by("m1"), issued_by("m2")];
            own.iter_mut()
                .for_each(|certificate| certificate.is_self_signed = true);
            c.peer_certificates = (1..).zip(own).collect();
        }),
        (&["unknown-caller"], |c| {
            silence(c, 2);
            c.nodes[2].problem = ApiError::UserEmpty.to_string();
            c.nodes[2].error = Some(ApiError::UserEmpty.into());
        }),
        (&["unsupported-certificate"], |c| {
            c.unsupported_certificates = vec![("a file".into(), "a reason".into())];
        }),
        (&["disk-full", "unhealthy"], |c| {
            silence(c, 0);
            c.nodes[0].unhealthy = Some("RANGE ERROR".into());
            show(c, "", "kv_disk_free_bytes 0\n");
        }),
        (&[], |c| break_links(c, KV, "")),
        (&["broken-link"], |c| break_links(c, KV, "2-3")),
        // The links to a member that is down, removed or has just started are not broken.
        (&["unreachable", "no-redundancy"], |c| {
            break_links(c, KV, "1>3 2>3");
            silence(c, 2);
            c.nodes[2].metrics = Metrics::default();
        }),
        (&["even-members"], |c| {
            break_links(c, KV, "1-3 2-3");
            c.members.truncate(2);
        }),
        (&[], |c| {
            // A start in the future is recent however slowly this test runs.
            let start = Timestamp::now().as_second() + 3600;
            break_links(c, &format!("process_start_time_seconds {start}\n"), "2-3");
        }),
        // The link is down in only one sample.
        (&[], |c| {
            break_links(c, KV, "");
            let before = c.nodes[1].before.clone();
            break_links(c, KV, "2>3");
            c.nodes[1].before = before;
        }),
        // A load balancer has sent the metrics of another member.
        (&[], |c| {
            break_links(c, KV, "");
            c.nodes[0].before = c.nodes[1].before.clone();
            c.nodes[0].metrics = c.nodes[1].metrics.clone();
        }),
        // etcd has never reached a peer, so it has no series.
        (&["broken-link"], |c| {
            let id = r#"etcd_server_id{server_id="1"} 1"#;
            show(c, id, id);
        }),
        (&["reads-fail"], |c| fail_read(c, 2)),
        (&["no-leader"], |c| {
            fail_read(c, 2);
            status(c, 2).leader = 0;
        }),
        (&["blocked"], |c| {
            fail_read(c, 2);
            c.nodes[2].unhealthy = Some("BLOCKED:no entries".into());
        }),
        (&["blocked"], |c| {
            silence(c, 2);
            c.nodes[2].unhealthy = Some("BLOCKED:no entries".into());
        }),
        (&["no-leader"], |c| status(c, 2).leader = 0),
        (&["leaders-differ"], |c| status(c, 2).leader = 3),
        (&["clusters-differ"], |c| {
            status(c, 2).header.as_mut().unwrap().cluster_id = 8;
        }),
        (&["other-cluster", "no-space"], |c| {
            let series = "kv_other_cluster{has_leader=\"true\",peer_urls=\"http://b:2380\"} 1";
            c.nodes[0].metrics = Metrics::parse(series);
            alarm(c, AlarmType::Nospace);
            alarm(c, AlarmType::Corrupt);
        }),
        (&["clusters-differ"], |c| {
            c.nodes[0].incarnation = Some("a".into());
            c.nodes[2].incarnation = Some("b".into());
        }),
        (&[], |c| c.nodes[0].incarnation = Some("a".into())),
        // etcd after --force-new-cluster on m3.
        (&["clusters-differ"], |c| {
            status(c, 2).leader = 3;
            c.nodes[2].members = c.members[2..].to_vec();
        }),
        // m3 does not know yet that m2 was added.
        (&[], |c| {
            c.nodes[2].members = vec![c.members[0].clone(), c.members[2].clone()]
        }),
        (&["mixed-programs"], |c| {
            break_links(c, KV, "1-3 2-3");
            c.nodes[2].metrics = Metrics::parse("etcd_server_has_leader 0\n");
        }),
        (&["mixed-programs"], |c| {
            break_links(c, ETCD, "");
            silence(c, 2);
            c.nodes[2].metrics = Metrics::default();
            c.nodes[2].silence = Some(Silence::OtherProgram);
        }),
        (&["not-a-member", "even-members"], |c| {
            silence(c, 2);
            c.members.truncate(2);
        }),
        // The endpoint may be another address of the member that is down.
        (&["unreachable", "no-redundancy"], |c| {
            silence(c, 2);
            c.nodes[2].endpoint = "m3.example:2379".into();
        }),
        (&["wrong-peer-url"], |c| {
            show(
                c,
                "",
                "kv_peer_url_mismatch{urls=\"http://10.0.0.1:9\"} 1\n",
            );
        }),
        (&["quotas-differ"], |c| status(c, 2).db_size_quota *= 2),
        (&["tls", "quorum-unknown", "no-leader"], |c| {
            lose_sight(c, |node| {
                node.cause = Some(kv_client::Cause::Tls(Cause::Closed))
            });
        }),
        (&["unknown-caller", "quorum-unknown", "no-leader"], |c| {
            lose_sight(c, |node| node.error = Some(ApiError::AuthFailed.into()));
        }),
        (&["unreachable", "quorum-unknown", "no-leader"], |c| {
            lose_sight(c, |node| node.silence = Some(Silence::Healthy));
        }),
        // The login fails at the only endpoint, which may be the only member without a leader.
        (&["no-leader", "quorum-unknown"], |c| {
            *c = Cluster::default();
            c.nodes.push(MemberProbe::default());
            c.nodes[0].unhealthy = Some("RAFT NO LEADER".into());
            show(c, "", "etcd_network_known_peers 3\n");
        }),
        (&["no-agreement"], |c| {
            (0..3).for_each(|at| fail_read(c, at));
            c.read = Some(Err("context deadline exceeded".into()));
        }),
        (&["slow-agreement"], |c| {
            c.read = Some(Ok(Duration::from_secs(1)));
        }),
        (&["no-space"], |c| alarm(c, AlarmType::Nospace)),
        (&["quota-recovery"], |c| {
            show(c, "", "kv_quota_recoveries_total{action=\"compact\"} 2\n");
        }),
        (&[], |c| {
            show(c, "", "kv_quota_recoveries_total{action=\"compact\"} 0\n");
        }),
        (&["corrupt"], |c| alarm(c, AlarmType::Corrupt)),
        (&["damaged"], |c| {
            let fault = kv_interfaces::Fault::damaged("revision 22", "wrong checksum");
            status(c, 0).errors.push(fault.to_string());
        }),
        (&[], |c| {
            show(c, "", "kv_damage_repaired_timestamp_seconds 0\n");
        }),
        (&["migration"], |c| {
            alarm(c, AlarmType::Corrupt);
            c.alarms[0].member_id = (Stage::Retired as u64) << 32;
        }),
        (&["data-differs"], |c| {
            c.hashes = vec![(1, hash(5, 9)), (2, hash(5, 9)), (3, hash(6, 9))];
        }),
        // Only one member has compacted so far, so the hashes are not comparable.
        (&[], |c| c.hashes = vec![(1, hash(5, 9)), (2, hash(6, 10))]),
        (&["not-compared"], |c| {
            c.hashes = vec![
                (1, hash(5, 9)),
                (2, Err(HashError::Other("too slow".into()))),
            ];
        }),
        (&["nearly-full"], |c| {
            status(c, 0).db_size_in_use = 1900 << 20;
        }),
        (&["unused-space"], |c| status(c, 0).db_size_in_use = 1 << 20),
        (&["proxy"], |c| {
            c.proxies = c.nodes.drain(..).take(1).collect()
        }),
        (&["single-member"], |c| {
            c.members.truncate(1);
            c.nodes.truncate(1);
        }),
        (&["even-members"], |c| {
            c.members.truncate(2);
            c.nodes.truncate(2);
        }),
        (&["never-started"], |c| c.members[0].name.clear()),
        (&["same-name"], |c| c.members[0].name = "m2".into()),
        (&["even-members", "learner"], |c| {
            c.members[2].is_learner = true;
        }),
        (&["lagging"], |c| {
            status(c, 2).raft_index = 1;
            status(c, 2).raft_applied_index = 1;
        }),
        (&["slow-apply"], |c| status(c, 2).raft_applied_index = 1),
        (&["versions-differ"], |c| {
            status(c, 2).version = "3.6.0".into();
        }),
        (&["downgrade"], |c| {
            status(c, 0).downgrade_info = Some(DowngradeInfo {
                enabled: true,
                target_version: "3.6.0".into(),
            });
        }),
        (&["hidden-members"], |c| {
            for at in [1, 2] {
                silence(c, at);
                c.nodes[at].is_hidden = true;
            }
        }),
        (&["client-certificate"], |c| {
            show(
                c,
                "",
                "kv_tls_client_certificate_days_left{name=\"alice\"} 9\n",
            );
        }),
        (&["key-rotation"], |c| {
            show(c, "", "kv_cluster_key{generations=\"2,1\"} 1\n");
        }),
        (&[], |c| {
            show(c, "", "kv_cluster_key{generations=\"2\"} 1\n");
        }),
        (&["stale-key", "key-rotation"], |c| {
            show(c, "", "kv_cluster_key{generations=\"2,1\"} 1\n");
            c.nodes[2].metrics = Metrics::parse("kv_cluster_key{generations=\"1\"} 1\n");
        }),
        (&["unfinished-tls"], |c| {
            let open = "kv_tls_requires_certificate{port=\"client\"} 0\n";
            show(
                c,
                "",
                &format!("kv_cluster_key{{generations=\"2\"}} 1\n{open}"),
            );
        }),
        (&["unmeasured"], |c| c.nodes[2].lacks_metrics = true),
        (&["disk-full", "unmeasured"], |c| {
            c.nodes[2].lacks_metrics = true;
            status(c, 2).errors.push(disk_space::WARNING.into());
        }),
        (&["stalled"], |c| show(c, "", "kv_stalled 1\n")),
        (&["next-start"], |c| {
            show(c, "", "kv_next_start_fails{part=\"TLS files\"} 1\n")
        }),
        (&["rebuilt"], |c| {
            show(
                c,
                "",
                "kv_rebuilt_from_empty_directory 1\nprocess_start_time_seconds 1\n",
            )
        }),
        (&["compacted"], |c| {
            let failed = |n| {
                format!(
                    "etcd_debugging_mvcc_compact_revision 499999\nkv_watches_compacted_total {n}\n"
                )
            };
            show(c, &failed(3), &failed(4));
        }),
        (&["archive"], |c| {
            c.archive = Some(ArchiveState {
                url: "backups".into(),
                summary: String::new(),
                problems: vec!["the archiver has stopped".into()],
                warnings: Vec::new(),
            });
        }),
        (&["force-flag"], |c| show(c, "", "kv_force_new_cluster 1\n")),
        (&["shared-ca"], |c| show(c, "", "kv_tls_shared_ca 1\n")),
        (&["clock"], |c| c.nodes[1].clock = Some(-60)),
        (&["certificate"], |c| {
            show(c, "", "kv_tls_certificate_days_left{side=\"client\"} 9\n");
        }),
        (&["wrong-address"], |c| {
            c.members[0].client_urls.push("http://wrong:1".into());
            c.nodes.push(MemberProbe {
                endpoint: "http://wrong:1".into(),
                advertised: true,
                ..MemberProbe::default()
            });
        }),
        (&["local-address"], |c| {
            c.members[0].client_urls = vec!["http://localhost:2379".into()];
        }),
        (&["slow-log"], |c| {
            slow(c, "etcd_disk_wal_fsync_duration_seconds");
        }),
        (&["slow-storage"], |c| {
            slow(c, "etcd_disk_backend_commit_duration_seconds");
        }),
        (&["slow-network"], |c| {
            slow(c, "etcd_network_peer_round_trip_time_seconds");
        }),
        (&["elections"], |c| {
            let hour = Timestamp::now().as_second() - 3600;
            let start = format!("process_start_time_seconds {hour}\n");
            show(
                c,
                "",
                &format!("{start}etcd_server_leader_changes_seen_total 50\n"),
            );
        }),
        (&["proposals-wait"], |c| {
            show(c, "", "etcd_server_proposals_pending 5000\n");
        }),
        (&["proposals-fail"], |c| {
            let failed = |n| format!("etcd_server_proposals_failed_total {n}\n");
            show(c, &failed(3), &failed(4));
        }),
        (&["watchers-behind"], |c| {
            let lines =
                "etcd_debugging_mvcc_slow_watcher_total 5\netcd_debugging_mvcc_watcher_total 9\n";
            show(c, lines, lines);
        }),
        (&["lease-storm"], |c| {
            let granted = |n| format!("etcd_debugging_lease_granted_total {n}\n");
            show(c, &granted(0), &granted(9000));
        }),
        (&["never-compacted"], |c| {
            show(c, "", "etcd_debugging_mvcc_compact_revision -1\n");
        }),
        (&["never-compacted"], |c| {
            let days_ago = Timestamp::now().as_second() - 2 * 86_400;
            let last = format!("etcd_debugging_mvcc_db_compaction_last {days_ago}\n");
            show(c, "", &(last + "etcd_debugging_mvcc_compact_revision 5\n"));
        }),
        (&["few-files"], |c| {
            show(c, "", "process_open_fds 1000\nprocess_max_fds 1024\n");
        }),
        (&["disk-full"], |c| show(c, "", "kv_disk_free_bytes 9000\n")),
        (&["disk-full"], |c| {
            show(c, "", "kv_disk_free_bytes 9000\n");
            status(c, 0).errors.push(disk_space::WARNING.into());
        }),
        // One member has reached its quota, and another has a full disk.
        (&["no-space", "disk-full"], |c| {
            alarm(c, AlarmType::Nospace);
            c.nodes[1].metrics = Metrics::parse("kv_disk_free_bytes 9000\n");
            status(c, 1).errors.push(disk_space::WARNING.into());
        }),
        (&["noisy-client"], |c| {
            backup_uses(c, "work_seconds_total", "normal", 0.9)
        }),
        (&["noisy-client"], |c| {
            backup_uses(c, "memory_bytes", "normal", 5e8)
        }),
        (&[], |c| backup_uses(c, "work_seconds_total", "normal", 0.1)),
        (&[], |c| backup_uses(c, "work_seconds_total", "low", 0.9)),
        (&["memory-full"], |c| show(c, MEMORY_FULL, MEMORY_FULL)),
        (&[], |c| show(c, "kv_memory_full 0\n", MEMORY_FULL)),
        (&["client-rejected"], |c| {
            backup_uses(c, "rejected_total", "low", 3.0)
        }),
        (&["heavy-prefix"], |c| {
            c.heaviest = Some(("/logs/".into(), 900, 1000));
        }),
        (&["plain-passwords"], |c| c.auth_enabled = Some(true)),
        (&["open-peer-port"], |c| require_certificates(c, 1, 0)),
        (&[], |c| require_certificates(c, 1, 1)),
        (&[], |c| require_certificates(c, 0, 0)),
        (&["unguarded"], |c| c.auth_enabled = Some(false)),
        (&["young"], |c| {
            let now = Timestamp::now().as_second();
            show(c, "", &format!("process_start_time_seconds {now}\n"));
            c.nodes[1].metrics = Metrics::parse("process_start_time_seconds 1\n");
        }),
    ];
    for (wanted, spoil) in cases {
        let mut cluster = healthy();
        spoil(&mut cluster);
        let mut found: Vec<&str> = examine(&cluster).iter().map(|(name, _)| *name).collect();
        let mut wanted = wanted.to_vec();
        found.sort_unstable();
        wanted.sort_unstable();
        assert_eq!(found, wanted);
    }
    let covered: BTreeSet<&str> = cases
        .iter()
        .flat_map(|(names, _)| names.iter().copied())
        .collect();
    let all = [EXCLUSIVE, CAUSES, OTHERS, ARCHIVE]
        .into_iter()
        .flatten()
        .map(|(name, _)| *name);
    let missing: Vec<&str> = all.filter(|name| !covered.contains(name)).collect();
    assert!(missing.is_empty(), "{missing:?}");
}

#[test]
fn member_that_did_not_get_the_password_must_be_named() {
    let mut cluster = healthy();
    cluster.hashes = vec![
        (1, hash(5, 9)),
        (2, Err(HashError::Denied("permission denied".into()))),
    ];
    for (distrust, advice) in [(None, "--user=root"), (Some("no TLS"), "--endpoints")] {
        cluster.nodes[1].distrust = distrust;
        let findings = data::not_compared(&cluster);
        assert!(findings[0].fix.contains(advice), "{findings:?}");
    }
}

#[test]
fn fixes_that_delete_data_say_what_is_lost() {
    type Case = (&'static str, &'static str, fn(&mut Cluster));
    let cases: &[Case] = &[
        (
            "no-quorum",
            "m1, which is at revision 500000. A recovery loses the writes that only the other members have",
            |c| {
                silence(c, 1);
                silence(c, 2);
                c.read = None;
            },
        ),
        (
            "data-differs",
            "loses the writes that only this member has",
            |c| {
                c.hashes = vec![(1, hash(5, 9)), (2, hash(5, 9)), (3, hash(6, 9))];
            },
        ),
        (
            "corrupt",
            "loses the writes that only this member has",
            |c| alarm(c, AlarmType::Corrupt),
        ),
        ("no-space", "deletes all older versions", |c| {
            alarm(c, AlarmType::Nospace);
        }),
        ("nearly-full", "deletes all older versions", |c| {
            status(c, 0).db_size_in_use = 1900 << 20;
        }),
    ];
    for (rule, loss, spoil) in cases {
        let mut cluster = healthy();
        spoil(&mut cluster);
        let (name, finding) = &examine(&cluster)[0];
        assert!(name == rule && finding.fix.contains(loss), "{finding:?}");
    }
}

#[test]
fn member_with_unknown_data_may_have_the_only_copy() {
    type Case = (&'static str, fn(&mut Cluster));
    let cases: &[Case] = &[
        ("never-started", |c| c.members[2].name.clear()),
        ("not-a-member", |c| {
            silence(c, 2);
            c.members.truncate(2);
        }),
        ("unreachable", |c| {
            silence(c, 2);
            c.nodes[2].silence = Some(Silence::OtherCluster);
        }),
        ("corrupt", |c| alarm(c, AlarmType::Corrupt)),
        ("data-differs", |c| {
            c.hashes = vec![(1, hash(5, 9)), (2, hash(5, 9)), (3, hash(6, 9))];
        }),
    ];
    for (rule, spoil) in cases {
        let mut cluster = healthy();
        spoil(&mut cluster);
        let (name, finding) = &examine(&cluster)[0];
        assert_eq!(name, rule);

        let (before, _) = finding.fix.split_once("the only copy").expect(rule);
        assert!(before.contains("cannot be seen from here"), "{finding:?}");
        for step in ["member remove", "move its", "Replace"] {
            assert!(!before.contains(step), "{finding:?}");
        }
    }
}

#[test]
fn files_that_a_repair_has_saved_may_have_the_only_copy() {
    let mut cluster = healthy();
    let now = Timestamp::now().as_second();
    show(
        &mut cluster,
        "",
        &format!("kv_damage_repaired_timestamp_seconds {now}\n"),
    );
    let fix = &data::damaged(&cluster)[0].fix;
    assert!(fix.contains("old.*") && fix.contains("only copy"), "{fix}");
}

#[test]
fn report_of_another_cluster_is_the_only_finding_of_one_side() {
    let report = "kv_other_cluster{has_leader=\"false\",peer_urls=\"http://10.0.0.3:2380\"} 1\n";
    for has_status in [true, false] {
        let mut cluster = healthy();
        silence(&mut cluster, 2);
        cluster.members[2].name.clear();
        show(
            &mut cluster,
            "",
            &format!("{report}etcd_server_has_leader 1\n"),
        );
        if !has_status {
            silence(&mut cluster, 0);
        }

        let names = Vec::from_iter(examine(&cluster).into_iter().map(|(name, _)| name));
        assert_eq!(names, ["other-cluster"]);
    }
}

#[test]
fn clients_are_not_sent_to_a_member_whose_force_has_removed_the_others() {
    let mut cluster = healthy();
    cluster.members.truncate(1);
    (1..3).for_each(|at| silence(&mut cluster, at));
    show(&mut cluster, "", "kv_force_new_cluster 1\n");

    let findings = examine(&cluster);
    assert_eq!(findings[0].0, "force-flag");
    assert!(!format!("{findings:?}").contains("Give the clients"));
}

#[test]
fn cluster_with_a_key_gets_no_advice_about_ca_files() {
    let mut cluster = healthy();
    cluster.peer_certificates = vec![(1, issued_by("old")), (2, issued_by("new"))];
    show(&mut cluster, "", "kv_cluster_key{generations=\"2\"} 1\n");
    let fix = &addresses::peer_certificates(&cluster)[0].fix;
    assert!(fix.contains("--cluster-key-file"), "{fix}");
}

#[test]
fn suggested_client_url_keeps_its_tls() {
    let mut cluster = healthy();
    cluster.members[0].client_urls = vec!["https://localhost:2379".into()];
    let fix = &addresses::local_address(&cluster)[0].fix;
    assert!(fix.ends_with("=https://HOST:2379"), "{fix}");
}
