//! A member without sockets, for simulations. The caller supplies the disk, the clocks and the connections.

use std::future::Future;
use std::sync::Arc;

use kv_interfaces::Fault;
use kv_raft::Node;
use kv_requests::DataService;
use tokio::io::{AsyncRead, AsyncWrite};

use crate::config::Config;
use crate::flags;
use crate::grpc::Grpc;
use crate::http::Router;
use crate::logins::Logins;
use crate::member::Security;
use crate::startup::running::Running;
use crate::tls::Tls;

/// A running member. Call [`Embedded::stop`] to stop it: dropping it is not enough.
pub struct Embedded {
    running: Running,
    router: Arc<Router>,
}

/// Parses a command line that does not include the program name.
pub fn configure(words: &[String]) -> Result<Config, String> {
    match flags::parse(words) {
        Ok(flags::Request::Run(typed)) => Config::check(&typed).map_err(|reason| reason.text),
        _ => Err(format!("{words:?} start no member")),
    }
}

impl Embedded {
    /// Starts the member's background tasks.
    pub fn start(config: Config, node: Node) -> Embedded {
        let security = Security {
            tls: Tls::default(),
            logins: Logins::open(&config).expect("the simulation's auth flags are valid"),
        };
        let running = Running::new(
            config,
            DataService::new(node),
            security,
            Vec::new(),
            Vec::new(),
        );
        let router = Arc::new(Router {
            grpc: Some(Arc::new(Grpc::new(running.member.clone()))),
            http: None,
        });
        Embedded { running, router }
    }

    pub fn data(&self) -> &DataService {
        &self.running.member.data
    }

    /// Waits until the member is ready for clients. Fails if one of its tasks fails first.
    pub async fn prepare(&mut self) -> Result<(), Fault> {
        self.running.prepare().await
    }

    /// Returns the reason when a task of the member fails.
    pub async fn failed(&mut self) -> Fault {
        self.running.failed().await
    }

    /// Serves one client connection until it closes.
    pub fn serve<IO>(&self, io: IO) -> impl Future<Output = ()> + Send + use<IO>
    where
        IO: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let settings = self.running.member.config.listener(false, true);
        let stop = self.running.member.stop.clone();
        kv_net::serve_stream(io, self.router.clone(), settings, stop)
    }

    /// Shuts the member down gracefully.
    pub async fn stop(self) {
        self.running.stop().await;
    }
}
