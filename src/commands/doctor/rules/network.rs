//! Rules about the links between members that run: which are broken, and what follows from that.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use kv_text::quote_for_shell;

use super::finding::{Finding, Level, finding};
use crate::cluster::{Cluster, MemberProbe, without_scheme};
use crate::links::{Link, State};
use crate::text::{join, list};

const GUIDE: &str = "All steps:  docs/guides/outage.md#a-link-is-broken";

/// Reports all broken links in one finding, because the consequence depends on all of them.
pub(crate) fn broken_link(cluster: &Cluster) -> Vec<Finding> {
    let network = Network {
        cluster,
        links: cluster.links(),
    };
    let Some(first) = network.links.iter().find(|link| link.is_broken()) else {
        return Vec::new();
    };

    let (level, consequence) = network.consequence();
    if network.links.iter().any(|link| link.is_too_slow) {
        return vec![finding(
            level,
            format!(
                "Peers answer too slowly: {} in time; {consequence}",
                network.faults()
            ),
            "their responses take longer than --election-timeout; the log of each member has the round trip",
            "",
        ).with_guess("Relieve the network, or raise --election-timeout on all members to ten times the longest round trip.")];
    }

    let problem = format!("{}; {consequence}", network.faults());
    vec![finding(level, problem, network.evidence(), "").with_guess(fix(cluster, first))]
}

/// Reports the members that cannot commit, forward or receive entries, according to their `/health`.
pub(crate) fn blocked(cluster: &Cluster) -> Vec<Finding> {
    let report = |node: &MemberProbe| {
        let reason = node.blocked()?;
        let is_leader = node.id().is_some() && node.id() == cluster.leader();
        let new_leader = if is_leader {
            "If a member was just removed, restart this leader or move the leadership, and then repeat the removal.\n"
        } else {
            ""
        };

        Some(finding(
            Level::Broken,
            format!(
                "Replication is blocked at {}, so writes there fail",
                cluster.name_of(node)
            ),
            format!("its /health reports: {}", with_names(cluster, reason)),
            "",
        ).with_guess(format!(
                "Repair the link between these members. If only small packets pass, check the MTU.\n{new_leader}{GUIDE}"
            )))
    };
    cluster.running().filter_map(report).collect()
}

/// Replaces each member ID in `text` with the member's name.
fn with_names(cluster: &Cluster, text: &str) -> String {
    let is_separator = |character: char| !character.is_alphanumeric();
    let parts = text.split_inclusive(is_separator).map(|part| {
        let word = part.trim_end_matches(is_separator);
        let mut ids = cluster.members.iter().map(|member| member.id);
        match ids.find(|id| format!("{id:x}") == word) {
            Some(id) => part.replace(word, &cluster.name(id)),
            None => part.to_string(),
        }
    });
    parts.collect()
}

fn fix(cluster: &Cluster, link: &Link) -> String {
    let from = cluster.name(link.from);
    let mut fix = format!(
        "Members must be able to dial each other in both directions. Read the log of {from}, and check firewalls, \
         DNS, peer certificates and the MTU.\n"
    );

    let target = cluster.members.iter().find(|member| member.id == link.to);
    let url = target.and_then(|member| member.peer_urls.first());
    let address = url.map(|url| without_scheme(url)).unwrap_or_default();
    if let Some((host, port)) = address.rsplit_once(':') {
        let host = quote_for_shell(host.trim_matches(['[', ']']));
        let port = quote_for_shell(port);
        fix += &format!("On the machine of {from}:  nc -vz {host} {port}\n");
    }
    fix + GUIDE
}

struct Network<'a> {
    cluster: &'a Cluster,
    links: Vec<Link>,
}

impl Network<'_> {
    /// Names the broken links. A link that is broken in both directions is named once.
    fn faults(&self) -> String {
        // The member with the most broken links comes first, because the cause is probably there.
        let mut rows = Vec::from_iter(self.rows());
        rows.sort_by_key(|row| Reverse(row.iter().filter(|link| link.is_broken()).count()));

        let mut named = BTreeSet::new();
        let mut groups: Vec<(Vec<u64>, Vec<u64>)> = Vec::new();
        for row in rows {
            let from = row[0].from;
            let broken = row.iter().filter(|link| link.is_broken());
            let mut targets = Vec::from_iter(broken.map(|link| link.to));
            targets.retain(|to| named.insert((from.min(*to), from.max(*to))));
            if targets.is_empty() {
                continue;
            }

            match groups.iter_mut().find(|(_, known)| *known == targets) {
                Some((sources, _)) => sources.push(from),
                None => groups.push((vec![from], targets)),
            }
        }

        let clauses = groups.iter().map(|(sources, targets)| {
            format!(
                "{} cannot reach {}",
                self.names(sources, "and"),
                self.names(targets, "or")
            )
        });
        Vec::from_iter(clauses).join("; ")
    }

    /// Returns what fails now, and which further fault would stop the cluster.
    fn consequence(&self) -> (Level, String) {
        if !self.can_elect(None) {
            return (
                Level::Broken,
                "no member reaches a majority, so writes fail".into(),
            );
        }

        let cuts = Vec::from_iter(self.links.iter().filter(|link| self.is_cut(link)));
        if cuts.is_empty() {
            return (
                Level::Risk,
                "etcd may fail with only one direction, and kv needs both".into(),
            );
        }

        let mut vital = self.running_voters();
        vital.retain(|id| !self.can_elect(Some(*id)));
        let outage = format!("if {} fails, the cluster stops", self.names(&vital, "or"));

        let leader = self.cluster.leader();
        let from_leader = cuts.iter().filter(|link| Some(link.from) == leader);
        let cut_off = Vec::from_iter(from_leader.map(|link| link.to));
        let failure = format!("writes at {} fail", self.names(&cut_off, "and"));

        match (&cut_off[..], &vital[..]) {
            ([], []) => (
                Level::Risk,
                "if one end of a broken link becomes the leader, writes at the other fail".into(),
            ),
            ([], _) => (Level::Risk, outage),
            (_, []) => (Level::Broken, failure),
            (_, _) => (Level::Broken, format!("{failure}; {outage}")),
        }
    }

    /// Returns a line for each member whose links are known, such as `m1 reaches m3 (0.4 ms), but not m2`.
    fn evidence(&self) -> String {
        let describe = |link: &Link| {
            let name = self.cluster.name(link.to);
            match link.round_trip_ms {
                Some(time) => format!("{name} ({time:.1} ms)"),
                None => name,
            }
        };

        let lines = self.rows().filter_map(|row| {
            let name = self.cluster.name(row[0].from);
            let targets = |state: State| {
                Vec::from_iter(row.iter().filter(|link| link.state == state).map(describe))
            };
            let up = list(&targets(State::Up));
            let broken = join(&targets(State::Broken), "or");

            match (up.as_str(), broken.as_str()) {
                ("", "") => None,
                ("", _) => Some(format!("{name} does not reach {broken}")),
                (_, "") => Some(format!("{name} reaches {up}")),
                (_, _) => Some(format!("{name} reaches {up}, but not {broken}")),
            }
        });
        Vec::from_iter(lines).join("\n")
    }

    /// Returns true if a voter can send entries to a majority, without the member `failed`.
    fn can_elect(&self, failed: Option<u64>) -> bool {
        let quorum = self.cluster.voters().count() / 2 + 1;
        let mut voters = self.running_voters();
        voters.retain(|id| Some(*id) != failed);

        // A member that gets no entries now will lack them at the next fault, and cannot win that election.
        let mut candidates = voters.clone();
        if failed.is_some()
            && let Some(leader) = self.cluster.leader()
        {
            candidates.retain(|id| self.can_send(leader, *id));
        }

        candidates.iter().any(|candidate| {
            let reached = voters.iter().filter(|id| self.can_send(*candidate, **id));
            reached.count() >= quorum
        })
    }

    /// Returns the voters that may run, or that answer another member.
    fn running_voters(&self) -> Vec<u64> {
        let is_reached = |id: u64| {
            self.links
                .iter()
                .any(|link| link.to == id && link.state == State::Up)
        };
        let voters = self.cluster.voters();
        let running = voters.filter(|voter| self.cluster.may_run(voter) || is_reached(voter.id));
        running.map(|voter| voter.id).collect()
    }

    /// Returns true if neither end of the link can follow the other. A follower also sends: it forwards its writes.
    fn is_cut(&self, link: &Link) -> bool {
        !self.can_send(link.from, link.to) || !self.can_send(link.to, link.from)
    }

    /// kv sends only on the connections that it has dialled. etcd can also send on those that it has accepted.
    fn can_send(&self, from: u64, to: u64) -> bool {
        let can_use_reverse = !self.cluster.runs_kv() && self.has_state(to, from, State::Up);
        !self.has_state(from, to, State::Broken) || can_use_reverse
    }

    fn has_state(&self, from: u64, to: u64, state: State) -> bool {
        self.links
            .iter()
            .any(|link| (link.from, link.to, link.state) == (from, to, state))
    }

    /// Groups the links by the member that dials.
    fn rows(&self) -> impl Iterator<Item = &[Link]> {
        self.links.chunk_by(|a, b| a.from == b.from)
    }

    fn names(&self, ids: &[u64], conjunction: &str) -> String {
        let mut names = Vec::from_iter(ids.iter().map(|id| self.cluster.name(*id)));
        names.sort();
        join(&names, conjunction)
    }
}
