//! The client for the Lease service, and a background task that keeps a lease alive.

use std::time::Duration;

use futures_util::stream::BoxStream;
use futures_util::{Stream, TryFutureExt};
use kv_api::error::{ApiError, Unlisted};
use kv_api::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
    LeaseLeasesRequest, LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse,
    LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use kv_net::rpc::Method;
use kv_runtime::task;
use kv_runtime::task::Task;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;

use crate::{Client, Error, Result};

/// The pause before a broken keep-alive stream is opened again.
const REOPEN_AFTER: Duration = Duration::from_millis(500);

/// Maximum number of unread keep-alive responses, as in etcd's client. Further responses are dropped, so that renewals
/// continue if the application reads none.
const MAX_UNREAD_RESPONSES: usize = 16;

/// One slot is enough, because a renewal is sent only after the previous one is answered.
const QUEUED_RENEWALS: usize = 1;

/// Grants, revokes and renews leases.
#[derive(Clone)]
pub struct Lease(pub(super) Client);

impl Lease {
    pub async fn grant(&self, request: LeaseGrantRequest) -> Result<LeaseGrantResponse> {
        self.0.unary(Method::LeaseGrant, &request).await
    }

    pub async fn revoke(&self, request: LeaseRevokeRequest) -> Result<LeaseRevokeResponse> {
        self.0.unary(Method::LeaseRevoke, &request).await
    }

    pub async fn time_to_live(
        &self,
        request: LeaseTimeToLiveRequest,
    ) -> Result<LeaseTimeToLiveResponse> {
        let mut response: LeaseTimeToLiveResponse =
            self.0.unary(Method::LeaseTimeToLive, &request).await?;
        self.0.namespace.strip_lease_keys(&mut response.keys);
        Ok(response)
    }

    pub async fn list(&self) -> Result<LeaseLeasesResponse> {
        self.0
            .unary(Method::LeaseLeases, &LeaseLeasesRequest {})
            .await
    }

    /// Renews a lease once. Fails with [`ApiError::LeaseNotFound`] if the lease no longer exists.
    pub async fn keep_alive_once(&self, id: i64) -> Result<LeaseKeepAliveResponse> {
        let attempts = async {
            loop {
                match self.renew(id).await {
                    Ok(response) if response.ttl > 0 => return Ok(response),
                    Ok(_) => return Err(ApiError::LeaseNotFound.into()),
                    Err(error) if self.0.channel.stale_token(&error) => {
                        self.0.channel.login(self.0.stream_options()).await?;
                    }
                    Err(error) if is_final(&error) => return Err(error),
                    Err(_) => tokio::time::sleep(REOPEN_AFTER / 10).await,
                }
            }
        };

        match self.0.timeout {
            Some(timeout) => tokio::time::timeout(timeout, attempts)
                .await
                .unwrap_or(Err(Error::DeadlineExceeded)),
            None => attempts.await,
        }
    }

    /// Renews any number of leases over one stream. The responses arrive in the order of the requests.
    pub fn renewals(
        &self,
        requests: impl Stream<Item = LeaseKeepAliveRequest> + Send + 'static,
    ) -> BoxStream<'static, Result<LeaseKeepAliveResponse>> {
        let channel = self.0.channel.clone();
        let options = self.0.stream_options();
        // Return without waiting for the stream to open: the server may respond only after the first request.
        let opening = async move {
            channel
                .stream(Method::LeaseKeepAlive, requests, options)
                .await
        };
        Box::pin(opening.try_flatten_stream())
    }

    async fn renew(&self, id: i64) -> Result<LeaseKeepAliveResponse> {
        let request = LeaseKeepAliveRequest { id };
        let mut answers = (self.0.channel)
            .server_stream(Method::LeaseKeepAlive, request, self.0.stream_options())
            .await?;
        answers.next().await?.ok_or_else(closed)
    }

    /// Renews a lease every third of its TTL, until the handle is dropped or the lease is gone.
    pub fn keep_alive(&self, id: i64) -> KeepAlive {
        let (sender, answers) = mpsc::channel(MAX_UNREAD_RESPONSES);
        let renewer = Renewer {
            client: self.0.clone(),
            id,
            expires: Instant::now() + self.0.dial_timeout + Duration::from_secs(1),
            answers: sender,
        };
        KeepAlive {
            answers,
            _task: task::spawn("keep lease alive", renewer.run()),
        }
    }
}

/// A lease that is being kept alive.
pub struct KeepAlive {
    answers: mpsc::Receiver<LeaseKeepAliveResponse>,
    _task: Task,
}

impl KeepAlive {
    /// Waits for the next renewal. Returns `None` once the lease is gone or could not be renewed in time.
    ///
    /// The renewals continue even if this method is never called.
    pub async fn next(&mut self) -> Option<LeaseKeepAliveResponse> {
        self.answers.recv().await
    }
}

/// The task behind a [`KeepAlive`].
struct Renewer {
    client: Client,
    id: i64,
    /// The time at which the lease expires unless a renewal succeeds.
    expires: Instant,
    answers: mpsc::Sender<LeaseKeepAliveResponse>,
}

impl Renewer {
    /// As in etcd's client, no error is final before the lease expires: the next stream may reach another member.
    async fn run(mut self) {
        while Instant::now() < self.expires {
            let Err(error) = self.renew_while_open().await else {
                return;
            };

            let mut options = self.client.stream_options();
            options.deadline = Some(self.expires);
            let channel = &self.client.channel;
            if !channel.stale_token(&error) || channel.login(options).await.is_err() {
                tokio::time::sleep_until(self.expires.min(Instant::now() + REOPEN_AFTER)).await;
            }
        }
    }

    /// Renews the lease over one stream. Returns `Ok` when the lease is gone, and an error when the stream fails.
    async fn renew_while_open(&mut self) -> Result<()> {
        let request = LeaseKeepAliveRequest { id: self.id };
        // Sending does not block: the previous renewal has been answered, so the request queue is empty.
        let (requests, queue) = mpsc::channel(QUEUED_RENEWALS);
        requests.send(request).await.map_err(|_| closed())?;

        let queue = ReceiverStream::new(queue);
        let options = self.client.stream_options();
        let opening = self
            .client
            .channel
            .stream(Method::LeaseKeepAlive, queue, options);
        let mut answers = self.before_expiry(opening).await?;

        loop {
            let answer = self.before_expiry(answers.next()).await?;
            let answer: LeaseKeepAliveResponse = answer.ok_or_else(closed)?;
            if answer.ttl <= 0 {
                return Ok(());
            }

            let ttl = Duration::from_secs(answer.ttl as u64);
            self.expires = Instant::now() + ttl;
            // Drop the response if the caller does not read, so that the renewals continue.
            let _ = self.answers.try_send(answer);

            tokio::time::sleep(ttl / 3).await;
            requests.send(request).await.map_err(|_| closed())?;
        }
    }

    async fn before_expiry<T>(&self, call: impl Future<Output = Result<T>>) -> Result<T> {
        let answered = tokio::time::timeout_at(self.expires, call).await;
        answered.unwrap_or(Err(Error::DeadlineExceeded))
    }
}

fn is_final(error: &Error) -> bool {
    !matches!(error.code(), Code::Unavailable | Code::Internal)
}

fn closed() -> Error {
    Unlisted::StreamClosed.into()
}
