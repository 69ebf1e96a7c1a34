//! Whoever changes the members of the cluster while everything else goes on. Members that are added start by
//! themselves, whether the answer arrives or not.

use std::time::Duration;

use fastrand::Rng;
use kv::proto::etcdserverpb::Member;
use kv::proto::etcdserverpb::MemberAddRequest;
use kv::proto::etcdserverpb::MemberAddResponse;
use kv::proto::etcdserverpb::MemberListRequest;
use kv::proto::etcdserverpb::MemberListResponse;
use kv::proto::etcdserverpb::MemberPromoteRequest;
use kv::proto::etcdserverpb::MemberPromoteResponse;
use kv::proto::etcdserverpb::MemberRemoveRequest;
use kv::proto::etcdserverpb::MemberRemoveResponse;
use tokio::time::sleep;
use tokio::time::timeout;

use super::client::Client;
use super::member;
use super::workload::Surroundings;

/// How many members a cluster has.
const SIZES: std::ops::RangeInclusive<usize> = 3..=5;

const PATIENCE: Duration = Duration::from_secs(5);

pub async fn run(around: Surroundings) {
    let mut rng = Rng::with_seed(fastrand::u64(..));
    while !around.book.open(|pages| pages.closing) {
        sleep(Duration::from_millis(rng.u64(100..3000))).await;
        let hosts = around.book.open(|pages| pages.hosts.clone());
        let to = hosts[rng.usize(..hosts.len())];
        let change = async {
            let client = around.reach.connect(to).await.ok()?;
            change(&around, &client, &mut rng).await
        };
        timeout(PATIENCE, change).await.ok();
    }
}

/// Makes one change. Refusals are part of the game.
async fn change(around: &Surroundings, client: &Client, rng: &mut Rng) -> Option<()> {
    let list = MemberListRequest { linearizable: true };
    let path = "/etcdserverpb.Cluster/MemberList";
    let list: MemberListResponse = client.call(path, list).await.ok()?;
    let members = list.members;
    let chosen = &members[rng.usize(..members.len())];
    let learner = members.iter().find(|member| member.is_learner);
    match (members.len(), learner) {
        (_, Some(learner)) if rng.bool() => promote(client, learner).await,
        (size, _) if size < *SIZES.end() && rng.bool() => {
            let host = around.book.open(|pages| {
                pages.last_host += 1;
                pages.last_host
            });
            let add = MemberAddRequest {
                peer_ur_ls: vec![member::url(host)],
                is_learner: rng.bool(),
            };
            let path = "/etcdserverpb.Cluster/MemberAdd";
            let _: MemberAddResponse = client.call(path, add).await.ok()?;
            Some(())
        }
        (size, _) if size > *SIZES.start() => {
            let remove = MemberRemoveRequest { id: chosen.id };
            let path = "/etcdserverpb.Cluster/MemberRemove";
            let _: MemberRemoveResponse = client.call(path, remove).await.ok()?;
            Some(())
        }
        _ => None,
    }
}

async fn promote(client: &Client, learner: &Member) -> Option<()> {
    let promote = MemberPromoteRequest { id: learner.id };
    let path = "/etcdserverpb.Cluster/MemberPromote";
    let _: MemberPromoteResponse = client.call(path, promote).await.ok()?;
    Some(())
}
