//! Determines the identity under which a member starts.
//!
//! [`decide()`] has the rules. This file gives it the facts, and does what it says. [`newcomer`] has the
//! requests to the other members, and `node/joins.rs` the leader's side of `--join`.
//!
//! Once the data is open, `judge.rs` has the rules, and `guards.rs` gives them the facts.

mod decide;
mod guards;
#[cfg(test)]
mod histories;
mod judge;
pub(crate) mod newcomer;
mod proof;
pub mod repair;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use kv_api::etcdserverpb::Member;
use kv_api::kvpb::Join;
use kv_interfaces::{Fault, Reason};
use kv_net::Url;
use kv_state::cluster::Cluster;
use kv_storage::wal;
use tokio::time::{Instant, sleep, timeout_at};
use tracing::{info, warn};

pub(crate) use self::decide::Files;
use self::decide::{Action, Flags, HAS_DATA, OTHER_TOKEN, Question, combine, decide};
pub use self::decide::{Mode, PeerReply};
pub use self::judge::{FoundVia, LocalMember, Verdict};
pub use self::newcomer::Newcomer;
use self::newcomer::{LOG_INTERVAL, MAX_PAUSE, MIN_PAUSE, wait_for_disk};
pub use self::proof::Proof;
use self::repair::Repair;
use crate::initial::Plan;
use crate::node::Unstarted;
use crate::{
    Environment, Identity, InitialCluster, InitialFlags, InitialState, Options, member_dirs,
};

/// etcd's message to a removed member.
pub(crate) const REMOVED: &str = "the member has been permanently removed from the cluster";

/// How long this member tries to reach another member, to ask for its own identity.
const FIND_TIMEOUT: Duration = Duration::from_secs(30);
/// The pause between two such attempts.
pub(crate) const FIND_PAUSE: Duration = Duration::from_millis(500);

/// What a starting member needs from the network, apart from the peer protocol.
pub trait PeerPort: Sync {
    /// Returns the reply of each address of `--join` or `--initial-cluster`: `Clusters`, `NoCluster`, `Later` or `Refused`.
    fn clusters(&self) -> BoxFuture<'_, Vec<PeerReply>>;

    /// Asks the other members under which identity they know this member.
    fn find(&self) -> BoxFuture<'_, Result<KnownMember, Reason>>;

    /// Answers on this member's peer addresses that it has no data, until the result is dropped. A `newcomer` gets the
    /// connections of the peer protocol.
    fn listen(&self, newcomer: Option<Arc<Newcomer>>) -> Result<Box<dyn Send>, String>;
}

/// A running cluster, as its members describe it.
#[derive(Clone, Debug, Default)]
pub struct ClusterInfo {
    pub cluster_id: u64,
    pub incarnation: u64,
    /// The incarnations from whose data this cluster was forced or restored.
    pub ancestors: Vec<u64>,
    pub members: Vec<Member>,
    pub removed: Vec<u64>,
    /// True if the responding member knows a leader that is alive.
    pub has_leader: bool,
    /// True if `--force-new-cluster`, `--recover` or `--recover-from` has chosen its data.
    pub is_forced: bool,
}

impl ClusterInfo {
    /// Describes a cluster, without its leader.
    pub fn of(cluster_id: u64, cluster: &Cluster) -> ClusterInfo {
        ClusterInfo {
            cluster_id,
            incarnation: cluster.incarnation(),
            ancestors: cluster.ancestors().to_vec(),
            members: cluster.members().cloned().collect(),
            removed: cluster.removed().collect(),
            is_forced: cluster.is_forced(),
            has_leader: false,
        }
    }

    /// The peer URLs of all members, separated by commas.
    pub fn peer_urls(&self) -> String {
        let urls = self
            .members
            .iter()
            .flat_map(|member| member.peer_urls.clone());
        Vec::from_iter(urls).join(", ")
    }

    /// Returns true if `id` is a member, or was one.
    fn knows(&self, id: u64) -> bool {
        self.members.iter().any(|member| member.id == id) || self.removed.contains(&id)
    }

    fn started(&self) -> impl Iterator<Item = &Member> {
        let members = self.members.iter();
        members.filter(|member| !member.client_urls.is_empty())
    }
}

/// This member's identity and the membership, as reported by the other members.
#[derive(Clone, Debug)]
pub struct KnownMember {
    pub own: Identity,
    /// The IDs and peer URLs of all members, including this one.
    pub members: Vec<(u64, Vec<String>)>,
    /// True if this member has served clients before.
    pub has_run: bool,
    /// The IDs of all members that the cluster has removed.
    pub removed: Vec<u64>,
    /// True if the other voters are a majority without this member.
    pub dispensable: bool,
    /// True if a recovered cluster [waits](ClusterInfo::awaits) for this member.
    pub is_awaited: bool,
}

/// One start of a member.
pub struct Admission<'a> {
    pub mode: Mode,
    pub options: &'a Options,
    pub environment: &'a Environment,
    pub port: &'a dyn PeerPort,
    /// How long to wait before asking the cluster to replace this member. Its disk may only be mounted late.
    pub wait_for_disk: Duration,
    /// The command that creates the cluster, for the log.
    pub init_command: &'a str,
}

impl Admission<'_> {
    /// Returns the state for [`repair::start`]. Changes no file except the note of a repair.
    pub async fn identify(mut self) -> Result<InitialState, Fault> {
        let options = self.options;
        let clock = &self.environment.clock;
        let repair = Repair::new(
            self.environment.disk.clone(),
            &options.data_dir,
            options.wal_dir.as_deref(),
        );
        let flags = Flags {
            mode: self.mode,
            is_alone: self.is_alone(),
            has_own_token: options.initial.token != InitialFlags::default().token,
        };

        // With a random ID, no other member relies on votes or entries that this one has lost. All attempts to join use
        // the same one, so a lost response does no harm.
        let new_id = fastrand::u64(1..u64::MAX);
        let start = Instant::now();
        let mut files = Files::Empty;
        let mut reply = PeerReply::NotAsked;
        let mut log_at = start;
        let mut listener: Option<Result<_, _>> = None;

        loop {
            // After each pause, read the disk again: `--init` may have run beside this process.
            if let PeerReply::NotAsked = reply {
                files = repair.files(&options.initial, clock.wall_ms())?;
            }

            if files == Files::Empty && matches!(reply, PeerReply::OtherToken(_)) {
                warn!("{OTHER_TOKEN}");
            }

            let has_no_cluster = matches!(reply, PeerReply::NoCluster(_));
            let action = decide(files, flags, reply);

            // A waiting member answers that it has no data, or `--init` could not tell it from one that loads its data.
            let is_waiting = matches!(action, Action::Wait(_) | Action::Ask(Question::Clusters));
            listener = is_waiting.then(|| listener.unwrap_or_else(|| self.port.listen(None)));

            reply = match action {
                Action::Ask(question) => {
                    let asked = self.ask(question, files, new_id).await;
                    asked.unwrap_or_else(PeerReply::Refused)
                }
                Action::Wait(reason) => {
                    if Instant::now() >= log_at {
                        log_at = Instant::now() + LOG_INTERVAL;
                        self.log_wait(&reason, has_no_cluster);
                    }
                    sleep((start.elapsed() / 10).clamp(MIN_PAUSE, MAX_PAUSE)).await;
                    PeerReply::NotAsked
                }
                Action::Found => return Ok(InitialState::New),
                Action::Resume => return Ok(options.initial.state),
                Action::StartAs(own) => {
                    if matches!(files, Files::EmptyLog(former) if former != own) {
                        repair.report_removal(clock.wall_ms())?;
                    }
                    return Ok(InitialState::Existing(Some(own)));
                }
                Action::Stop(reason) if self.mode == Mode::Init => {
                    return Err(Fault::CannotJoin(reason));
                }
                Action::Stop(reason) => return Err(Fault::CannotJoin(repair.give_up(reason)?)),
            };
        }
    }

    /// Returns true if the flags list no other member.
    fn is_alone(&self) -> bool {
        let is_sole_founder = |plan: Plan| plan.members.len() == 1;
        self.mode != Mode::Join && self.options.initial.founders().is_ok_and(is_sole_founder)
    }

    fn log_wait(&self, reason: &str, has_no_cluster: bool) {
        if !has_no_cluster {
            return warn!(reason, "cannot join the cluster yet; trying again");
        }
        warn!(
            reason,
            "this member has no data, and waits for its cluster. If the cluster exists, start the members that have its \
             data. To create a new, empty one, run this once, on one machine:  {}",
            self.init_command
        );
    }

    async fn ask(
        &mut self,
        question: Question,
        files: Files,
        new_id: u64,
    ) -> Result<PeerReply, Reason> {
        let port = self.port;
        let connect = self.environment.connect.clone();
        let state = match question {
            Question::Clusters => {
                return Ok(combine(port.clusters().await));
            }
            Question::Address { retries } => return Ok(self.look_up(retries).await),
            Question::Removal(own) => return Ok(self.check_removal(own).await),
            Question::Join(cluster_info) => return self.join(cluster_info, files, new_id).await,
            Question::Founders => {
                let founder = Arc::new(self.founder()?);
                let _listener = port.listen(Some(founder.clone()))?;
                founder.found(port).await?
            }
            Question::Replace(known) => {
                if files == Files::Empty && self.mode == Mode::New {
                    info!("the cluster runs already, so this member joins it again");
                }
                // Damaged data was just read from the disk, so that is mounted.
                let wait = (files != Files::Damaged).then_some(self.wait_for_disk);
                let joiner = Arc::new(Newcomer::joiner(&known, connect));
                let _listener = port.listen(Some(joiner.clone()))?;
                let listed = known.own;
                let state = joiner.join(known, port, wait.unwrap_or_default()).await?;
                if files == Files::Empty && state != InitialState::Existing(Some(listed)) {
                    kv_metrics::REBUILT.set(1);
                }
                state
            }
        };

        Ok(match state {
            InitialState::New => PeerReply::NotFounded,
            InitialState::Existing(None) => PeerReply::Founded,
            InitialState::Existing(Some(own)) => PeerReply::Admitted(own),
        })
    }

    fn founder(&self) -> Result<Newcomer, Fault> {
        Newcomer::founder(&self.options.initial, self.environment.connect.clone())
    }

    async fn look_up(&self, retries: bool) -> PeerReply {
        // The addresses of `--join` may be stale, and a sole founder has none. The current members show theirs when they
        // connect. A member that is still joining shows none, so its call is not enough.
        let needs_unknown_peers = self.mode == Mode::Join || retries && self.is_alone();
        let _listener = needs_unknown_peers.then(|| self.port.listen(None));
        let found = if retries {
            find_with_retries(self.port).await
        } else {
            self.port.find().await
        };

        let (_, log_dir, _) = member_dirs(&self.options.data_dir, self.options.wal_dir.as_deref());
        let owner = wal::owner(&*self.environment.disk, &log_dir);
        match found {
            Ok(known) if owner.is_some_and(|owner| owner.cluster_id != known.own.cluster_id) => {
                PeerReply::OtherCluster(known)
            }
            Ok(known) if self.has_other_token(&known) => PeerReply::OtherToken(known),
            Ok(known) => PeerReply::Listed(known),
            Err(reason) => PeerReply::NotListed(reason),
        }
    }

    /// A recovered cluster that waits for this member counts as its own, whatever the token in an old unit.
    fn has_other_token(&self, known: &KnownMember) -> bool {
        let members = known.members.iter().map(|(id, _)| *id);
        let ids = members.chain(known.removed.iter().copied());
        let differs = |own: Newcomer| !own.has_token_of(known.own.cluster_id, ids);
        self.mode == Mode::New && !known.is_awaited && self.founder().is_ok_and(differs)
    }

    async fn check_removal(&self, own: Identity) -> PeerReply {
        let found = self.port.find().await;
        let connect = self.environment.connect.clone();

        // Another member at this address is no proof of a removal: the reporting member may not know `own` yet.
        let others = match &found {
            Ok(known) if known.own == own => None,
            Ok(known) => Some(Newcomer::new(known.own, known.members.clone(), connect)),
            Err(_) => self.founder().ok(),
        };

        match others {
            Some(others) if others.is_rejected(own).await => {
                found.map_or(PeerReply::Removed, PeerReply::Listed)
            }
            _ => found.map_or_else(PeerReply::NotListed, |_| PeerReply::Admitted(own)),
        }
    }

    async fn join(
        &mut self,
        cluster_info: ClusterInfo,
        files: Files,
        member_id: u64,
    ) -> Result<PeerReply, Reason> {
        let initial = &self.options.initial;
        let cluster_id = cluster_info.cluster_id;
        let peer_urls = Vec::from_iter(initial.advertise_peer_urls.iter().map(Url::to_string));
        let former = cluster_info.members.iter().find(|member| {
            let has_run = !member.client_urls.is_empty();
            has_run && member.peer_urls.iter().any(|url| peer_urls.contains(url))
        });

        let own = Identity {
            cluster_id,
            member_id,
        };
        let members = cluster_info
            .members
            .iter()
            .map(|member| (member.id, member.peer_urls.clone()));
        let newcomer = Arc::new(Newcomer::new(
            own,
            members,
            self.environment.connect.clone(),
        ));

        // The leader checks that it reaches this member.
        let _listener = self.port.listen(Some(newcomer.clone()))?;
        let _decided = newcomer.decided.drop_guard_ref();

        match (files, former) {
            (Files::EmptyLog(admitted), _) if !newcomer.is_rejected(admitted).await => {
                return Ok(PeerReply::Admitted(admitted));
            }
            (Files::Empty, Some(former)) => {
                kv_metrics::REBUILT.set(1);
                if !self.wait_for_disk.is_zero() {
                    wait_for_disk(former.id, std::mem::take(&mut self.wait_for_disk)).await;
                }
            }
            _ => {}
        }

        let join = Join {
            name: initial.name.clone(),
            peer_urls,
            wall_time_ms: self.environment.clock.wall_ms(),
        };
        Ok(newcomer.ask_to_join(join).await)
    }
}

/// Waits until another member answers.
async fn find_with_retries(port: &dyn PeerPort) -> Result<KnownMember, Reason> {
    let until = Instant::now() + FIND_TIMEOUT;
    let mut log_at = Instant::now() + LOG_INTERVAL;
    let mut found: Result<_, Reason> = Err("the other members do not answer".into());
    while let Ok(answer) = timeout_at(until, port.find()).await {
        found = answer;
        if found.is_ok() || Instant::now() + FIND_PAUSE >= until {
            break;
        }
        if let Err(reason) = &found
            && Instant::now() >= log_at
        {
            log_at += LOG_INTERVAL;
            warn!(
                reason = reason.text,
                "cannot join the cluster yet; trying again"
            );
        }
        sleep(FIND_PAUSE).await;
    }
    found
}

/// `--init`: writes the files of a new cluster with this member alone. Call it only after [`Admission::identify`].
pub async fn initialize(mut options: Options, environment: Environment) -> Result<Identity, Fault> {
    let initial = &mut options.initial;
    let urls = initial
        .advertise_peer_urls
        .iter()
        .map(|url| format!("{}={url}", initial.name));
    initial.cluster = InitialCluster::parse(&Vec::from_iter(urls).join(","));

    // The IDs follow from the token. A second cluster at the same address must get other ones.
    initial.token = fastrand::u64(..).to_string();
    let plan = initial.founders()?;
    initial.state = InitialState::Existing(Some(plan.identity));

    let mut unstarted = Unstarted::open(options, environment).await?;
    if unstarted.opened.log.bounds().0.is_some() {
        return Err(Fault::CannotJoin(HAS_DATA.into()));
    }
    // The empty log of an interrupted `--init` keeps its IDs.
    let identity = unstarted.opened.identity;
    let peers = plan.members.into_values();
    let members = peers.map(|peer| (identity.member_id, peer)).collect();
    unstarted.opened.plan = Some(Plan { identity, members });

    let node = unstarted.start().await?;
    let founded = node.founded().await.then(|| node.identity());
    node.shutdown().await;
    founded.ok_or_else(|| Fault::Stopped("--init: cannot write the log".into()))
}
