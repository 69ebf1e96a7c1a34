//! `console`: serves the web console on this machine, with the credentials of the client.
//!
//! Other users of the machine can connect to the port. So each call needs a random token, which only the printed URL has.
//! The port is random too. Another user could serve a page on a known port beforehand, and install a service worker that
//! later reads the token.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::constant_time::verify_slices_are_equal;
use bytes::Bytes;
use clap::Args;
use http::Request;
use http::Response;
use http_body_util::Full;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::console;
use crate::console::Access;
use crate::console::Backend;
use crate::console::Charts;
use crate::console::Code;
use crate::context::Context;
use kv_api::etcdserverpb::MemberListRequest;
use kv_api::etcdserverpb::MemberListResponse;
use kv_cli::failure::Failure;
use kv_client::Client;
use kv_client::Config;
use kv_net::Bound;
use kv_net::Remote;
use kv_net::RequestBody;
use kv_net::Url;

/// Serve a web page to browse keys, history and members
///
/// It listens on 127.0.0.1 until Ctrl-C, and also works with etcd. Open the printed URL. Keep it secret: it contains a
/// token that gives access with your credentials.
#[derive(Debug, Args)]
#[command(override_usage = "console [options]")]
pub struct Console {
    /// Allow changes: edit, delete, undo, compact, move the leader, clear alarms
    #[arg(long)]
    write: bool,

    /// Port on 127.0.0.1; 0 means a random one. A fixed port keeps bookmarks, but is unsafe with untrusted local users
    #[arg(long, value_name = "int", default_value = "0")]
    port: i64,
}

impl Console {
    pub async fn run(self, context: &mut Context) -> Result<(), Failure> {
        let mut config = context.client_config().await?;
        config.refused_limit = Some(Duration::ZERO);
        // Rank the endpoints, so that reads avoid a member that is connected but does not answer.
        config.ranks_endpoints = config.endpoints.len() > 1;
        let client = Client::connect(config.clone()).await?;
        let bound = bind(self.port)?;
        let mut random = [0; 16];
        aws_lc_rs::rand::fill(&mut random)
            .map_err(|_| Failure::error("cannot create a random token"))?;
        let operator = Arc::new(Operator {
            token: format!("{:032x}", u128::from_le_bytes(random)),
            config,
            client: Mutex::new(client),
        });
        let port = bound.port().unwrap_or_default();
        context.line(format_args!(
            "http://127.0.0.1:{port}{}#token={}",
            console::PATH,
            operator.token
        ))?;
        let mode = match self.write {
            true => "It can change data.",
            false => "It is read-only; --write allows changes.",
        };
        let endpoints = operator.config.endpoints.join(", ");
        kv_cli::remark(format_args!(
            "Open this URL for the console of {endpoints}. {mode} Press Ctrl-C to stop."
        ));
        let console = console::Console::new(operator.clone(), self.write);
        let charts = console.charts.clone();
        let settings = kv_net::Settings {
            is_essential: false,
            max_concurrent_streams: 0,
            keepalive_interval: Duration::ZERO,
            keepalive_timeout: Duration::ZERO,
            http1: true,
            http2: false,
            tls: None,
        };
        tokio::select! {
            served = kv_net::serve(bound, Arc::new(Site(console)), settings, CancellationToken::new()) => {
                served.map_err(Failure::error)
            }
            () = operator.record(&charts) => Ok(()),
        }
    }
}

fn bind(port: i64) -> Result<Bound, Failure> {
    let port = u16::try_from(port).map_err(|_| Failure::args("--port must be from 0 to 65535"))?;
    let url = Url::parse(&format!("http://127.0.0.1:{port}")).map_err(Failure::error)?;
    Bound::bind(&url, false)
        .map_err(|error| Failure::error(format!("{error}; choose another --port")))
}

struct Site(console::Console);

impl kv_net::Service for Site {
    type Body = Full<Bytes>;

    async fn call(
        &self,
        request: Request<RequestBody>,
        remote: Arc<Remote>,
    ) -> Response<Full<Bytes>> {
        self.0.answer(request, remote).await.map(Full::new)
    }
}

/// The user who has started the command.
struct Operator {
    token: String,
    config: Config,
    /// The client that all calls share. The lock lets only one call replace it after a disconnection.
    client: Mutex<Client>,
}

impl Operator {
    /// Returns the shared client. If it is disconnected, connects again at once instead of after its backoff.
    fn client(&self) -> Client {
        let mut client = self.client.lock();
        if client.problem().is_some()
            && let Ok(new) = client.with_new_connections()
        {
            *client = new;
        }
        client.clone()
    }

    /// Samples the metrics of all members. Never returns.
    async fn record(&self, charts: &Charts) {
        let mut list = MemberListResponse::default();
        loop {
            let next = tokio::time::sleep(console::SAMPLE_INTERVAL);
            let newer = self
                .client()
                .cluster()
                .list(MemberListRequest::default())
                .await;
            list = newer.unwrap_or(list);
            let answering = list.header.unwrap_or_default().member_id;
            let members = list.members.iter().filter_map(|member| {
                // For the member behind the only configured endpoint, use that endpoint instead of the member's client
                // URL. The endpoint may be a tunnel, and the client URL unreachable.
                let url = match &self.config.endpoints[..] {
                    [given] if member.id == answering => given,
                    _ => member.client_ur_ls.first()?,
                };
                Some((member.name.clone(), self.config.only(url).endpoint(url)))
            });
            charts.sample(members.collect()).await;
            next.await;
        }
    }
}

impl Backend for Arc<Operator> {
    fn is_member(&self) -> bool {
        false
    }

    fn allows_host(&self, host: &str, _: &Remote) -> bool {
        host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
    }

    fn admit(&self, token: Option<&str>, _: &Arc<Remote>) -> console::Result<Access> {
        let token = token.unwrap_or_default();
        verify_slices_are_equal(token.as_bytes(), self.token.as_bytes()).map_err(|_| {
            console::Error::new(
                Code::Token,
                "the token is missing or old; open the URL that kv console has printed",
            )
        })?;
        Ok(Access {
            config: self.config.clone(),
            client: Some(self.client()),
        })
    }
}
