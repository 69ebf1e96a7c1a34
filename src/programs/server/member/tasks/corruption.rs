//! etcd's three corruption checks: initial, periodic and compaction hash. Each compares HashKV between members.
//!
//! They are off by default. `raft` always compares the members' state, without reading from disk. These checks also
//! read the stored data.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use kv_api::error::Error;
use kv_api::etcdserverpb::AlarmType;
use kv_interfaces::Fault;
use kv_net::{Dialer, Url};
use kv_state::mvcc::HashKv;
use kv_text as text;
use serde::Deserialize;
use serde_json::json;
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};

use crate::member::Member;
use crate::peer_dialer::{CLUSTER_ID, write_id};

/// Another member's response to a hash request.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(default)]
struct PeerHash {
    header: Header,
    hash: u32,
    compact_revision: i64,
}

#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(default)]
struct Header {
    revision: i64,
}

/// Requests the hash at `revision` from every other member. The result is `None` for a member that returns no hash.
/// It is `None` for all members if the store has no live key at `revision`, because such hashes may differ.
async fn fetch_peer_hashes(member: &Member, revision: i64) -> Vec<(u64, Option<PeerHash>)> {
    let own = member.identity().member_id;
    let (peers, any_live) = member.node.query_local(|machine| {
        let others = machine.cluster.members().filter(|peer| peer.id != own);
        let peers: Vec<_> = others
            .map(|peer| (peer.id, peer.peer_urls.clone()))
            .collect();
        (peers, machine.store.any_live(revision))
    });
    if !any_live {
        return peers.into_iter().map(|(id, _)| (id, None)).collect();
    }

    let asked = peers.into_iter().map(|(id, urls)| async move {
        for url in urls {
            match fetch_hash(member, &url, revision).await {
                Ok(reported) => return (id, Some(reported)),
                Err(error) => warn!(
                    "requested-revision" = revision,
                    "remote-peer-endpoint" = url,
                    error = %error,
                    "failed hash kv request"
                ),
            }
        }
        (id, None)
    });
    join_all(asked).await
}

async fn fetch_hash(member: &Member, url: &str, revision: i64) -> io::Result<PeerHash> {
    let target = Url::parse(url)?.target();
    let body = Bytes::from(json!({ "revision": revision }).to_string());
    let mut request = Dialer::request(&target, "/members/hashkv", body)?;
    let cluster_id = member.identity().cluster_id;
    write_id(request.headers_mut(), CLUSTER_ID, cluster_id);

    let page = member
        .tls
        .dialer
        .fetch(&target, request, member.config.request_timeout())
        .await?;
    if !page.status.is_success() {
        let text = String::from_utf8_lossy(&page.body).trim().to_string();
        return Err(io::Error::other(text));
    }
    Ok(serde_json::from_slice(&page.body)?)
}

/// With the feature gate InitialCorruptCheck, fails if this member's data differs from another member's.
pub(crate) async fn check_at_start(member: &Member) -> Result<(), Fault> {
    if !member.config.gates.initial_corrupt_check {
        return Ok(());
    }

    let id = format!("{:x}", member.identity().member_id);
    info!(
        "local-member-id" = id,
        timeout = %text::format_duration(member.config.request_timeout()),
        "starting initial corruption check"
    );

    let (own, _) = member.admin.hash_newest().await?;
    let mut consistent = true;
    for (peer, reported) in fetch_peer_hashes(member, own.hash_revision).await {
        if reported.is_some_and(|reported| contradicts(reported, own)) {
            warn!(
                "local-member-revision" = own.hash_revision,
                "local-member-hash" = own.hash,
                "remote-peer-id" = format!("{peer:x}"),
                "found different hash values from remote peer"
            );
            consistent = false;
        }
    }

    if !consistent {
        let reason = format!("{id} found data inconsistency with peers");
        return Err(Fault::Diverged(reason));
    }

    info!(
        "local-member-id" = id,
        "initial corruption checking passed; no corruption"
    );
    Ok(())
}

/// Returns true if two hashes differ although they have the same compact revision. Otherwise they are not comparable.
fn contradicts(reported: PeerHash, own: HashKv) -> bool {
    reported.compact_revision == own.compact_revision && reported.hash != own.hash
}

/// On the leader, compares the members' hashes every `--corrupt-check-time`, until `stop`. With the feature gate
/// CompactHashCheck, also compares their compaction hashes.
pub(crate) async fn run(member: Arc<Member>, stop: CancellationToken) {
    let now = async {
        loop {
            due(&member, member.config.corrupt_check).await;
            if let Err(error) = compare_now(&member).await {
                warn!(error = %error, "failed to check hash KV");
            }
        }
    };

    let compactions = async {
        let interval = if member.config.gates.compact_hash_check {
            member.config.compact_hash_check
        } else {
            Duration::ZERO
        };
        let mut checked = 0;
        loop {
            due(&member, interval).await;
            compare_compactions(&member, &mut checked).await;
        }
    };

    tokio::select! {
        () = stop.cancelled() => {}
        () = now => {}
        () = compactions => {}
    }
}

/// Sleeps for `interval`, repeatedly, until this member is the leader. Never returns if `interval` is zero.
async fn due(member: &Member, interval: Duration) {
    if interval.is_zero() {
        std::future::pending().await
    }
    loop {
        tokio::time::sleep(interval).await;
        if member.node.is_leader() {
            return;
        }
    }
}

async fn compare_now(member: &Member) -> Result<(), Error> {
    let (before, _) = member.admin.hash_newest().await?;
    let peers = fetch_peer_hashes(member, before.hash_revision).await;
    member.node.read_index().await?;
    let (after, current) = member.admin.hash_newest().await?;

    let own = member.identity().member_id;
    if let Some(id) = offender(own, (before, after, current), &peers) {
        warn!(
            revision = before.hash_revision,
            "compact-revision" = before.compact_revision,
            hash = before.hash,
            "member-id" = format!("{id:x}"),
            "found hash mismatch"
        );
        member.node.raise_alarm(AlarmType::Corrupt, id).await;
    }

    let checked = peers
        .iter()
        .filter(|(_, reported)| reported.is_some())
        .count();
    info!(
        "number-of-peers-checked" = checked,
        "finished peer corruption check"
    );
    Ok(())
}

/// Returns the first member whose history must be corrupt. `before` and `after` are the leader's hashes before and
/// after it queried the peers. `current` is the leader's revision at the end.
fn offender(
    leader: u64,
    (before, after, current): (HashKv, HashKv, i64),
    peers: &[(u64, Option<PeerHash>)],
) -> Option<u64> {
    let at = |hash: HashKv| (hash.hash_revision, hash.compact_revision);
    if at(before) == at(after) && before.hash != after.hash {
        return Some(leader);
    }

    let wrong = |reported: PeerHash| {
        reported.header.revision > current
            || reported.compact_revision > after.compact_revision
            || contradicts(reported, before)
    };
    let mut peers = peers.iter();
    let found = peers.find(|(_, reported)| reported.is_some_and(wrong));
    found.map(|(id, _)| *id)
}

/// Compares the newest compaction hash that all members have. `checked` is the revision of the last matching hash.
async fn compare_compactions(member: &Member, checked: &mut i64) {
    info!("starting compact hash check");
    let hashes: Vec<HashKv> = member.node.query_local(|machine| {
        let newest_first = machine.store.compaction_hashes().rev();
        newest_first
            .take_while(|hash| hash.hash_revision > *checked)
            .collect()
    });

    let mut hashes_checked = 0;
    for own in hashes {
        hashes_checked += 1;
        let peers = fetch_peer_hashes(member, own.hash_revision).await;
        let members = peers.len() + 1;

        let mut by_member = vec![(member.identity().member_id, u64::from(own.hash))];
        let comparable = peers.into_iter().filter_map(|(id, reported)| {
            let reported =
                reported.filter(|reported| reported.compact_revision == own.compact_revision)?;
            Some((id, u64::from(reported.hash)))
        });
        by_member.extend(comparable);

        let agree = by_member.iter().all(|(_, hash)| *hash == by_member[0].1);
        if agree && by_member.len() < members {
            warn!(
                "number-of-peers-checked" = by_member.len() - 1,
                "number-of-peers" = members - 1,
                revision = own.hash_revision,
                "skipped revision in compaction hash check; was not able to check all peers"
            );
            continue;
        }

        if agree {
            *checked = own.hash_revision;
            info!(
                "number-of-peers-checked" = members - 1,
                revision = own.hash_revision,
                "successfully checked hash on whole cluster"
            );
        }

        for id in kv_raft::diverged_members(&by_member, members) {
            error!(
                "leader-revision" = own.hash_revision,
                "leader-compact-revision" = own.compact_revision,
                "leader-hash" = own.hash,
                "peer-ids" = format!("{id:x}"),
                "Detected compaction hash mismatch"
            );
            member.node.raise_alarm(AlarmType::Corrupt, id).await;
        }
        break;
    }

    info!(
        "number-of-hashes-checked" = hashes_checked,
        "finished compaction hash check"
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_member_with_an_impossible_history_is_reported() {
        let own = |hash, compact_revision, hash_revision| HashKv {
            hash,
            compact_revision,
            hash_revision,
        };
        let reported = |hash, compact_revision, revision| {
            Some(PeerHash {
                header: Header { revision },
                hash,
                compact_revision,
            })
        };
        let steady = (own(7, 3, 10), own(8, 3, 12), 12);
        let cases = [
            ("all agree", steady, vec![reported(7, 3, 11), None], None),
            ("another compaction", steady, vec![reported(9, 2, 11)], None),
            (
                "another hash",
                steady,
                vec![reported(7, 3, 9), reported(9, 3, 10)],
                Some(3),
            ),
            ("ahead", steady, vec![reported(7, 3, 13)], Some(2)),
            (
                "a compaction ahead of the leader",
                steady,
                vec![reported(9, 4, 12)],
                Some(2),
            ),
            (
                "the leader itself",
                (own(7, 3, 10), own(8, 3, 10), 10),
                vec![reported(7, 3, 10)],
                Some(1),
            ),
        ];
        for (name, leader, peers, expected) in cases {
            let peers: Vec<_> = (2..).zip(peers).collect();
            assert_eq!(offender(1, leader, &peers), expected, "{name}");
        }
    }
}
