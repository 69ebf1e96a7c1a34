//! Discovers the members of a new cluster when `--initial-cluster` does not list them.
//!
//! | | |
//! |---|---|
//! | [`serve`] | `kv discovery serve`: the service behind discovery URLs |
//! | [`srv`] | discovery through DNS SRV records |
//! | [`v3`] | discovery through another etcd cluster, using the v3 API |
//! | [`v2`] | discovery through a discovery URL, using the v2 API |

pub mod serve;
mod srv;
mod v2;
mod v3;

use std::time::Duration;

use kv_interfaces::{Fault, Reason};
use kv_net::Url;
use kv_raft::InitialCluster;
use kv_state::cluster;
use tracing::{info, warn};

use super::config::Config;
use super::config::source::{Directory, DiscoveryMethod};

/// The longest pause between two attempts to reach the discovery service. The pause grows exponentially up to this
/// limit.
const MAX_BACKOFF: Duration = Duration::from_secs(256);

/// Why discovery failed permanently.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum DiscoveryError {
    /// Discovery found that the cluster already has all its members, without this one. Holds those members in the
    /// format of `--initial-cluster`.
    #[error("discovery: cluster is full")]
    Full(String),
    #[error("{}", .0.text)]
    Other(Reason),
}

kv_interfaces::conversions! {
    DiscoveryError:
    |reason: Reason| DiscoveryError::Other(reason),
    |text: String| DiscoveryError::Other(text.into()),
}

impl DiscoveryError {
    pub(crate) fn into_fault(self) -> Fault {
        match self {
            DiscoveryError::Other(reason) => Fault::CannotJoin(reason),
            full => Fault::CannotJoin(full.to_string().into()),
        }
    }
}

/// Why one discovery attempt failed.
#[derive(Debug)]
enum AttemptError {
    /// Discovery has failed permanently, so the attempt is not retried.
    Final(DiscoveryError),
    /// The discovery service is unavailable, so the attempt is retried.
    Transient(String),
}

impl AttemptError {
    fn permanent(reason: impl Into<Reason>) -> AttemptError {
        AttemptError::Final(DiscoveryError::Other(reason.into()))
    }
}

/// The entry that this member registers at a discovery service.
struct OwnEntry {
    id: u64,
    /// The member's name and peer URLs, as `name=url,…`.
    text: String,
}

impl OwnEntry {
    fn new(config: &Config, token: &str) -> OwnEntry {
        let urls: Vec<String> = config.advertise_peer.iter().map(Url::to_string).collect();
        OwnEntry {
            id: cluster::member_id(&urls, token),
            text: config.own_entries(&config.name),
        }
    }

    /// The key of the entry: the member ID in hexadecimal.
    fn key(&self) -> String {
        format!("{:x}", self.id)
    }
}

/// Returns the configuration with the discovered `--initial-cluster`, or `None` if discovery is not configured.
/// Registers this process only if `is_member` is true, which it is not for the v2 proxy.
pub(crate) async fn complete(
    config: &Config,
    is_member: bool,
) -> Result<Option<Config>, DiscoveryError> {
    let Some(source) = &config.discovery else {
        return Ok(None);
    };

    let mut found = config.clone();
    let cluster = match source {
        DiscoveryMethod::Domain => srv::find(config, is_member).await?,
        DiscoveryMethod::Service => {
            found.flags.token.clone_from(&config.discovery_token);
            let own = is_member.then(|| OwnEntry::new(config, &found.token));
            let registry = v3::Registry::open(config).await?;
            with_retries(|| registry.join(own.as_ref())).await?
        }
        DiscoveryMethod::Directory => {
            let directory = Directory::parse(&config.discovery_url, &config.discovery_proxy)?;
            found.flags.token.clone_from(&config.discovery_url);
            let own = is_member.then(|| OwnEntry::new(config, &found.token));
            let registry = v2::Registry::new(directory);
            with_retries(|| registry.join(own.as_ref())).await?
        }
    };

    found.initial_cluster = InitialCluster::parse(&cluster);
    if is_member {
        info!(cluster, "discovery found all members of the new cluster");
    }
    Ok(Some(found))
}

/// Retries transient failures with exponential backoff.
async fn with_retries(
    join: impl AsyncFn() -> Result<String, AttemptError>,
) -> Result<String, DiscoveryError> {
    let mut pause = Duration::from_secs(2);
    loop {
        match join().await {
            Ok(found) => return Ok(found),
            Err(AttemptError::Final(refusal)) => return Err(refusal),
            Err(AttemptError::Transient(reason)) => {
                warn!(error = reason, "retry-after" = ?pause, "cannot reach the discovery service; retrying");
                tokio::time::sleep(pause).await;
                pause = (pause * 2).min(MAX_BACKOFF);
            }
        }
    }
}

/// Returns this member's entry, `own`, if it is not registered yet. Fails if the cluster is already full.
fn unregistered<'a>(
    members: &[(String, String)],
    size: usize,
    own: Option<&'a OwnEntry>,
) -> Result<Option<&'a OwnEntry>, AttemptError> {
    let own = own.filter(|own| members.iter().all(|(name, _)| *name != own.key()));
    if own.is_some() {
        cluster_of(members, size, own)?;
    }
    Ok(own)
}

/// Returns the first `size` registered members, or `None` if there are fewer. `members` is in registration order. Fails
/// if this member's entry `own` is given and is not among them.
fn cluster_of(
    members: &[(String, String)],
    size: usize,
    own: Option<&OwnEntry>,
) -> Result<Option<String>, AttemptError> {
    if members.len() < size {
        let found = members.len();
        let needed = size - members.len();
        info!(
            "found-peers" = found,
            "needed-peers" = needed,
            "waiting for other members to register with the discovery service"
        );
        return Ok(None);
    }

    let members = &members[..size];
    let texts: Vec<&str> = members.iter().map(|(_, text)| text.as_str()).collect();
    let cluster = texts.join(",");
    let id = own.map(OwnEntry::key);
    let is_left_out = id.is_some_and(|id| members.iter().all(|(name, _)| *name != id));
    if is_left_out {
        return Err(AttemptError::Final(DiscoveryError::Full(cluster)));
    }

    let names = Url::parse_members(&cluster);
    let names = names.map_err(|reason| AttemptError::permanent(reason.context("discovery")))?;
    if names.len() == size {
        Ok(Some(cluster))
    } else {
        Err(AttemptError::permanent("discovery: found duplicate name"))
    }
}

/// Parses the cluster size that the operator has stored in the registry.
fn read_size(text: &str) -> Result<usize, AttemptError> {
    let size = text.trim().parse::<usize>().ok().filter(|size| *size > 0);
    size.ok_or_else(|| AttemptError::permanent("discovery: size key is bad"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_registered_members_form_the_cluster() {
        let members = ["a", "b", "c"].map(|id| (id.to_string(), format!("{id}=http://{id}:1")));
        let own = |id| OwnEntry {
            id,
            text: String::new(),
        };
        let two = "a=http://a:1,b=http://b:1";
        let three = format!("{two},c=http://c:1");
        let full = |cluster: &str| Err(DiscoveryError::Full(cluster.into()));
        let cases = [
            (3, Some(0xb), Ok(Some(&three[..]))),
            (2, Some(0xb), Ok(Some(two))),
            (2, Some(0xc), full(two)),
            (2, None, Ok(Some(two))),
            (3, Some(0xd), full(&three)),
            (4, Some(0xa), Ok(None)),
        ];
        let refusal = |failure| match failure {
            AttemptError::Final(refusal) => refusal,
            AttemptError::Transient(reason) => panic!("{reason}"),
        };
        for (size, id, expected) in cases {
            let found = cluster_of(&members, size, id.map(own).as_ref()).map_err(refusal);
            let expected = expected.map(|cluster| cluster.map(str::to_string));
            assert_eq!(found, expected, "{size} {id:x?}");
        }
        let twice = ["a", "b"].map(|id| (id.to_string(), format!("x=http://{id}:1")));
        let found = cluster_of(&twice, 2, None).map_err(refusal);
        assert_eq!(
            found,
            Err(DiscoveryError::Other(
                "discovery: found duplicate name".into()
            ))
        );
        for (text, size) in [("3", Some(3)), ("0", None), ("x", None), ("", None)] {
            assert_eq!(read_size(text).ok(), size, "{text}");
        }
    }
}
