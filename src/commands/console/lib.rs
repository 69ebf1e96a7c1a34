//! The web console: an embedded page, and the JSON API that it calls.
//!
//! The API is built on the gRPC client, so it works with etcd, and the cluster checks all permissions.
//!
//! Each call is `POST /console/api/NAME` with a JSON object. The API is private to the page, and may change with it.
//! The server keeps no state between calls, except for the members, the charts and the progress of undos. A call that reads many keys
//! stops after [`WORK_TIME`], and returns a cursor.

mod access;
mod call;
mod charts;
mod error;
mod history;
mod keys;
mod members;
mod values;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::constant_time::verify_slices_are_equal;
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, header};
use http_body_util::BodyExt;
use kv_client::{Client, Config};
use kv_doctor::{Cluster, Depth, Survey, with_short_timeout};
use kv_net::rpc::body::{Body, answer};
use kv_net::{Remote, RequestBody};
use kv_runtime::task;
use parking_lot::Mutex;
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::task::LocalPoolHandle;

use self::call::{Call, Params};
use self::charts::{Charts, SAMPLE_INTERVAL};
use self::error::{Code, Error};
use self::history::UndoProgress;

type Result<T> = std::result::Result<T, Error>;

pub const PATH: &str = "/console/";

/// The name and the content of each file in `page/`. The build script lists them.
const FILES: &[(&str, &[u8])] = include!(concat!(env!("OUT_DIR"), "/page.rs"));

const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
    connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// A call that pages through keys or revisions starts no further read after this time.
const WORK_TIME: Duration = Duration::from_secs(1);

/// Maximum size of a request body. It fits a value of 1.5 MiB, which is etcd's limit, in base64 or with JSON escapes.
const MAX_BODY_BYTES: usize = 4 << 20;

/// A call that lists keys or revisions ends its page at about this many bytes.
const CALL_BYTES: usize = 1 << 20;

pub struct Console {
    /// The secret that each call must present.
    token: String,
    config: Config,
    /// The flags for the commands that the page suggests.
    connection_flags: String,
    /// The client that all calls share. The lock lets only one call replace it after a disconnection.
    client: Mutex<Client>,
    /// The last survey. It has the members to turn to if the configured endpoints die.
    cluster: Mutex<Cluster>,
    is_writable: bool,
    charts: Arc<Charts>,
    undo_progress: Arc<UndoProgress>,
    /// The thread that runs all calls, because their futures cannot move between threads.
    thread: LocalPoolHandle,
}

impl kv_net::Service for Console {
    async fn call(&self, request: Request<RequestBody>, _: Arc<Remote>) -> Response<Body> {
        let answered = self.route(request).await;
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
}

impl Console {
    pub fn new(
        token: String,
        config: Config,
        connection_flags: String,
        client: Client,
        is_writable: bool,
    ) -> Console {
        Console {
            token,
            config,
            connection_flags,
            client: Mutex::new(client),
            cluster: Mutex::default(),
            is_writable,
            charts: Arc::default(),
            undo_progress: Arc::default(),
            thread: LocalPoolHandle::new(1),
        }
    }

    /// Returns the shared client. If it is disconnected, connects again at once instead of after its backoff, and also
    /// to the other members.
    fn client(&self) -> Client {
        let mut client = self.client.lock();
        if client.problem().is_some()
            && let Ok(new) = client.with_new_connections()
        {
            let spare = self.cluster.lock().spare_endpoints(&self.config);
            new.set_endpoints(&[&self.config.endpoints[..], &spare].concat());
            *client = new;
        }
        client.clone()
    }

    /// Asks all members, for the charts and to choose the endpoints of the shared client.
    pub async fn survey(&self) {
        let known = self.cluster.lock().known.clone();
        let survey = Survey {
            depth: Depth::Metrics,
            known: Some(&known),
            ..Survey::default()
        };
        let ask = async |config: &Config| survey.run(&with_short_timeout(config)).await;
        let (cluster, _) = members::ask_with_token(&self.client(), &self.config, ask).await;

        self.charts.sample(&cluster);
        self.client
            .lock()
            .set_endpoints(&cluster.usable_endpoints(&self.config));
        *self.cluster.lock() = cluster;
    }

    /// Repeats [`Console::survey`]. Never returns.
    pub async fn keep_surveying(&self) {
        let mut ticks = tokio::time::interval_at(Instant::now() + SAMPLE_INTERVAL, SAMPLE_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            self.survey().await;
        }
    }

    async fn route(&self, request: Request<RequestBody>) -> Result<Response<Body>> {
        let (head, body) = request.into_parts();
        // In HTTP/2, the host is in the URI instead of the `Host` header.
        let authority = head.uri.authority().map(|authority| authority.as_str());
        let authority = authority
            .or(text(&head.headers, "host"))
            .unwrap_or_default();
        let parsed = authority.parse::<http::uri::Authority>();
        let host = parsed
            .as_ref()
            .map_or("", |authority| authority.host().trim_matches(['[', ']']));
        let is_loopback =
            host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
        if !is_loopback {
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
                self.check_token(&head.headers)?;
                let json = self.run(name.to_string(), body).await?;
                Ok(respond(StatusCode::OK, "application/json", json))
            }
            _ => Err(Error::invalid("use GET for files, and POST for calls")),
        }
    }

    fn check_token(&self, headers: &HeaderMap) -> Result<()> {
        let token = text(headers, "authorization").and_then(|value| value.strip_prefix("Bearer "));
        let message = "the token is missing or old; open the URL that kv console has printed";
        verify_slices_are_equal(token.unwrap_or_default().as_bytes(), self.token.as_bytes())
            .map_err(|_| Error::new(Code::Token, message))
    }

    async fn run(&self, name: String, body: RequestBody) -> Result<String> {
        if call::is_write(&name) && !self.is_writable {
            let message = "this console is read-only; to change data, start it with --write";
            return Err(Error::new(Code::ReadOnly, message));
        }

        let params = Params::parse(&read_body(body).await?)?;
        let known = self.cluster.lock().known.clone();
        let call = Call {
            params,
            client: self.client(),
            known,
            config: self.config.clone(),
            connection_flags: self.connection_flags.clone(),
            is_writable: self.is_writable,
            charts: self.charts.clone(),
            undo_progress: self.undo_progress.clone(),
        };

        let run = move || async move { call.run(&name).await.map(|json| json.to_string()) };
        let json = task::spawn_in_pool("console call", &self.thread, run).await;
        json.map_err(|error| Error::new(Code::Failed, error))?
    }
}

/// Rejects calls from other sites. This is a second defence, in addition to the token.
fn check_origin(headers: &HeaderMap, authority: &str) -> Result<()> {
    let origin = text(headers, "origin").and_then(|origin| origin.split_once("://"));
    let is_foreign =
        headers.contains_key("origin") && origin.is_none_or(|(_, own)| own != authority);
    if is_foreign {
        return Err(Error::new(
            Code::Denied,
            "the console accepts calls only from its own page",
        ));
    }

    // Require a JSON content type, to prevent cross-site requests. An HTML form cannot send this type, and a script of
    // another site would need a CORS permission, which the console never gives.
    match text(headers, "content-type").and_then(|value| value.split(';').next()) {
        Some("application/json") => Ok(()),
        _ => Err(Error::invalid(
            "a call needs Content-Type: application/json",
        )),
    }
}

async fn read_body(mut body: RequestBody) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(Error::invalid)?;
        bytes.extend_from_slice(&frame.into_data().unwrap_or_default());
        if bytes.len() > MAX_BODY_BYTES {
            return Err(Error::new(
                Code::TooLarge,
                "the request is larger than 4 MiB",
            ));
        }
    }
    Ok(bytes)
}

fn file(name: &str) -> Result<Response<Body>> {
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
        None => FILES
            .iter()
            .find(|file| file.0 == name)
            .map(|file| file.1.into()),
    };

    let content =
        content.ok_or_else(|| Error::new(Code::NotFound, "the console has no such file"))?;
    Ok(respond(StatusCode::OK, kind, content))
}

fn respond(status: StatusCode, kind: &'static str, body: impl Into<Bytes>) -> Response<Body> {
    answer(status, HeaderValue::from_static(kind), body)
}

fn text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name)?.to_str().ok()
}
