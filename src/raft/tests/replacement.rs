//! When a member considers itself damaged, and when the others agree to replace it.

use kv_state::mvcc::Audit;
use kv_state::mvcc::audit::Next;
use tonic::Status;

use super::restore::export;
use super::*;

#[tokio::test]
async fn audit_does_not_report_data_replaced_by_a_snapshot_as_damage() {
    let scratch = Scratch::new();
    let mut options = scratch.options(Kind::Memory);
    options.data_dir.push("other");
    let other = start(options).await;
    put_at(&other, "k", "v").await;
    let snapshot = export(&other);

    let node = start(scratch.options(Kind::Redb)).await;
    for number in 0..20 {
        put_at(&node, "k", &number.to_string()).await;
    }
    let (installer, checkpointer) = (
        node.installer(),
        node.checkpointer().expect("the engine is persistent"),
    );
    let before = node.tables().id();
    let Next::OpenSpan(mut audit) = Audit::start(&node.machine().store, 0, 21) else {
        panic!("nothing to read");
    };
    let mut receiver = installer.receive("2").expect("begun");
    receiver.push(0, &snapshot).expect("no fault");
    let (meta, received) = receiver.finish().expect("complete");
    installer.install(&meta, received).expect("exchanged");

    while checkpointer.compare(&mut audit, before).expect("no damage") != Some(i64::MAX) {}
    other.shutdown().await;
    node.shutdown().await;
}

#[tokio::test]
async fn only_an_inactive_member_is_replaced_and_only_with_a_quorum() {
    let (scratch, net) = (Scratch::new(), Net::default());
    let mut nodes = net.found_with(&scratch, 3, long_election_timeout).await;
    let first = nodes.remove(leader(&nodes).await);
    let replace = async |id, new_id| {
        let change = MemberChange {
            change: Some(Change::Replace(id)),
            new_id,
            ..MemberChange::default()
        };
        first.lead_change(&change).await.map_err(Status::from)
    };
    let refused = Status::from(ApiError::Unhealthy);
    put_at(&first, "k", "v").await;
    until("pings", || first.peers().active().len() == 2).await;
    until("the member leads", || first.is_leader()).await;
    let id = nodes[1].identity().member_id;
    let healthy = replace(id, 99).await.expect_err("the member responds");
    assert_eq!(healthy.message(), refused.message());

    net.stop(nodes.pop().expect("the third")).await;
    until("silence", || !first.peers().is_active(id)).await;
    until("the member leads", || first.is_leader()).await;
    replace(id, 99).await.expect("the other two agree");
    assert!(first.machine().cluster.member(99).is_some());

    let second = nodes.pop().expect("the second");
    let id = second.identity().member_id;
    net.stop(second).await;
    until("silence", || !first.peers().is_active(id)).await;
    let alone = replace(id, 98).await;
    alone.expect_err("one of two members is not a quorum");
    assert!(first.raft().voter_ids().any(|voter| voter == id));
    net.stop(first).await;
}
