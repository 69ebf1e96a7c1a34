//! Appends entries to a log of the real etcd, and checks that kv refuses those whose result it cannot know.

use std::path::Path;

use kv_api::authpb::Permission;
use kv_api::authpb::permission::Type;
use kv_api::etcdserverpb::alarm_request::AlarmAction;
use kv_api::etcdserverpb::request_op::Request;
use kv_api::etcdserverpb::*;
use kv_api::kvpb::{InternalRaftRequest, RequestHeader};
use kv_etcd_files::directory::EtcdDirectory;
use kv_etcd_files::messages::{ConfChange, Entry, Record};
use kv_etcd_files::wal;
use kv_state::machine::{Command, Machine};
use prost::Message;

use crate::harness::etcd_files::{Fixture, ROOT, WAL, assert_refused, ctl};
use crate::harness::files::edit;

#[derive(Clone)]
enum Step {
    /// A request of this user, with a current token.
    By(&'static str, Command),
    /// A request with a token from before the last change of users.
    Outdated(&'static str, Command),
    /// Adds a learner, in a term that is this much later than the last one.
    AddLearner(u64),
}

use Step::*;

/// Appends `steps` to the log of the directory `late`, after one that clears its NOSPACE alarm. Authentication is on
/// there, user3 may use the prefix `user3/`, and lease 11 has another key.
fn append(data: &Path, steps: &[Step]) {
    let directory =
        EtcdDirectory::read(data, &data.join("member/wal"), Default::default()).unwrap();
    let tables = directory.database.small_tables();
    let machine = Machine::restore(&tables, &Default::default()).unwrap();
    let (revision, term) = (machine.auth.revision(), directory.log.state.term);
    let request = |user: &str, auth_revision, command| {
        let header = RequestHeader {
            username: user.into(),
            auth_revision,
            ..Default::default()
        };
        let (header, command) = (Some(header), Some(command));
        let request = InternalRaftRequest {
            id: 0,
            header,
            command,
        };
        (Entry::NORMAL, term, request.encode_to_vec())
    };
    let first = alarm(AlarmAction::Deactivate, AlarmType::Nospace, 7);
    let steps = [&[first], steps].concat();
    let records = (directory.log.last_index + 1..)
        .zip(steps)
        .map(|(index, step)| {
            let (kind, term, data) = match step {
                By(user, command) => request(user, revision, command),
                Outdated(user, command) => request(user, revision - 1, command),
                AddLearner(later) => {
                    let change = ConfChange {
                        kind: ConfChange::ADD_LEARNER,
                        member_id: 5,
                        context: br#"{"id":5,"peerURLs":["unix://new:2380"]}"#.into(),
                    };
                    (Entry::CONF_CHANGE, term + later, change.encode_to_vec())
                }
            };
            let entry = Entry {
                kind,
                term,
                index,
                data,
            };
            (wal::record::ENTRY, entry.encode_to_vec())
        });
    edit(&data.join(WAL), |bytes| {
        let (mut end, mut crc) = (0, 0);
        while let length @ 1.. = u32::from_le_bytes(*bytes[end..].first_chunk().unwrap()) as usize {
            crc = Record::decode(&bytes[end + 8..][..length]).unwrap().crc;
            end += 8 + length.next_multiple_of(8);
        }
        bytes.truncate(end);
        bytes.extend(wal::write::frames(crc, records));
    });
}

fn put(key: &str, lease: i64) -> PutRequest {
    PutRequest {
        key: key.into(),
        lease,
        ..Default::default()
    }
}

fn txn(request: Request) -> TxnRequest {
    let request = Some(request);
    TxnRequest {
        success: vec![RequestOp { request }],
        ..Default::default()
    }
}

fn put_in_txn(key: &str, lease: i64) -> Command {
    Command::Txn(txn(Request::RequestPut(put(key, lease))))
}

fn nested_put(key: &str) -> Command {
    Command::Txn(txn(Request::RequestTxn(txn(Request::RequestPut(put(
        key, 0,
    ))))))
}

fn root_put(key: &str, lease: i64) -> Step {
    By("root", Command::Put(put(key, lease)))
}

fn grant(id: i64) -> Step {
    By(
        "root",
        Command::LeaseGrant(LeaseGrantRequest { id, ttl: 1000 }),
    )
}

fn alarm(action: AlarmAction, kind: AlarmType, member_id: u64) -> Step {
    let request = AlarmRequest {
        action: action.into(),
        member_id,
        alarm: kind.into(),
    };
    By("root", Command::Alarm(request))
}

fn assert_all_refused(version: &str, reason: &str, cases: &[&[Step]]) {
    let fixture = Fixture::new(version);
    for steps in cases {
        let mut server = fixture.server("late");
        server.add_flag("--max-learners=2".into());
        append(&server.data_dir(), steps);
        assert_refused(&mut server, reason);
        assert!(
            server
                .log()
                .contains("Start etcd on all members, write any key")
        );
    }
}

#[test]
fn request_that_only_some_releases_accept_is_refused() {
    let empty_range = Command::AuthRoleGrantPermission(AuthRoleGrantPermissionRequest {
        name: "role3".into(),
        perm: Some(Permission::default()),
    });
    let no_space = alarm(AlarmAction::Activate, AlarmType::Nospace, 1);
    let cases: [&[Step]; 7] = [
        &[By("user3", put_in_txn("user3/a", 11))],
        &[
            grant(5),
            root_put("other", 5),
            By("user3", put_in_txn("user3/a", 5)),
        ],
        &[By("user3", nested_put("other"))],
        &[Outdated("user3", nested_put("user3/a"))],
        &[no_space, By("root", nested_put("a"))],
        &[Outdated(
            "root",
            Command::LeaseRevoke(LeaseRevokeRequest { id: 11 }),
        )],
        &[By("root", empty_range.clone())],
    ];
    assert_all_refused("3.5", "some releases of etcd accept", &cases);
    let cases: [&[Step]; 1] = [&[By("root", empty_range)]];
    assert_all_refused("3.4", "some releases of etcd accept", &cases);
}

#[test]
fn grant_that_etcd_may_store_beside_the_old_permission_is_refused() {
    let steps = [
        (Type::Readwrite, "b"),
        (Type::Readwrite, "c"),
        (Type::Read, "c"),
    ]
    .map(|(kind, end)| {
        let request = AuthRoleGrantPermissionRequest {
            name: "role3".into(),
            perm: Some(Permission {
                perm_type: kind.into(),
                key: "a".into(),
                range_end: end.into(),
            }),
        };
        By("root", Command::AuthRoleGrantPermission(request))
    });
    assert_all_refused("3.7", "may keep the old permission", &[&steps]);
}

#[test]
fn write_during_an_alarm_that_may_be_suspended_is_refused() {
    let steps = [
        alarm(AlarmAction::Activate, AlarmType::Corrupt, 1),
        alarm(AlarmAction::Activate, AlarmType::Nospace, 1),
        By("root", put_in_txn("a", 0)),
    ];
    assert_all_refused("3.5", "may accept a write during this alarm", &[&steps]);
}

#[test]
fn write_before_a_lease_or_an_alarm_that_3_4_may_have_stored_is_refused() {
    let cleared = alarm(AlarmAction::Deactivate, AlarmType::Nospace, 1);
    let cases: [&[Step]; 2] = [
        &[root_put("a", 11), grant(11)],
        &[root_put("a", 0), cleared],
    ];
    assert_all_refused("3.4", "may already have stored", &cases);
}

#[test]
fn change_of_members_before_the_first_commit_of_its_leader_is_refused() {
    assert_all_refused("3.7", "it changes the members", &[&[AddLearner(1)]]);
}

#[test]
fn check_reports_an_entry_that_the_import_refuses() {
    let fixture = Fixture::new("3.6");
    let data = fixture.server("late").data_dir();
    append(&data, &[By("user3", put_in_txn("user3/a", 11))]);
    let check = fixture.kv(&["adopt", "check", &data.to_string_lossy()]);
    assert_eq!(check.status.code(), Some(1), "{check:?}");
    assert!(String::from_utf8_lossy(&check.stderr).contains("cannot replay entry"));
}

#[test]
fn entries_with_the_same_result_in_all_releases_are_replayed() {
    let steps = [
        grant(5),
        By("user3", put_in_txn("user3/first", 5)),
        By("user3", put_in_txn("user3/second", 5)),
        By("user3", nested_put("user3/nested")),
        By("root", put_in_txn("user3/root", 11)),
        By("user3", Command::Put(put("user3/denied", 11))),
        By("user3", put_in_txn("user3-denied", 5)),
        Outdated("user3", put_in_txn("user3/outdated", 0)),
        AddLearner(0),
    ];
    for version in ["3.4", "3.7"] {
        let fixture = Fixture::new(version);
        let mut server = fixture.server("late");
        server.add_flag("--max-learners=2".into());
        append(&server.data_dir(), &steps);
        server.restart();
        let keys = ctl(&server, &["get", "user3", "--prefix", "--keys-only", ROOT]);
        let expected =
            ["allowed", "first", "nested", "root", "second"].map(|name| format!("user3/{name}"));
        assert_eq!(Vec::from_iter(keys.split_whitespace()), expected);
        assert!(ctl(&server, &["member", "list", ROOT]).contains("unix://new:2380"));
    }
}
