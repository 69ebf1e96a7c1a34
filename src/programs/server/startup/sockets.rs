//! Binds the addresses of a member.

use kv_interfaces::{Reason, reason};
use kv_net::{Bound, Url};
use kv_runtime::resource_usage;
use kv_runtime::telemetry::raw;
use tracing::info;

use crate::config::Config;

/// The server does not start unless the process may open more than this many files. A lower limit would leave no file
/// descriptors for connections.
const RESERVED_FILES: u64 = 150;

/// Sockets that are bound but not served yet.
pub(super) struct Sockets {
    pub(super) peer: Vec<Bound>,
    pub(super) client: Vec<Bound>,
    pub(super) client_http: Vec<Bound>,
    pub(super) metrics: Vec<Bound>,
}

impl Sockets {
    pub(super) fn bind(config: &Config) -> Result<Sockets, Reason> {
        let files = resource_usage::file_limit();
        if files <= RESERVED_FILES {
            return Err(reason!(
                "file descriptor limit[{files}] of etcd process is too low"
            ));
        }

        let bind = |urls: &[Url]| Bound::bind_all(urls, config.reuse_port);
        let urls = |urls: &[Url]| raw(urls.iter().map(Url::to_string).collect::<Vec<_>>());
        info!("listen-peer-urls" = ?urls(&config.listen_peer), "configuring peer listeners");
        let peer = bind(&config.listen_peer)?;
        info!("listen-client-urls" = ?urls(&config.listen_client), "configuring client listeners");
        Ok(Sockets {
            peer,
            client: bind(&config.listen_client)?,
            client_http: bind(&config.listen_client_http)?,
            metrics: bind(&config.listen_metrics)?,
        })
    }
}
