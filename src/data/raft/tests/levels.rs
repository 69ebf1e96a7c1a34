//! Format levels: a log entry has the same effect in every version, and an entry of a higher level has none.

use std::collections::BTreeSet;

use kv_api::release::FORMAT_LEVEL;
use kv_interfaces::tables::Memory;
use kv_state::machine::Machine;
use kv_storage::wal;
use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage, Kind, MessageDescriptor, Value};
use serde_json::Value as Json;

use super::*;
use crate::peers::link::{Answer, Ask, ask_member};

const RECORDED: &str = include_str!("recorded_log.txt");

const ADVICE: &str = "This change needs a new format level, or members of two versions would diverge. Keep the effect of \
    the recorded entries, raise FORMAT_LEVEL, and append entries with that level to src/data/raft/tests/recorded_log.txt. See \
    \"File formats\" in docs/reference/releases.md";

/// Converts JSON to a message. Adds the full names of its fields to `used`.
fn message(of: MessageDescriptor, json: &Json, used: &mut BTreeSet<String>) -> DynamicMessage {
    let mut message = DynamicMessage::new(of.clone());
    for (name, json) in json.as_object().expect("an object") {
        let field = of.get_field_by_name(name).expect(name);
        used.insert(field.full_name().into());
        message.set_field(&field, value(field.kind(), json, used));
    }
    message
}

fn value(kind: Kind, json: &Json, used: &mut BTreeSet<String>) -> Value {
    let number = || json.as_i64().expect("a number");
    match (kind, json) {
        (kind, Json::Array(items)) => Value::List(
            items
                .iter()
                .map(|item| value(kind.clone(), item, used))
                .collect(),
        ),
        (Kind::Message(of), _) => Value::Message(message(of, json, used)),
        (Kind::Enum(of), Json::String(name)) => {
            Value::EnumNumber(of.get_value_by_name(name).expect(name).number())
        }
        (Kind::String, Json::String(text)) => Value::String(text.clone()),
        (Kind::Bytes, Json::String(text)) => Value::Bytes(text.clone().into()),
        (Kind::Bool, Json::Bool(is_set)) => Value::Bool(*is_set),
        (Kind::Int64, _) => Value::I64(number()),
        (Kind::Uint64 | Kind::Fixed64, _) => Value::U64(number() as u64),
        (Kind::Uint32 | Kind::Fixed32, _) => Value::U32(number() as u32),
        (kind, _) => panic!("{json} is no {kind:?}"),
    }
}

#[test]
fn recorded_log_has_every_command_and_gives_the_recorded_state() {
    let pool = DescriptorPool::decode(kv_api::DESCRIPTORS).expect("written by the build");
    let describe = |name: &str| pool.get_message_by_name(name).expect(name);
    let tables = Memory::default();
    let mut machine = Machine::restore(&tables, &Default::default()).expect("empty tables");

    let mut used = BTreeSet::new();
    let lines = RECORDED
        .lines()
        .filter(|line| !line.is_empty() && !line.starts_with('#'));
    let mut changed = Vec::new();
    for (line, index) in lines.zip(1..) {
        let (recorded, text) = line.split_once(" {").expect("a result and an entry");
        let json = serde_json::from_str(&format!("{{{text}")).expect(line);
        let entry = message(describe("kvpb.LogEntry"), &json, &mut used);
        let record = wal::Entry {
            index,
            term: 1,
            data: entry.encode_to_vec().into(),
        };
        let batch = apply_entry(&mut machine, &tables, &record).expect(line);
        tables.commit(&batch);

        // The last write is the applied index.
        let result = format!("{:016x} {}", machine.state_hash(), batch.writes.len() - 1);
        if result != recorded {
            changed.push(format!("{result} {json}"));
        }
    }
    assert!(
        changed.is_empty(),
        "These entries have a new result:\n{}\n{ADVICE}",
        changed.join("\n")
    );

    for name in [
        "kvpb.InternalRaftRequest",
        "kvpb.FollowRequest",
        "etcdserverpb.RequestOp",
    ] {
        let kinds = describe(name).oneofs().next().expect("a oneof");
        for kind in kinds.fields() {
            let kind = kind.full_name();
            assert!(
                used.contains(kind),
                "No recorded entry has {kind}. {ADVICE}"
            );
        }
    }
}

/// Returns an encoded entry with a put.
fn entry_of_level(level: u32) -> Bytes {
    let proposal =
        kv_state::machine::command::proposal(0, None, put("k", "newer"), Default::default());
    let entry = kvpb::LogEntry {
        proposals: vec![proposal],
        level,
        ..Default::default()
    };
    entry.encode_to_vec().into()
}

#[tokio::test]
async fn entry_of_a_higher_level_reaches_no_log() {
    let scratch = Scratch::new();
    let (environment, faults) = environment();
    let node = Node::start(scratch.options(), environment)
        .await
        .expect("no fault");
    put_at(&node, "k", "v").await;
    let last = node.log_end().expect("an entry");

    let net = Net::default();
    let own = node.identity();
    net.0.lock().insert(own.member_id, node.clone());
    let sender = Identity {
        member_id: 7,
        ..own
    };
    let assert_refused = async |ask| {
        let answer = ask_member(&net, sender, own.member_id, Lane::Append, ask).await;
        let says_upgrade = matches!(&answer, Ok(Answer::Refusal(refusal)) if refusal.reason.ends_with("upgrade kv"));
        assert!(says_upgrade, "{answer:?}");
        assert_eq!(node.log_end(), Some(last));
    };

    let entry = entry_of_level(FORMAT_LEVEL + 1);
    let append = |term| {
        Ask::Append(kvpb::Append {
            vote: Some(kvpb::Vote {
                term,
                voted_for: 7,
                committed: true,
            }),
            previous: Some(last),
            committed: None,
            entries: vec![kvpb::EntryRecord {
                term,
                index: last.index + 1,
                data: entry.clone(),
            }],
        })
    };
    assert_refused(Ask::Forward(kvpb::Forward {
        term: last.term,
        entry: entry.clone(),
        ..Default::default()
    }))
    .await;
    assert_refused(append(last.term - 1)).await;
    assert!(faults.lock().is_empty(), "only its leader stops a member");

    assert_refused(append(last.term + 1)).await;
    assert!(faults.lock()[0].ends_with("upgrade kv"));
    assert!(check_level(&entry_of_level(FORMAT_LEVEL)).is_ok());
    net.stop(node).await;
}
