//! A client that adds, promotes and removes members during the run. The world starts each added member, even if the
//! response to the addition is lost.

use std::time::Duration;

use fastrand::Rng;
use kv_api::etcdserverpb::{
    Member, MemberAddRequest, MemberAddResponse, MemberListRequest, MemberListResponse,
    MemberPromoteRequest, MemberPromoteResponse, MemberRemoveRequest, MemberRemoveResponse,
};
use tokio::time::{sleep, timeout};

use super::client::Client;
use super::member;
use super::workload::ClientContext;

/// The range of cluster sizes that the changes aim for.
const SIZES: std::ops::RangeInclusive<usize> = 3..=5;

const CHANGE_TIMEOUT: Duration = Duration::from_secs(5);

pub async fn run(context: ClientContext) {
    let mut rng = Rng::with_seed(fastrand::u64(..));
    while !context.recorder.with(|records| records.closing) {
        sleep(Duration::from_millis(rng.u64(100..3000))).await;
        let hosts = context.recorder.with(|records| records.hosts.clone());
        let to = hosts[rng.usize(..hosts.len())];
        let change = async {
            let client = context.transport.connect(to).await.ok()?;
            change(&context, &client, &mut rng).await
        };
        timeout(CHANGE_TIMEOUT, change).await.ok();
    }
}

/// Attempts one random change. Rejections are expected and ignored.
async fn change(context: &ClientContext, client: &Client, rng: &mut Rng) -> Option<()> {
    let list = MemberListRequest { linearizable: true };
    let path = "/etcdserverpb.Cluster/MemberList";
    let list: MemberListResponse = client.call(path, list).await.ok()?;
    let members = list.members;
    let chosen = &members[rng.usize(..members.len())];
    let learner = members.iter().find(|member| member.is_learner);
    match (members.len(), learner) {
        (_, Some(learner)) if rng.bool() => promote(client, learner).await,
        (size, _) if size < *SIZES.end() && rng.bool() => {
            let host = context.recorder.with(|records| {
                records.last_host += 1;
                records.last_host
            });
            let add = MemberAddRequest {
                peer_urls: vec![member::url(host)],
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
