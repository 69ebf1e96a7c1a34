//! `--console`: serves the web console on the client addresses.
//!
//! The console is an ordinary client of this member. Each call connects inside the process, and that connection has the
//! address, the certificate and the memory account of the browser's connection. Connections to other members have the
//! user's token and no certificate. So a call never has the permissions of the member.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Buf;
use http::Request;
use http::Response;
use http::Version;
use parking_lot::Mutex;
use tokio::runtime::Handle;

use crate::body::Body;
use crate::body::Unary;
use crate::grpc::Grpc;
use crate::member::Member;
use crate::router::settings;
use kv_api::error::Detailed;
use kv_ctl::console;
use kv_ctl::console::Access;
use kv_ctl::console::Backend;
use kv_ctl::console::Charts;
use kv_ctl::console::Console;
use kv_net::Dialer;
use kv_net::Remote;
use kv_net::RequestBody;
use kv_net::Url;
use kv_net::memory::Charge;
use kv_net::memory::Kind;
use kv_net::memory::SMALL_BYTES;
use kv_net::rpc::head;
use kv_net::tls;
use kv_runtime::supervisor::Group;
use kv_runtime::task;

/// Timeout for each request of the console. It is the default of `--command-timeout`.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Buffer size in bytes, per direction, of the in-memory pipe that connects the console to this member's API.
const PIPE_BYTES: usize = 64 << 10;

/// A response to the console is charged to the memory budget this many times. The console may hold it as received
/// bytes, decoded, and converted for the browser, plus a second page of keys for an undo.
const RESPONSE_COPIES: usize = 4;

#[derive(Clone)]
struct Host {
    member: Arc<Member>,
    grpc: Arc<Grpc>,
    /// Connects to the client URLs of other members.
    dialer: Dialer,
}

/// Returns `None` if the console is off. Otherwise also starts the task that samples the charts.
pub fn start(member: &Arc<Member>, grpc: &Arc<Grpc>) -> Option<Console> {
    let config = Some(&member.config).filter(|config| config.console)?;
    let host = Host {
        member: member.clone(),
        grpc: grpc.clone(),
        dialer: Dialer::new(tls::Options {
            trusted_ca: config.client_tls.trusted_ca.clone(),
            ..tls::Options::default()
        }),
    };
    let console = Console::new(host.clone(), config.console_write);
    let record = host.record(console.charts.clone());
    let charts = console.spawn("charts", record);
    // The charts are sampled by a task on the console's thread. The supervised task below awaits that task, so that
    // shutdown cancels the sampling and a panic in it is reported.
    let clients = member.node.supervisor().group(Group::Clients);
    clients.spawn("charts", async {
        if let Err(error) = charts.await
            && error.is_panic()
        {
            std::panic::resume_unwind(error.into_panic());
        }
    });
    Some(console)
}

impl Host {
    /// Returns the configuration of a client whose calls appear to come from `remote`.
    fn client_config(
        &self,
        remote: &Arc<Remote>,
        token: Option<&str>,
        thread: Handle,
    ) -> kv_client::Config {
        let config = &self.member.config;
        let url = config.advertise_client.first();
        // Omit the scheme from this member's URL. The client's `tls` setting then decides whether the token may be sent
        // to a member without TLS.
        let own = url.map_or("localhost:2379".into(), |url| match url.is_unix() {
            true => url.to_string(),
            false => url.address().to_string(),
        });
        let service = Arc::new(Loopback {
            host: self.clone(),
            remote: remote.clone(),
            memory: Mutex::new(remote.memory.charge(Kind::Responses)),
        });
        let connect = move |http2: bool| {
            let (near, far) = tokio::io::duplex(PIPE_BYTES);
            let member = &service.host.member;
            let settings = settings(&member.config, !http2, http2);
            // The task that serves this in-memory connection ends when the console's client closes the connection.
            let serve = kv_net::serve_stream(far, service.clone(), settings, member.stop.clone());
            task::detach_on("console connection", &thread, serve);
            near
        };
        kv_client::Config {
            dialer: self.dialer.clone().with_local(&own, connect),
            tls: remote.is_secure || url.is_some_and(Url::is_secure),
            token: token.map(String::from),
            trusted_urls: self.local_urls(),
            request_timeout: Some(REQUEST_TIMEOUT),
            max_send_bytes: Some(config.max_receive_bytes()),
            logs_failures: false,
            ..kv_client::Config::new([own])
        }
    }

    /// Returns the client URLs of all members if they all run on this machine, as their peer URLs show.
    fn local_urls(&self) -> Vec<String> {
        let members = self.member.node.query_local(|it| it.member_list());
        let mut peers = members.iter().flat_map(|member| &member.peer_ur_ls);
        match peers.all(|url| Url::parse(url).is_ok_and(|url| url.is_local())) {
            true => members.into_iter().flat_map(|it| it.client_ur_ls).collect(),
            false => Vec::new(),
        }
    }

    /// Samples the metrics of this member, and of the members without TLS. A member with TLS may reject and log each
    /// connection.
    fn record(self, charts: Arc<Charts>) -> impl Future<Output = ()> + Send + use<> {
        let config = self.client_config(&Remote::new("console".into()), None, Handle::current());
        async move {
            loop {
                let members = self
                    .member
                    .node
                    .query_local(|machine| machine.member_list());
                let endpoints = members.into_iter().filter_map(|member| {
                    let url = match member.id == self.member.identity().member_id {
                        true => config.endpoints.first(),
                        false => member
                            .client_ur_ls
                            .iter()
                            .find(|url| url.starts_with("http://")),
                    }?;
                    Some((member.name, config.only(url).endpoint(url)))
                });
                let endpoints = endpoints.collect();
                charts.sample(endpoints).await;
                tokio::time::sleep(console::SAMPLE_INTERVAL).await;
            }
        }
    }
}

impl Backend for Host {
    fn is_member(&self) -> bool {
        true
    }

    /// Returns true if the console may be served under this host name. Unlike for the rest of the API, the default
    /// `--host-whitelist=*` does not allow every name.
    fn allows_host(&self, host: &str, remote: &Remote) -> bool {
        let config = &self.member.config;
        remote.is_secure
            || host == "localhost"
            || host.parse::<IpAddr>().is_ok()
            || config
                .advertise_client
                .iter()
                .any(|url| url.host().eq_ignore_ascii_case(host))
            || config
                .host_whitelist
                .iter()
                .any(|name| name == host && name != "*")
    }

    fn admit(&self, token: Option<&str>, remote: &Arc<Remote>) -> console::Result<Access> {
        let config = self.client_config(remote, token, Handle::current());
        Ok(Access {
            config,
            client: None,
        })
    }
}

/// Serves the in-memory connections that the console opens to this member for one browser request. They carry gRPC
/// calls and requests for `/metrics`.
struct Loopback {
    host: Host,
    remote: Arc<Remote>,
    /// The memory charge for the console's copies of the largest response so far.
    memory: Mutex<Charge>,
}

impl kv_net::Service for Loopback {
    type Body = Body;

    async fn call(&self, request: Request<RequestBody>, _: Arc<Remote>) -> Response<Body> {
        if request.version() != Version::HTTP_2 {
            return super::pages(Some(&self.host.member), &request, request.uri().path()).await;
        }
        let response = self.host.grpc.call(request, self.remote.clone()).await;
        if let Body::Unary(Unary::Message(message)) = response.body()
            && message.remaining() >= SMALL_BYTES
            && let bytes = RESPONSE_COPIES * message.remaining()
            && let Err(reason) = self.memory.lock().reserve(bytes, bytes)
        {
            // If the console receives this out-of-memory error while it scans keys, it continues with smaller pages.
            let status = Detailed::ConsoleOverBudget { reason }.into();
            return head::refuse(&status).map(|()| Body::empty());
        }
        response
    }
}
