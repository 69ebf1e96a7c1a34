//! Resolves host names for connections, and remembers the results.
//!
//! A lookup waits 5 s for each name server that does not respond, which is longer than members wait for a connection. So
//! a lookup continues if its caller gives up, and later callers use its result while their own lookup is slow. They also
//! use it while the name server fails.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use dns_lookup::{AddrInfoHints, LookupErrorKind, SockType};
use kv_interfaces::os_text;
use kv_runtime::blocking::blocking;
use kv_runtime::task::detach;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::url::split_host_port;

/// After this time, a caller uses the addresses from an earlier lookup.
const SLOW_LOOKUP: Duration = Duration::from_millis(200);

type Found = Result<Vec<SocketAddr>, LookupFailure>;

/// Why a host has no address.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum LookupFailure {
    /// No name server has answered, which does not prove that the host is unknown.
    #[error("Temporary failure in name resolution")]
    Temporary,
    #[error("no such host")]
    UnknownHost,
    /// A failure of this machine, such as a lack of file descriptors.
    #[error("{0}")]
    System(String),
}

/// The failed lookup of a host name, with the text of Go.
#[derive(Debug, thiserror::Error)]
#[error("lookup {0}: {1}")]
pub(crate) struct LookupError(pub(crate) String, pub(crate) LookupFailure);

#[derive(Default)]
struct Host {
    /// The addresses from the last successful lookup.
    known: Option<Vec<SocketAddr>>,
    /// The result of the newest lookup. The channel is closed once that has ended.
    lookup: Option<watch::Receiver<Option<Found>>>,
}

static HOSTS: Mutex<BTreeMap<String, Host>> = Mutex::new(BTreeMap::new());

/// Returns the addresses of `host:port`.
pub(crate) async fn resolve(host: &str) -> io::Result<Vec<SocketAddr>> {
    if let Ok(address) = host.parse() {
        return Ok(vec![address]);
    }

    let invalid = |text| io::Error::new(io::ErrorKind::InvalidInput, text);
    let (name, port) = split_host_port(host).ok_or_else(|| invalid("invalid socket address"))?;
    let port = port.parse().map_err(|_| invalid("invalid port value"))?;
    let name = name.to_string();
    resolve_with(host, move || look_up(&name, port)).await
}

/// Asks the system's resolver. Blocks.
fn look_up(name: &str, port: u16) -> Found {
    let hints = AddrInfoHints {
        socktype: SockType::Stream.into(),
        ..AddrInfoHints::default()
    };
    let found = dns_lookup::getaddrinfo(Some(name), None, Some(hints));
    let found = found.map_err(|error| match error.kind() {
        LookupErrorKind::Again => LookupFailure::Temporary,
        LookupErrorKind::System => LookupFailure::System(os_text(&error.into())),
        _ => LookupFailure::UnknownHost,
    })?;

    let mut addresses = Vec::from_iter(found.flatten().map(|entry| entry.sockaddr));
    for address in &mut addresses {
        address.set_port(port);
    }
    Ok(addresses)
}

async fn resolve_with(
    host: &str,
    look_up: impl FnOnce() -> Found + Send + 'static,
) -> io::Result<Vec<SocketAddr>> {
    let (known, mut lookup) = {
        let mut hosts = HOSTS.lock();
        let entry = hosts.entry(host.to_string()).or_default();
        entry.lookup.take_if(|lookup| lookup.has_changed().is_err());
        let lookup = entry
            .lookup
            .get_or_insert_with(|| start(host.to_string(), look_up));
        (entry.known.clone(), lookup.clone())
    };

    let found = tokio::select! {
        biased;
        found = lookup.wait_for(Option::is_some) => found.ok().and_then(|addresses| addresses.clone()),
        () = tokio::time::sleep(SLOW_LOOKUP), if known.is_some() => known.map(Ok),
    };
    let found = found.ok_or(io::ErrorKind::Interrupted)?;
    let name = split_host_port(host).map_or(host, |(name, _)| name);
    found.map_err(|failure| io::Error::other(LookupError(name.into(), failure)))
}

fn start(
    host: String,
    look_up: impl FnOnce() -> Found + Send + 'static,
) -> watch::Receiver<Option<Found>> {
    let (result, lookup) = watch::channel(None);
    detach(
        "host lookup",
        blocking(move || {
            let start = Instant::now();
            let mut found = look_up();

            if let Some(entry) = HOSTS.lock().get_mut(&host) {
                // After a slow failure, most likely no name server responds. A name that no longer exists is forgotten,
                // because its address may be given to another server.
                let is_slow = start.elapsed() > SLOW_LOOKUP;
                if let Err(error) = &found
                    && (is_slow || matches!(error, LookupFailure::Temporary))
                    && let Some(known) = entry.known.take()
                {
                    found = Ok(known);
                }
                entry.known = found.clone().ok();
                entry.lookup = None;
            }
            result.send_replace(Some(found));
        }),
    );
    lookup
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use futures_util::FutureExt;
    use kv_runtime::testing::wait::until;

    use super::*;

    #[tokio::test]
    async fn last_address_is_used_while_the_name_server_fails() {
        const HOST: &str = "failing.test:1";
        let address = SocketAddr::from(([10, 0, 0, 1], 1));
        let failure = || Err(LookupFailure::Temporary);

        resolve_with(HOST, failure)
            .await
            .expect_err("no address is known");
        resolve_with(HOST, move || Ok(vec![address]))
            .await
            .expect("an address");
        for _ in 0..2 {
            assert_eq!(
                resolve_with(HOST, failure).await.expect("the last address"),
                [address]
            );
        }
    }

    #[tokio::test]
    async fn result_of_an_abandoned_lookup_replaces_a_slow_one() {
        const HOST: &str = "slow.test:1";
        let [old, new] = [1, 2].map(|octet| vec![SocketAddr::from(([10, 0, 0, octet], 1))]);
        let held = || {
            let (answer, answered) = mpsc::channel();
            (
                answer,
                resolve_with(HOST, move || {
                    answered.recv().or(Err(LookupFailure::UnknownHost))
                }),
            )
        };
        let knows = |addresses| HOSTS.lock()[HOST].known.as_ref() == Some(addresses);
        let (answer, abandoned) = held();
        assert!(abandoned.now_or_never().is_none());
        answer.send(old.clone()).expect("the lookup continues");
        until("the lookup ends", || knows(&old)).await;
        let (answer, slow) = held();
        assert_eq!(slow.await.expect("the earlier result"), old);
        answer.send(new.clone()).expect("the lookup continues");
        until("the lookup ends", || knows(&new)).await;
    }
}
