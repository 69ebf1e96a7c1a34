//! How a member without data starts: it may be new, or it may have lost its disk.
//!
//! A member's log holds its promises: its votes, and the entries that it acknowledged. The other members may still rely
//! on the promises of a member that lost its log. So a member without a log is a [`Newcomer`]: openraft does not run,
//! and the member neither votes nor acknowledges entries. It first asks the other members. A *founder* is a member that
//! is listed in `--initial-cluster`.
//!
//! * If any member has an entry that a leader wrote, the cluster exists. Then the leader decides, and
//!   `--initial-cluster-state` makes no difference. The leader first makes the newcomer a learner, in a log entry that
//!   needs a quorum without the newcomer. That quorum overlaps every quorum that the member was part of before. So
//!   every member that can still win an election has all acknowledged entries, whatever the newcomer promises later.
//!   The newcomer becomes a voter again when it has caught up, like every added member.
//! * A member that has never contacted the leader keeps its identity. Any other member needs a new identity, because
//!   the leader still counts the entries that it had before. The leader replaces it with a new member at the same
//!   address.
//! * The member's disk may just be mounted late. So the newcomer waits before it asks to be replaced. If the data
//!   appears, the server starts with it.
//! * If no member knows of an entry from a leader, state `new` founds the cluster: immediately if all founders
//!   respond. A majority is enough after a few seconds, if the other addresses accept no connection: no write can have
//!   been acknowledged if a majority has not started. Founders that have voted count only if all founders respond,
//!   because the missing one may know of a running cluster.
//! * The membership may have changed since the cluster was founded. If a member that is not in `--initial-cluster`
//!   connects to a founder, the cluster exists. No founder that learns of this founds another cluster: see
//!   [`Newcomer::serve`]. The flags of a sole founder list no other members, so it waits briefly for such a connection.
//!   If one comes only later, `guards.rs` stops the member.
//! * A founder joins only a cluster that was founded with its `--initial-cluster-token`, or that was recovered and
//!   waits for it: see [`Newcomer::belongs_to`].
//! * A founder that cannot tell whether the cluster exists waits. After a power failure, the members with data may take
//!   minutes to start.
//! * Every response contains the sender's ID, and counts only if that is the expected one.
//!
//! One case cannot be detected: founders that no leader ever reached look the same as founders that lost their disks.
//! Assume that A and B founded a cluster of three. A loses its disk, B is down, and C starts for the first time. Then A
//! and C found a new cluster, because only B knows of the old one.
//!
//! The log is created after the member has been admitted, and contains its identity. A member whose log is still empty
//! does not need to be admitted again.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::BytesMut;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use kv_api::error::ApiError;
use kv_api::kvpb::joined::Obstacle;
use kv_api::kvpb::member_change::Change;
use kv_api::kvpb::{Greeting, Hello, Join, MemberChange, PeerRequest, PeerResponse, Ping, Refusal};
use kv_interfaces::{Fault, LocalCause, RECOVER_LOSS, Reason, reason};
use kv_net::Url;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use super::decide::{OTHER_TOKEN, combine};
use super::{ClusterInfo, KnownMember, PeerPort, PeerReply, REMOVED};
use crate::identity::Identity;
use crate::initial::{InitialFlags, InitialState};
use crate::peers::link::{Answer, Ask, ask_member};
use crate::peers::wire::{Connect, Frames, Lane, Wire, send, write_frame};
use crate::timing::Timing;

/// The shortest and the longest pause between two attempts to reach the other members.
pub(crate) const MIN_PAUSE: Duration = Duration::from_millis(50);
pub(crate) const MAX_PAUSE: Duration = Duration::from_secs(1);

/// How long a majority of the founders waits for the remaining founders. The wait is longer for a process that accepts
/// connections but does not respond: that process is still starting, and may have the cluster's data.
///
/// A sole founder also waits this long, because it may have lost its data and the other members will then connect. They
/// try ten times a second, but an attempt that began before this host was up takes two seconds.
const FOUNDERS_TIMEOUT: Duration = Duration::from_secs(3);
const _: () = assert!(
    FOUNDERS_TIMEOUT.as_millis() > Timing::TCP_CONNECT.as_millis() + Timing::RETRY.as_millis()
);

/// How long a sole founder waits for members on its own machine, whose attempts fail at once. This is the case with the
/// default flags, so the time allows for several attempts, and for a start within a second.
const LOCAL_TIMEOUT: Duration = Duration::from_millis(500);

/// After an unknown member has connected, how long a founder waits for the other founders to report whether they know
/// that member.
const STRANGER_TIMEOUT: Duration = Duration::from_secs(10);

/// The interval between log messages while a member without a log waits for the other members.
pub(crate) const LOG_INTERVAL: Duration = Duration::from_secs(5);

/// How long a running cluster may take to admit a member.
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);

/// A member without a log.
pub struct Newcomer {
    own: Identity,
    /// The IDs of the other known members.
    others: BTreeSet<u64>,
    /// The peer URLs of each member, for messages.
    urls: BTreeMap<u64, String>,
    connect: Arc<dyn Connect>,
    /// How long a sole founder waits for members to connect.
    alone_timeout: Duration,
    /// The other founders that are also waiting to start.
    waiting: Mutex<BTreeSet<u64>>,
    /// True once a member that is not a founder has connected to any founder. The cluster then exists.
    met_non_founder: AtomicBool,
    /// Notified when `waiting` or `met_non_founder` changes.
    changed: Notify,
    /// Cancelled once it is decided how this member starts.
    pub(crate) decided: CancellationToken,
}

/// The cluster's response to a member that asks to start.
pub(crate) enum Verdict {
    Granted,
    /// The request is refused, because a member with this ID has run before.
    KnownMember,
    /// The request is refused, because the member does not exist, or was removed.
    Gone,
    /// No member could decide whether this member may start. The string is the reason.
    Open(String),
    /// No member could decide whether this member may start, but there is a sign that the cluster exists. A new cluster
    /// is then founded only if all founders respond.
    Doubt(String),
}

impl Newcomer {
    /// Creates a founder from the `--initial-*` flags, whatever their state.
    pub(crate) fn founder(
        initial: &InitialFlags,
        connect: Arc<dyn Connect>,
    ) -> Result<Newcomer, Fault> {
        let plan = initial.founders()?;
        let others = plan.members.into_iter();
        let others = others.map(|(id, peer)| (id, peer.peer_urls));
        let mut founder = Newcomer::new(plan.identity, others, connect);
        if initial.advertise_peer_urls.iter().all(Url::is_local) {
            founder.alone_timeout = LOCAL_TIMEOUT;
        }
        Ok(founder)
    }

    /// Creates a newcomer that joins a running cluster. It responds to other members under a random member ID. That ID
    /// becomes permanent if the newcomer must replace the member that the cluster knows at its address.
    pub(crate) fn joiner(known: &KnownMember, connect: Arc<dyn Connect>) -> Newcomer {
        let own = Identity {
            member_id: fastrand::u64(1..),
            ..known.own
        };
        Newcomer::new(own, known.members.clone(), connect)
    }

    /// A newcomer with the given identity, and the IDs and peer URLs of the cluster's members.
    pub(crate) fn new(
        own: Identity,
        members: impl IntoIterator<Item = (u64, Vec<String>)>,
        connect: Arc<dyn Connect>,
    ) -> Newcomer {
        let mut others = BTreeSet::new();
        let mut known = BTreeMap::new();
        for (id, urls) in members {
            connect.learn(id, &urls);
            others.insert(id);
            known.insert(id, urls.join(","));
        }
        others.remove(&own.member_id);

        Newcomer {
            own,
            others,
            urls: known,
            connect,
            alone_timeout: FOUNDERS_TIMEOUT,
            waiting: Mutex::default(),
            met_non_founder: AtomicBool::new(false),
            changed: Notify::new(),
            decided: CancellationToken::new(),
        }
    }

    pub fn identity(&self) -> Identity {
        self.own
    }

    /// Returns true if there are no other members to ask.
    pub(crate) fn is_alone(&self) -> bool {
        self.others.is_empty()
    }

    /// Returns true if the cluster with the member `ids` was founded with the token of this founder, also if it was restored or has
    /// changed its members. The ID of a founder is derived from the token, and a cluster keeps the IDs of removed members.
    pub(crate) fn has_token_of(&self, cluster_id: u64, mut ids: impl Iterator<Item = u64>) -> bool {
        cluster_id == self.own.cluster_id || ids.any(|id| self.urls.contains_key(&id))
    }

    /// Returns true if this founder belongs to a cluster that has another ID than its flags describe. That is so after a
    /// restore, or if the cluster was founded by other members.
    fn belongs_to(&self, other: &ClusterInfo) -> bool {
        let members = other.members.iter().map(|member| member.id);
        let ids = members.chain(other.removed.iter().copied());
        let urls = Vec::from_iter(self.urls[&self.own.member_id].split(',').map(String::from));
        other.cluster_id != self.own.cluster_id
            && (self.has_token_of(other.cluster_id, ids) || other.awaits(&urls))
    }

    /// Serves another member's connection until it ends or this member starts. Replies to a greeting that this member
    /// has not started yet, and rejects all other requests.
    pub async fn serve(&self, from: u64, wire: Box<dyn Wire>) -> io::Result<()> {
        let answered = self.answer(from, wire);
        let answered = self.decided.run_until_cancelled(answered).await;
        answered.unwrap_or(Ok(()))
    }

    async fn answer(&self, from: u64, wire: Box<dyn Wire>) -> io::Result<()> {
        self.note_non_founder(!self.others.contains(&from));

        let (read, mut write) = tokio::io::split(wire);
        let mut frames = Frames::new(read);
        let mut out = BytesMut::new();
        while let Some((number, request)) = frames.next::<PeerRequest>().await? {
            let greets = match request.ask {
                Some(Ask::Hello(hello)) => {
                    self.note_non_founder(hello.non_founder);
                    true
                }
                _ => false,
            };
            let answer = if greets {
                Answer::Greeting(Greeting {
                    non_founder: self.met_non_founder.load(Ordering::Relaxed),
                    member_id: self.own.member_id,
                    ..Greeting::default()
                })
            } else {
                Answer::Refusal(Refusal {
                    reason: "this member is still starting".into(),
                    ..Refusal::default()
                })
            };

            let answer = Some(answer);
            write_frame(&mut out, number, &PeerResponse { answer });
            send(&mut write, &out).await?;
            out.clear();

            if greets {
                self.note_waiting(from);
            }
        }
        Ok(())
    }

    /// Called when a running cluster has another member at this member's address. Prevents founding in two cases:
    /// - `has_id`: that cluster has this member's cluster ID, so it has replaced this member.
    /// - This member is a sole founder. That cluster may be its own, restored from a backup: the token decides.
    pub fn meet_running_cluster(&self, has_id: bool) {
        self.note_non_founder(has_id || self.is_alone());
    }

    /// Records that a member outside the initial cluster has connected. The cluster therefore exists, and must not be
    /// bootstrapped again.
    fn note_non_founder(&self, met: bool) {
        if met && !self.met_non_founder.swap(true, Ordering::Relaxed) {
            self.changed.notify_one();
        }
    }

    fn note_waiting(&self, id: u64) {
        if self.others.contains(&id) && self.waiting.lock().insert(id) {
            self.changed.notify_one();
        }
    }

    /// Founds the cluster with the other founders, or starts as a member of the running cluster. Waits until it is
    /// certain which of the two applies.
    ///
    /// Returns `Existing(None)` if the cluster runs and this member needs a new identity: see [`Newcomer::join`].
    pub(crate) async fn found(&self, port: &dyn PeerPort) -> Result<InitialState, String> {
        let _decided = self.decided.drop_guard_ref();
        let start = Instant::now();
        let mut log_at = start + LOG_INTERVAL;
        let greetings = self.others.iter().map(|id| self.greet(*id, Duration::ZERO));
        let mut greetings: FuturesUnordered<_> = greetings.collect();
        let mut reason = String::new();
        let mut doubts = BTreeSet::new();
        let mut absent = BTreeSet::new();
        // The founders at whose addresses a cluster with another ID runs.
        let mut mismatched = BTreeSet::new();
        // True if that cluster is unrelated to this member.
        let mut is_unrelated = false;

        loop {
            let missing = &self.others - &*self.waiting.lock();
            let waited = start.elapsed();
            let is_majority = missing.len() * 2 < self.others.len() + 1;
            let has_doubts = !doubts.is_empty() || !mismatched.is_empty() && !is_unrelated;
            let is_enough = is_majority && missing.is_subset(&absent) && !has_doubts;
            let has_founders = missing.is_empty() || is_enough;
            let awaits_callers = self.is_alone() && waited < self.alone_timeout;
            if self.met_non_founder.load(Ordering::Relaxed) {
                // Wait for the other founders before giving up this identity. This founder may just be late: an added
                // member can connect before the other founders have responded.
                if missing.is_empty() || waited >= STRANGER_TIMEOUT {
                    return Ok(InitialState::Existing(None));
                }
            } else if has_founders && !awaits_callers {
                return Ok(InitialState::New);
            }

            tokio::select! {
                Some((id, answer)) = greetings.next() => {
                    let kind = answer.as_ref().map_err(io::Error::kind).err();
                    if kind == Some(io::ErrorKind::PermissionDenied) && mismatched.insert(id) {
                        log_at = Instant::now();
                        is_unrelated = false;
                    }
                    if kind != Some(io::ErrorKind::TimedOut) && start.elapsed() >= FOUNDERS_TIMEOUT {
                        absent.insert(id);
                    } else {
                        absent.remove(&id);
                    }

                    match self.handle_greeting(id, answer).await {
                        Verdict::Granted => return Ok(InitialState::Existing(Some(self.own))),
                        Verdict::KnownMember | Verdict::Gone => return Ok(InitialState::Existing(None)),
                        Verdict::Open(why) => reason = why,
                        Verdict::Doubt(why) => {
                            doubts.insert(id);
                            reason = why;
                        }
                    }
                    greetings.push(self.greet(id, (waited / 10).clamp(MIN_PAUSE, MAX_PAUSE)));
                }
                () = self.changed.notified() => {}
                () = sleep_until(start + self.alone_timeout), if waited < self.alone_timeout => {}
                () = sleep_until(start + STRANGER_TIMEOUT), if waited < STRANGER_TIMEOUT => {}
                () = sleep_until(log_at) => {
                    log_at += LOG_INTERVAL;
                    if mismatched.is_empty() {
                        warn!(
                            reason,
                            "this member has no data; waiting for the members of --initial-cluster at {}, to find out \
                             whether the cluster already exists",
                            self.urls_of(&missing)
                        );
                        continue;
                    }

                    if let PeerReply::Clusters(found) = combine(port.clusters().await) {
                        if found.iter().any(|other| self.belongs_to(other)) {
                            return Ok(InitialState::Existing(None));
                        }
                        is_unrelated = true;
                    }
                    warn!(reason, address = self.urls_of(&mismatched), "{OTHER_TOKEN}");
                }
            }
        }
    }

    fn urls_of(&self, ids: &BTreeSet<u64>) -> String {
        Vec::from_iter(ids.iter().map(|id| &*self.urls[id])).join(" and ")
    }

    /// Handles another member's response to this founder's greeting.
    async fn handle_greeting(&self, id: u64, answer: io::Result<Answer>) -> Verdict {
        match answer {
            Ok(Answer::Greeting(greeting)) if greeting.known => Verdict::KnownMember,
            Ok(Answer::Greeting(greeting)) if greeting.bootstrapped => {
                let members = greeting.members.into_iter();
                let members = members.map(|member| (member.id, member.peer_urls));
                let cluster = Newcomer::new(self.own, members, self.connect.clone());
                let begin = Change::Begin(self.own.member_id);
                match cluster.request_admission(self.own, begin).await {
                    Verdict::Open(why) => Verdict::Doubt(why),
                    verdict => verdict,
                }
            }
            Ok(Answer::Greeting(greeting)) => {
                self.note_non_founder(greeting.non_founder);
                // If the other founder was seen waiting before, its vote does not indicate an older cluster. That
                // founder has only started earlier than this one.
                let ahead = self.waiting.lock().contains(&id);
                let there = greeting.member_id;
                let why = if there == id {
                    self.note_waiting(id);
                    "too few members have responded".into()
                } else {
                    format!("the process at the address of member {id:x} has another ID, {there:x}")
                };

                if greeting.voted && !ahead {
                    Verdict::Doubt(why)
                } else {
                    Verdict::Open(why)
                }
            }
            Ok(Answer::Refusal(refusal)) if refusal.removed => Verdict::Gone,
            Ok(answer) => Verdict::Open(format!("unexpected response: {answer:?}")),
            Err(error) => Verdict::Open(error.to_string()),
        }
    }

    async fn greet(&self, id: u64, pause: Duration) -> (u64, io::Result<Answer>) {
        sleep(pause).await;
        let hello = Ask::Hello(Hello {
            non_founder: self.met_non_founder.load(Ordering::Relaxed),
        });
        let answer = ask_member(&*self.connect, self.own, id, Lane::Hello, hello);
        (id, answer.await)
    }

    fn ask_all(
        &self,
        own: Identity,
        lane: Lane,
        ask: Ask,
    ) -> FuturesUnordered<impl Future<Output = io::Result<Answer>>> {
        let ids = self.others.iter();
        ids.map(|id| ask_member(&*self.connect, own, *id, lane, ask.clone()))
            .collect()
    }

    /// Joins the running cluster as the member that has this member's address, or as its replacement.
    ///
    /// `known` is the result of `find`. It may be outdated, so `find` is called again before each further attempt.
    /// `wait` is the delay before an existing member is replaced.
    pub(crate) async fn join(
        &self,
        known: KnownMember,
        port: &dyn PeerPort,
        mut wait: Duration,
    ) -> Result<InitialState, Reason> {
        let _decided = self.decided.drop_guard_ref();
        let start = Instant::now();
        let until = start + wait + JOIN_TIMEOUT;
        let mut log_at = start + LOG_INTERVAL;
        let mut known = Ok(known);

        loop {
            let reason = match known {
                Err(reason) => reason,
                Ok(KnownMember { own, members, .. }) => {
                    let former = Newcomer::new(own, members, self.connect.clone());
                    let begin = Change::Begin(own.member_id);
                    let (identity, verdict) = match former.request_admission(own, begin).await {
                        Verdict::KnownMember if !wait.is_zero() => {
                            wait_for_disk(own.member_id, std::mem::take(&mut wait)).await;
                            (own, Verdict::Open("its disk was not mounted".into()))
                        }
                        Verdict::KnownMember => (self.own, self.replace(&former).await),
                        verdict => (own, verdict),
                    };

                    match verdict {
                        Verdict::Granted => {
                            if identity != own {
                                info!(
                                    "former-member-id" = format!("{:x}", own.member_id),
                                    "local-member-id" = format!("{:x}", identity.member_id),
                                    "this member has joined the cluster again under a new ID and receives all data from the other members"
                                );
                            }
                            return Ok(InitialState::Existing(Some(identity)));
                        }
                        Verdict::Gone => Reason::new(LocalCause::Removed, REMOVED),
                        Verdict::KnownMember => {
                            reason!("member {:x} is still in the cluster", own.member_id)
                        }
                        Verdict::Open(reason) | Verdict::Doubt(reason) => reason.into(),
                    }
                }
            };

            if Instant::now() >= until {
                let explain = |why| {
                    format!(
                        "cannot join the cluster: {why}. A majority of its members must run, so start them. Only if most of \
                         them have lost their data, add --recover once to the command of one that still has it. {RECOVER_LOSS}"
                    )
                };
                return Err(reason.map(explain));
            }
            if Instant::now() >= log_at {
                log_at += LOG_INTERVAL;
                warn!(
                    reason = reason.text,
                    "cannot join the cluster yet; trying again"
                );
            }

            sleep((start.elapsed() / 10).clamp(MIN_PAUSE, MAX_PAUSE)).await;
            known = port.find().await;
        }
    }

    /// Asks to replace a member that has run before.
    async fn replace(&self, former: &Newcomer) -> Verdict {
        let id = former.own.member_id;
        let replace = Change::Replace(id);
        match former.request_admission(self.own, replace).await {
            Verdict::Open(reason) => Verdict::Open(format!(
                "member {id:x} has run before and cannot be replaced yet: {reason}. The other members must have a \
                 quorum and reach this process, and the old process must be down"
            )),
            verdict => verdict,
        }
    }

    /// Asks the leader to admit this member. Sends the request to all other members, because the leader is unknown.
    async fn request_admission(&self, own: Identity, change: Change) -> Verdict {
        let change = MemberChange {
            change: Some(change),
            new_id: own.member_id,
            ..MemberChange::default()
        };
        let mut answers = self.ask_all(own, Lane::Control, Ask::Change(change));

        let mut reason = "no other member responds".to_string();
        let mut is_refused = false;
        while let Some(answer) = answers.next().await {
            match answer {
                Ok(Answer::Changed(_)) => return Verdict::Granted,
                Ok(Answer::Refusal(refusal)) if refusal.removed => return Verdict::Gone,
                Ok(Answer::Refusal(refusal)) => match refusal.error() {
                    Some(ApiError::MemberExist) => return Verdict::KnownMember,
                    Some(ApiError::MemberNotFound) => return Verdict::Gone,
                    // Only the leader sends `Unhealthy`, so there is no need to wait for the responses of the other
                    // members.
                    Some(ApiError::Unhealthy) => return Verdict::Open(refusal.reason),
                    // A refusal is more informative than a connection error, so keep it as the reason.
                    _ => {
                        reason = refusal.reason;
                        is_refused = true;
                    }
                },
                Ok(_) => reason = "unexpected response".into(),
                Err(error) if !is_refused => reason = error.to_string(),
                Err(_) => {}
            }
        }
        Verdict::Open(reason)
    }

    /// Asks the leader to add this member. Sends the request to all members, because the leader is unknown.
    pub(super) async fn ask_to_join(&self, join: Join) -> PeerReply {
        let mut answers = self.ask_all(self.own, Lane::Control, Ask::Join(join));
        let mut from_leader = None;
        let mut failures = Vec::new();
        while let Some(answer) = answers.next().await {
            match answer {
                Ok(Answer::Joined(joined)) if joined.obstacle.is_none() => {
                    info!(
                        "cluster-id" = format!("{:x}", self.own.cluster_id),
                        "local-member-id" = format!("{:x}", self.own.member_id),
                        "this member has joined the cluster and receives all data from the other members"
                    );
                    return PeerReply::Admitted(self.own);
                }
                // Wait for the other responses: this one may be from a deposed leader.
                Ok(Answer::Joined(joined)) => from_leader = joined.obstacle,
                Ok(Answer::Refusal(refusal)) if refusal.removed => {
                    let reason =
                        "the cluster has removed this member while it joined; start it again";
                    return PeerReply::Refused(reason.into());
                }
                Ok(Answer::Refusal(refusal)) => failures.push(refusal.reason),
                Ok(_) => failures.push("unexpected response".into()),
                Err(error) => failures.push(error.to_string()),
            }
        }

        match from_leader {
            Some(Obstacle::Rejected(reason)) => PeerReply::Refused(reason.into()),
            Some(Obstacle::Wait(reason)) => PeerReply::Later(reason.into()),
            None => PeerReply::Later(reason!(
                "no leader answers ({}); a majority of the members must run, and this member must reach {}",
                failures.join("; "),
                self.urls_of(&self.others)
            )),
        }
    }

    /// Returns true if another member rejects `member`, because it was removed or belongs to a different cluster.
    pub(crate) async fn is_rejected(&self, member: Identity) -> bool {
        // Send a ping instead of a greeting: a waiting founder would count the sender of a greeting as another founder.
        let mut answers = self.ask_all(member, Lane::Hello, Ask::Ping(Ping {}));
        while let Some(answer) = answers.next().await {
            match answer {
                Ok(Answer::Refusal(refusal)) if refusal.removed => return true,
                Err(error) if error.kind() == io::ErrorKind::PermissionDenied => return true,
                _ => {}
            }
        }
        false
    }
}

/// Delays the replacement of member `id`, whose disk may only be mounted late.
pub(crate) async fn wait_for_disk(id: u64, wait: Duration) {
    warn!(
        "member-id" = format!("{id:x}"),
        "this member has run before, but its data is missing or must not be used. If a disk with its data is mounted \
         within {wait:?}, it continues with that; otherwise it gets a new ID and receives all data from the other members"
    );
    sleep(wait).await;
}
