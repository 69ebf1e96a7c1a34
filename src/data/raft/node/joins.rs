//! The leader's side of `--join`. `admission/` has the joiner's side.
//!
//! All checks come before the change, which is one log entry. It adds the joiner without a vote, and removes the dead
//! member that the joiner replaces. `members.rs` promotes the joiner when it has caught up. Until then, the quorum does
//! not depend on it, so a joiner that is stuck blocks no other change.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kv_api::error::{ApiError, Error};
use kv_api::etcdserverpb::{Member, MemberRemoveRequest};
use kv_api::kvpb::joined::Obstacle;
use kv_api::kvpb::member_change::Change;
use kv_api::kvpb::{Join, MemberChange};
use kv_state::cluster::Cluster;
use kv_state::v2::tree::auth_path;
use kv_text::format_duration;
use tracing::{info, warn};

use super::Node;
use super::members::{
    MemberChanges, append_change, append_members, has_fit_majority, has_run, responds,
};
use crate::log::entry::Peer;

/// How far a joiner's clock may be off. No drift explains an hour, and certificates and the history depend on the time.
const MAX_CLOCK_DIFFERENCE: Duration = Duration::from_secs(3600);

/// A joiner that is silent for this long before its promotion is removed. The time is enough for a reboot.
const ABANDONED_AFTER: Duration = Duration::from_secs(300);

const FOUNDS_ALONE: &str = "the first member would found a second, empty cluster if it lost its disk. Restart that member \
    with --join and the addresses of all members, and without --initial-cluster";

impl MemberChanges {
    /// On the leader, adds the joiner `id`, or returns the obstacle.
    pub(super) async fn admit(&self, node: &Node, id: u64, join: &Join) -> Result<(), Obstacle> {
        // The response to an earlier request was lost.
        if node.cluster().member(id).is_some() {
            return Ok(());
        }
        if self.rules.founds_alone {
            return Err(Obstacle::Rejected(FOUNDS_ALONE.into()));
        }
        check_clock(node, join)?;

        // An address that does not answer must not delay other changes, so check it without the permit.
        let reached = reach(node, id, join).await;
        let _one_at_a_time = self.changing.acquire().await.expect("never closed");

        // A member may have crashed since its last regular ping.
        node.ping_active_members().await;
        let (log_id, effective) = node.effective();
        let is_applied = node.state().index() >= log_id.map_or(0, |id| id.index());
        let cluster = node.machine().cluster.clone();
        if !is_applied || cluster.check_new(id).is_err() {
            let reason = "another change of members is in progress";
            return Err(Obstacle::Wait(reason.into()));
        }

        let former = predecessor(node, &cluster, join)?;
        // A known address is one that the operator has chosen, and the joiner proves that no other process runs there.
        // Only one of its URLs has to answer, so all must be known.
        let is_known_address = former.is_some_and(|former| {
            let mut urls = join.peer_urls.iter();
            urls.all(|url| former.peer_urls.contains(url))
        });
        if !is_known_address && self.distrusts_peers(node) {
            return Err(Obstacle::Rejected(format!(
                "the peer port cannot tell a member from a client, so anyone could copy the data with --join. First run \
                 `kv member add {} --peer-urls={} --endpoints=RUNNING_MEMBER`, or give the members a cluster key or --peer-cert-allowed-cn",
                join.name,
                join.peer_urls.join(",")
            )));
        }

        reached?;
        if let Some(former) = former.filter(|_| !is_known_address) {
            self.check_silence(node, former)?;
        }
        if !has_fit_majority(node) {
            let reason = "no quorum: a majority of the members must run and be healthy";
            return Err(Obstacle::Wait(reason.into()));
        }

        let stays = |id: u64| former.is_none_or(|former| former.id != id);
        let voters = BTreeSet::from_iter(effective.voter_ids().filter(|id| stays(*id)));
        let nodes = effective.nodes().filter(|(id, _)| stays(**id));
        let mut nodes = BTreeMap::from_iter(nodes.map(|(id, peer)| (*id, peer.clone())));
        let joiner = Peer {
            peer_urls: join.peer_urls.clone(),
            name: join.name.clone(),
            joins: former.is_none_or(|former| !former.is_learner),
        };
        nodes.insert(id, joiner);
        let appended = append_members(node, log_id, voters, nodes).await;
        appended.map_err(|error| Obstacle::Wait(error.to_string()))?;

        info!(
            name = join.name,
            "peer-urls" = join.peer_urls.join(","),
            "added-peer-id" = format!("{id:x}"),
            "removed-peer-id" = former.map(|former| format!("{:x}", former.id)),
            "removed-peer-urls" = former.map(|former| former.peer_urls.join(",")),
            "added a member that asked to join"
        );
        Ok(())
    }

    /// Returns true if clients need credentials, and a client could also pass the checks of the peer port.
    fn distrusts_peers(&self, node: &Node) -> bool {
        let rules = self.rules;
        let machine = node.machine();
        let has_v2_users = machine.v2.read(&auth_path("enabled")) == Some("true");
        let needs_credentials = rules.verifies_clients || machine.auth.is_enabled() || has_v2_users;
        needs_credentials && !rules.verifies_peers
    }

    /// Fails if a request of a member without data would take a vote, and its sender may be a client. The sender must
    /// then answer at the address of that member.
    pub(super) async fn check_sender(
        &self,
        node: &Node,
        change: &MemberChange,
    ) -> Result<(), Error> {
        let (id, wanted) = match change.change {
            Some(Change::Replace(id)) if node.cluster().member(id).is_some() => {
                (id, Some(change.new_id))
            }
            Some(Change::Begin(id)) if node.has_vote(id) && !has_run(node, id) => (id, None),
            _ => return Ok(()),
        };
        if !self.distrusts_peers(node) {
            return Ok(());
        }

        let own = node.identity().member_id;
        match node.links().member_at_address(id, own).await {
            Ok(there) if wanted.is_none_or(|wanted| wanted == there) => Ok(()),
            _ => Err(ApiError::Unhealthy.into()),
        }
    }

    fn check_silence(&self, node: &Node, former: &Member) -> Result<(), Obstacle> {
        let needed = self.rules.replace_after;
        if node.peers().silence(former.id, node.clock().uptime()) >= needed {
            return Ok(());
        }
        Err(Obstacle::Wait(format!(
            "member {:?} at {} is replaced once it has been silent for {}",
            former.name,
            former.peer_urls.join(","),
            format_duration(needed)
        )))
    }

    /// On the leader, removes a joiner that went silent before its promotion. Never removes a voter, or a member that
    /// the operator has added: the membership has no name for that.
    pub(super) async fn remove_abandoned_joiner(&self, node: &Node) {
        if !node.is_leader() {
            return;
        }
        let Ok(_one_at_a_time) = self.changing.try_acquire() else {
            return;
        };

        let (_, effective) = node.effective();
        let now = node.clock().uptime();
        let abandoned = effective.nodes().find(|(id, _)| {
            node.is_joining(**id) && node.peers().silence(**id, now) >= ABANDONED_AFTER
        });
        let Some((&id, peer)) = abandoned else {
            return;
        };

        let removal = MemberChange {
            change: Some(Change::Remove(MemberRemoveRequest { id })),
            ..MemberChange::default()
        };
        if append_change(node, &removal).await.is_ok() {
            warn!(
                name = peer.name,
                "peer-urls" = peer.peer_urls.join(","),
                "removed-peer-id" = format!("{id:x}"),
                "removed a member that went silent before it had joined; move its data directory away, and start it again"
            );
        }
    }
}

fn check_clock(node: &Node, join: &Join) -> Result<(), Obstacle> {
    let difference = node.clock().wall_ms().abs_diff(join.wall_time_ms);
    let difference = Duration::from_secs(difference / 1000);
    if difference <= MAX_CLOCK_DIFFERENCE {
        return Ok(());
    }
    Err(Obstacle::Rejected(format!(
        "the clock of this machine differs from the leader's by {}; correct the wrong one",
        format_duration(difference)
    )))
}

/// Checks that the joiner responds at its peer URLs. A new host name may resolve only later, so the joiner waits.
async fn reach(node: &Node, id: u64, join: &Join) -> Result<(), Obstacle> {
    node.links().learn(id, &join.peer_urls);
    // No member has the sender's ID `!id`, because `id` is random.
    let reason = match node.links().member_at_address(id, !id).await {
        Ok(there) if there == id => return Ok(()),
        Ok(there) => format!("member {there:x} answers there"),
        Err(error) => error.to_string(),
    };
    Err(Obstacle::Wait(format!(
        "the leader cannot reach this member at {}: {reason}; check --host or --initial-advertise-peer-urls, DNS \
         and the firewall",
        join.peer_urls.join(",")
    )))
}

/// Returns the member that the joiner replaces: the one with its name, or one at its address that has no name yet.
fn predecessor<'c>(
    node: &Node,
    cluster: &'c Cluster,
    join: &Join,
) -> Result<Option<&'c Member>, Obstacle> {
    let at_address = cluster.members().find(|old| shares_address(old, join));
    // etcd allows several members with one name.
    let named = cluster.members().filter(|old| old.name == join.name);
    let named = named.max_by_key(|old| responds(node, old.id));
    let is_reserved = at_address.is_some_and(|old| old.name.is_empty());
    let running = named.filter(|old| is_reserved && responds(node, old.id));

    match running.or(at_address).or(named) {
        Some(old) if !old.name.is_empty() && old.name != join.name => {
            Err(Obstacle::Rejected(format!(
                "the address {} is in use by member {:?}; advertise another one, or take that name to replace it",
                old.peer_urls.join(","),
                old.name
            )))
        }
        Some(old) if responds(node, old.id) => Err(Obstacle::Rejected(format!(
            "the name {:?} is in use by the running member at {}; choose another --name, or stop that member to \
             replace it",
            join.name,
            old.peer_urls.join(",")
        ))),
        former => Ok(former),
    }
}

fn shares_address(member: &Member, join: &Join) -> bool {
    let mut urls = member.peer_urls.iter();
    urls.any(|url| join.peer_urls.contains(url))
}
