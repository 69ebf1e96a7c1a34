//! Plain HTTP: health, readiness, version and metrics on client and metrics addresses, and requests between members on
//! peer addresses. Responses match those of Go's `net/http` byte for byte.

mod checks;
pub(crate) mod cors;
mod gateway;
mod monitoring;
pub(crate) mod peer;
mod v2;

use std::borrow::Cow;
use std::sync::Arc;

use http::{HeaderName, HeaderValue, Method, Request, Response, StatusCode, Version, header};
use hyper::ext::ReasonPhrase;
use kv_api::error::ApiError;
use kv_api::release::VERSION;
pub(crate) use kv_net::rpc::body::answer;
use kv_net::rpc::head;
use kv_net::{Remote, RequestBody, Service};
use kv_overload::Account;

use self::checks::Root;
use self::gateway::Gateway;
use self::v2::registry;
pub(crate) use self::v2::{MAX_FORM_BYTES, error_response};
use super::body::Body;
use super::grpc::Grpc;
use super::member::Member;
use crate::http::cors::{allow_origin, host_allowed, without_port};

/// The services of one client address. Requests that are not gRPC calls go to plain HTTP.
pub(crate) struct Router {
    pub(crate) grpc: Option<Arc<Grpc>>,
    pub(crate) http: Option<Arc<Http>>,
}

impl Service for Router {
    fn is_probe(&self, request: &Request<RequestBody>) -> bool {
        self.http.is_some() && is_probe(request.uri().path())
    }

    async fn call(&self, request: Request<RequestBody>, remote: Arc<Remote>) -> Response<Body> {
        kv_cmdline::show_headers(&request);
        // Over TLS, browsers also use HTTP/2, so only the content type identifies a gRPC call.
        let grpc = request.version() == Version::HTTP_2
            && (!remote.is_secure || head::is_grpc(request.headers()));
        match (&self.grpc, &self.http) {
            (Some(service), _) if grpc => service.call(request, remote).await,
            // Box the large future of a plain HTTP request, so that it does not enlarge the future of every gRPC call.
            (_, Some(service)) => Box::pin(service.call(request, remote)).await,
            _ => empty(StatusCode::UNSUPPORTED_MEDIA_TYPE),
        }
    }
}

/// The kind of a listener, which determines the paths that it serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Surface {
    Client,
    Metrics,
    Peer,
}

pub(crate) struct Http {
    member: Arc<Member>,
    surface: Surface,
    gateway: Option<Arc<Gateway>>,
}

const TEXT: HeaderValue = HeaderValue::from_static("text/plain; charset=utf-8");
pub(crate) const JSON: HeaderValue = HeaderValue::from_static("application/json");
pub(crate) const EXPOSITION: HeaderValue =
    HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8; escaping=underscores");
const NOSNIFF: HeaderName = HeaderName::from_static("x-content-type-options");

impl Service for Http {
    async fn call(&self, request: Request<RequestBody>, remote: Arc<Remote>) -> Response<Body> {
        let path = request.uri().path();
        if self.surface == Surface::Peer {
            remote.account().flow().note_call();
        } else if self.gateway.is_none() || !path.starts_with("/v3") {
            // A call of the gateway gets its flow later, like a gRPC call.
            let is_check = is_probe(path) && path != "/metrics";
            let method = is_check.then_some(kv_net::rpc::Method::HealthCheck);
            let rules = &self.member.config.priorities;
            let priority = rules.of("", remote.common_name.as_deref(), method, &[]);
            remote.enter("", priority).flow().note_call();
        }

        self.answer(request, remote).await
    }
}

impl Http {
    pub(crate) fn new(member: Arc<Member>, surface: Surface) -> Http {
        Http {
            member,
            surface,
            gateway: None,
        }
    }

    /// Creates the service for client addresses. Its JSON gateway passes calls to `grpc`.
    pub(crate) fn for_clients(member: Arc<Member>, grpc: Arc<Grpc>) -> Http {
        let gateway = Arc::new(Gateway::new(member.clone(), grpc));
        let gateway = member.config.enable_gateway.then_some(gateway);
        Http {
            member,
            surface: Surface::Client,
            gateway,
        }
    }

    pub(crate) async fn answer(
        &self,
        request: Request<RequestBody>,
        remote: Arc<Remote>,
    ) -> Response<Body> {
        let headers = request.headers();
        if request.version() == Version::HTTP_11 && !headers.contains_key(header::HOST) {
            return missing_host();
        }
        if self.surface == Surface::Peer {
            return self.route(request, remote).await;
        }

        let is_client = self.surface == Surface::Client;
        let origin = headers.get(header::ORIGIN).cloned();
        // With TLS, no host check is needed: a DNS rebinding attacker has no certificate for its host name on this
        // server.
        let refusal = match remote.is_secure {
            _ if !is_client => None,
            true => self.name_refusal(request.uri().path(), &remote),
            false => self.host_refusal(&request),
        };
        let has_cors = is_client && refusal.is_none();

        // Health checks and metrics are charged too. They fit into the bytes that each connection always gets.
        let mut response = match remote.account().open_call(0) {
            Err(error) => overloaded(&request, error),
            Ok(call) => {
                let response = match refusal {
                    Some(refusal) => refusal,
                    None if is_client && request.method() == Method::OPTIONS => {
                        Response::new(Body::empty())
                    }
                    None => self.route(request, remote).await,
                };
                response.map(|body| body.charged(call))
            }
        };

        if has_cors {
            allow_origin(
                &self.member.config.cors,
                origin.as_ref(),
                response.headers_mut(),
            );
        }
        response
    }

    /// Rejects a gateway call whose client certificate names a user. The gateway ignores that name, so the call would
    /// otherwise silently run without that user.
    fn name_refusal(&self, path: &str, remote: &Remote) -> Option<Response<Body>> {
        let is_named = remote
            .common_name
            .as_ref()
            .is_some_and(|name| !name.is_empty());
        let is_call =
            self.gateway.is_some() && (path.starts_with("/v3/") || path.starts_with("/v3beta/"));
        if !is_named || !is_call || !self.member.data.is_auth_enabled() {
            return None;
        }

        let text = "CommonName of client sending a request against gateway will be ignored and not used as expected";
        Some(error(StatusCode::BAD_REQUEST, text))
    }

    /// Rejects a host name that is not in `--host-whitelist`, to prevent DNS rebinding attacks.
    fn host_refusal(&self, request: &Request<RequestBody>) -> Option<Response<Body>> {
        let given = request
            .headers()
            .get(header::HOST)
            .and_then(|host| host.to_str().ok())
            .or_else(|| {
                request
                    .uri()
                    .authority()
                    .map(|authority| authority.as_str())
            })
            .unwrap_or_default();
        let host = without_port(given);
        if host_allowed(&self.member.config.host_whitelist, host) {
            return None;
        }

        let text = format!(
            "\netcd received your request, but the Host header was unrecognized.\n\n\
             To fix this, choose one of the following options:\n\
             - Enable TLS, then any HTTPS request will be allowed.\n\
             - Add the hostname you want to use to the whitelist in settings.\n  \
             - e.g. etcd --host-whitelist {host:?}\n\n\
             This requirement has been added to help prevent \"DNS Rebinding\" attacks (CVE-2018-5702).\n"
        );
        Some(error(StatusCode::MISDIRECTED_REQUEST, &text))
    }

    async fn route(&self, request: Request<RequestBody>, remote: Arc<Remote>) -> Response<Body> {
        let path = match request.uri().path().strip_prefix("/v3beta/") {
            Some(rest) => format!("/v3/{rest}"),
            None => request.uri().path().to_string(),
        };
        if let Cow::Owned(clean) = clean_path(&path) {
            return moved(&request, &clean);
        }
        if path == "/v3" && self.gateway.is_some() {
            return moved(&request, "/v3/");
        }

        if self.surface == Surface::Peer {
            return peer::serve(self.member.clone(), request, remote, path).await;
        }
        let gateway = self.gateway.as_ref();
        if let Some(gateway) = gateway.filter(|_| path.starts_with("/v3/")) {
            return gateway::serve(gateway, path, request, remote).await;
        }

        match self.surface {
            Surface::Client if path.starts_with("/v2/") && self.member.config.enable_v2 => {
                let request = v2::read_request(request, &remote).await;
                v2::route(&self.member, request, remote, &path).await
            }
            Surface::Client if self.member.config.serves_discovery && registry::has(&path) => {
                registry::serve(&self.member, request, remote).await
            }
            _ => self.route_client(&request, &path, &remote.account()).await,
        }
    }

    async fn route_client(
        &self,
        request: &Request<RequestBody>,
        path: &str,
        account: &Arc<Account>,
    ) -> Response<Body> {
        let client = self.surface == Surface::Client;
        match path {
            "/version" | "/debug/vars" if client && request.method() != Method::GET => {
                method_not_allowed("GET")
            }
            "/version" if client => version(&self.member),
            "/debug/vars" if client => self.variables(),
            _ => pages(Some(&self.member), request, path, account).await,
        }
    }
}

/// Rejects a call that does not fit into the memory budget.
fn overloaded<B>(request: &Request<B>, error: ApiError) -> Response<Body> {
    if request.uri().path().starts_with("/v2/") {
        v2::unavailable(error)
    } else {
        gateway::refuse(&error.into())
    }
}

/// Returns true for metrics and health checks ([`pages`]). Their handlers never block on the store's lock or a disk.
fn is_probe(path: &str) -> bool {
    matches!(path, "/metrics" | "/health") || Root::of(path).is_some()
}

/// Serves metrics and health checks, on metrics and client addresses. `member` is `None` during startup.
pub(crate) async fn pages(
    member: Option<&Arc<Member>>,
    request: &Request<RequestBody>,
    path: &str,
    account: &Arc<Account>,
) -> Response<Body> {
    // In etcd, `/metrics` accepts any method.
    if path == "/metrics" {
        return monitoring::metrics(member.cloned(), request.headers(), account).await;
    }

    let root = Root::of(path);
    if root.is_none() && path != "/health" {
        return not_found();
    }
    if request.method() != Method::GET {
        return method_not_allowed("GET");
    }

    let query = request.uri().query().unwrap_or_default();
    let member = member.map(|member| &**member);
    match root {
        Some(root) => checks::run(member, root, query).await,
        None => checks::health(member, query).await,
    }
}

fn version(member: &Member) -> Response<Body> {
    let version = member.cluster_version();
    let cluster = version.as_deref().unwrap_or("not_decided");
    let storage = version.as_deref().unwrap_or("unknown");
    let text =
        format!(r#"{{"etcdserver":"{VERSION}","etcdcluster":"{cluster}","storage":"{storage}"}}"#);
    answer(StatusCode::OK, JSON, text)
}

pub(crate) fn empty(status: StatusCode) -> Response<Body> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = status;
    response
}

/// Like Go's `http.Error`: the body is the text and a newline.
pub(crate) fn error(status: StatusCode, text: &str) -> Response<Body> {
    let mut response = answer(status, TEXT, format!("{text}\n"));
    let nosniff = HeaderValue::from_static("nosniff");
    response.headers_mut().insert(NOSNIFF, nosniff);
    response
}

fn not_found() -> Response<Body> {
    error(StatusCode::NOT_FOUND, "404 page not found")
}

fn method_not_allowed(allowed: &'static str) -> Response<Body> {
    let mut response = error(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed");
    let allowed = HeaderValue::from_static(allowed);
    response.headers_mut().insert(header::ALLOW, allowed);
    response
}

/// Like Go's `http.Redirect`, which sends a body only for `GET`.
fn moved<B>(request: &Request<B>, path: &str) -> Response<Body> {
    let location = match request.uri().query() {
        Some(query) => format!("{path}?{query}"),
        None => path.to_string(),
    };

    let kind = HeaderValue::from_static("text/html; charset=utf-8");
    let mut response = match *request.method() {
        Method::GET => {
            let shown = location.replace('&', "&amp;");
            let text = format!("<a href=\"{shown}\">Temporary Redirect</a>.\n\n");
            answer(StatusCode::TEMPORARY_REDIRECT, kind, text)
        }
        Method::HEAD => answer(StatusCode::TEMPORARY_REDIRECT, kind, ""),
        _ => empty(StatusCode::TEMPORARY_REDIRECT),
    };

    if let Ok(location) = HeaderValue::try_from(location) {
        response.headers_mut().insert(header::LOCATION, location);
    }
    response
}

fn missing_host() -> Response<Body> {
    let text = "400 Bad Request: missing required Host header";
    let mut response = answer(StatusCode::BAD_REQUEST, TEXT, text);
    response.extensions_mut().insert(ReasonPhrase::from_static(
        b"Bad Request: missing required Host header",
    ));
    let close = HeaderValue::from_static("close");
    response.headers_mut().insert(header::CONNECTION, close);
    response
}

/// Removes `//`, `.` and `..` from a path, as Go's `ServeMux` does. The result is owned only if it differs.
fn clean_path(path: &str) -> Cow<'_, str> {
    let mut parts = Vec::new();
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." => {
                parts.pop();
            }
            part => parts.push(part),
        }
    }

    let mut clean = format!("/{}", parts.join("/"));
    if path.ends_with('/') && clean != "/" {
        clean.push('/');
    }

    if clean == path || path == "*" {
        Cow::Borrowed(path)
    } else {
        Cow::Owned(clean)
    }
}

/// The values of a query parameter, in order.
fn parameters<'a>(query: &'a str, name: &'a str) -> impl Iterator<Item = &'a str> {
    query.split('&').filter_map(move |pair| {
        let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
        (key == name).then_some(value)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_cleaned_as_go_does() {
        let cases = [
            ("/health", "/health"),
            ("//v3/kv/range", "/v3/kv/range"),
            ("/v3/../health", "/health"),
            ("/v3/kv/./put", "/v3/kv/put"),
            ("/a/", "/a/"),
            ("/", "/"),
            ("/..", "/"),
        ];
        for (path, clean) in cases {
            assert_eq!(clean_path(path), clean, "{path}");
        }
    }

    #[test]
    fn parameters_may_repeat_or_lack_a_value() {
        let query = "exclude=A&verbose&exclude=B";
        assert_eq!(parameters(query, "exclude").collect::<Vec<_>>(), ["A", "B"]);
        assert_eq!(parameters(query, "verbose").count(), 1);
        assert_eq!(parameters("", "verbose").count(), 0);
    }
}
