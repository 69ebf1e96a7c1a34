//! Progress of the calls that process a member's whole database: defragment, hash and compact.
//!
//! The API reports no progress for them. A client can only know the size of the database, which `Status` returns, and
//! how fast the previous member was. Without a terminal, or under etcd's names, no extra request is sent.

use std::time::{Duration, Instant};

use kv_api::etcdserverpb::{StatusRequest, StatusResponse};
use kv_client::Client;
use kv_cmdline::{Failure, progress};
use kv_context::Context;
pub(crate) use kv_doctor::size;

/// Returns the client for a defragment, hash or compact call. If progress is shown, also returns the member's status.
///
/// If the member responds, the call has no default timeout: the user sees it run, and can press Ctrl-C.
pub(crate) async fn prepare(
    client: &Client,
    context: &Context,
) -> (Client, Option<StatusResponse>) {
    let status = if progress::is_shown(context.voice) {
        status(client).await
    } else {
        None
    };
    if status.is_some() && !context.is_set("command-timeout") {
        (client.with_timeout(None), status)
    } else {
        (client.clone(), status)
    }
}

/// Returns the status of a member. An error is ignored, because it only leaves the progress without sizes.
pub(crate) async fn status(client: &Client) -> Option<StatusResponse> {
    client.maintenance().status(StatusRequest {}).await.ok()
}

/// Formats the rate at which `bytes` were processed.
pub(crate) fn rate(bytes: i64, took: Duration) -> String {
    format!("{}/s", size((bytes as f64 / took.as_secs_f64()) as i64))
}

/// Runs the same long call on several members, one at a time.
pub(crate) struct Series {
    doing: &'static str,
    members: usize,
    started: usize,
    /// The duration of the last successful call. All members have the same data, so it predicts the next call.
    previous: Duration,
}

/// The result of one call of a [`Series`].
pub(crate) struct Outcome<T> {
    pub(crate) result: kv_client::Result<T>,
    pub(crate) took: Duration,
    /// The member's status before the call, if progress is shown.
    pub(crate) before: Option<StatusResponse>,
}

impl Series {
    pub(crate) fn new(doing: &'static str, members: usize) -> Series {
        Series {
            doing,
            members,
            started: 0,
            previous: Duration::ZERO,
        }
    }

    /// Runs `call` with a client of `endpoint`, and shows its progress meanwhile.
    pub(crate) async fn run<T>(
        &mut self,
        endpoint: &str,
        context: &mut Context,
        call: impl AsyncFnOnce(Client) -> kv_client::Result<T>,
    ) -> Result<Outcome<T>, Failure> {
        let (client, before) = prepare(&context.client_of(endpoint).await?, context).await;

        self.started += 1;
        let mut doing = format!(
            "{} {endpoint} ({}/{})",
            self.doing, self.started, self.members
        );
        if let Some(status) = &before {
            doing = format!("{doing}, {}", size(status.db_size_in_use));
        }

        let bar = progress::estimate(context.voice, doing, self.previous);
        let start = Instant::now();
        let result = call(client).await;
        let took = start.elapsed();
        bar.finish_and_clear();

        if result.is_ok() {
            self.previous = took;
        }
        Ok(Outcome {
            result,
            took,
            before,
        })
    }
}
