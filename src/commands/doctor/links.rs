//! Which member reaches which, according to the metrics that etcd and kv share.
//!
//! Each member reports its own connections, so the two directions between two members are separate links.

use std::time::Duration;

use kv_api::etcdserverpb::Member;
use kv_client::Metrics;
use serde_json::{Value, json};

use crate::cluster::{Cluster, MemberProbe};

/// The time that a member gets after its start to connect. A dial that began before the start must time out first.
const CONNECT_TIME: Duration = Duration::from_secs(5);

/// The connections that one member dials to another.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Link {
    pub(crate) from: u64,
    pub(crate) to: u64,
    pub(crate) state: State,
    /// Set only if the link is up, and the member has measured it.
    pub(crate) round_trip_ms: Option<f64>,
    /// True if the link is broken, because responses take longer than the election timeout.
    pub(crate) is_too_slow: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum State {
    Up,
    /// Both members run, but the link is down in both samples of the metrics.
    Broken,
    /// A member is down or has just started, the link has just failed, or there are no metrics.
    Unknown,
}

impl Link {
    pub(crate) fn is_broken(&self) -> bool {
        self.state == State::Broken
    }

    pub(crate) fn to_json(self, cluster: &Cluster) -> Value {
        let state = match self.state {
            State::Up => "up",
            State::Broken => "broken",
            State::Unknown => "unknown",
        };
        json!({
            "from": cluster.name(self.from),
            "to": cluster.name(self.to),
            "state": state,
            "round_trip_ms": self.round_trip_ms,
        })
    }
}

impl Cluster {
    /// Returns the link from each member to each other member, sorted by their names.
    pub(crate) fn links(&self) -> Vec<Link> {
        let mut members = Vec::from_iter(&self.members);
        members.sort_by_key(|member| self.name(member.id));

        let mut links = Vec::new();
        for from in &members {
            let others = members.iter().filter(|to| to.id != from.id);
            links.extend(others.map(|to| self.link(from, to)));
        }
        links
    }

    fn link(&self, from: &Member, to: &Member) -> Link {
        let mut link = Link {
            from: from.id,
            to: to.id,
            state: State::Unknown,
            round_trip_ms: None,
            is_too_slow: false,
        };
        let Some(node) = self.measured(from.id) else {
            return link;
        };

        // etcd has no series for a peer that it has never reached.
        let is_active =
            |sample: &Metrics| value(sample, "etcd_network_active_peers", "Remote", to.id) > 0.0;
        let is_starting =
            has_just_started(node) || self.measured(to.id).is_some_and(has_just_started);
        let runs = self.answers(to) || self.measured(to.id).is_some();
        let should_be_up = runs && !is_starting;

        if is_active(&node.metrics) {
            link.state = State::Up;
            link.round_trip_ms = round_trip_ms(node, to.id);
        } else if should_be_up && !is_active(&node.before) {
            let is_too_slow = |sample| value(sample, "kv_peer_too_slow", "To", to.id) > 0.0;
            link.state = State::Broken;
            link.is_too_slow = is_too_slow(&node.before) || is_too_slow(&node.metrics);
        }
        link
    }

    /// Returns an endpoint whose two samples both come from this member. Those of a proxy or a load balancer may not.
    fn measured(&self, id: u64) -> Option<&MemberProbe> {
        let is_own = |sample: &Metrics| value(sample, "etcd_server_id", "server_id", id) > 0.0;
        self.nodes
            .iter()
            .find(|node| is_own(&node.before) && is_own(&node.metrics))
    }
}

/// Returns the value of the series whose `label` is this member ID, or 0 if there is none.
fn value(sample: &Metrics, metric: &str, label: &str, id: u64) -> f64 {
    let id = format!("{id:x}");
    let mut series = sample.by_label(metric, label).into_iter();
    series
        .find(|(known, _)| *known == id)
        .map_or(0.0, |(_, value)| value)
}

fn has_just_started(node: &MemberProbe) -> bool {
    let age = node.age_of("process_start_time_seconds");
    age.is_some_and(|age| age < CONNECT_TIME)
}

/// Returns the mean round trip between the two samples, or else since the start: etcd records one only every 30 s.
fn round_trip_ms(node: &MemberProbe, to: u64) -> Option<f64> {
    let mean_since = |before: &Metrics| {
        let increase =
            |metric: &str| value(&node.metrics, metric, "To", to) - value(before, metric, "To", to);
        let seconds = increase("etcd_network_peer_round_trip_time_seconds_sum");
        let count = increase("etcd_network_peer_round_trip_time_seconds_count");

        let is_measured = seconds > 0.0 && count > 0.0;
        is_measured.then(|| (seconds / count * 1e6).round() / 1e3)
    };
    mean_since(&node.before).or_else(|| mean_since(&Metrics::default()))
}
