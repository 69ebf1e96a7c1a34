//! `--proxy on`: forwards HTTP requests to the members of a cluster, without being a member.
//!
//! This is the proxy of etcd 2 to 3.5, for v2 clients. It periodically fetches the members' client URLs. It saves their
//! peer URLs in `proxy/cluster` in its data directory, and on a restart that file takes precedence over the flags.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fs, io};

use bytes::Bytes;
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, header};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use kv_api::error::Detailed;
use kv_interfaces::Fault;
use kv_metrics as metrics;
use kv_net::{Bound, Dialer, Remote, RequestBody, Settings, Target, Url};
use kv_raft::InitialCluster;
use kv_runtime::signals::{ShutdownCause, Signals};
use kv_runtime::threads::Threads;
use kv_runtime::{notify_init, task};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tracing::{info, warn};

use super::body::Body;
use super::call::VIA_GATEWAY;
use super::config::Config;
use super::discovery;
use super::flags::FlagValues;
use super::http::cors::{host_allowed, origin_allowed, without_port};
use super::http::{EXPOSITION, JSON, MAX_FORM_BYTES, answer, empty, error_response};
use super::tls::Tls;

/// Timeout for fetching the member list, and for requests to finish at shutdown. Both are normally almost immediate.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The minimum interval between two refreshes of the member list. It also applies while no client URL is known.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_secs(1);
const FORWARDED: HeaderName = HeaderName::from_static("x-forwarded-for");

/// Hop-by-hop headers, which a proxy must not forward.
const HOP_BY_HOP_HEADERS: &[&str] = &[
    "connection",
    "keep-alive",
    "proxy-authenticate",
    "proxy-authorization",
    "te",
    "trailers",
    "transfer-encoding",
    "upgrade",
];

/// A member's client URL, and the time until which other members are preferred after a failure.
struct Endpoint {
    url: Url,
    failed_until: Option<Instant>,
}

struct Proxy {
    /// The members' client URLs, which each request tries in order. Replaced when a refresh finds other URLs.
    endpoints: Mutex<Vec<Endpoint>>,
    dialer: Dialer,
    flags: FlagValues,
}

/// Returns true if this process should run as a proxy: the flags say so, or the data directory belongs to a proxy.
pub(crate) fn is_wanted(config: &Config) -> Result<bool, Fault> {
    let [proxy, member] = ["proxy", "member"].map(|name| config.data_dir.join(name).is_dir());
    let dir = config.data_dir.display();
    let asked = config.proxy_mode != "off";
    match (proxy, member) {
        (true, true) => Err(Fault::WrongFiles(format!(
            "{dir} has data of both a member and a proxy; use a separate --data-dir for each"
        ))),
        (false, true) if asked => Err(Fault::WrongFiles(format!(
            "{dir} has the data of a member; start the proxy with another --data-dir"
        ))),
        _ => Ok(proxy || asked),
    }
}

/// Runs the proxy until it receives a signal. `members` is `None` unless discovery has already found them.
pub(crate) async fn run(
    config: &Config,
    members: Option<InitialCluster>,
    signals: &mut Signals,
) -> Result<ShutdownCause, Fault> {
    let tls = Tls::new(config).map_err(Fault::Misconfigured)?;

    let file = config.data_dir.join("proxy").join("cluster");
    let mut peers = known_peers(&file)?;
    if peers.is_empty() {
        let members = match members {
            Some(members) => members,
            None => tokio::select! {
                found = discovery::complete(config, false) => {
                    let found = found.map_err(discovery::DiscoveryError::into_fault)?;
                    found.as_ref().unwrap_or(config).initial_cluster.clone()
                }
                ending = signals.next() => return Ok(ending),
            },
        };
        let members = members.members().map_err(Fault::Misconfigured)?;
        peers = members.values().flatten().cloned().collect();
    }

    let mut client_tls = if config.client_tls.is_empty() {
        config.peer_tls.clone()
    } else {
        config.client_tls.clone()
    };
    client_tls.settings = tls.dialer.tls_options().settings.clone();
    let proxy = Arc::new(Proxy {
        endpoints: Mutex::default(),
        dialer: Dialer::new(client_tls),
        flags: config.flags.clone(),
    });

    let bound = Bound::bind_all(&config.listen_client, config.reuse_port);
    let stop = CancellationToken::new();
    let mut listeners = task::Set::default();
    for bound in bound.map_err(Fault::no_resource)? {
        info!(
            address = bound.address,
            "v2 proxy started listening on client requests"
        );
        let settings = Settings {
            tls: tls.client.clone(),
            ..config.listener(true, false)
        };
        let serve = kv_net::serve(bound, proxy.clone(), settings, stop.clone());
        listeners.spawn("client listener", serve);
    }

    let _memory = task::spawn(
        "memory",
        kv_overload::enforce(Threads::current(), |_| 0, || 0),
    );
    notify_init();

    let refresh = refresh(&proxy, &tls.dialer, peers, &file);
    let ending = tokio::select! {
        ending = signals.next() => ending,
        () = refresh => unreachable!("the refresh loop never returns"),
    };

    info!(signal = ending.name(), "received signal; shutting down");
    stop.cancel();
    // Without a timeout, an open watch would block the shutdown forever.
    tokio::time::timeout(TIMEOUT, listeners.join_all())
        .await
        .ok();
    Ok(ending)
}

/// Reads the peer URLs that the previous run saved.
fn known_peers(file: &Path) -> Result<Vec<Url>, Fault> {
    let text = match fs::read(file) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(Fault::io("read", file, error)),
    };

    let damaged = |error| Fault::WrongFiles(format!("{}: {error}", file.display()));
    let value: Value = serde_json::from_slice(&text).map_err(damaged)?;
    Ok(urls(&value["PeerURLs"]))
}

fn save_peers(file: &Path, peers: &[Url]) -> io::Result<()> {
    let peers: Vec<String> = peers.iter().map(Url::to_string).collect();
    fs::create_dir_all(file.parent().unwrap_or(file))?;
    let new = file.with_extension("bak");
    fs::write(&new, json!({ "PeerURLs": peers }).to_string())?;
    fs::rename(&new, file)
}

fn urls(list: &Value) -> Vec<Url> {
    let texts = list
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(Value::as_str);
    texts.filter_map(|text| Url::parse(text).ok()).collect()
}

/// Periodically updates the peer URLs and the client URLs from the cluster.
async fn refresh(proxy: &Proxy, dialer: &Dialer, mut peers: Vec<Url>, file: &Path) {
    loop {
        if let Some((found, endpoints)) = fetch_members(dialer, &peers).await {
            if found != peers || !file.is_file() {
                if let Err(error) = save_peers(file, &found) {
                    warn!(error = %error, "cannot save the list of cluster members");
                }
                peers = found;
            }
            proxy.set_endpoints(endpoints);
        }

        let pause = if proxy.endpoints.lock().is_empty() {
            MIN_REFRESH_INTERVAL
        } else {
            proxy.flags.proxy_refresh_interval.max(MIN_REFRESH_INTERVAL)
        };
        tokio::time::sleep(pause).await;
    }
}

/// Returns the peer URLs and client URLs of all members, from the first peer that responds.
async fn fetch_members(dialer: &Dialer, peers: &[Url]) -> Option<(Vec<Url>, Vec<Url>)> {
    for peer in peers {
        let page = dialer.get(&peer.target(), "/members", TIMEOUT).await;
        let members = page
            .ok()
            .and_then(|page| serde_json::from_slice::<Value>(&page.body).ok());
        let members = members.as_ref().and_then(Value::as_array);

        let all = |name: &str| -> Vec<Url> {
            let members = members.into_iter().flatten();
            let mut all: Vec<Url> = members.flat_map(|member| urls(&member[name])).collect();
            all.sort();
            all
        };
        let found = all("peerURLs");
        if !found.is_empty() {
            return Some((found, all("clientURLs")));
        }
    }
    None
}

impl kv_net::Service for Proxy {
    async fn call(&self, request: Request<RequestBody>, remote: Arc<Remote>) -> Response<Body> {
        if !self.admits(request.headers(), &remote) {
            let text = "httpproxy: the origin or the host is not in --cors or --host-whitelist";
            return error_response(StatusCode::FORBIDDEN, text);
        }

        match request.uri().path() {
            "/metrics" => {
                kv_runtime::resource_usage::measure();
                answer(StatusCode::OK, EXPOSITION, metrics::text())
            }
            "/v2/config/local/proxy" => {
                let endpoints = self.endpoints.lock();
                let urls: Vec<String> = endpoints
                    .iter()
                    .map(|endpoint| endpoint.url.to_string())
                    .collect();
                answer(
                    StatusCode::OK,
                    JSON,
                    json!({ "endpoints": urls }).to_string(),
                )
            }
            _ if self.flags.proxy_mode == "readonly" && request.method() != Method::GET => {
                empty(StatusCode::NOT_IMPLEMENTED)
            }
            _ => self.forward(request, &remote).await,
        }
    }
}

impl Proxy {
    /// Applies `--cors` and `--host-whitelist`.
    fn admits(&self, headers: &HeaderMap, remote: &Remote) -> bool {
        let origin = headers.get(header::ORIGIN);
        let host = headers
            .get(header::HOST)
            .and_then(|host| host.to_str().ok());
        let host = without_port(host.unwrap_or_default());

        let allows_origin = origin.is_none() || origin_allowed(&self.flags.cors, origin);
        let allows_host = remote.is_secure || host_allowed(&self.flags.host_whitelist, host);
        allows_origin && allows_host
    }

    fn set_endpoints(&self, urls: Vec<Url>) {
        let mut endpoints = self.endpoints.lock();
        let known = endpoints.iter().map(|endpoint| &endpoint.url);
        if known.eq(&urls) {
            return;
        }

        let new = urls.into_iter().map(|url| Endpoint {
            url,
            failed_until: None,
        });
        *endpoints = new.collect();
        // Shuffle, so that the proxies do not all use the same member.
        fastrand::shuffle(&mut endpoints);
    }

    /// Returns the endpoints in the order in which to try them. Recently failed endpoints come last. They are not
    /// omitted, because a client can cause failures: a member closes the connection if it rejects a large body.
    fn ordered(&self) -> Vec<Url> {
        let now = Instant::now();
        let endpoints = self.endpoints.lock();
        let mut ordered: Vec<&Endpoint> = endpoints.iter().collect();
        ordered.sort_by_key(|endpoint| endpoint.failed_until.filter(|end| *end > now));
        ordered
            .iter()
            .map(|endpoint| endpoint.url.clone())
            .collect()
    }

    fn mark_failed(&self, url: &Url) {
        let mut endpoints = self.endpoints.lock();
        for endpoint in endpoints.iter_mut().filter(|endpoint| endpoint.url == *url) {
            endpoint.failed_until = Some(Instant::now() + self.flags.proxy_failure_wait);
        }
    }

    async fn forward(&self, request: Request<RequestBody>, remote: &Remote) -> Response<Body> {
        let ordered = self.ordered();
        if ordered.is_empty() {
            let text = "httpproxy: zero endpoints currently available";
            return error_response(StatusCode::SERVICE_UNAVAILABLE, text);
        }

        let (mut head, body) = request.into_parts();
        // Buffer the body, because it may have to be sent to another member.
        let Some(body) = remote.read(body, MAX_FORM_BYTES).await else {
            let text = "httpproxy: failed to read request body";
            return error_response(StatusCode::INTERNAL_SERVER_ERROR, text);
        };

        remove_hop_headers(&mut head.headers);
        add_forwarded_for(&mut head.headers, &remote.address);
        // Mark the request as forwarded. Otherwise members would authenticate it by the proxy's certificate.
        let mark = HeaderValue::from_static("");
        head.headers.insert(VIA_GATEWAY, mark);

        match self.send_to_any(&ordered, &head, &body).await {
            Ok(response) => pass_back(response),
            Err(asked) => {
                let text = format!("httpproxy: unable to get response from {asked} endpoint(s)");
                error_response(StatusCode::BAD_GATEWAY, &text)
            }
        }
    }

    /// Tries the endpoints in order. If none responds, returns how many were tried.
    async fn send_to_any(
        &self,
        ordered: &[Url],
        head: &Parts,
        body: &Bytes,
    ) -> Result<Response<Incoming>, usize> {
        let path = head.uri.path_and_query().map_or("/", |path| path.as_str());
        for (before, url) in ordered.iter().enumerate() {
            let request = Request::builder().method(&head.method).uri(path);
            let request = request.body(Full::new(body.clone()));
            let Ok(mut request) = request else { break };
            *request.headers_mut() = head.headers.clone();

            let mut may_have_arrived = false;
            let target = url.target();
            match self.send(&target, request, &mut may_have_arrived).await {
                Ok(response) => return Ok(response),
                Err(error) => {
                    warn!(endpoint = %url, error = %error, "failed to direct a request to an endpoint");
                    self.mark_failed(url);
                }
            }

            // The member may have applied the write, so a retry could apply it twice.
            if may_have_arrived && !head.method.is_safe() {
                return Err(before + 1);
            }
        }
        Err(ordered.len())
    }

    /// Sends the request. Sets `may_have_arrived` as soon as the member may have received it.
    async fn send(
        &self,
        to: &Target,
        request: Request<Full<Bytes>>,
        may_have_arrived: &mut bool,
    ) -> io::Result<Response<Incoming>> {
        let connect = self.dialer.connect(to, false);
        let stream = match self.flags.proxy_dial_timeout {
            Duration::ZERO => connect.await?,
            timeout => tokio::time::timeout(timeout, connect).await??,
        };

        *may_have_arrived = true;
        let answer = Dialer::send_on(stream, request);
        if self.flags.proxy_read_timeout.is_zero() {
            answer.await
        } else {
            tokio::time::timeout(self.flags.proxy_read_timeout, answer).await?
        }
    }
}

fn remove_hop_headers(headers: &mut HeaderMap) {
    for name in HOP_BY_HOP_HEADERS {
        headers.remove(*name);
    }
    // Remove the content length too: the outgoing connection sets it from the body.
    headers.remove(header::CONTENT_LENGTH);
}

fn add_forwarded_for(headers: &mut HeaderMap, address: &str) {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    let before = headers.get(FORWARDED).and_then(|value| value.to_str().ok());
    let all = before.map_or_else(|| host.to_string(), |before| format!("{before}, {host}"));
    if let Ok(all) = HeaderValue::try_from(all) {
        headers.insert(FORWARDED, all);
    }
}

fn pass_back(response: Response<Incoming>) -> Response<Body> {
    let (mut head, body) = response.into_parts();
    remove_hop_headers(&mut head.headers);
    let body = body.map_err(|error| {
        let reason = error.to_string();
        Status::from(Detailed::ForwardedBodyFailed { reason })
    });
    Response::from_parts(head, Body::forwarded(body))
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    /// Starts a fake member that closes each connection as soon as a request arrives.
    async fn lost() -> Url {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address");
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                stream.readable().await.ok();
            }
        });
        Url::parse(&format!("http://{address}")).expect("an address")
    }

    fn proxy() -> Proxy {
        Proxy {
            endpoints: Mutex::default(),
            dialer: Dialer::default(),
            flags: FlagValues {
                proxy_failure_wait: TIMEOUT,
                proxy_refresh_interval: TIMEOUT,
                proxy_dial_timeout: TIMEOUT,
                proxy_read_timeout: TIMEOUT,
                ..FlagValues::default()
            },
        }
    }

    #[test]
    fn failed_endpoints_are_tried_last() {
        let proxy = proxy();
        proxy.set_endpoints(urls(&json!(["http://127.0.0.1:1", "http://127.0.0.1:2"])));
        let mut order = proxy.ordered();
        proxy.mark_failed(&order[0]);
        order.reverse();
        assert_eq!(proxy.ordered(), order);
    }

    #[tokio::test]
    async fn write_with_unknown_outcome_is_not_retried() {
        let proxy = proxy();
        let unreachable_url = Url::parse("http://127.0.0.1:1").expect("an address");
        let lost = lost().await;
        let ordered = [unreachable_url, lost.clone(), lost];
        for (method, asked) in [(Method::GET, 3), (Method::HEAD, 3), (Method::POST, 2)] {
            let (mut head, ()) = Request::new(()).into_parts();
            head.method = method;
            let answer = proxy.send_to_any(&ordered, &head, &Bytes::new()).await;
            assert_eq!(answer.err(), Some(asked));
        }
    }

    #[test]
    fn forwarding_adds_the_client_address_and_removes_hop_headers() {
        let mut headers = HeaderMap::new();
        for (name, value) in [
            ("te", "x"),
            ("accept", "y"),
            ("x-forwarded-for", "10.0.0.1"),
        ] {
            headers.insert(
                HeaderName::from_static(name),
                HeaderValue::from_static(value),
            );
        }
        remove_hop_headers(&mut headers);
        add_forwarded_for(&mut headers, "127.0.0.1:5000");
        assert_eq!(headers.len(), 2);
        assert_eq!(headers[FORWARDED], "10.0.0.1, 127.0.0.1");
    }

    #[test]
    fn peer_urls_survive_a_restart() {
        let temporary = tempfile::tempdir().expect("a directory");
        let dir = temporary.path();
        let file = dir.join("proxy").join("cluster");
        assert!(known_peers(&file).expect("none yet").is_empty());
        let peers = urls(&json!([
            "http://127.0.0.1:1",
            "nonsense",
            "http://127.0.0.1:2"
        ]));
        save_peers(&file, &peers).expect("written");
        let text = fs::read_to_string(&file).expect("there");
        assert_eq!(
            text,
            r#"{"PeerURLs":["http://127.0.0.1:1","http://127.0.0.1:2"]}"#
        );
        assert_eq!(known_peers(&file).expect("a saved list"), peers);
    }
}
