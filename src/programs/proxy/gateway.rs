//! `kv proxy gateway`: forwards TCP connections byte for byte.
//!
//! New connections go to the active endpoints round-robin, or by the priority and weight of their SRV records. An
//! endpoint that has failed is tried last, until it accepts a connection again. If no endpoint is reachable, the
//! client's connection is closed.

use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use kv_interfaces::{Reason, os_text};
use kv_net::dns;
use kv_net::dns::SrvRecord;
use kv_runtime::telemetry::raw;
use kv_runtime::{notify_init, task};
use kv_text::go;
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tracing::{info, warn};

use super::command::Gateway;
use super::discovery;

/// How long the gateway waits before it tries a failed endpoint again, if `--retry-delay` is zero.
const DEFAULT_RETRY: Duration = Duration::from_secs(300);

const DIAL_TIMEOUT: Duration = Duration::from_secs(5);

/// Pause after a failed `accept`. The usual cause is the open file limit, so an immediate retry would only waste CPU.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

struct Endpoint {
    /// The unresolved `host:port`, because the host's IP address can change.
    address: String,
    is_active: AtomicBool,
}

impl Endpoint {
    fn is_active(&self) -> bool {
        self.is_active.load(Ordering::Relaxed)
    }
}

struct Endpoints {
    all: Vec<Endpoint>,
    /// The SRV records of the endpoints. Empty without DNS discovery.
    records: Vec<SrvRecord>,
    next: AtomicUsize,
    retry: Duration,
}

/// Runs until the process ends. Returns only if the gateway cannot start.
pub(crate) async fn run(gateway: Gateway, records: Vec<SrvRecord>) -> Result<(), Reason> {
    let endpoints = check(&gateway)?;
    let listen = &gateway.listen_addr;
    let listener = TcpListener::bind(listen).await;
    let listener = listener
        .map_err(|error| Reason::os(&error).context(format!("listen tcp {listen}: bind")))?;

    info!(endpoints = ?raw(endpoints.clone()), "ready to proxy client requests");
    super::start::greet(listen, &endpoints);
    notify_init();

    let endpoints = Arc::new(Endpoints::new(endpoints, records, gateway.retry_delay));
    let _retry = task::spawn("retry endpoints", endpoints.clone().retry_inactive());
    loop {
        match listener.accept().await {
            Ok((client, _)) => {
                let endpoints = endpoints.clone();
                // The forwarding task ends when the client's connection closes.
                let serve = async move { endpoints.serve(client).await };
                task::detach("gateway connection", serve);
            }
            Err(error) => {
                warn!(error = %os_text(&error), "failed to accept a connection");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

/// Returns the endpoints without their schemes. Fails if one does not resolve, or resolves to the gateway itself.
fn check(gateway: &Gateway) -> Result<Vec<String>, String> {
    let listen = &gateway.listen_addr;
    if !listen.contains(':') {
        return Err(format!("failed to validate listen address: {listen}"));
    }
    let own = resolve(listen).map_err(|error| format!("failed to resolve listen host: {error}"))?;

    let mut endpoints = Vec::new();
    for given in &gateway.endpoints {
        let bare = given
            .strip_prefix("http://")
            .or(given.strip_prefix("https://"));
        let bare = bare.unwrap_or(given);
        let is_malformed = bare.is_empty() || bare.contains('/') || !bare.contains(':');
        if is_malformed {
            return Err(format!("error parsing endpoint {}", go::quote_text(given)));
        }

        let addresses =
            resolve(bare).map_err(|error| format!("failed to resolve endpoint host: {error}"))?;
        if addresses.iter().any(|address| own.contains(address)) {
            return Err(format!(
                "SRV or endpoint ({bare}) should not resolve to the gateway listen addr ({listen})"
            ));
        }
        endpoints.push(bare.to_string());
    }

    if endpoints.is_empty() {
        Err("no endpoints found".into())
    } else {
        Ok(endpoints)
    }
}

fn resolve(address: &str) -> io::Result<Vec<SocketAddr>> {
    Ok(address.to_socket_addrs()?.collect())
}

impl Endpoints {
    fn new(addresses: Vec<String>, records: Vec<SrvRecord>, retry: Duration) -> Endpoints {
        let endpoint = |address| Endpoint {
            address,
            is_active: AtomicBool::new(true),
        };
        Endpoints {
            all: addresses.into_iter().map(endpoint).collect(),
            records,
            next: AtomicUsize::new(0),
            retry: if retry.is_zero() {
                DEFAULT_RETRY
            } else {
                retry
            },
        }
    }

    async fn serve(&self, mut client: TcpStream) {
        let Some(mut server) = self.dial().await else {
            return warn!("no endpoint can be reached; closing the client's connection");
        };

        let _ = (client.set_nodelay(true), server.set_nodelay(true));
        // Ignore I/O errors: the connections to the client and to the endpoint are both closed, so each side notices
        // the failure.
        let _ = copy_bidirectional(&mut client, &mut server).await;
    }

    /// Returns the endpoints in the order to try for the next client.
    fn order(&self) -> Vec<&Endpoint> {
        if self.records.is_empty() {
            let first = self.next.fetch_add(1, Ordering::Relaxed) % self.all.len();
            let (before, after) = self.all.split_at(first);
            return after.iter().chain(before).collect();
        }

        let mut records = self.records.clone();
        dns::arrange(&mut records);
        let addresses = records.iter().map(discovery::address);
        let named = |address: String| self.all.iter().find(|endpoint| endpoint.address == address);
        addresses.filter_map(named).collect()
    }

    /// Connects to the first reachable endpoint. The inactive ones are tried too: after a rolling restart, all are inactive.
    async fn dial(&self) -> Option<TcpStream> {
        let mut endpoints = self.order();
        endpoints.sort_by_key(|endpoint| !endpoint.is_active());
        for endpoint in endpoints {
            if let Some(stream) = self.connect(endpoint).await {
                return Some(stream);
            }
        }
        None
    }

    /// Periodically dials the inactive endpoints, and reactivates those that are reachable.
    async fn retry_inactive(self: Arc<Endpoints>) {
        loop {
            tokio::time::sleep(self.retry).await;
            for endpoint in self.all.iter().filter(|endpoint| !endpoint.is_active()) {
                self.connect(endpoint).await;
            }
        }
    }

    /// Dials an endpoint, and logs if that changes its state.
    async fn connect(&self, endpoint: &Endpoint) -> Option<TcpStream> {
        let address = &endpoint.address;
        let connected = tokio::time::timeout(DIAL_TIMEOUT, TcpStream::connect(address)).await;
        let connected = connected.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));

        let was_active = endpoint
            .is_active
            .swap(connected.is_ok(), Ordering::Relaxed);
        match &connected {
            Ok(_) if !was_active => warn!(address, "activated"),
            Err(error) if was_active => {
                warn!(address, interval = ?self.retry, error = %os_text(error), "deactivated endpoint");
            }
            _ => {}
        }
        connected.ok()
    }
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::super::command::{Program, read_etcd};
    use super::*;

    async fn listener() -> (TcpListener, String) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("bound").to_string();
        (listener, address)
    }

    #[test]
    fn invalid_flags_are_rejected_with_the_messages_of_etcd() {
        let cases = [
            ("--listen-addr=x", "failed to validate listen address: x"),
            ("--endpoints=", "no endpoints found"),
            ("--endpoints=bad", r#"error parsing endpoint "bad""#),
        ];
        for (flag, refusal) in cases {
            let words = ["etcd", "gateway", "start", flag].map(OsString::from);
            let Ok(Program::Gateway(gateway)) = read_etcd(&words) else {
                panic!("no gateway: {flag}");
            };
            assert_eq!(check(&gateway), Err(refusal.into()), "{flag}");
        }
    }

    #[tokio::test]
    async fn unreachable_endpoint_is_skipped_and_deactivated() {
        let (gone, dead) = listener().await;
        drop(gone);
        let (server, alive) = listener().await;
        let (front, address) = listener().await;
        let endpoints = Endpoints::new(vec![dead, alive], Vec::new(), Duration::from_secs(60));
        let mut client = TcpStream::connect(address).await.expect("the gateway");
        let (accepted, _) = front.accept().await.expect("the client");
        let passing = endpoints.serve(accepted);
        let talking = async {
            let (mut server, _) = server.accept().await.expect("the gateway");
            client.write_all(b"question").await.expect("open");
            client.shutdown().await.expect("open");
            let mut received = Vec::new();
            server.read_to_end(&mut received).await.expect("open");
            server.write_all(b"answer").await.expect("open");
            drop(server);
            let mut answer = Vec::new();
            client.read_to_end(&mut answer).await.expect("open");
            (received, answer)
        };
        let ((), (received, answer)) = tokio::join!(passing, talking);
        assert_eq!(
            (&received[..], &answer[..]),
            (&b"question"[..], &b"answer"[..])
        );
        assert!(!endpoints.all[0].is_active.load(Ordering::Relaxed));
    }
}
