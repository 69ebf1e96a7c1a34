//! Plays all short histories of three machines, and judges each pair of members that they leave behind.
//!
//! The model knows from which data each cluster descends, and on which machine each member has run. `judge` gets only
//! what a real member stores and sends.

use std::collections::{HashMap, HashSet};
use std::rc::Rc;
use std::sync::Arc;

use kv_api::kvpb::{Membership, membership};
use kv_interfaces::tables::Batch;
use kv_state::cluster::{Cluster, cluster_id, member_id, restored_cluster_id};

use super::{ClusterInfo, FoundVia, LocalMember, Verdict};
use crate::identity::Identity;

/// Each further step takes about 30 times as long.
const STEPS: usize = 4;
const MACHINES: [usize; 3] = [0, 1, 2];
const GROUPS: [&[usize]; 7] = [&[0], &[0, 1], &[0, 1, 2], &[1], &[2], &[0, 2], &[1, 2]];
const TOKEN: &str = "etcd-cluster";

/// What an operator does. A machine that gets new data has lost its disk, or its data is moved aside.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Step {
    Found(&'static [usize]),
    /// The server first runs without flags, and then gets `--host` and a `member update`.
    FoundWithoutFlags(usize),
    /// A member starts on the second machine, in the cluster of the first.
    Add(usize, usize),
    /// The cluster of the first machine removes the member on the second, which never learns of that.
    Remove(usize, usize),
    Force(usize),
    /// Like a force, but the cluster waits for a successor of each removed member.
    Recover(usize),
    /// A snapshot of the first machine is restored on the others.
    Restore(usize, &'static [usize]),
    /// The second machine is recovered from a snapshot of the first, and waits for the two others.
    RecoverFrom(usize, usize),
    /// The machine gets back the data that it had before its last change.
    PutBack(usize),
}

#[derive(Clone, Copy, Debug)]
struct Peer {
    id: u64,
    machine: usize,
    has_started: bool,
}

/// The data of a cluster after a step.
#[derive(Clone, Default)]
struct Data {
    /// The numbers of this data and of all data from which it descends. The own number is the last.
    descent: Vec<usize>,
    /// The number of the data with which the last founding, recovery or restore began.
    origin: usize,
    is_recovered: bool,
    members: Vec<Peer>,
    removed: Vec<Peer>,

    cluster_id: u64,
    stored: Cluster,
}

fn urls(machine: usize) -> Vec<String> {
    vec![format!("http://m{machine}:2380")]
}

fn founder(machine: usize) -> Peer {
    Peer {
        id: member_id(&urls(machine), TOKEN),
        machine,
        has_started: true,
    }
}

impl Data {
    fn number(&self) -> usize {
        *self.descent.last().expect("a number")
    }

    fn on(&self, machine: usize) -> Option<Peer> {
        let mut members = self.members.iter();
        members.find(|peer| peer.machine == machine).copied()
    }

    fn started(&self) -> impl Iterator<Item = &Peer> {
        self.members.iter().filter(|peer| peer.has_started)
    }

    fn is_alone(&self) -> bool {
        self.started().count() == 1
    }

    /// A member with a random ID.
    fn newcomer(&self, machine: usize, has_started: bool) -> Peer {
        Peer {
            id: (self.number() * MACHINES.len() + machine) as u64,
            machine,
            has_started,
        }
    }

    fn set_members(&mut self, members: Vec<Peer>) {
        let is_gone = |old: &&Peer| members.iter().all(|new| new.id != old.id);
        self.removed.extend(self.members.iter().filter(is_gone));

        let nodes = members.iter().map(|peer| membership::Node {
            id: peer.id,
            peer_urls: urls(peer.machine),
            ..Default::default()
        });
        let membership = Membership {
            nodes: nodes.collect(),
            ..Default::default()
        };
        let batch = &mut Batch::default();
        self.stored.set_membership(batch, &membership);
        for peer in members.iter().filter(|peer| peer.has_started) {
            self.stored
                .set_attributes(batch, peer.id, "name", &urls(peer.machine));
        }
        self.members = members;
    }

    /// Begins a new history, with an `incarnation` that no other has.
    fn begin(&mut self, incarnation: usize) {
        self.origin = self.number();
        self.stored
            .set_incarnation(&mut Batch::default(), incarnation as u64, true);
    }

    fn found(&mut self, members: Vec<Peer>) {
        self.cluster_id = cluster_id(&Vec::from_iter(members.iter().map(|peer| peer.id)));
        self.begin(2 * self.number());
        self.set_members(members);
    }

    fn force(&mut self, machine: usize) {
        self.is_recovered = true;
        self.begin(2 * self.number() + 1);
        self.set_members(Vec::from_iter(self.on(machine)));
    }

    fn restore(&mut self, machines: &[usize]) {
        // A snapshot in etcd's format has the same effect, and keeps no members either.
        let lineage = self.stored.lineage();
        self.stored = Cluster::default();
        self.stored.set_ancestors(&mut Batch::default(), lineage);
        self.members.clear();
        self.removed.clear();
        self.is_recovered = false;

        self.found(machines.iter().copied().map(founder).collect());
        let snapshot = self.descent[self.descent.len() - 2];
        self.cluster_id = restored_cluster_id(&[self.cluster_id], &[snapshot as u64]);
    }

    fn change(&mut self, step: Step) {
        let others = |machine| {
            self.members
                .iter()
                .copied()
                .filter(move |peer| peer.machine != machine)
        };
        match step {
            Step::Found(machines) => self.found(machines.iter().copied().map(founder).collect()),
            Step::FoundWithoutFlags(machine) => {
                let id = member_id(&["http://localhost:2380".into()], TOKEN);
                self.found(vec![Peer {
                    id,
                    ..founder(machine)
                }]);
            }
            Step::Add(_, machine) => {
                let awaited = self.on(machine).filter(|peer| !peer.has_started);
                let mut new = awaited.unwrap_or(self.newcomer(machine, true));
                new.has_started = true;
                self.set_members(others(machine).chain([new]).collect());
            }
            Step::Remove(_, machine) => self.set_members(others(machine).collect()),
            Step::Force(machine) => self.force(machine),
            Step::Recover(machine) => {
                let awaited =
                    Vec::from_iter(others(machine).map(|old| self.newcomer(old.machine, false)));
                self.force(machine);
                self.set_members([self.members.clone(), awaited].concat());
            }
            Step::Restore(_, machines) => self.restore(machines),
            Step::RecoverFrom(_, machine) => {
                self.restore(&[machine]);
                self.force(machine);
                let peer = |listed| Peer {
                    has_started: listed == machine,
                    ..founder(listed)
                };
                self.set_members(MACHINES.map(peer).to_vec());
            }
            Step::PutBack(_) => unreachable!("it changes no data"),
        }
    }
}

/// The data on a machine, with the member that it belongs to.
#[derive(Clone)]
struct Disk {
    data: Rc<Data>,
    own: Peer,
}

/// The three cases in which a member with writes stops at an address that it was given, by what has really happened.
impl Disk {
    fn is_replaced_by(&self, other: &Data, has_leader: bool) -> bool {
        let descends =
            other.origin != self.data.origin && other.descent.contains(&self.data.origin);
        let is_removed = other.removed.iter().any(|peer| peer.id == self.own.id);
        let has_successor = other
            .on(self.own.machine)
            .is_some_and(|peer| !peer.has_started);
        other.is_recovered && descends && (is_removed || has_successor && has_leader)
    }

    fn is_old_copy_of(&self, other: &Data) -> bool {
        let data = &self.data;
        let is_earlier = other.origin == data.origin && other.descent.contains(&data.number());
        let is_new = |new: &Peer| data.members.iter().all(|old| old.id != new.id);
        data.is_alone() && is_earlier && other.members.iter().any(is_new)
    }

    fn should_join(&self, other: &Disk) -> bool {
        let exits = |own: &Peer| {
            let data = other.data.clone();
            Disk { data, own: *own }.is_replaced_by(&self.data, true)
        };
        let is_foreign = other.data.origin != self.data.origin;
        self.data.is_alone()
            && is_foreign
            && !other.data.is_alone()
            && !other.data.started().any(exits)
    }
}

impl Disk {
    fn local_member(&self) -> LocalMember {
        LocalMember {
            own: Identity {
                cluster_id: self.data.cluster_id,
                member_id: self.own.id,
            },
            cluster: Arc::new(self.data.stored.clone()),
            is_starting: false,
            is_forcing: false,
            is_sole_voter: self.data.is_alone(),
            is_unwritten: false,
        }
    }

    /// Checks each way in which this member can meet `other`. Returns true if it can stop while it runs.
    fn meet(&self, other: &Disk, steps: &[Step], seen: &mut [usize; 3]) -> bool {
        let own_urls = urls(self.own.machine);
        let mut local = self.local_member();
        let mut cluster_info = ClusterInfo::of(other.data.cluster_id, &other.data.stored);

        // Whatever was done to a copy of its data, a member keeps serving if it was not given the address of that copy.
        let machines = (self.own.machine, other.own.machine);
        let calls = [FoundVia::UnknownPeer, FoundVia::AddedMember];
        for (source, has_leader) in calls
            .into_iter()
            .flat_map(|via| [(via, false), (via, true)])
        {
            cluster_info.has_leader = has_leader;
            let verdict = local.judge(&own_urls, &cluster_info, source);
            let is_own = other.data.origin == self.data.origin;
            assert!(
                verdict == Verdict::Report || verdict == Verdict::Run && is_own,
                "after {steps:?}, {source:?} between the machines {machines:?}: {verdict:?}"
            );
        }

        let meetings = [
            (false, FoundVia::Members, false),
            (false, FoundVia::Join, true),
            (true, FoundVia::InitialCluster, true),
            (true, FoundVia::Join, false),
            (true, FoundVia::Join, true),
        ];
        for meeting @ (is_starting, source, has_leader) in meetings {
            local.is_starting = is_starting;
            cluster_info.has_leader = has_leader;
            let verdict = local.judge(&own_urls, &cluster_info, source);

            let cases = [
                self.is_replaced_by(&other.data, has_leader),
                self.is_old_copy_of(&other.data),
                is_starting && source == FoundVia::Join && has_leader && self.should_join(other),
            ];
            let is_right = match verdict {
                Verdict::Exit(_) => cases.contains(&true),
                Verdict::Report => !cases.contains(&true),
                Verdict::Run => !cases.contains(&true) && other.data.origin == self.data.origin,
            };
            let (own, other) = machines;
            assert!(
                is_right,
                "after {steps:?}, machine {own} meets {other} with {meeting:?}: {verdict:?}, but {cases:?}"
            );

            for (count, applies) in seen.iter_mut().zip(cases) {
                *count += usize::from(applies);
            }
        }

        // A member without writes stops in the most cases.
        local.is_starting = false;
        local.is_unwritten = true;
        !matches!(
            local.judge(&own_urls, &cluster_info, FoundVia::Join),
            Verdict::Run | Verdict::Report
        )
    }
}

#[derive(Clone, Default)]
struct Machines {
    disks: [Option<Disk>; 3],
    /// What each machine had before its last change.
    copies: [Option<Disk>; 3],
}

impl Machines {
    fn next_steps(&self) -> Vec<Step> {
        let mut steps = Vec::from(GROUPS.map(Step::Found));
        steps.extend(MACHINES.map(Step::FoundWithoutFlags));

        for Disk { data, own } in self.disks.iter().flatten() {
            let from = own.machine;
            steps.extend([Step::Force(from), Step::Recover(from)]);
            steps.extend(self.copies[from].as_ref().map(|_| Step::PutBack(from)));

            // The other steps have the same result on each member of a cluster.
            let has_same_data = |disk: &&Disk| Rc::ptr_eq(&disk.data, data);
            let current = Vec::from_iter(self.disks.iter().flatten().filter(has_same_data));
            if current[0].own.machine == from {
                steps.extend(GROUPS.map(|group| Step::Restore(from, group)));
                steps.extend(MACHINES.map(|to| Step::RecoverFrom(from, to)));
            }

            let has_quorum = 2 * current.len() > data.started().count();
            for to in MACHINES.into_iter().filter(|to| has_quorum && *to != from) {
                steps.push(Step::Add(from, to));
                steps.extend(data.on(to).map(|_| Step::Remove(from, to)));
            }
        }
        steps
    }
}

#[derive(Default)]
struct Model {
    steps: Vec<Step>,
    /// The result of a step on some data, at a position in the history. Equal histories share it, so that each pair is
    /// judged only once.
    results: HashMap<(usize, Option<usize>, Step), Rc<Data>>,
    judged: HashSet<[(usize, usize); 2]>,
    /// How often each of the three cases has applied.
    seen: [usize; 3],
}

impl Model {
    fn play(&mut self, before: &Machines, step: Step) {
        self.steps.push(step);
        let after = self.perform(before, step);
        for [one, other] in [[0, 1], [0, 2], [1, 2]] {
            if let (Some(one), Some(other)) = (&after.disks[one], &after.disks[other]) {
                self.judge(one, other);
            }
        }

        if self.steps.len() < STEPS {
            for step in after.next_steps() {
                self.play(&after, step);
            }
        }
        self.steps.pop();
    }

    fn perform(&mut self, before: &Machines, step: Step) -> Machines {
        use Step::*;
        let mut after = before.clone();
        let source = match step {
            PutBack(machine) => {
                std::mem::swap(&mut after.disks[machine], &mut after.copies[machine]);
                return after;
            }
            Found(_) | FoundWithoutFlags(_) => None,
            Add(from, _)
            | Remove(from, _)
            | Restore(from, _)
            | RecoverFrom(from, _)
            | Force(from)
            | Recover(from) => before.disks[from].as_ref().map(|disk| &disk.data),
        };

        let number = self.results.len() + 1;
        let key = (self.steps.len(), source.map(|data| data.number()), step);
        let data = self.results.entry(key).or_insert_with(|| {
            let mut data = source.map_or_else(Data::default, |data| Data::clone(data));
            data.descent.push(number);
            data.change(step);
            Rc::new(data)
        });

        // A new history reaches all its members. A change of members does not reach those that have other data.
        for own in data.started().copied() {
            let old = &before.disks[own.machine];
            let is_current = old
                .as_ref()
                .zip(source)
                .is_some_and(|(old, source)| Rc::ptr_eq(&old.data, source));
            if data.origin == data.number()
                || is_current
                || matches!(step, Add(_, to) if to == own.machine)
            {
                after.copies[own.machine] = old.clone();
                after.disks[own.machine] = Some(Disk {
                    data: data.clone(),
                    own,
                });
            }
        }
        after
    }

    fn judge(&mut self, one: &Disk, other: &Disk) {
        let key = [one, other].map(|disk| (disk.data.number(), disk.own.machine));
        if self.judged.insert(key) {
            let first_stops = one.meet(other, &self.steps, &mut self.seen);
            let second_stops = other.meet(one, &self.steps, &mut self.seen);
            assert!(
                !(first_stops && second_stops),
                "after {:?}, both of {key:?} stop",
                self.steps
            );
        }
    }
}

#[test]
fn member_with_writes_stops_in_three_cases_never_for_a_call_and_never_on_both_sides() {
    let mut model = Model::default();
    // The machines are interchangeable, so the first cluster has the first machines.
    let foundings = GROUPS[..3].iter().map(|group| Step::Found(group));
    for step in foundings.chain([Step::FoundWithoutFlags(0)]) {
        model.play(&Machines::default(), step);
    }

    assert!(!model.seen.contains(&0), "{:?}", model.seen);
    println!(
        "{} pairs; the cases applied {:?} times",
        model.judged.len(),
        model.seen
    );
}
