//! HTTP client for the v2 API. Tries the endpoints in order until one answers.

use std::io;
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use http::{Method, Request, StatusCode, header};
use http_body_util::{BodyExt, Full};
use kv_client::Cause;
use kv_client::discover;
use kv_cmdline::{Exit, Failure};
use kv_context::variable_name;
use kv_net::{Address, Dialer, Scheme, Target, tls};
use kv_text::go;
use serde::{Deserialize, Serialize};

use super::line::Line;
use super::{BAD_CONNECTION, SERVER_ERROR, fail};
use crate::input;

const DEFAULT: &str = "http://127.0.0.1:2379,http://127.0.0.1:4001";
const NO_ETCD: &str =
    "client: response is invalid json. The endpoint is probably not valid etcd cluster endpoint";

/// A member in the JSON of the v2 API.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Member {
    pub(crate) id: String,
    pub(crate) name: String,
    #[serde(rename = "peerURLs")]
    pub(crate) peer_urls: Vec<String>,
    #[serde(rename = "clientURLs")]
    pub(crate) client_urls: Vec<String>,
}

#[derive(Deserialize)]
struct Members {
    members: Vec<Member>,
}

/// Why a request failed.
#[derive(Debug)]
pub(crate) enum Error {
    /// No member answered. Holds the error of each endpoint that was tried.
    Unreachable(Vec<Failure>),
    /// The request was rejected. For an error about a key, the text starts with the error code.
    Refused(String),
    /// `--total-timeout` has passed.
    Late,
}

/// An HTTP request that can be sent to any member.
#[derive(Clone, Debug)]
pub(crate) struct HttpRequest {
    pub(crate) method: Method,
    /// The path, including the query string.
    pub(crate) path: String,
    pub(crate) kind: &'static str,
    pub(crate) body: String,
}

impl HttpRequest {
    pub(crate) fn get(path: impl Into<String>) -> HttpRequest {
        HttpRequest::new(Method::GET, path)
    }

    pub(crate) fn new(method: Method, path: impl Into<String>) -> HttpRequest {
        HttpRequest {
            method,
            path: path.into(),
            kind: "",
            body: String::new(),
        }
    }

    pub(crate) fn form(mut self, body: String) -> HttpRequest {
        self.kind = "application/x-www-form-urlencoded";
        self.body = body;
        self
    }

    pub(crate) fn json(mut self, value: &impl Serialize) -> HttpRequest {
        self.kind = "application/json";
        self.body = serde_json::to_string(value).unwrap_or_default();
        self
    }
}

/// A member's HTTP response.
pub(crate) struct Reply {
    pub(crate) status: StatusCode,
    pub(crate) index: u64,
    pub(crate) body: Bytes,
}

pub(crate) struct Client {
    dialer: Dialer,
    endpoints: Vec<String>,
    login: Option<String>,
    /// `timeout` limits the attempt at one endpoint, and `total` limits all attempts of a request.
    timeout: Duration,
    total: Duration,
    debug: bool,
}

impl Client {
    /// Creates a client from the flags and their environment variables.
    pub(crate) async fn new(line: &Line) -> Result<Client, Failure> {
        let endpoints = flag(line, "endpoints")
            .or_else(|| flag(line, "endpoint"))
            .or_else(|| flag(line, "peers"));
        let endpoints = endpoints.unwrap_or_else(|| DEFAULT.into());
        let endpoints = endpoints.split(',').map(|url| {
            if url.contains("://") {
                url.to_string()
            } else {
                format!("http://{url}")
            }
        });
        let mut endpoints: Vec<String> = endpoints.collect();

        if let Some(domain) = flag(line, "discovery-srv") {
            let name = std::env::var("ETCDCTL_DISCOVERY_SRV_NAME").unwrap_or_default();
            let allows_plain = line.is_on("insecure-discovery")
                || std::env::var("ETCDCTL_INSECURE_DISCOVERY").is_ok_and(|value| !value.is_empty());
            let (found, ignored) = discover(&domain, &name, allows_plain).await.map_err(fail)?;
            for url in ignored {
                kv_cmdline::remark(format_args!(
                    "ignoring discovered insecure endpoint {}",
                    go::quote_text(&url)
                ));
            }
            endpoints = found;
        }

        let time = |name, default| match line.get(name) {
            Some(text) => go::parse_duration(text).map_err(fail),
            None => Ok(Duration::from_secs(default)),
        };
        let login = flag(line, "username");

        let file = |name| flag(line, name).unwrap_or_default();
        let [cert, key, ca] = ["cert-file", "key-file", "ca-file"].map(file);
        let options = tls::Options::from_files(&cert, &key, &ca);
        let (dialer, tls) = Dialer::of_user(options).map_err(|reason| fail(reason.text))?;
        let config = kv_client::Config {
            tls,
            ..kv_client::Config::new(endpoints.first())
        };
        kv_cmdline::warn_of_ignored_setting(kv_cmdline::Voice::Etcd, &config);

        Ok(Client {
            dialer,
            endpoints,
            login: login.map(|text| login_of(&text)).transpose()?,
            timeout: time("timeout", 2)?,
            total: time("total-timeout", 5)?,
            debug: line.is_on("debug"),
        })
    }

    /// Like [`Client::new`], but replaces the endpoints with the members' client URLs unless `--no-sync` is set.
    pub(crate) async fn connect(line: &Line) -> Result<Client, Failure> {
        let mut client = Client::new(line).await?;
        if line.is_on("no-sync") {
            return Ok(client);
        }

        let members = client.members().await.map_err(|error| match &error {
            Error::Unreachable(_) => error.end(BAD_CONNECTION),
            Error::Refused(_) | Error::Late => error.end(SERVER_ERROR),
        })?;
        let urls = members.into_iter().flat_map(|member| member.client_urls);
        let urls: Vec<String> = urls.collect();
        if urls.is_empty() {
            kv_cmdline::remark("etcd cluster has no published client endpoints.");
            let given = client.endpoints.join(",");
            kv_cmdline::remark(format_args!(
                "Try '--no-sync' if you want to access non-published client endpoints({given})."
            ));
            let error = Error::Refused("client: no endpoints available".into());
            return Err(error.end(SERVER_ERROR));
        }

        client.endpoints = urls;
        Ok(client)
    }

    pub(crate) async fn members(&self) -> Result<Vec<Member>, Error> {
        let members: Members = self.ask_json(HttpRequest::get("/v2/members")).await?;
        Ok(members.members)
    }

    /// Sends a request and parses the response as JSON.
    pub(crate) async fn ask_json<T: for<'a> Deserialize<'a>>(
        &self,
        ask: HttpRequest,
    ) -> Result<T, Error> {
        let reply = self.ask(ask).await?;
        let garbled = |_| Error::Refused(NO_ETCD.into());
        serde_json::from_slice(&reply.body).map_err(garbled)
    }

    /// Tries the endpoints in order, within `--total-timeout`.
    pub(crate) async fn ask(&self, ask: HttpRequest) -> Result<Reply, Error> {
        let asked = tokio::time::timeout(self.total, self.try_all(&ask, Some(self.timeout)));
        asked.await.unwrap_or(Err(Error::Late))
    }

    /// Like [`Client::ask`], but without timeouts. Used for watches.
    pub(crate) async fn wait(&self, ask: HttpRequest) -> Result<Reply, Error> {
        self.try_all(&ask, None).await
    }

    /// Fetches `path` from one member.
    pub(crate) async fn page(&self, url: &str, path: &str) -> Result<Bytes, Failure> {
        let ask = HttpRequest::get(path);
        let sent = tokio::time::timeout(self.total, self.send(url, &ask, &mut false)).await;
        let sent = sent.unwrap_or_else(|_| Err("context deadline exceeded".into()));
        Ok(sent?.body)
    }

    async fn try_all(&self, ask: &HttpRequest, timeout: Option<Duration>) -> Result<Reply, Error> {
        let mut reasons = Vec::new();
        for url in &self.endpoints {
            if self.debug {
                let body = if ask.body.is_empty() {
                    String::new()
                } else if ask.path.starts_with("/v2/auth/users") {
                    // The body may have a password.
                    " -d ***".into()
                } else {
                    format!(" -d {}", go::quote_text(&ask.body))
                };
                kv_cmdline::remark(format_args!(
                    "Curl command: curl -X {} {url}{}{body}",
                    ask.method, ask.path
                ));
            }

            let mut maybe_sent = false;
            let sent = self.send(url, ask, &mut maybe_sent);
            let reply = match timeout {
                Some(timeout) => tokio::time::timeout(timeout, sent).await,
                None => Ok(sent.await),
            };
            match reply {
                // After a 5xx status, try the next member.
                Ok(Ok(reply)) if reply.status.is_server_error() => {
                    reasons.push(refusal(&reply).into());
                }
                Ok(Ok(reply)) if reply.status.is_success() => return Ok(reply),
                Ok(Ok(reply)) => return Err(Error::Refused(refusal(&reply))),
                Ok(Err(reason)) => reasons.push(reason),
                Err(_) => {
                    reasons.push(format!("client: endpoint {url} exceeded header timeout").into())
                }
            }

            // The member may have applied the write despite the error. A retry could apply it twice.
            if maybe_sent && ask.method != Method::GET {
                break;
            }
        }
        Err(Error::Unreachable(reasons))
    }

    /// Sends a request to one member. Sets `maybe_sent` once connected, because the member may receive the request from
    /// then on.
    async fn send(
        &self,
        url: &str,
        ask: &HttpRequest,
        maybe_sent: &mut bool,
    ) -> Result<Reply, Failure> {
        let (scheme, address) = Address::read(url);
        let target = Target {
            is_secure: scheme.and_then(Scheme::requires_tls).unwrap_or(false),
            address,
        };
        let host = target.address.authority().into_owned();
        let failed = |error: io::Error| {
            let cause = Cause::of_dial(&target.address, &error);
            Failure::caused(cause, target.address.unreached(&error))
        };

        let request = self
            .request(&host, ask)
            .map_err(|error| error.to_string())?;
        let stream = self.dialer.connect(&target, false).await;
        let stream = stream.map_err(failed)?;
        *maybe_sent = true;
        let response = Dialer::send_on(stream, request).await.map_err(failed)?;

        let index = response.headers().get("x-etcd-index");
        let index = index.and_then(|index| index.to_str().ok()?.parse().ok());
        let status = response.status();
        let body = response.into_body().collect().await;
        Ok(Reply {
            status,
            index: index.unwrap_or(0),
            body: body.map_err(|error| error.to_string())?.to_bytes(),
        })
    }

    fn request(&self, address: &str, ask: &HttpRequest) -> io::Result<Request<Full<Bytes>>> {
        let request = Request::builder().method(&ask.method).uri(&ask.path);
        let mut request = request.header(header::HOST, address);
        if !ask.kind.is_empty() {
            request = request.header(header::CONTENT_TYPE, ask.kind);
        }
        if let Some(login) = &self.login {
            request = request.header(header::AUTHORIZATION, login);
        }
        let body = Full::new(Bytes::from(ask.body.clone()));
        request.body(body).map_err(io::Error::other)
    }
}

impl Error {
    fn text(&self) -> String {
        match self {
            Error::Refused(text) => text.clone(),
            Error::Late => "context deadline exceeded".into(),
            Error::Unreachable(reasons) => {
                let list = numbered(reasons, "; ");
                format!("client: etcd cluster is unavailable or misconfigured{list}")
            }
        }
    }

    /// Converts the error of a command about keys, such as `get` or `set`, into a failure with the exit code `code`.
    pub(crate) fn end(self, code: u8) -> Failure {
        let text = format!(" {}", self.text());
        let failure = match self {
            Error::Refused(_) => text.into(),
            Error::Late => Failure::caused(Some(Cause::Deadline), text),
            Error::Unreachable(reasons) => {
                let cause = reasons.iter().find_map(|reason| reason.cause);
                Failure::caused(cause, text).with_usage(numbered(&reasons, "") + "\n")
            }
        };
        Failure::new(Exit::Child(code), failure)
    }

    /// Prints the error of a command that is not about keys, and returns a failure with exit code 1.
    pub(crate) fn report(self) -> Failure {
        fail(self.text())
    }
}

/// Formats one line for each reason, after `prefix` and its number.
fn numbered(reasons: &[Failure], prefix: &str) -> String {
    let line = |(at, reason)| format!("{prefix}error #{at}: {reason}\n");
    reasons
        .iter()
        .map(Failure::text)
        .enumerate()
        .map(line)
        .collect()
}

/// Extracts the error message from a response.
fn refusal(reply: &Reply) -> String {
    #[derive(Default, Deserialize)]
    #[serde(default, rename_all = "camelCase")]
    struct ErrorBody {
        error_code: u32,
        message: String,
        cause: String,
        index: u64,
    }

    match serde_json::from_slice::<ErrorBody>(&reply.body) {
        Ok(refusal) if refusal.error_code != 0 => {
            let code = refusal.error_code;
            let index = refusal.index;
            format!("{code}: {} ({}) [{index}]", refusal.message, refusal.cause)
        }
        Ok(refusal) => refusal.message,
        Err(_) => NO_ETCD.into(),
    }
}

/// Returns the value of a flag, or else of its environment variable.
fn flag(line: &Line, name: &str) -> Option<String> {
    let typed = line.get(name).map(str::to_string);
    let variable = || std::env::var(variable_name(name)).ok();
    typed.or_else(variable).filter(|value| !value.is_empty())
}

/// Builds the `Authorization` header from `name[:password]`.
fn login_of(text: &str) -> Result<String, Failure> {
    let (name, password) = name_and_password(text, "Password: ")?;
    let code = BASE64_STANDARD.encode(format!("{name}:{password}"));
    Ok(format!("Basic {code}"))
}

/// Splits `name[:password]`, and prompts for a missing password.
pub(crate) fn name_and_password(text: &str, prompt: &str) -> Result<(String, String), Failure> {
    match text.split_once(':') {
        Some((name, password)) => Ok((name.into(), password.into())),
        None => Ok((text.into(), input::ask_password(prompt)?)),
    }
}

/// Percent-encodes text for a URL or a form, except for the characters in `keep`.
pub(crate) fn escape(text: &str, keep: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for byte in text.bytes() {
        let c = char::from(byte);
        let is_unreserved = c.is_ascii_alphanumeric() || "-_.~".contains(c);
        let is_kept = c.is_ascii() && keep.contains(c);
        if is_unreserved || is_kept {
            escaped.push(c);
        } else {
            escaped.push_str(&format!("%{byte:02X}"));
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    const CLOSED_PORT: &str = "http://127.0.0.1:1";
    const INTERNAL_ERROR: &str = "HTTP/1.1 500 Internal Server Error\r\nContent-Length: 0\r\n\r\n";

    async fn listen() -> (TcpListener, String) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address");
        (listener, format!("http://{address}"))
    }

    /// Starts a fake member that sends `answer` to every request and closes the connection.
    async fn member(answer: &'static str) -> String {
        let (listener, url) = listen().await;
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let mut request = [0; 1000];
                let length = stream.read(&mut request).await.expect("a request");
                assert!(length > 0);
                stream.write_all(answer.as_bytes()).await.ok();
            }
        });
        url
    }

    #[tokio::test]
    async fn a_write_with_unknown_outcome_is_not_retried() {
        // This listener accepts connections but never responds.
        let (_silent, silent) = listen().await;
        for url in [silent, member("").await, member(INTERNAL_ERROR).await] {
            let client = Client {
                dialer: Dialer::default(),
                endpoints: vec![CLOSED_PORT.into(), url.clone(), url],
                login: None,
                timeout: Duration::from_millis(500),
                total: Duration::from_secs(20),
                debug: false,
            };
            for (method, asked) in [(Method::GET, 3), (Method::POST, 2)] {
                let reply = client.ask(HttpRequest::new(method, "/v2/keys/a")).await;
                let Err(Error::Unreachable(reasons)) = reply else {
                    panic!("no member can have answered");
                };
                assert_eq!(reasons.len(), asked, "{reasons:?}");
            }
        }
    }
}
