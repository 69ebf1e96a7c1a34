//! The metrics of `kv archive run`.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicI64, AtomicU64};

use http::{HeaderValue, Request, Response, StatusCode};
use kv_cmdline::Failure;
use kv_interfaces::Reason;
use kv_net::rpc::body::{Body, answer};
use kv_net::{Bound, Remote, RequestBody, Service, Settings, Url};
use kv_runtime::task;
use tokio_util::sync::CancellationToken;

use super::age;

const TEXT: HeaderValue = HeaderValue::from_static("text/plain; version=0.0.4");

#[derive(Default)]
pub(super) struct Metrics {
    /// The archive has all changes up to this time.
    pub(super) complete_ms: AtomicI64,
    pub(super) verified_ms: AtomicI64,
    pub(super) failures: AtomicU64,
    pub(super) damaged: AtomicU64,
}

impl Metrics {
    /// Serves `/metrics` at `urls`, until the result is dropped.
    pub(super) fn serve(
        self: &Arc<Metrics>,
        urls: &str,
    ) -> Result<task::Set<std::io::Result<()>>, Failure> {
        let invalid =
            |reason: Reason| Failure::args(reason.context("invalid --listen-metrics-urls"));
        let urls = Url::parse_list(urls).map_err(invalid)?;
        if urls.iter().any(Url::is_secure) {
            return Err(invalid("the archiver serves no TLS; use http".into()));
        }

        let settings = Settings {
            http1: true,
            is_essential: true,
            ..Settings::default()
        };

        let mut listeners = task::Set::default();
        for bound in Bound::bind_all(&urls, false)? {
            let listener = kv_net::serve(
                bound,
                self.clone(),
                settings.clone(),
                CancellationToken::new(),
            );
            listeners.spawn("metrics listener", listener);
        }
        Ok(listeners)
    }

    fn text(&self) -> String {
        format!(
            "# HELP kv_archive_lag_seconds Time since the archive last had all changes.\n\
             # TYPE kv_archive_lag_seconds gauge\n\
             kv_archive_lag_seconds {}\n\
             # HELP kv_archive_last_verified_timestamp_seconds Time of the last test restore that passed.\n\
             # TYPE kv_archive_last_verified_timestamp_seconds gauge\n\
             kv_archive_last_verified_timestamp_seconds {}\n\
             # HELP kv_archive_failures_total Failed calls to the cluster or the store, and failed test restores.\n\
             # TYPE kv_archive_failures_total counter\n\
             kv_archive_failures_total {}\n\
             # HELP kv_archive_damaged_chains Chains that were damaged at the last test restore.\n\
             # TYPE kv_archive_damaged_chains gauge\n\
             kv_archive_damaged_chains {}\n",
            age(self.complete_ms.load(Relaxed)).as_secs_f64(),
            self.verified_ms.load(Relaxed) / 1000,
            self.failures.load(Relaxed),
            self.damaged.load(Relaxed),
        )
    }
}

/// Returns the metrics of an archiver that has done nothing, in the Prometheus text format.
pub fn initial_metrics() -> String {
    Metrics::default().text()
}

impl Service for Metrics {
    async fn call(&self, request: Request<RequestBody>, _: Arc<Remote>) -> Response<Body> {
        match request.uri().path() {
            "/metrics" => answer(StatusCode::OK, TEXT, self.text()),
            _ => answer(StatusCode::NOT_FOUND, TEXT, "404 page not found\n"),
        }
    }
}
