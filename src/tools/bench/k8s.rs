//! `kv bench k8s`: simulates the requests of a Kubernetes control plane for a given cluster size.
//!
//! As in the API server, every write is a transaction that compares the object's revision and reads the object on a
//! mismatch. Nodes renew their leases every 10 seconds and report their status every five minutes. Pods are created and
//! deleted. Each resource has a watch, as it has for controllers. All keys have a random prefix, and are deleted at the
//! end.

use std::cell::Cell;
use std::cell::RefCell;
use std::time::Duration;
use std::time::Instant;

use futures_util::future::try_join_all;
use tonic::Code;

use super::flags::Global;
use super::keys::random_bytes;
use super::load::Job;
use super::load::Run;
use super::load::Shares;
use super::pacer::Plan;
use super::range::pages;
use super::recorder::Recorder;
use super::report::Outcome;
use super::txn::txn;
use kv_api::etcdserverpb::CompactionRequest;
use kv_api::etcdserverpb::DeleteRangeRequest;
use kv_api::etcdserverpb::LeaseGrantRequest;
use kv_api::etcdserverpb::LeaseRevokeRequest;
use kv_api::etcdserverpb::PutRequest;
use kv_api::etcdserverpb::RangeRequest;
use kv_api::etcdserverpb::StatusRequest;
use kv_api::etcdserverpb::TxnRequest;
use kv_api::etcdserverpb::WatchCreateRequest;
use kv_api::etcdserverpb::compare::TargetUnion;
use kv_api::etcdserverpb::request_op::Request;
use kv_api::etcdserverpb::response_op::Response;
use kv_api::mvccpb::Event;
use kv_cli::failure::Failure;
use kv_cli::voice;
use kv_client::Client;
use kv_client::Watcher;
use kv_client::concurrency::delete_if;
use kv_client::concurrency::put_if;
use kv_client::prefix_end;

/// The duration of the load if `--duration` is not given.
const DURATION: Duration = Duration::from_secs(60);

/// Seconds between two renewals of a node's lease, and between two reports of its status.
const RENEWAL_SECONDS: f64 = 10.0;
const STATUS_SECONDS: f64 = 300.0;

/// Number of updates during a pod's life: it is bound to a node, starts, runs and stops.
const CHANGES_PER_POD: f64 = 4.0;

/// The number of Kubernetes events per pod, and their TTL in seconds.
const EVENTS_PER_POD: f64 = 5.0;
const EVENT_TTL: i64 = 3600;

/// How long the API server attaches new events to the same lease.
const SAME_LEASE_FOR: Duration = Duration::from_secs(60);

/// The load sends one read per second for every this many simulated nodes. These stand for the reads that bypass the
/// API server's cache.
const NODES_PER_READ: f64 = 100.0;

/// Number of objects per page when a controller lists a resource.
const PAGE: i64 = 500;
/// Number of objects per page in the API server's initial list of a resource.
const FIRST_PAGE: i64 = 10_000;

/// Interval at which the API server requests the status, to get the database size.
const SIZE_INTERVAL: Duration = Duration::from_secs(30);
/// The load compacts after every this many of its periodic requests for the database size.
const SIZES_PER_COMPACTION: u32 = 10;

/// The first bytes of every value that Kubernetes stores. In this load, the scheduled send time of the write follows
/// them.
const MAGIC: &[u8] = b"k8s\0";

/// Send the requests of a Kubernetes control plane
#[derive(clap::Args)]
#[command(override_usage = "k8s", next_help_heading = voice::OWN)]
pub struct K8s {
    /// Number of Kubernetes nodes to simulate
    #[arg(long, default_value_t = 100)]
    nodes: i64,
    /// Number of pods to simulate
    #[arg(long, default_value_t = 3000)]
    pods: i64,
    /// Number of pods to replace per second
    #[arg(long, default_value_t = 10.0)]
    churn: f64,
}

/// The operations that are measured after the setup. Replacing a pod counts as a deletion and a creation.
#[derive(Clone, Copy)]
enum Kind {
    RenewLease,
    UpdateNode,
    UpdatePod,
    CreatePod,
    CreateEvent,
    Get,
    List,
    Count,
    DeletePod,
    PutToWatch,
}

const NAMES: [&str; 10] = [
    "renew lease",
    "update node",
    "update pod",
    "create pod",
    "create event",
    "get",
    "list 500",
    "count",
    "delete pod",
    "put-to-watch",
];

/// The operations from which the load chooses at random. It sends the remaining kinds only as follow-ups of these.
const PICKED: [Kind; 8] = [
    Kind::RenewLease,
    Kind::UpdateNode,
    Kind::UpdatePod,
    Kind::CreatePod,
    Kind::CreateEvent,
    Kind::Get,
    Kind::List,
    Kind::Count,
];

/// The simulated control plane's view of the cluster.
struct ControlPlane {
    leases: Resource,
    nodes: Resource,
    pods: Resource,
    events: Resource,
    start: Instant,
}

impl K8s {
    pub async fn run(self, global: &Global) -> Result<Outcome, Failure> {
        if self.nodes < 1 || self.pods < 1 || self.churn.is_nan() || self.churn < 0.0 {
            return Err(Failure::error(
                "--nodes and --pods must be at least 1, and --churn must not be negative",
            ));
        }
        let clients = global.connect().await?;
        let prefix = format!("bench/{:08x}", fastrand::u32(..));
        let inside = clients
            .iter()
            .map(|client| client.with_namespace(prefix.as_bytes()));
        let inside: Vec<Client> = inside.collect();
        let plane = ControlPlane {
            leases: Resource::new("/registry/leases/kube-node-lease/node-", 400, self.nodes),
            nodes: Resource::new("/registry/minions/node-", 8000, self.nodes),
            pods: Resource::new("/registry/pods/default/pod-", 4000, self.pods),
            events: Resource::new("/registry/events/default/event-", 900, 0),
            start: Instant::now(),
        };
        plane.events.bind(&inside[0]).await?;
        let measured = self.measure(global, &inside, &plane).await;
        let all = DeleteRangeRequest {
            key: b"/".to_vec(),
            range_end: b"0".to_vec(),
            prev_kv: false,
        };
        let tidied = inside[0].kv().delete(all).await;
        for id in plane.events.leases.take() {
            // Ignore errors: the lease expires after an hour anyway.
            let _ = inside[0].lease().revoke(LeaseRevokeRequest { id }).await;
        }
        let measured = measured?;
        tidied?;
        Ok(measured)
    }

    async fn measure(
        &self,
        global: &Global,
        clients: &[Client],
        plane: &ControlPlane,
    ) -> Result<Outcome, Failure> {
        let (run, [made]) = Run::begin(global, ["make cluster"]).await?;
        for resource in [&plane.leases, &plane.nodes, &plane.pods] {
            let plan = Plan {
                total: resource.objects.len() as u64,
                rate: 0,
                is_open: false,
                duration: Duration::ZERO,
            };
            run.drive(plan, clients.len(), |job| {
                let (client, made) = (&clients[job.worker % clients.len()], &made);
                async move {
                    made.ended(
                        job.due,
                        &resource.create(client, job.n, plane.age(job.due)).await,
                    )
                }
            })
            .await;
        }
        let made = run.end().await;
        let (run, [listed]) = Run::begin(global, ["list all"]).await?;
        let mut watchers = Vec::new();
        for resource in [&plane.leases, &plane.nodes, &plane.pods, &plane.events] {
            let client = &clients[watchers.len() % clients.len()];
            let due = Instant::now();
            let answer = resource.list_all(client).await;
            listed.ended(due, &answer);
            watchers.push(resource.watch(client, answer? + 1).await?);
        }
        let listed = run.end().await;

        let (run, recorders) = Run::begin(global, NAMES).await?;
        let received = &recorders[Kind::PutToWatch as usize];
        let listening = watchers
            .iter_mut()
            .map(|watcher| plane.listen(watcher, received));
        let (shares, rate) = self.shares();
        let plan = Plan {
            total: u64::MAX,
            rate,
            is_open: true,
            duration: match global.duration.is_zero() {
                true => DURATION,
                false => global.duration,
            },
        };
        let working = run.drive(plan, clients.len(), |job| {
            let client = &clients[job.worker % clients.len()];
            plane.send(client, PICKED[shares.pick()], job, &recorders)
        });
        tokio::select! {
            lost = try_join_all(listening) => drop(lost?),
            lost = run_maintenance(&clients[0]) => lost?,
            lost = plane.events.keep_bound(&clients[0]) => lost?,
            () = working => {}
        }
        Ok(made.then(listed).then(run.end().await).own_load())
    }

    /// Returns the rate of each operation and the total rate, per second.
    fn shares(&self) -> (Shares<{ PICKED.len() }>, u64) {
        let nodes = self.nodes as f64;
        let rates = PICKED.map(|kind| match kind {
            Kind::RenewLease => nodes / RENEWAL_SECONDS,
            Kind::UpdateNode => nodes / STATUS_SECONDS,
            Kind::UpdatePod => self.churn * CHANGES_PER_POD,
            Kind::CreatePod => self.churn,
            Kind::CreateEvent => self.churn * EVENTS_PER_POD,
            Kind::Get => (nodes / NODES_PER_READ).max(1.0),
            Kind::List | Kind::Count => 1.0,
            Kind::DeletePod | Kind::PutToWatch => 0.0,
        });
        (Shares(rates), rates.iter().sum::<f64>().ceil() as u64)
    }
}

/// Periodically requests the status, and compacts up to the revision that was current one compaction interval ago.
async fn run_maintenance(client: &Client) -> kv_client::Result<()> {
    let mut old = 0;
    for round in 1.. {
        tokio::time::sleep(SIZE_INTERVAL).await;
        let status = client.maintenance().status(StatusRequest {}).await?;
        if round % SIZES_PER_COMPACTION != 0 {
            continue;
        }
        let revision = status.header.unwrap_or_default().revision;
        if old > 0 {
            let request = CompactionRequest {
                revision: old,
                physical: false,
            };
            client.kv().compact(request).await?;
        }
        old = revision;
    }
    Ok(())
}

impl ControlPlane {
    /// Returns the nanoseconds from the start of the load until `due`, the scheduled send time of a request.
    fn age(&self, due: Instant) -> u64 {
        (due - self.start).as_nanos() as u64
    }

    async fn send(
        &self,
        client: &Client,
        kind: Kind,
        job: Job,
        recorders: &[Recorder; NAMES.len()],
    ) {
        let (due, age) = (job.due, self.age(job.due));
        let recorder = &recorders[kind as usize];
        match kind {
            Kind::RenewLease => {
                recorder.ended(due, &self.leases.update(client, age).await);
            }
            Kind::UpdateNode => {
                recorder.ended(due, &self.nodes.update(client, age).await);
            }
            Kind::UpdatePod => {
                recorder.ended(due, &self.pods.update(client, age).await);
            }
            Kind::CreatePod | Kind::DeletePod => {
                let Some(pod) = self.pods.next_existing() else {
                    return;
                };
                let deleted = self.pods.delete(client, pod).await;
                recorders[Kind::DeletePod as usize].ended(due, &deleted);
                let due = Instant::now();
                let created = self.pods.create(client, pod, self.age(due)).await;
                recorder.ended(due, &created);
            }
            Kind::CreateEvent => {
                recorder.ended(due, &self.events.create(client, job.n, age).await);
            }
            Kind::Get | Kind::PutToWatch => {
                let pod = fastrand::u64(..self.pods.objects.len() as u64);
                let request = RangeRequest {
                    key: self.pods.key(pod),
                    limit: 1,
                    ..Default::default()
                };
                recorder.ended(due, &client.kv().range(request).await);
            }
            Kind::List => {
                recorder.ended(due, &client.kv().range(self.pods.all(PAGE)).await);
            }
            Kind::Count => {
                let request = RangeRequest {
                    count_only: true,
                    ..self.pods.all(0)
                };
                recorder.ended(due, &client.kv().range(request).await);
            }
        }
    }

    /// Receives events, and records the time from each write's due time to its arrival.
    async fn listen(&self, watcher: &mut Watcher, received: &Recorder) -> kv_client::Result<()> {
        loop {
            let response = watcher.next().await.ok_or(kv_client::Error::Canceled)??;
            let now = Instant::now();
            if response.canceled {
                return Err(kv_client::Error::Canceled);
            }
            let due = |event: &Event| {
                let value = event.kv.as_ref()?.value.strip_prefix(MAGIC)?;
                let age = u64::from_be_bytes(*value.first_chunk()?);
                Some(self.start + Duration::from_nanos(age))
            };
            received.latencies(
                now,
                response.events.iter().filter_map(due).map(|due| now - due),
            );
        }
    }
}

/// The objects of one Kubernetes resource, stored under a common prefix.
struct Resource {
    path: &'static str,
    /// The number of random bytes that follow the timestamp in each object.
    bytes: i64,
    /// The granted leases. New objects are attached to the last one.
    leases: RefCell<Vec<i64>>,
    /// The mod revision of each object; 0 if it does not exist. Empty for Kubernetes events.
    objects: Vec<Cell<i64>>,
    /// The index of the object that was picked last.
    last: Cell<usize>,
}

impl Resource {
    fn new(path: &'static str, bytes: i64, count: i64) -> Resource {
        Resource {
            path,
            bytes,
            leases: RefCell::default(),
            objects: vec![Cell::new(0); count as usize],
            last: Cell::new(0),
        }
    }

    /// Grants a new lease for new objects.
    async fn bind(&self, client: &Client) -> kv_client::Result<()> {
        let grant = LeaseGrantRequest {
            ttl: EVENT_TTL,
            id: 0,
        };
        let lease = client.lease().grant(grant).await?.id;
        self.leases.borrow_mut().push(lease);
        Ok(())
    }

    /// Periodically switches new objects to a new lease.
    async fn keep_bound(&self, client: &Client) -> kv_client::Result<()> {
        loop {
            tokio::time::sleep(SAME_LEASE_FOR).await;
            self.bind(client).await?;
        }
    }

    fn key(&self, object: u64) -> Vec<u8> {
        format!("{}{object:08}", self.path).into()
    }

    fn put(&self, object: u64, age: u64) -> PutRequest {
        PutRequest {
            key: self.key(object),
            value: [MAGIC, &age.to_be_bytes(), &random_bytes(self.bytes)].concat(),
            lease: self.leases.borrow().last().copied().unwrap_or(0),
            ..Default::default()
        }
    }

    fn all(&self, limit: i64) -> RangeRequest {
        RangeRequest {
            key: self.path.into(),
            range_end: prefix_end(self.path.as_bytes()),
            limit,
            ..Default::default()
        }
    }

    /// Picks the next existing object, round-robin.
    fn next_existing(&self) -> Option<u64> {
        let (count, last) = (self.objects.len(), self.last.get());
        let mut next = (1..=count).map(|step| (last + step) % count);
        let found = next.find(|at| self.objects[*at].get() > 0)?;
        self.last.set(found);
        Some(found as u64)
    }

    /// Sends a conditional write, and records the object's current revision. Returns true if the write was applied.
    async fn change(
        &self,
        client: &Client,
        object: u64,
        mut request: TxnRequest,
    ) -> kv_client::Result<bool> {
        let get = RangeRequest {
            key: self.key(object),
            ..Default::default()
        };
        request.failure = txn([Request::RequestRange(get)]).success;
        let answer = client.kv().txn(request).await?;
        let revision = match answer.succeeded {
            true => answer.header.unwrap_or_default().revision,
            false => match answer
                .responses
                .into_iter()
                .next()
                .and_then(|op| op.response)
            {
                Some(Response::ResponseRange(range)) => {
                    range.kvs.first().map_or(0, |kv| kv.mod_revision)
                }
                _ => 0,
            },
        };
        if let Some(known) = self.objects.get(object as usize) {
            known.set(revision);
        }
        Ok(answer.succeeded)
    }

    async fn create(&self, client: &Client, object: u64, age: u64) -> kv_client::Result<()> {
        let absent = TargetUnion::ModRevision(0);
        let request = put_if(self.put(object, age), absent);
        self.change(client, object, request).await.map(drop)
    }

    async fn delete(&self, client: &Client, object: u64) -> kv_client::Result<()> {
        let known = &self.objects[object as usize];
        loop {
            let unchanged = TargetUnion::ModRevision(known.get());
            let request = delete_if(&self.key(object), unchanged);
            if self.change(client, object, request).await? || known.get() == 0 {
                known.set(0);
                return Ok(());
            }
        }
    }

    /// Updates the next object, and retries on a conflict.
    async fn update(&self, client: &Client, age: u64) -> kv_client::Result<()> {
        let Some(object) = self.next_existing() else {
            return Ok(());
        };
        let known = &self.objects[object as usize];
        loop {
            let unchanged = TargetUnion::ModRevision(known.get());
            let request = put_if(self.put(object, age), unchanged);
            if self.change(client, object, request).await? || known.get() == 0 {
                return Ok(());
            }
        }
    }

    /// Reads all objects at one revision, with RangeStream if the server supports it. Returns the revision.
    async fn list_all(&self, client: &Client) -> kv_client::Result<i64> {
        match client.kv().range_stream(self.all(0)).await {
            Ok(answer) => Ok(answer.header.unwrap_or_default().revision),
            Err(error) if error.code() == Code::Unimplemented => {
                pages(client.clone(), self.all(FIRST_PAGE)).await
            }
            Err(error) => Err(error),
        }
    }

    async fn watch(&self, client: &Client, start_revision: i64) -> kv_client::Result<Watcher> {
        let request = WatchCreateRequest {
            start_revision,
            progress_notify: true,
            prev_kv: true,
            key: self.path.into(),
            range_end: prefix_end(self.path.as_bytes()),
            ..Default::default()
        };
        client.with_required_leader().watch().create(request).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_rate_grows_with_the_cluster() {
        let rate = |nodes, churn| {
            let cluster = K8s {
                nodes,
                pods: 1,
                churn,
            };
            cluster.shares().1
        };
        // A tenth of the nodes renew their leases each second, and each replaced pod adds ten operations.
        assert_eq!(rate(100, 0.0), 14);
        assert_eq!(rate(5000, 100.0), 500 + 17 + 1000 + 50 + 2);
    }

    #[test]
    fn existing_objects_are_picked_round_robin() {
        let pods = Resource::new("/pods/", 1, 3);
        assert_eq!(pods.next_existing(), None);
        pods.objects[0].set(5);
        pods.objects[2].set(7);
        assert_eq!(
            [
                pods.next_existing(),
                pods.next_existing(),
                pods.next_existing()
            ],
            [Some(2), Some(0), Some(2)]
        );
    }
}
