//! The web console: an embedded page, and the JSON API that it calls.
//!
//! `kv console` and a member's `--console` both use [`Console`]. They differ only in their [`Backend`], which decides
//! which hosts and users are accepted. The API is built on the gRPC client, so it works with etcd, and the cluster checks
//! all permissions.
//!
//! Each call is `POST /console/api/NAME` with a JSON object. The API is private to the page, and may change with it.
//! The server keeps no state between calls, except for the charts and the progress of undos. A call that reads many keys
//! stops after [`WORK_TIME`], and returns a cursor.

mod access;
mod call;
mod charts;
mod error;
mod history;
mod keys;
mod members;
mod values;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::HeaderMap;
use http::HeaderValue;
use http::Method;
use http::Request;
use http::Response;
use http::StatusCode;
use http::header;
use http_body_util::BodyExt;
use tokio_util::task::LocalPoolHandle;

use self::call::Call;
use self::call::Params;
pub use self::charts::Charts;
pub use self::charts::SAMPLE_INTERVAL;
pub use self::error::Code;
pub use self::error::Error;
use self::history::UndoProgress;
use kv_client::Client;
use kv_client::Config;
use kv_net::Permits;
use kv_net::Remote;
use kv_net::RequestBody;
use kv_net::memory::Charge;
use kv_net::memory::Kind;
use kv_runtime::task;
use kv_runtime::task::Task;

pub type Result<T> = std::result::Result<T, Error>;

pub const PATH: &str = "/console/";

/// The name and the content of each file in `page/`. The build script lists them.
const FILES: &[(&str, &[u8])] = include!(concat!(env!("OUT_DIR"), "/page.rs"));

const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
    connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// A call that pages through keys or revisions starts no further read after this time.
const WORK_TIME: Duration = Duration::from_secs(1);

/// Maximum number of concurrent API calls, half of them for one address. Logins and long polls are slow, so each of
/// these two kinds has a separate limit of the same size.
const MAX_CALLS: usize = 32;

/// Maximum size of a request body. It fits a value of 1.5 MiB, which is etcd's limit, in base64 or with JSON escapes.
const MAX_BODY_BYTES: usize = 4 << 20;
const BODY_TIMEOUT: Duration = Duration::from_secs(30);

/// Memory that is reserved for each call, for its small messages and its response.
const CALL_BYTES: usize = 1 << 20;

/// What differs between `kv console` and the console of a member.
pub trait Backend: Send + Sync + 'static {
    /// Returns true if the console runs inside a member. Users then log in on the web page.
    fn is_member(&self) -> bool;

    /// Returns true if an attacker cannot point this host name at the console (DNS rebinding).
    fn allows_host(&self, host: &str, remote: &Remote) -> bool;

    /// Checks the token of a call before its body is read. Returns the client or configuration with which this user
    /// reaches the cluster.
    fn admit(&self, token: Option<&str>, remote: &Arc<Remote>) -> Result<Access>;
}

/// How one call reaches the cluster.
pub struct Access {
    pub config: Config,
    /// A client that all calls share. Without it, the call connects with `config`.
    pub client: Option<Client>,
}

pub struct Console {
    backend: Box<dyn Backend>,
    is_writable: bool,
    pub charts: Arc<Charts>,
    undo_progress: Arc<UndoProgress>,
    calls: Permits,
    waiting_calls: Permits,
    logins: Permits,
    /// The thread that runs all calls, so that they use at most one CPU and never delay a member's other threads.
    thread: LocalPoolHandle,
}

impl Console {
    pub fn new(backend: impl Backend, is_writable: bool) -> Console {
        Console {
            backend: Box::new(backend),
            is_writable,
            charts: Arc::default(),
            undo_progress: Arc::default(),
            calls: Permits::new(MAX_CALLS),
            waiting_calls: Permits::new(MAX_CALLS),
            logins: Permits::new(MAX_CALLS),
            thread: LocalPoolHandle::new(1),
        }
    }

    /// Runs a background task on the console's thread, until the console or the returned handle is dropped.
    pub fn spawn(
        &self,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) -> Task {
        task::spawn_in_pool(name, &self.thread, || task)
    }

    /// Returns true if [`Console::answer`] serves this path.
    pub fn has(path: &str) -> bool {
        path.starts_with(PATH) || path == "/console"
    }

    /// Serves one HTTP request to the console. The response is charged to the client's memory account until it is sent.
    pub async fn answer(
        &self,
        request: Request<RequestBody>,
        remote: Arc<Remote>,
    ) -> Response<Bytes> {
        remote.memory.caught_up().await;
        let answered = self.route(request, remote).await;
        let mut response = answered.unwrap_or_else(|error| {
            respond(
                error.code.status(),
                "application/json",
                error.to_json().to_string(),
            )
        });
        for (name, value) in [
            ("content-security-policy", CONTENT_SECURITY_POLICY),
            ("x-content-type-options", "nosniff"),
            ("referrer-policy", "same-origin"),
            ("cross-origin-resource-policy", "same-origin"),
            ("cross-origin-opener-policy", "same-origin"),
            ("cache-control", "no-store"),
        ] {
            response
                .headers_mut()
                .insert(name, HeaderValue::from_static(value));
        }
        response
    }

    async fn route(
        &self,
        request: Request<RequestBody>,
        remote: Arc<Remote>,
    ) -> Result<Response<Bytes>> {
        let (head, body) = request.into_parts();
        // In HTTP/2, the host is in the URI instead of the `Host` header.
        let authority = head.uri.authority().map(|it| it.as_str());
        let authority = authority
            .or(text(&head.headers, "host"))
            .unwrap_or_default();
        let parsed = authority.parse::<http::uri::Authority>();
        let host = parsed
            .as_ref()
            .map_or("", |it| it.host().trim_matches(['[', ']']));
        if !self.backend.allows_host(host, &remote) {
            let message = format!(
                "the console does not accept the host name {host:?}, to prevent DNS rebinding; use its IP address"
            );
            return Err(Error::new(Code::Denied, message));
        }
        let Some(path) = head.uri.path().strip_prefix(PATH) else {
            let mut response = respond(StatusCode::TEMPORARY_REDIRECT, "text/plain", "");
            response
                .headers_mut()
                .insert(header::LOCATION, HeaderValue::from_static(PATH));
            return Ok(response);
        };
        match (head.method, path.strip_prefix("api/")) {
            (Method::GET | Method::HEAD, None) => file(path),
            (Method::POST, Some(name)) => {
                check_origin(&head.headers, authority)?;
                let token =
                    text(&head.headers, "authorization").and_then(|it| it.strip_prefix("Bearer "));
                let access = self.backend.admit(token, &remote)?;
                let json = self.call(name.to_string(), access, body, remote).await?;
                Ok(respond(StatusCode::OK, "application/json", json))
            }
            _ => Err(Error::new(
                Code::Invalid,
                "use GET for files, and POST for calls",
            )),
        }
    }

    async fn call(
        &self,
        name: String,
        access: Access,
        body: RequestBody,
        remote: Arc<Remote>,
    ) -> Result<Bytes> {
        if call::is_write(&name) && !self.is_writable {
            let flag = if self.backend.is_member() {
                "--console-write"
            } else {
                "--write"
            };
            let message =
                format!("this console is read-only; to change data, start it with {flag}");
            return Err(Error::new(Code::ReadOnly, message));
        }
        // Read the body before taking a permit, so that slow senders cannot hold all permits.
        let mut request_memory = remote.memory.charge(Kind::Requests);
        let body = tokio::time::timeout(BODY_TIMEOUT, read_body(body, &mut request_memory)).await;
        let body =
            body.map_err(|_| Error::new(Code::Invalid, "the request did not arrive in time"))??;
        let permits = match &name[..] {
            "changes" => &self.waiting_calls,
            "login" => &self.logins,
            _ => &self.calls,
        };
        let busy = || Error::new(Code::Busy, "the console has too many open calls; try again");
        let _permit = permits.try_acquire(&remote.memory).ok_or_else(busy)?;
        let mut memory = remote.memory.try_charge(Kind::Responses, CALL_BYTES)?;
        let (is_member, is_writable) = (self.backend.is_member(), self.is_writable);
        let (charts, undo_progress) = (self.charts.clone(), self.undo_progress.clone());
        let run = move || async move {
            let params = Params::parse(&body)?;
            let client = match access.client {
                Some(client) => client,
                None => Client::connect(access.config.clone()).await?,
            };
            let call = Call {
                params,
                client: client.with_memory(remote.memory.clone()),
                config: access.config,
                remote,
                is_member,
                is_writable,
                charts,
                undo_progress,
            };
            call.run(&name).await.map(|json| json.to_string())
        };
        let json = task::spawn_in_pool("console call", &self.thread, run).await;
        let json = json.map_err(|error| Error::new(Code::Failed, error))??;
        memory.resize(json.len())?;
        Ok(memory.unsent(json.len()).attach(json.into()))
    }
}

/// Rejects calls from other sites. The browser sends a client certificate for any site, and a cluster may have no users.
fn check_origin(headers: &HeaderMap, authority: &str) -> Result<()> {
    let origin = text(headers, "origin").and_then(|it| it.split_once("://"));
    if headers.contains_key("origin") && origin.is_none_or(|(_, own)| own != authority) {
        return Err(Error::new(
            Code::Denied,
            "the console accepts calls only from its own page",
        ));
    }
    // Require a JSON content type, to prevent cross-site requests. An HTML form cannot send this type, and a script of
    // another site would need a CORS permission, which the console never gives.
    match text(headers, "content-type").and_then(|it| it.split(';').next()) {
        Some("application/json") => Ok(()),
        _ => Err(Error::new(
            Code::Invalid,
            "a call needs Content-Type: application/json",
        )),
    }
}

async fn read_body(mut body: RequestBody, memory: &mut Charge) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| Error::new(Code::Invalid, error))?;
        bytes.extend_from_slice(&frame.into_data().unwrap_or_default());
        if bytes.len() > MAX_BODY_BYTES {
            return Err(Error::new(
                Code::TooLarge,
                "the request is larger than 4 MiB",
            ));
        }
        // The body, its parsed fields, and the gRPC request are in memory at the same time.
        memory.resize(4 * bytes.len())?;
    }
    Ok(bytes)
}

fn file(name: &str) -> Result<Response<Bytes>> {
    let name = if name.is_empty() { "index.html" } else { name };
    let kind = match name.rsplit('.').next() {
        Some("html") => "text/html; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        Some("js") => "text/javascript; charset=utf-8",
        _ => "text/plain; charset=utf-8",
    };
    // A debug build can serve the page from a directory, so that an edit needs no compilation.
    let dir = std::env::var("KV_CONSOLE_PAGE").ok();
    let content = match dir.filter(|_| cfg!(debug_assertions) && !name.contains('/')) {
        Some(dir) => std::fs::read(format!("{dir}/{name}")).ok().map(Bytes::from),
        None => FILES.iter().find(|it| it.0 == name).map(|it| it.1.into()),
    };
    let content =
        content.ok_or_else(|| Error::new(Code::NotFound, "the console has no such file"))?;
    Ok(respond(StatusCode::OK, kind, content))
}

fn respond(status: StatusCode, kind: &'static str, body: impl Into<Bytes>) -> Response<Bytes> {
    let mut response = Response::new(body.into());
    *response.status_mut() = status;
    response
        .headers_mut()
        .insert(header::CONTENT_TYPE, HeaderValue::from_static(kind));
    response
}

fn text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name)?.to_str().ok()
}
