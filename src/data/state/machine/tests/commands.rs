//! Tests of the state machine without consensus: commands go in; replies, events and table writes come out.
//!
//! The golden files are in `transcripts/`. Seeded tests apply the same log to two machines and compare them.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use kv_api::authpb::Permission;
use kv_api::error::Error;
use kv_api::etcdserverpb::compare::{CompareTarget, TargetUnion};
use kv_api::etcdserverpb::request_op::Request;
use kv_api::etcdserverpb::{
    AlarmRequest, AuthDisableRequest, AuthEnableRequest, AuthRoleAddRequest, AuthRoleDeleteRequest,
    AuthRoleGrantPermissionRequest, AuthUserAddRequest, AuthUserChangePasswordRequest,
    AuthUserDeleteRequest, AuthUserGrantRoleRequest, CompactionRequest, Compare,
    DeleteRangeRequest, LeaseCheckpoint, LeaseGrantRequest, LeaseRevokeRequest,
    LeaseTimeToLiveRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use kv_api::kvpb::membership::{Config, Node};
use kv_api::kvpb::{
    Attributes, AuthenticateRequest, ClusterMemberAttrSetRequest, ClusterVersionSetRequest,
    DowngradeInfoSetRequest, LeaseCheckpointRequest, LeaseExpireRequest, Membership, Origin,
    Proposal, V2Action, V2Request,
};
use kv_api::snapshot::BLOCK_BYTES;
use kv_interfaces::Uptime;
use kv_interfaces::tables::{Batch, Memory, Pair, ScanLimit, Table, View};
use kv_runtime::testing::transcript;

use crate::auth::Who;
use crate::cluster::Cluster;
use crate::lease::{LeaseId, Renewal};
use crate::machine::command::Quota;
use crate::machine::{
    Command, Effect, EntryContext, Machine, Options, Outcome, Reply, command, founding, snapshot,
};
use crate::mvcc::{Event, EventType, Progress};
use crate::testing::read_ranges;
use crate::v2;

const TABLES: [Table; 7] = [
    Table::Meta,
    Table::Revisions,
    Table::Leases,
    Table::Members,
    Table::Alarms,
    Table::Users,
    Table::Roles,
];

/// The minimum lease TTL in seconds with etcd's default election timeout and heartbeat interval.
const MIN_TTL: i64 = 2;

/// A member without consensus. Each applied entry is committed to a memory engine at once.
struct Member {
    engine: Memory,
    machine: Machine,
    options: Options,
    index: u64,
    now: Uptime,
    size: u64,
}

impl Member {
    fn new(options: Options) -> Member {
        Member::on(Memory::default(), options)
    }

    fn on(engine: Memory, options: Options) -> Member {
        let machine = Machine::restore(&engine, &options).expect("sound tables");
        Member {
            index: machine.applied().map_or(0, |applied| applied.index),
            engine,
            machine,
            options,
            now: Uptime::default(),
            size: 0,
        }
    }

    fn context(&mut self) -> EntryContext {
        self.index += 1;
        EntryContext {
            index: self.index,
            term: 1,
            now: self.now,
            size: self.size,
        }
    }

    fn apply(&mut self, proposals: &[Proposal]) -> Vec<Outcome> {
        let context = self.context();
        let values = self.machine.values(proposals);
        let values = values.map(|values| values.load(&self.engine));
        let applied = self.machine.apply(context, proposals, values);
        let Effect {
            writes,
            mut outcomes,
        } = applied.expect("no fault");
        self.engine.commit(&writes);
        self.machine.lessor.validate();
        for outcome in &mut outcomes {
            let ranges = std::mem::take(&mut outcome.ranges);
            let found = read_ranges(&self.machine.store, &self.engine, ranges);
            if let Ok(reply) = &mut outcome.reply {
                reply.fill(found.expect("readable"));
            }
        }
        outcomes
    }

    fn skip(&mut self, membership: Option<&Membership>) {
        let context = self.context();
        let writes = self.machine.skip(context, membership, 0, 0);
        self.engine.commit(&writes);
    }

    /// Restores a new machine from the tables.
    fn restart(self) -> Member {
        let (hash, revision) = (self.machine.state_hash(), self.machine.store.revision());
        let (now, size) = (self.now, self.size);
        let mut member = Member::on(self.engine, self.options);
        assert_eq!(member.machine.state_hash(), hash, "the state hash is kept");
        assert_eq!(
            member.machine.store.revision(),
            revision,
            "and the revision"
        );
        (member.now, member.size) = (now, size);
        member
    }

    /// Returns a member that has installed a snapshot of this one.
    fn reload_from_snapshot(self) -> Member {
        let (bytes, _) = export(&self.machine, &self.engine);
        let (now, size) = (self.now, self.size);
        let mut member = Member::on(import(&bytes), self.options.clone());
        assert_eq!(member.hash_kv(), self.hash_kv(), "HashKV");
        assert_eq!(member.machine.state_hash(), self.machine.state_hash());
        assert_eq!(member.machine.cluster, self.machine.cluster);
        assert_eq!(member.machine.membership(), self.machine.membership());
        (member.now, member.size) = (now, size);
        member
    }

    /// Returns the first member of a new cluster, restored from a snapshot of this member.
    fn found(self, members: &Membership, skipped: u64) -> Member {
        let (bytes, _) = export(&self.machine, &self.engine);
        let engine = Memory::default();
        let status = snapshot::read(&mut &bytes[..], &mut |mut records| {
            founding::forget_cluster(&mut records);
            engine.commit(&records);
            Ok(())
        });
        let context = EntryContext {
            index: 1,
            term: 1,
            ..EntryContext::default()
        };
        let status = status.expect("a sound snapshot");
        let last = founding::found(&engine, &status, context, members, skipped);
        let last = last.expect("sound tables");
        engine.commit(&last);
        Member::on(engine, self.options)
    }

    fn hash_kv(&self) -> u32 {
        let store = &self.machine.store;
        let hash = store.hash_kv(&self.engine, store.revision());
        hash.expect("a hash").hash
    }

    fn reclaim(&mut self) {
        loop {
            let (batch, progress) = self.machine.store.compact_slice();
            self.engine.commit(&batch);
            match progress {
                Progress::More => {}
                Progress::Done => return,
                Progress::Held => panic!("no reader is there to hold it"),
            }
        }
    }

    fn tables(&self) -> Vec<(Table, Vec<Pair>)> {
        let whole = |table| self.engine.scan(table, &[], None, usize::MAX);
        let all = TABLES.into_iter();
        all.map(|table| (table, whole(table).expect("readable")))
            .collect()
    }
}

fn export(machine: &Machine, view: &dyn View) -> (Vec<u8>, u64) {
    let mut export = snapshot::Export::begin(machine);
    while !export.measure(view).expect("countable") {}
    let total = export.total().expect("counted");
    let mut bytes = Vec::new();
    while let Some(piece) = export.next(view).expect("more bytes") {
        bytes.extend_from_slice(&piece);
    }
    assert_eq!(bytes.len() as u64, total);
    assert_eq!(total % BLOCK_BYTES, 0);
    (bytes, total)
}

fn import(bytes: &[u8]) -> Memory {
    let engine = Memory::default();
    let status = snapshot::read(&mut &bytes[..], &mut |batch| {
        engine.commit(&batch);
        Ok(())
    });
    status.expect("a sound snapshot");
    engine
}

fn proposal(command: Command) -> Proposal {
    proposal_of(&Who::Member, command)
}

fn proposal_of(who: &Who, command: Command) -> Proposal {
    let origin = Origin {
        wall_time_ms: 1_700_000_000_000,
        ..Origin::default()
    };
    command::proposal(1, Some(who.header(1)), command, origin)
}

// Tests with golden files.

#[test]
fn transcripts_match_the_golden_texts() {
    transcript::replay("machine/tests/transcripts", || {
        let options = Options {
            cache_bytes: 1 << 20,
            quota: Quota::from_flag(100_000),
            ..Options::default()
        };
        let mut member = Some(Member::new(options));
        move |line| {
            let mut session = Session {
                member: member.take().expect("a member between commands"),
            };
            let output = session.run(line);
            member = Some(session.member);
            output
        }
    });
}

struct Session {
    member: Member,
}

/// The arguments of a command: `name=value` pairs by name, the others by position.
struct Words<'a> {
    plain: Vec<&'a str>,
    named: HashMap<&'a str, &'a str>,
}

impl<'a> Words<'a> {
    fn new(text: &'a str) -> Words<'a> {
        let mut words = Words {
            plain: Vec::new(),
            named: HashMap::new(),
        };
        for word in text.split_whitespace() {
            match word.split_once('=') {
                Some((name, value)) => drop(words.named.insert(name, value)),
                None => words.plain.push(word),
            }
        }
        words
    }

    fn text(&self, at: usize) -> &'a str {
        self.plain.get(at).copied().unwrap_or_default()
    }

    fn number(&self, at: usize) -> i64 {
        number(self.text(at))
    }

    fn named(&self, name: &str) -> i64 {
        self.named.get(name).map_or(0, |text| number(text))
    }

    fn list(&self, name: &str) -> Vec<u64> {
        let text = self.named.get(name).copied().unwrap_or_default();
        let parts = text.split(',').filter(|part| !part.is_empty());
        parts.map(|part| number(part) as u64).collect()
    }
}

fn number(text: &str) -> i64 {
    text.parse()
        .unwrap_or_else(|_| panic!("a number: {text:?}"))
}

impl Session {
    fn run(&mut self, line: &str) -> String {
        let (name, rest) = line.split_once(' ').unwrap_or((line, ""));
        match name {
            "batch" => {
                let commands = rest.split(" | ").map(|line| {
                    let command = parse_command(line);
                    proposal(command.unwrap_or_else(|| panic!("a command: {line:?}")))
                });
                let outcomes = self.member.apply(&commands.collect::<Vec<_>>());
                outcomes.iter().map(render_outcome).collect()
            }
            // Runs a command as a user, as a user at an auth revision (`as u@3 put a=1`), or anonymously (`as nobody`).
            "as" => {
                let (name, line) = rest.split_once(' ').expect("a command");
                let (name, revision) = match name.split_once('@') {
                    Some((name, revision)) => (name, number(revision) as u64),
                    None => (name, self.member.machine.auth.revision()),
                };
                let who = match name {
                    "nobody" => Who::Anonymous,
                    name => Who::user(name, revision),
                };
                let command = parse_command(line).expect("a command");
                let outcomes = self.member.apply(&[proposal_of(&who, command)]);
                outcomes.iter().map(render_outcome).collect()
            }
            _ => match parse_command(line) {
                Some(command) => {
                    let outcomes = self.member.apply(&[proposal(command)]);
                    outcomes.iter().map(render_outcome).collect()
                }
                None => self.run_local(name, &Words::new(rest)),
            },
        }
    }

    /// Runs a command that is not proposed to the log, such as a read or a clock tick.
    fn run_local(&mut self, name: &str, words: &Words<'_>) -> String {
        let member = &mut self.member;
        let now = member.now;
        match name {
            "tick" => {
                let text = words.text(0);
                let step = kv_text::parse_duration(text).expect("a duration");
                member.now = member.now + step;
                member.machine.lessor.scan(member.now, Duration::ZERO);
                String::new()
            }
            "size" => {
                member.size = words.number(0) as u64;
                String::new()
            }
            "promote" => {
                let extend = Duration::from_secs(words.named("extend") as u64);
                member.machine.lessor.promote(now, extend);
                String::new()
            }
            "demote" => {
                member.machine.lessor.demote();
                String::new()
            }
            "expired" => {
                let due = member.machine.lessor.expired_if(now, usize::MAX, |_| true);
                format!("{}\n", ids(due.iter().map(|LeaseId(id)| *id)))
            }
            "due-checkpoints" => {
                let due = member.machine.lessor.take_checkpoints(now, usize::MAX);
                due.iter()
                    .map(|due| format!("{}={}\n", due.id, due.remaining_ttl))
                    .collect()
            }
            "renew" => match member.machine.lessor.renew(LeaseId(words.number(0)), now) {
                Renewal::Renewed {
                    ttl,
                    stale_checkpoint,
                } => format!("ttl={ttl} stale_checkpoint={stale_checkpoint}\n"),
                other => format!("{other:?}\n"),
            },
            "ttl" => {
                let request = LeaseTimeToLiveRequest {
                    id: words.number(0),
                    keys: true,
                };
                let mut reply = member.machine.lease_time_to_live(&request, now);
                while member.machine.add_lease_keys(&mut reply) {}
                let keys = reply.keys.iter().map(|key| String::from_utf8_lossy(key));
                let keys: Vec<_> = keys.collect();
                let (ttl, granted) = (reply.ttl, reply.granted_ttl);
                format!("ttl={ttl} granted={granted} keys=[{}]\n", keys.join(" "))
            }
            "leases" => {
                let reply = member.machine.lease_leases(&Who::Member).expect("allowed");
                format!("{}\n", ids(reply.ids().iter().map(|id| id.0)))
            }
            "get" => render_range(member, words),
            "membership" => {
                member.skip(Some(&parse_membership(words)));
                String::new()
            }
            "blank" => {
                member.skip(None);
                String::new()
            }
            "members" => {
                let members = member.machine.member_list();
                let line = |m: &kv_api::etcdserverpb::Member| {
                    let (name, learner) = (&m.name, m.is_learner);
                    let (peers, clients) = (m.peer_urls.join(","), m.client_urls.join(","));
                    format!(
                        "{} name={name} peers={peers} clients={clients} learner={learner}\n",
                        m.id
                    )
                };
                members.iter().map(line).collect()
            }
            "status" => {
                let leader = words.named("leader") as u64;
                let status = member.machine.status(1, leader);
                let downgrade = status.downgrade_info.unwrap_or_default();
                format!(
                    "applied={} errors={:?} learner={} storage={} quota={} downgrade={}{}\n",
                    status.raft_applied_index,
                    status.errors,
                    status.is_learner,
                    status.storage_version,
                    status.db_size_quota,
                    downgrade.enabled,
                    downgrade.target_version
                )
            }
            "reclaim" => {
                member.reclaim();
                let revisions = member.engine.scan(Table::Revisions, &[], None, usize::MAX);
                format!("{} records\n", revisions.expect("readable").len())
            }
            "count" => {
                let count = |(table, pairs): &(Table, Vec<Pair>)| match pairs.len() {
                    0 => String::new(),
                    count => format!("{table:?}: {count}\n"),
                };
                member.tables().iter().map(count).collect()
            }
            "restart" => {
                self.replace(Member::restart);
                String::new()
            }
            "snapshot" => {
                let (bytes, _) = export(&member.machine, &member.engine);
                let status = snapshot::status(&mut &bytes[..]).expect("a sound snapshot");
                self.replace(Member::reload_from_snapshot);
                let (revision, keys) = (status.revision, status.total_keys);
                format!(
                    "revision={revision} keys={keys} version={}\n",
                    status.version
                )
            }
            "found" => {
                let (members, skipped) = (parse_membership(words), words.named("skip") as u64);
                self.replace(|member| member.found(&members, skipped));
                String::new()
            }
            other => panic!("no such command: {other}"),
        }
    }

    fn replace(&mut self, change: impl FnOnce(Member) -> Member) {
        let spare = Member::new(Options::default());
        let member = std::mem::replace(&mut self.member, spare);
        self.member = change(member);
    }
}

fn ids(ids: impl Iterator<Item = i64>) -> String {
    let texts: Vec<String> = ids.map(|id| id.to_string()).collect();
    format!("[{}]", texts.join(" "))
}

/// Parses a command that is proposed to the log. A put starts with `key=value`; options such as `lease=` and `prev`
/// follow.
fn parse_command(line: &str) -> Option<Command> {
    let (name, rest) = line.split_once(' ').unwrap_or((line, ""));
    let words = Words::new(rest);
    Some(match name {
        "put" => Command::Put(parse_put(rest)),
        "del" => Command::DeleteRange(parse_delete(&words)),
        "txn" => Command::Txn(parse_txn(rest)),
        "compact" => Command::Compaction(CompactionRequest {
            revision: words.number(0),
            physical: false,
        }),
        "grant" => {
            let mut command = Command::LeaseGrant(LeaseGrantRequest {
                id: words.number(0),
                ttl: words.named("ttl"),
            });
            command::fill_defaults(&mut command, MIN_TTL);
            command
        }
        "revoke" => Command::LeaseRevoke(LeaseRevokeRequest {
            id: words.number(0),
        }),
        "expire" => Command::LeaseExpire(LeaseExpireRequest {
            leases: words.plain.iter().map(|word| number(word)).collect(),
            ..Default::default()
        }),
        "checkpoint" => Command::LeaseCheckpoint(LeaseCheckpointRequest {
            generations: Vec::new(),
            checkpoints: vec![LeaseCheckpoint {
                id: words.number(0),
                remaining_ttl: words.named("remaining"),
            }],
        }),
        "alarm" => Command::Alarm(parse_alarm(&words)),
        "publish" => Command::ClusterMemberAttrSet(ClusterMemberAttrSetRequest {
            member_id: words.number(0) as u64,
            member_attributes: Some(Attributes {
                name: words.text(1).to_string(),
                client_urls: vec![words.text(2).to_string()],
            }),
        }),
        "version" => Command::ClusterVersionSet(ClusterVersionSetRequest {
            ver: words.text(0).to_string(),
        }),
        "downgrade" => Command::DowngradeInfoSet(DowngradeInfoSetRequest {
            enabled: words.text(0) != "off",
            ver: words.text(0).to_string(),
        }),
        "auth-enable" => Command::AuthEnable(AuthEnableRequest {}),
        "auth-disable" => Command::AuthDisable(AuthDisableRequest {}),
        "login" => Command::Authenticate(AuthenticateRequest {
            name: words.text(0).to_string(),
            simple_token: "abcdefghijklmnop".into(),
        }),
        "user" => Command::AuthUserAdd(AuthUserAddRequest {
            name: words.text(0).to_string(),
            hashed_password: "p2Fz".into(),
            ..Default::default()
        }),
        "delete-user" => Command::AuthUserDelete(AuthUserDeleteRequest {
            name: words.text(0).to_string(),
        }),
        "password" => Command::AuthUserChangePassword(AuthUserChangePasswordRequest {
            name: words.text(0).to_string(),
            hashed_password: "bmV3".into(),
            ..Default::default()
        }),
        "grant-role" => Command::AuthUserGrantRole(AuthUserGrantRoleRequest {
            user: words.text(0).to_string(),
            role: words.text(1).to_string(),
        }),
        "role" => Command::AuthRoleAdd(AuthRoleAddRequest {
            name: words.text(0).to_string(),
        }),
        "delete-role" => Command::AuthRoleDelete(AuthRoleDeleteRequest {
            role: words.text(0).to_string(),
        }),
        "allow" => Command::AuthRoleGrantPermission(AuthRoleGrantPermissionRequest {
            name: words.text(0).to_string(),
            perm: Some(Permission {
                perm_type: match words.text(1) {
                    "read" => 0,
                    "write" => 1,
                    _ => 2,
                },
                key: words.text(2).into(),
                range_end: words.text(3).into(),
            }),
        }),
        _ => return None,
    })
}

fn parse_put(rest: &str) -> PutRequest {
    let mut words = rest.split_whitespace();
    let (key, value) = words
        .next()
        .and_then(|pair| pair.split_once('='))
        .expect("key=value");
    let rest: Vec<&str> = words.collect();
    let rest = rest.join(" ");
    let words = Words::new(&rest);
    PutRequest {
        key: key.into(),
        value: value.into(),
        lease: words.named("lease"),
        prev_kv: words.plain.contains(&"prev"),
        ignore_value: words.plain.contains(&"ignore-value"),
        ignore_lease: words.plain.contains(&"ignore-lease"),
    }
}

fn parse_delete(words: &Words<'_>) -> DeleteRangeRequest {
    DeleteRangeRequest {
        key: words.text(0).into(),
        range_end: words.text(1).into(),
        prev_kv: false,
    }
}

/// `if KEY then OP; OP else OP`: the condition is that the key exists.
fn parse_txn(rest: &str) -> TxnRequest {
    let (condition, branches) = rest.split_once(" then ").expect("if KEY then ...");
    let (success, failure) = branches.split_once(" else ").unwrap_or((branches, ""));
    let exists = Compare {
        result: kv_api::etcdserverpb::compare::CompareResult::Greater as i32,
        target: CompareTarget::Version as i32,
        key: condition.trim_start_matches("if ").into(),
        range_end: Vec::new(),
        target_union: Some(TargetUnion::Version(0)),
    };
    TxnRequest {
        compare: vec![exists],
        success: parse_ops(success),
        failure: parse_ops(failure),
    }
}

fn parse_ops(text: &str) -> Vec<RequestOp> {
    let ops = text.split(';').map(str::trim).filter(|op| !op.is_empty());
    let parse = |op: &str| {
        let request = match parse_command(op) {
            Some(Command::Put(request)) => Request::RequestPut(request),
            Some(Command::DeleteRange(request)) => Request::RequestDeleteRange(request),
            _ => panic!("no operation of a transaction: {op:?}"),
        };
        RequestOp {
            request: Some(request),
        }
    };
    ops.map(parse).collect()
}

fn parse_alarm(words: &Words<'_>) -> AlarmRequest {
    let action = ["get", "activate", "deactivate"];
    let kinds = ["none", "nospace", "corrupt"];
    let enum_value = |names: &[&str], word: &str| {
        let found = names.iter().position(|name| *name == word);
        found.map_or_else(|| number(word) as i32, |at| at as i32)
    };
    AlarmRequest {
        action: enum_value(&action, words.text(0)),
        member_id: words.named("member") as u64,
        alarm: enum_value(&kinds, words.named.get("type").unwrap_or(&"none")),
    }
}

/// Parses `nodes=1,2,3 voters=1,2`. In a joint configuration, `joint=` lists the new voters.
fn parse_membership(words: &Words<'_>) -> Membership {
    let configs = ["voters", "joint"].map(|name| words.list(name));
    let node = |id: u64| Node {
        id,
        peer_urls: vec![format!("http://10.0.0.{id}:2380")],
        name: match words.named.get("names") {
            Some(_) => format!("m{id}"),
            None => String::new(),
        },
        joins: false,
    };
    Membership {
        configs: configs
            .into_iter()
            .filter(|voters| !voters.is_empty())
            .map(|voters| Config { voters })
            .collect(),
        nodes: words.list("nodes").into_iter().map(node).collect(),
    }
}

fn render_range(member: &Member, words: &Words<'_>) -> String {
    let request = RangeRequest {
        key: words.text(0).into(),
        range_end: words.text(1).into(),
        revision: words.named("rev"),
        ..RangeRequest::default()
    };
    match member.machine.store.range(&member.engine, &request) {
        Err(error) => format!("error: {error}\n"),
        Ok(reply) => {
            let line = |kv: &kv_api::mvccpb::KeyValue| {
                let (key, value) = (text(&kv.key), text(&kv.value));
                let (version, modified, lease) = (kv.version, kv.mod_revision, kv.lease);
                format!("{key}={value} mod={modified} version={version} lease={lease}\n")
            };
            reply.kvs.iter().map(line).collect()
        }
    }
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn render_outcome(outcome: &Outcome) -> String {
    let mut line = match &outcome.reply {
        Ok(reply) => render_reply(reply),
        Err(Error::Api(error)) => format!("error: {error}"),
        Err(error) => format!("error: {error}"),
    };
    if outcome.out_of_space {
        line += " (raise NOSPACE)";
    }
    line.push('\n');
    for event in &outcome.events {
        line += &render_event(event);
    }
    line
}

fn render_reply(reply: &Reply) -> String {
    match reply {
        Reply::Put(reply) => format!("rev={}", revision(&reply.header)),
        Reply::DeleteRange(reply) => {
            format!("rev={} deleted={}", revision(&reply.header), reply.deleted)
        }
        Reply::Txn(reply) => {
            format!(
                "rev={} succeeded={}",
                revision(&reply.header),
                reply.succeeded
            )
        }
        Reply::Compaction(reply) => format!("rev={}", revision(&reply.header)),
        Reply::LeaseGrant(reply) => {
            let (id, ttl) = (reply.id, reply.ttl);
            format!("rev={} id={id} ttl={ttl}", revision(&reply.header))
        }
        Reply::LeaseRevoke(reply) => format!("rev={}", revision(&reply.header)),
        Reply::LeaseExpire(revoked) => format!("revoked={revoked}"),
        Reply::V2(Ok(event)) => v2::page::event(event).trim_end().to_string(),
        Reply::V2(Err(refusal)) => refusal.to_string(),
        Reply::V2Expire(expired) => format!("expired={expired}"),
        Reply::LeaseCheckpoint(reply) => format!("rev={}", revision(&reply.header)),
        Reply::Alarm(reply) => {
            let alarms = reply.alarms.iter();
            let alarms: Vec<_> = alarms
                .map(|a| format!("{}:{}", a.member_id, a.alarm))
                .collect();
            format!(
                "rev={} alarms=[{}]",
                revision(&reply.header),
                alarms.join(" ")
            )
        }
        Reply::ClusterVersionSet
        | Reply::ClusterMemberAttrSet
        | Reply::DowngradeInfoSet
        | Reply::Follow(()) => "ok".to_string(),
        Reply::Authenticate(token) => format!("token={token}"),
        Reply::Auth(()) => "ok".to_string(),
    }
}

fn revision(header: &Option<kv_api::etcdserverpb::ResponseHeader>) -> i64 {
    let header = header.as_ref().expect("a header");
    assert_eq!(
        (header.cluster_id, header.member_id, header.raft_term),
        (0, 0, 0)
    );
    header.revision
}

fn render_event(event: &Arc<Event>) -> String {
    let (kv, key) = (&event.kv, text(&event.kv.key));
    match event.kind {
        EventType::Put => {
            let (value, lease) = (text(&kv.value), kv.lease);
            format!(
                "  put {key}={value} mod={} lease={lease}\n",
                kv.mod_revision
            )
        }
        EventType::Delete => format!("  delete {key} mod={}\n", kv.mod_revision),
    }
}

// Tests that apply the same log to two state machines.

/// Returns a random log entry. Most commands write to a few keys, so that leases, revisions and compactions interact.
fn random_entry(random: &mut fastrand::Rng, revision: i64) -> Vec<Proposal> {
    let count = random.usize(1..4);
    (0..count)
        .map(|_| proposal(random_command(random, revision)))
        .collect()
}

fn random_command(random: &mut fastrand::Rng, revision: i64) -> Command {
    match random.u32(..20) {
        0 | 1 => Command::LeaseGrant(LeaseGrantRequest {
            id: random.i64(1..12),
            ttl: random.i64(-1..1000),
        }),
        2 => Command::LeaseRevoke(LeaseRevokeRequest {
            id: random.i64(1..12),
        }),
        3 => Command::LeaseExpire(LeaseExpireRequest {
            leases: (0..3).map(|_| random.i64(1..12)).collect(),
            ..Default::default()
        }),
        4 => Command::LeaseCheckpoint(LeaseCheckpointRequest {
            generations: Vec::new(),
            checkpoints: vec![LeaseCheckpoint {
                id: random.i64(1..12),
                remaining_ttl: random.i64(0..900),
            }],
        }),
        5 => Command::Compaction(CompactionRequest {
            revision: revision - random.i64(0..20),
            physical: false,
        }),
        6 => Command::Alarm(AlarmRequest {
            action: random.i32(0..3),
            member_id: random.u64(1..3),
            // Rarely raise NOSPACE (1), which blocks writes until the next arm of this match clears it.
            alarm: if random.u32(..10) == 0 { 1 } else { 7 },
        }),
        7 => Command::Alarm(AlarmRequest {
            action: 2,
            member_id: random.u64(1..3),
            alarm: 1,
        }),
        8 | 9 => Command::DeleteRange(random_delete(random)),
        12 => random_auth(random),
        10 | 11 => Command::Txn(TxnRequest {
            compare: Vec::new(),
            success: vec![
                RequestOp {
                    request: Some(Request::RequestDeleteRange(DeleteRangeRequest {
                        key: b"x".to_vec(),
                        range_end: b"z".to_vec(),
                        prev_kv: true,
                    })),
                },
                RequestOp {
                    request: Some(Request::RequestPut(random_put(random))),
                },
            ],
            failure: Vec::new(),
        }),
        13 | 14 => Command::Txn(random_txn(random)),
        _ => Command::Put(random_put(random)),
    }
}

/// A transaction whose outcome depends on stored values.
fn random_txn(random: &mut fastrand::Rng) -> TxnRequest {
    let compare = |random: &mut fastrand::Rng| {
        let delete = random_delete(random);
        Compare {
            result: random.i32(0..4),
            target: CompareTarget::Value as i32,
            key: delete.key,
            range_end: delete.range_end,
            target_union: Some(TargetUnion::Value(vec![random.u8(..)])),
        }
    };
    let keep = PutRequest {
        value: Vec::new(),
        ignore_value: true,
        ..random_put(random)
    };
    // Use a separate key, because a transaction must not put the same key twice.
    let nested = PutRequest {
        key: b"nested".to_vec(),
        ..random_put(random)
    };
    let op = |request| RequestOp {
        request: Some(request),
    };
    let inner = TxnRequest {
        compare: vec![compare(random)],
        success: vec![op(Request::RequestPut(nested))],
        failure: Vec::new(),
    };
    let branches = [
        op(Request::RequestTxn(inner)),
        op(Request::RequestPut(keep)),
    ];
    TxnRequest {
        compare: vec![compare(random)],
        success: branches.to_vec(),
        failure: branches[..random.usize(0..3)].to_vec(),
    }
}

fn random_auth(random: &mut fastrand::Rng) -> Command {
    let changes = [
        "user",
        "delete-user",
        "password",
        "role",
        "delete-role",
        "grant-role",
        "allow",
        "auth-enable",
        "auth-disable",
    ];
    let name = |random: &mut fastrand::Rng| ["root", "a", "b"][random.usize(..3)];
    let change = changes[random.usize(..changes.len())];
    let (one, other) = (name(random), name(random));
    let line = match change {
        "allow" => format!("allow {one} read {other} c"),
        _ => format!("{change} {one} {other}"),
    };
    parse_command(&line).expect("a command")
}

fn random_put(random: &mut fastrand::Rng) -> PutRequest {
    let length = random.usize(..200);
    PutRequest {
        key: vec![random.u8(b'a'..b'k'), random.u8(b'a'..b'd')],
        value: std::iter::repeat_with(|| random.u8(..))
            .take(length)
            .collect(),
        lease: if random.bool() { random.i64(0..12) } else { 0 },
        ..PutRequest::default()
    }
}

fn random_delete(random: &mut fastrand::Rng) -> DeleteRangeRequest {
    let end = random.bool();
    DeleteRangeRequest {
        key: vec![random.u8(b'a'..b'k'), random.u8(b'a'..b'd')],
        range_end: if end {
            vec![random.u8(b'a'..b'm')]
        } else {
            Vec::new()
        },
        prev_kv: true,
    }
}

#[test]
fn restarts_snapshots_and_local_state_do_not_affect_replicated_data() {
    for seed in 0..12 {
        let mut random = fastrand::Rng::with_seed(seed);
        let mut steady = Member::new(Options {
            cache_bytes: 1 << 20,
            quota: Quota::from_flag(-1),
            ..Options::default()
        });
        let mut disturbed = Member::new(Options {
            cache_bytes: 4096,
            quota: Quota::from_flag(1 << 40),
            ..Options::default()
        });
        for _ in 0..400 {
            let entry = random_entry(&mut random, steady.machine.store.revision());
            let replies = steady.apply(&entry);
            disturbed.size = if random.bool() { 0 } else { 1 << 40 };
            let others = disturbed.apply(&entry);
            for (one, other) in replies.iter().zip(&others) {
                assert_eq!(one.revision, other.revision, "seed {seed}");
                assert_eq!(one.events.len(), other.events.len(), "seed {seed}");
                assert_eq!(
                    one.reply.as_ref().ok(),
                    other.reply.as_ref().ok(),
                    "seed {seed}"
                );
            }
            assert_eq!(
                steady.machine.state_hash(),
                disturbed.machine.state_hash(),
                "seed {seed}, entry {}",
                steady.index
            );
            disturbed = disturb(&mut random, disturbed);
        }
        steady.reclaim();
        disturbed.reclaim();
        assert_eq!(steady.hash_kv(), disturbed.hash_kv(), "seed {seed}");
        assert_eq!(steady.tables(), disturbed.tables(), "seed {seed}");
    }
}

/// Applies a random local event that must not affect the replicated data.
fn disturb(random: &mut fastrand::Rng, mut member: Member) -> Member {
    member.now = member.now + Duration::from_millis(random.u64(..100_000));
    match random.u32(..30) {
        0 => member.restart(),
        1 => member.reload_from_snapshot(),
        2 => {
            let now = member.now;
            member.machine.lessor.promote(now, Duration::from_secs(1));
            member
        }
        3 => {
            member.machine.lessor.demote();
            member
        }
        4 => {
            let (batch, _) = member.machine.store.compact_slice();
            member.engine.commit(&batch);
            member
        }
        5 => {
            let id = LeaseId(random.i64(1..12));
            member.machine.lessor.renew(id, member.now);
            member.machine.lessor.take_checkpoints(member.now, 2);
            member
        }
        _ => member,
    }
}

// Tests of snapshots.

/// Makes `count` puts that cycle through 700 keys, each with a value of `length` bytes.
fn put_many(member: &mut Member, count: usize, length: usize) {
    for number in 0..count {
        let request = PutRequest {
            key: format!("key{:04}", number % 700).into(),
            value: vec![b'v'; length],
            ..PutRequest::default()
        };
        member.apply(&[proposal(Command::Put(request))]);
    }
}

/// The machine keeps applying writes during the export. None of them may be in the snapshot.
#[test]
fn snapshot_excludes_writes_applied_during_the_export() {
    let mut member = Member::new(Options {
        cache_bytes: 1 << 20,
        quota: Quota::from_flag(-1),
        ..Options::default()
    });
    put_many(&mut member, 2000, 1500);
    put_many(&mut member, 3, 2 << 20);
    let compaction = CompactionRequest {
        revision: 300,
        physical: false,
    };
    member.apply(&[proposal(Command::Compaction(compaction))]);
    let (revision, hash) = (member.machine.store.revision(), member.hash_kv());

    let mut export = snapshot::Export::begin(&member.machine);
    put_many(&mut member, 10, 1500);
    while !export.measure(&member.engine).expect("countable") {
        // Reclaiming must not delete records that the export still needs.
        let (batch, _) = member.machine.store.compact_slice();
        member.engine.commit(&batch);
        put_many(&mut member, 10, 1500);
    }
    let mut bytes = Vec::new();
    while let Some(piece) = export.next(&member.engine).expect("more bytes") {
        bytes.extend_from_slice(&piece);
        put_many(&mut member, 1, 1500);
    }
    drop(export);
    member.reclaim();

    let other = Member::on(import(&bytes), member.options.clone());
    assert_eq!(other.machine.store.revision(), revision);
    assert_eq!(other.hash_kv(), hash);
    let status = snapshot::status(&mut &bytes[..]).expect("a sound snapshot");
    assert_eq!((status.revision, status.total_keys), (revision, 700));
    assert_eq!(status.size, bytes.len() as u64);
}

#[test]
fn a_snapshot_that_is_not_measured_has_the_announced_length_and_the_same_records() {
    let mut member = Member::new(Options::default());
    put_many(&mut member, 2000, 1500);
    let (measured, _) = export(&member.machine, &member.engine);
    let bound = 2 * measured.len() as u64;
    let mut export = snapshot::Export::begin(&member.machine).with_history_bytes(bound);
    while !export.measure(&member.engine).expect("countable") {}
    let mut bytes = Vec::new();
    while let Some(piece) = export.next(&member.engine).expect("more bytes") {
        bytes.extend_from_slice(&piece);
    }
    assert!(export.total() == Some(bytes.len() as u64) && export.total() > Some(bound));
    let status = |bytes: &[u8]| snapshot::status(&mut &*bytes).expect("a sound snapshot");
    assert_eq!(status(&bytes).hash, status(&measured).hash);
    assert_eq!(status(&bytes).size, bytes.len() as u64);
}

#[test]
fn snapshot_chunks_stay_small_when_value_sizes_jump() {
    let mut member = Member::new(Options {
        cache_bytes: 1 << 20,
        quota: Quota::from_flag(-1),
        ..Options::default()
    });
    put_many(&mut member, 5000, 100);
    put_many(&mut member, 300, 1 << 20);
    let mut export = snapshot::Export::begin(&member.machine);
    while let Some(piece) = export.next(&member.engine).expect("more bytes") {
        assert!(piece.len() < 32 << 20, "{} bytes", piece.len());
    }
}

/// A view that panics if the v2 table is scanned.
struct WithoutTree<'a>(&'a Memory);

impl View for WithoutTree<'_> {
    fn get(&self, table: Table, key: &[u8]) -> kv_interfaces::tables::Result<Option<bytes::Bytes>> {
        self.0.get(table, key)
    }

    fn scan_page(
        &self,
        table: Table,
        from: &[u8],
        to: Option<&[u8]>,
        budget: ScanLimit,
    ) -> kv_interfaces::tables::Result<Vec<Pair>> {
        assert_ne!(table, Table::V2, "this takes as long as there are keys");
        self.0.scan_page(table, from, to, budget)
    }
}

#[test]
fn snapshot_contains_the_v2_tree_as_of_its_start() {
    let mut member = Member::new(Options::default());
    let change = |member: &mut Member, action: V2Action, path: String| {
        let request = V2Request {
            action: action as i32,
            path,
            value: "v".repeat(2000),
            recursive: true,
            ..V2Request::default()
        };
        let outcomes = member.apply(&[proposal(Command::V2(request))]);
        assert!(matches!(outcomes[0].reply, Ok(Reply::V2(Ok(_)))));
    };
    let whole = |engine: &Memory| engine.scan(Table::V2, &[], None, usize::MAX);
    // More changes than the event history keeps, and more keys than one export step reads.
    for number in 0..1500 {
        let path = format!("/1/d{}/k{number}", number % 7);
        change(&mut member, V2Action::Set, path);
    }
    let before = whole(&member.engine).expect("readable");

    let mut export = snapshot::Export::begin(&member.machine);
    let (mut bytes, mut number) = (Vec::new(), 0);
    while !export
        .measure(&WithoutTree(&member.engine))
        .expect("countable")
    {
        change(&mut member, V2Action::Delete, format!("/1/d{number}"));
        number += 1;
    }
    while let Some(piece) = export.next(&member.engine).expect("more bytes") {
        bytes.extend_from_slice(&piece);
        change(&mut member, V2Action::Set, format!("/1/d6/k{number}"));
        number += 1;
    }
    assert_ne!(whole(&member.engine).expect("readable"), before);
    assert_eq!(whole(&import(&bytes)).expect("readable"), before);
}

/// Checksums cover only the data that is present, so the number of keys must be checked separately.
#[test]
fn restore_rejects_a_snapshot_with_missing_keys() {
    let mut member = Member::new(Options::default());
    for key in ["a", "b", "c"] {
        let request = PutRequest {
            key: key.into(),
            ..PutRequest::default()
        };
        member.apply(&[proposal(Command::Put(request))]);
    }
    let mut export = snapshot::Export::begin(&member.machine);
    let records = member.engine.scan(Table::Revisions, &[], None, 2);
    let (second, _) = records.expect("readable").pop().expect("two of them");
    let mut loss = Batch::default();
    loss.delete(Table::Revisions, second);
    member.engine.commit(&loss);
    let mut bytes = Vec::new();
    while let Some(piece) = export.next(&member.engine).expect("more bytes") {
        bytes.extend_from_slice(&piece);
    }

    let engine = import(&bytes);
    let status = snapshot::status(&mut &bytes[..]).expect("its checksums are right");
    let members = Membership::default();
    let founded = founding::found(&engine, &status, EntryContext::default(), &members, 0);
    let reason = founded.expect_err("a key is missing").to_string();
    assert_eq!(reason, "damaged data in snapshot: found 2 keys, expected 3");
}

/// Every internal format must be able to store names and values that are as long as a request allows.
#[test]
fn names_and_values_may_be_as_long_as_a_request() {
    let mut member = Member::new(Options::default());
    let long = |byte: u8| vec![byte; 1 << 20];
    let name = String::from_utf8(long(b'n')).expect("letters");
    let origin = Origin {
        user: name.clone(),
        ..Origin::default()
    };
    // Put more keys than fit into one leaf of the index.
    for number in 0..70 {
        let key = [&long(b'k')[..100_000], &[number]].concat();
        let put = PutRequest {
            key,
            value: long(b'v')[..usize::from(number) << 10].to_vec(),
            ..PutRequest::default()
        };
        let put = command::proposal(1, None, Command::Put(put), origin.clone());
        assert!(member.apply(&[put])[0].reply.is_ok());
    }
    let publish = Command::ClusterMemberAttrSet(ClusterMemberAttrSetRequest {
        member_id: 1,
        member_attributes: Some(Attributes {
            name: name.clone(),
            client_urls: vec![name],
        }),
    });
    member.skip(Some(&parse_membership(&Words::new("nodes=1 voters=1"))));
    assert!(member.apply(&[proposal(publish)])[0].reply.is_ok());
    let member = member.restart().reload_from_snapshot();
    assert_eq!(member.machine.store.live_keys(), 70);
    assert_eq!(member.machine.member_list()[0].name.len(), 1 << 20);
}

#[test]
fn damage_in_a_branch_chosen_by_the_same_entry_is_found_before_any_change() {
    let mut member = Member::new(Options::default());
    let command = |line| proposal(parse_command(line).expect("a command"));
    member.apply(&[command("put damaged=v")]);
    let records = member.engine.scan(Table::Revisions, b"", None, 1);
    let (key, _) = records.expect("readable").remove(0);
    let mut damage = Batch::default();
    damage.put(Table::Revisions, key, Vec::new());
    member.engine.commit(&damage);

    let entry = [
        command("put flag=v"),
        command("txn if flag then put damaged= ignore-value"),
    ];
    let context = member.context();
    let values = member.machine.values(&entry);
    let values = values.map(|values| values.load(&member.engine));
    let applied = member.machine.apply(context, &entry, values);
    let fault = applied.err().expect("the second command needs the record");
    assert!(fault.is_damage(), "{fault}");
    assert_eq!(member.machine.store.revision(), 2);
}

#[test]
fn a_damaged_snapshot_is_refused() {
    let mut member = Member::new(Options::default());
    for key in ["a", "b", "c"] {
        let request = PutRequest {
            key: key.into(),
            value: vec![b'v'; 300],
            ..PutRequest::default()
        };
        member.apply(&[proposal(Command::Put(request))]);
    }
    let (bytes, _) = export(&member.machine, &member.engine);
    let refused = |bytes: &[u8]| snapshot::status(&mut &bytes[..]).is_err();
    assert!(!refused(&bytes));
    for at in 0..bytes.len() {
        let mut damaged = bytes.clone();
        damaged[at] ^= 0x40;
        assert!(refused(&damaged), "byte {at} of {}", bytes.len());
    }
    for length in 0..bytes.len() {
        assert!(
            refused(&bytes[..length]),
            "cut to {length} of {}",
            bytes.len()
        );
    }
    let longer = [&bytes[..], &[0; 7]].concat();
    assert!(refused(&longer));
}

#[test]
fn expiry_spares_a_lease_that_was_granted_again_with_the_same_id() {
    let grant = |generation| {
        let mut grant = proposal(Command::LeaseGrant(LeaseGrantRequest { id: 7, ttl: 60 }));
        let header = grant
            .request
            .as_mut()
            .and_then(|request| request.header.as_mut());
        header.expect("a header").generation = generation;
        grant
    };
    let expire = |generation| {
        proposal(Command::LeaseExpire(LeaseExpireRequest {
            leases: vec![7],
            generations: vec![generation],
        }))
    };
    let revoke = proposal(Command::LeaseRevoke(LeaseRevokeRequest { id: 7 }));
    let mut member = Member::new(Options::default());
    member.apply(&[grant(1), revoke, grant(2)]);
    let mut member = member.restart().reload_from_snapshot();
    member.apply(&[expire(1)]);
    assert_eq!(member.machine.lessor.len(), 1);
    member.apply(&[expire(2)]);
    assert_eq!(member.machine.lessor.len(), 0);
}

#[test]
fn puts_on_many_leases_with_keys_in_many_permitted_ranges_are_accepted() {
    let put = |key: String, lease| PutRequest {
        key: key.into(),
        lease,
        ..PutRequest::default()
    };
    let mut commands = Vec::new();
    for name in ["root", "narrow", "wide"] {
        commands.extend([
            Command::AuthUserAdd(AuthUserAddRequest {
                name: name.into(),
                ..AuthUserAddRequest::default()
            }),
            Command::AuthRoleAdd(AuthRoleAddRequest { name: name.into() }),
            Command::AuthUserGrantRole(AuthUserGrantRoleRequest {
                user: name.into(),
                role: name.into(),
            }),
        ]);
    }
    let grant = |role: &str, key: String, range_end: &str| {
        Command::AuthRoleGrantPermission(AuthRoleGrantPermissionRequest {
            name: role.into(),
            perm: Some(Permission {
                perm_type: 2,
                key: key.into(),
                range_end: range_end.into(),
            }),
        })
    };
    commands.push(grant("wide", "0".into(), ":"));
    commands.extend(
        (0..100).map(|prefix| grant("narrow", format!("{prefix}/"), &format!("{prefix}/~"))),
    );
    for id in 1..=201 {
        commands.push(Command::LeaseGrant(LeaseGrantRequest { id, ttl: 60 }));
        commands.extend((0..100).map(|prefix| Command::Put(put(format!("{prefix}/{id}"), id))));
    }
    commands.push(Command::AuthEnable(AuthEnableRequest {}));
    let mut member = Member::new(Options::default());
    let proposals: Vec<_> = commands.into_iter().map(proposal).collect();
    assert!(
        member
            .apply(&proposals)
            .iter()
            .all(|outcome| outcome.reply.is_ok())
    );
    let txn = |leases: i64| {
        let op = |id| RequestOp {
            request: Some(Request::RequestPut(put(format!("0/{id}"), id))),
        };
        Command::Txn(TxnRequest {
            failure: (1..=leases).map(op).collect(),
            ..TxnRequest::default()
        })
    };
    let (machine, user) = (&member.machine, |name| Who::user(name, u64::MAX));
    assert!(machine.check_access(&user("narrow"), &txn(201)).is_ok());
    assert!(machine.check_access(&user("wide"), &txn(201)).is_ok());
}

/// Returns a member that was imported with the user `u`, the roles `r` and `s` and the lease 1, and then ran `commands`
/// in etcd. kv's first entry is applied.
fn imported(password: &str, commands: Vec<Command>) -> Member {
    let engine = Memory::default();
    let mut batch = Batch::default();
    Cluster::default().set_imported(&mut batch, std::iter::empty());
    engine.commit(&batch);
    let mut member = Member::on(engine, Options::default());
    let role = |name: &str| Command::AuthRoleAdd(AuthRoleAddRequest { name: name.into() });
    let user = Command::AuthUserAdd(AuthUserAddRequest {
        name: "u".into(),
        hashed_password: password.into(),
        ..AuthUserAddRequest::default()
    });
    let lease = Command::LeaseGrant(LeaseGrantRequest { id: 1, ttl: 900 });
    let all = [user, role("r"), role("s"), lease]
        .into_iter()
        .chain(commands);
    let outcomes = member.apply(&Vec::from_iter(all.map(proposal)));
    assert!(outcomes.iter().all(|outcome| outcome.reply.is_ok()));
    let context = member.context();
    let writes = member.machine.skip(context, None, 7, 0);
    member.engine.commit(&writes);
    member
}

fn grant_role(role: &str) -> Command {
    Command::AuthUserGrantRole(AuthUserGrantRoleRequest {
        user: "u".into(),
        role: role.into(),
    })
}

fn grant_permission(range_end: &str) -> Command {
    Command::AuthRoleGrantPermission(AuthRoleGrantPermissionRequest {
        name: "r".into(),
        perm: Some(Permission {
            key: "a".into(),
            range_end: range_end.into(),
            ..Permission::default()
        }),
    })
}

fn lease_checkpoint(remaining_ttl: i64) -> Command {
    Command::LeaseCheckpoint(LeaseCheckpointRequest {
        checkpoints: vec![LeaseCheckpoint {
            id: 1,
            remaining_ttl,
        }],
        ..LeaseCheckpointRequest::default()
    })
}

#[test]
fn state_hash_detects_a_diverged_lease_user_or_role_after_an_import() {
    let revoke = Command::LeaseRevoke(LeaseRevokeRequest { id: 1 });
    let cases = [
        (revoke, lease_checkpoint(600)),
        (grant_role("r"), grant_role("s")),
        (grant_permission("b"), grant_permission("c")),
    ];
    for (divergence, later) in cases {
        let mut members = [imported("", vec![]), imported("", vec![divergence])];
        for member in &mut members {
            member.apply(&[proposal(later.clone())]);
        }
        let [one, other] = members.map(|member| member.machine.state_hash());
        assert_ne!(one, other, "{later:?}");
    }
}

#[test]
fn state_hash_ignores_what_differs_between_members_of_etcd() {
    let (b, c) = (grant_permission("b"), grant_permission("c"));
    let mut members = [
        imported("b25l", vec![b.clone(), c.clone()]),
        imported("dHdv", vec![c, b.clone(), b, lease_checkpoint(600)]),
    ];
    for later in [
        grant_role("r"),
        grant_permission("d"),
        lease_checkpoint(600),
    ] {
        let [one, other] = members.each_mut().map(|member| {
            member.apply(&[proposal(later.clone())]);
            member.machine.state_hash()
        });
        assert_eq!(one, other, "{later:?}");
    }
}
