//! The connection to one side of a copy: the source or the destination of a migration, or the source of an archive.

use std::collections::BTreeSet;
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::Duration;
use std::{fmt, fs};

use kv_api::error::ApiError;
use kv_api::etcdserverpb::alarm_request::AlarmAction;
use kv_api::etcdserverpb::compare::CompareResult;
use kv_api::etcdserverpb::{
    AlarmRequest, AlarmType, LeaseTimeToLiveRequest, RangeRequest, RangeResponse, TxnRequest,
};
use kv_api::fence::Fence;
use kv_api::kvpb::LeaseRecord;
use kv_client::{Client, Config, Endpoint, Keys, Watcher};
use kv_cmdline::{Failure, Voice, progress};
use kv_interfaces::Reason;
use tokio::time::timeout;
use tonic::Code;

/// The timeout of calls that take longer the more data the cluster has.
const LONG_TIMEOUT: Duration = Duration::from_secs(600);

/// The timeout for fetching a member's metrics. It is shorter than the default `--command-timeout`, which limits a
/// cut-over.
const METRICS_TIMEOUT: Duration = Duration::from_secs(2);

/// A watch counts as broken if its creation, or a revision that exists, does not arrive within this time.
pub const WATCH_TIMEOUT: Duration = Duration::from_secs(60);

const CONNECTION_CHECK_INTERVAL: Duration = Duration::from_millis(200);

pub type Result<T> = std::result::Result<T, Stop>;

/// Why an attempt to copy has failed.
#[derive(Debug, thiserror::Error)]
pub enum Stop {
    /// The error is temporary, so the command tries again.
    #[error("{}", .0.text())]
    Retry(Failure),
    #[error("{}", .0.text())]
    Fatal(Failure),
}

impl Stop {
    pub fn retry(reason: impl Into<Failure>) -> Stop {
        Stop::Retry(reason.into())
    }

    pub fn fatal(reason: impl Into<Failure>) -> Stop {
        Stop::Fatal(reason.into())
    }
}

impl From<Stop> for Failure {
    fn from((Stop::Retry(failure) | Stop::Fatal(failure)): Stop) -> Failure {
        failure
    }
}

/// A connection to one member of a cluster. It does not fail over: leases, users and snapshots are read from the
/// member's local state, and another member may lag behind.
#[derive(Clone)]
pub struct Side {
    endpoint: String,
    /// The cluster ID.
    pub id: u64,
    /// The ID that the source's CORRUPT alarms use to name this cluster as the destination of the migration. See
    /// [`Side::identify_copy`].
    pub copy_id: u64,
    pub client: Client,
    http: Endpoint,
}

impl fmt::Display for Side {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.endpoint)
    }
}

impl Side {
    /// Connects to the first endpoint that serves a linearizable read, and does not rename keys.
    pub async fn connect(config: &Config) -> Result<Side> {
        let mut failure = Stop::fatal("the list of endpoints is empty");
        for endpoint in &config.endpoints {
            let connect = async {
                let client = Client::connect(config.only(endpoint)).await?;
                let header = client.kv().range(probe(0)).await?.header;
                let id = header.unwrap_or_default().cluster_id;
                Ok(Side {
                    endpoint: endpoint.clone(),
                    id,
                    copy_id: id,
                    client: client.with_required_leader(),
                    http: config.endpoint(endpoint),
                })
            };
            failure = match connect.await {
                Ok(side) => match side.check_key_names().await {
                    Ok(()) => return Ok(side),
                    Err(refusal) => refusal,
                },
                Err(error) => stop(endpoint, &error),
            };
        }
        Err(failure)
    }

    /// Fails behind a proxy with a namespace. Its snapshots have the prefix in each key, but its events lack it.
    ///
    /// Every member rejects a range with an empty key. A proxy adds its prefix to that key, which makes it valid. So this
    /// check needs no data, and does not depend on the proxy's member list.
    ///
    /// The client reconnects by itself, so a check says nothing about later connections.
    pub async fn check_key_names(&self) -> Result<()> {
        let keys = Keys {
            key: Vec::new(),
            end: vec![0, 0],
        };
        let kv = self.client.kv();
        let answer = match kv.range(keys.count_at(0)).await {
            // Only etcd's proxy uses this code. It rejects the read with and without a namespace, but adds its prefix to a
            // comparison. A member gets no transaction, because a full etcd 3.4.16 would raise its NOSPACE alarm.
            Err(error) if error.is(ApiError::EmptyKey) && error.code() == Code::Unknown => {
                let comparison = keys.modified(CompareResult::Equal, 0);
                let request = TxnRequest::default().only_if([comparison]);
                kv.txn(request).await.map(drop)
            }
            answer => answer.map(drop),
        };

        match answer {
            Err(error) if error.is(ApiError::EmptyKey) => Ok(()),
            Err(error) => self.check(Err(error)),
            Ok(()) => Err(Stop::fatal(format!(
                "{self} is a proxy with a namespace, so its keys have other names than in the cluster; connect to the \
                 members instead"
            ))),
        }
    }

    /// Watches all keys from `revision`, under their names in the cluster. The watch ends with its connection.
    pub async fn watch_from(&self, revision: i64) -> Result<Watcher> {
        let watch = self.client.watch_without_reconnect();
        let request = Keys::all().watch_from(revision);
        let created = timeout(WATCH_TIMEOUT, watch.create(request)).await;
        let watcher = self.check(created.unwrap_or(Err(kv_client::Error::DeadlineExceeded)))?;

        // The client may have reconnected since the first check, and another server may now have the address.
        self.check_key_names().await?;
        Ok(watcher)
    }

    /// Returns when the connection has failed, and a new one cannot be opened.
    pub async fn lost(&self) -> Stop {
        loop {
            if let Some(problem) = self.client.problem() {
                return Stop::retry(at_endpoint(
                    &self.endpoint,
                    Failure::caused(problem.known, problem.cause),
                ));
            }
            tokio::time::sleep(CONNECTION_CHECK_INTERVAL).await;
        }
    }

    /// Adds the endpoint to the error of a call, and decides whether to retry.
    pub fn check<T>(&self, result: kv_client::Result<T>) -> Result<T> {
        result.map_err(|error| stop(&self.endpoint, &error))
    }

    /// Returns a client with a long timeout, for calls that take longer the more data the cluster has.
    pub fn slow(&self) -> Client {
        self.client.with_timeout(Some(LONG_TIMEOUT))
    }

    /// Returns true if both connections lead to the same cluster. Equal cluster IDs do not prove that: the ID is
    /// derived from flags, and an export keeps it.
    pub async fn is_same_cluster(&self, other: &Side) -> Result<bool> {
        let members = async |side: &Side| {
            let listed = side.client.cluster().list(Default::default()).await;
            Ok::<_, Stop>(side.check(listed)?.members)
        };
        Ok(self.id == other.id
            && members(self).await? == members(other).await?
            && self.is_kv().await? == other.is_kv().await?)
    }

    /// Adds the incarnation (a random number) of a kv cluster to `copy_id`. Two clusters with the same flags have the
    /// same ID, and could otherwise both take over from the same source.
    pub async fn identify_copy(&mut self) -> Result<()> {
        let probed = self.client.maintenance().follow(Default::default()).await;
        let response = self.implemented(probed)?;
        self.copy_id = self.id ^ response.map_or(0, |response| response.incarnation);
        Ok(())
    }

    pub async fn is_kv(&self) -> Result<bool> {
        let probed = self.client.maintenance().follow(Default::default()).await;
        Ok(self.implemented(probed)?.is_some())
    }

    /// Returns whether authentication is on, and the revision of users and roles; `None` if the cluster does not report
    /// them. `last` is an earlier result.
    pub async fn auth_status(&self, last: Option<(bool, u64)>) -> Result<Option<(bool, u64)>> {
        let auth = self.client.auth();
        if let Some(status) = self.implemented(auth.status(Default::default()).await)? {
            return Ok(Some((status.enabled, status.auth_revision)));
        }

        // etcd 3.4 has the revision only as a metric.
        let metrics = self.http.metrics(METRICS_TIMEOUT).await.unwrap_or_default();
        let Some(revision) = metrics.get("etcd_debugging_auth_revision") else {
            return Ok(None);
        };
        let revision = revision as u64;

        // If the auth revision is unchanged, authentication is still on, because turning it off changes the revision.
        // So skip the test login below, whose failure etcd would log.
        if last == Some((true, revision)) {
            return Ok(last);
        }
        let is_enabled = match auth.authenticate(Default::default()).await {
            Err(error) if error.is(ApiError::AuthNotEnabled) => false,
            Err(error) if error.is(ApiError::AuthFailed) => true,
            result => self.check(result).map(|_| true)?,
        };
        Ok(Some((is_enabled, revision)))
    }

    fn implemented<T>(&self, result: kv_client::Result<T>) -> Result<Option<T>> {
        match result {
            Err(error) if error.code() == Code::Unimplemented => Ok(None),
            result => self.check(result).map(Some),
        }
    }

    pub async fn range(&self, request: RangeRequest) -> Result<RangeResponse> {
        self.check(self.slow().kv().range(request).await)
    }

    /// Returns the revision that includes all acknowledged writes. The member has applied them when this returns.
    pub async fn revision(&self) -> Result<i64> {
        let response = self.check(self.client.kv().range(probe(0)).await)?;
        Ok(response.header.unwrap_or_default().revision)
    }

    pub async fn has_compacted(&self, revision: i64) -> Result<bool> {
        match self.client.kv().range(probe(revision)).await {
            Err(error) if error.is(ApiError::Compacted) => Ok(true),
            result => self.check(result).map(|_| false),
        }
    }

    pub async fn leases(&self) -> Result<BTreeSet<i64>> {
        let listed = self.check(self.client.lease().list().await)?;
        Ok(listed.leases.iter().map(|lease| lease.id).collect())
    }

    /// Returns a lease with its granted TTL, or `None` if it does not exist.
    pub async fn lease(&self, id: i64) -> Result<Option<LeaseRecord>> {
        let request = LeaseTimeToLiveRequest { id, keys: false };
        let lease = self.check(self.client.lease().time_to_live(request).await)?;
        Ok((lease.granted_ttl > 0).then(|| LeaseRecord {
            id,
            ttl: lease.granted_ttl,
            ..LeaseRecord::default()
        }))
    }

    /// Saves a snapshot as a temporary file that only its owner can read.
    pub async fn save_snapshot(&self, path: &Path) -> Result<()> {
        let unwritable = |error| {
            let context = format!("cannot save the snapshot as {}", path.display());
            let advice = "; set TMPDIR to a directory with space for the database";
            let reason = Reason::os(&error).context(context);
            Stop::fatal(reason.map(|text| text + advice))
        };

        fs::remove_file(path).ok();
        let mut options = fs::File::options();
        let file = options.write(true).create_new(true).mode(0o600).open(path);
        let mut file = file.map_err(unwritable)?;

        let maintenance = self.client.with_timeout(None).maintenance();
        let mut stream = self.check(maintenance.snapshot(Some("kv")).await)?;
        let bar = progress::bytes(Voice::Own, "downloading", 0);
        while let Some(part) = self.check(stream.next().await)? {
            file.write_all(&part.blob).map_err(unwritable)?;
            bar.inc(part.blob.len() as u64);
            bar.set_length(bar.position() + part.remaining_bytes);
        }
        Ok(())
    }

    /// Returns the cluster's fences: the CORRUPT alarms with which a migration blocks writes. Fails if it has a real
    /// CORRUPT alarm.
    pub async fn fences(&self) -> Result<Vec<Fence>> {
        let alarms = self.client.maintenance().alarm(Default::default()).await;
        let alarms = self.check(alarms)?.alarms;
        let corrupt = alarms
            .iter()
            .filter(|alarm| alarm.alarm() == AlarmType::Corrupt);
        let fences: Option<Vec<Fence>> = corrupt.map(Fence::of).collect();
        fences.ok_or_else(|| {
            let text = format!(
                "{self} has a CORRUPT alarm: its members have different data. Repair it first:  kv doctor"
            );
            Stop::fatal(Failure::error(text).at_endpoint(&self.endpoint))
        })
    }

    pub async fn raise(&self, fence: Fence) -> Result<()> {
        self.alarm(fence.request(AlarmAction::Activate)).await
    }

    pub async fn clear(&self, fence: Fence) -> Result<()> {
        self.alarm(fence.request(AlarmAction::Deactivate)).await
    }

    async fn alarm(&self, request: AlarmRequest) -> Result<()> {
        let response = self.client.maintenance().alarm(request).await;
        self.check(response).map(drop)
    }
}

/// Returns the cheapest range request at `revision`: it counts a single key.
fn probe(revision: i64) -> RangeRequest {
    Keys::one(&[0]).count_at(revision)
}

/// Names the endpoint in the error and in the commands that it suggests, because a migration has two clusters.
fn at_endpoint(endpoint: &str, failure: Failure) -> Failure {
    failure.context(endpoint).at_endpoint(endpoint)
}

fn stop(endpoint: &str, error: &kv_client::Error) -> Stop {
    use Code::*;
    let reason = at_endpoint(endpoint, error.clone().into());
    match error.code() {
        Unavailable | DeadlineExceeded | Cancelled | Aborted | Unknown | Internal => {
            Stop::Retry(reason)
        }
        _ if error.is(ApiError::Compacted) || error.is(ApiError::InvalidAuthToken) => {
            Stop::Retry(reason)
        }
        _ if error.is_too_large() => Stop::fatal(reason.map(|text| {
            text + ". One revision of the source does not fit into a request; restart the copy with a higher --max-request-bytes"
        })),
        _ => Stop::Fatal(reason),
    }
}
