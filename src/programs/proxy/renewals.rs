//! Combines the lease renewals of many clients into one stream to the cluster per caller.
//!
//! The cluster answers renewals in order, so each response belongs to the oldest pending renewal. Renewals are
//! idempotent: when the stream breaks, the pending ones are sent again on a new stream.
//!
//! The first renewal of a client with a token uses a stream of its own, which closes at once. A client that logs in for
//! each renewal would otherwise leave an idle stream behind for each token.

use std::collections::{HashMap, VecDeque};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use http::Response;
use kv_api::error::{ApiError, Unlisted};
use kv_api::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse};
use kv_client::Client;
use kv_net::rpc::shared_bytes::Data;
use kv_net::rpc::{Encoding, message};
use kv_overload::{Charge, Kind};
use kv_runtime::task;
use kv_streams::renewals;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::body;
use super::body::Body;
use super::caller::{Credentials, Requests};
use super::watch::Hub;

/// Maximum number of unanswered lease renewals on one stream to the cluster. It limits memory while the cluster stalls.
const MAX_IN_FLIGHT: usize = 1024;

/// Maximum number of responses queued for a client's connection: enough to batch writes, and little memory for a client
/// that does not read.
const MAX_QUEUED_RESPONSES: usize = 16;

/// A stream to the cluster is closed after this long without renewals.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The pause before a broken stream is opened again.
const REOPEN_AFTER: Duration = Duration::from_millis(50);

type Answer = Result<LeaseKeepAliveResponse, Status>;

struct Renewal {
    id: i64,
    answer: oneshot::Sender<Answer>,
}

impl Renewal {
    fn new(id: i64) -> (Renewal, oneshot::Receiver<Answer>) {
        let (answer, answered) = oneshot::channel();
        (Renewal { id, answer }, answered)
    }
}

async fn wait(answer: oneshot::Receiver<Answer>) -> Answer {
    let answer = answer.await;
    answer.unwrap_or_else(|_| Err(ApiError::Stopped.into()))
}

pub(crate) struct Renewals {
    hub: Arc<Hub>,
    /// For each caller identity, the stream that carries its lease renewals to the cluster. All clients with the same
    /// token share it.
    upstreams: Mutex<HashMap<Credentials, mpsc::Sender<Renewal>>>,
}

impl Renewals {
    pub(crate) fn new(hub: Arc<Hub>) -> Arc<Renewals> {
        Arc::new(Renewals {
            hub,
            upstreams: Mutex::default(),
        })
    }

    /// Answers a LeaseKeepAlive call.
    pub(crate) fn call(
        self: &Arc<Renewals>,
        caller: Credentials,
        requests: Requests,
        open: Charge,
        stop: CancellationToken,
    ) -> Response<Body> {
        let (sender, pieces) = mpsc::channel(MAX_QUEUED_RESPONSES);
        let renewals = self.clone();
        let remote = requests.remote.clone();

        // The task that answers the renewals ends with the client's stream, or when the proxy stops.
        let answering = task::boxed(async move {
            let ended = tokio::select! {
                ended = renewals.serve(&caller, requests, &sender) => ended,
                () = stop.cancelled() => Err(ApiError::Stopped.into()),
            };
            if let Err(status) = ended {
                let _ = sender.send(Err(status)).await;
            }
        });
        task::detach("proxied renewals", remote.in_turns(answering));
        body::stream(ReceiverStream::new(pieces), open)
    }

    /// Answers the requests in order, until the client closes its stream.
    async fn serve(
        &self,
        caller: &Credentials,
        mut requests: Requests,
        answers: &mpsc::Sender<Result<Data, Status>>,
    ) -> Result<(), Status> {
        if caller.has_token() {
            let Some(request) = requests.message::<LeaseKeepAliveRequest>().await? else {
                return Ok(());
            };
            let (renewal, answer) = Renewal::new(request.id);
            let _ = self.open(caller).send(renewal).await;
            let frame = message::encode(&wait(answer).await?, Encoding::Identity)?;
            let _ = answers.send(Ok(frame.into())).await;
        }

        let charge = requests.remote.account().charge(Kind::Requests);
        let renew = |id| self.renew(caller, id);
        let mut renewed = pin!(renewals::in_order(renewals::ids(requests), charge, renew));
        while let Some(answer) = renewed.next().await {
            let frame = message::encode(&answer?, Encoding::Identity)?;
            if answers.send(Ok(frame.into())).await.is_err() {
                break;
            }
        }
        Ok(())
    }

    async fn renew(&self, caller: &Credentials, id: i64) -> Answer {
        let (mut renewal, answer) = Renewal::new(id);
        // If the shared stream to the cluster is closing, the renewal cannot be queued on it. The next iteration then
        // opens a new stream.
        while let Err(refused) = self.upstream(caller).send(renewal).await {
            renewal = refused.0;
        }
        wait(answer).await
    }

    fn upstream(&self, caller: &Credentials) -> mpsc::Sender<Renewal> {
        let mut upstreams = self.upstreams.lock();
        if let Some(upstream) = upstreams
            .get(caller)
            .filter(|upstream| !upstream.is_closed())
        {
            return upstream.clone();
        }

        upstreams.retain(|_, upstream| !upstream.is_closed());
        let upstream = self.open(caller);
        upstreams.insert(caller.clone(), upstream.clone());
        upstream
    }

    /// Starts a task that sends lease renewals over a new stream to the cluster. Returns the queue for these renewals.
    fn open(&self, caller: &Credentials) -> mpsc::Sender<Renewal> {
        let (sender, incoming) = mpsc::channel(renewals::MAX_RUNNING);
        let (client, ticket) = self.hub.lane();
        let upstream = Upstream {
            client: caller.client(&client),
            incoming,
            waiting: VecDeque::new(),
            _ticket: ticket,
        };

        // The stream's task ends after `IDLE_TIMEOUT` without renewals, or when all senders are dropped.
        task::detach("shared renewals", upstream.run());
        sender
    }
}

/// The task that sends the lease renewals of all clients with the same token over one stream to the cluster.
struct Upstream {
    client: Client,
    incoming: mpsc::Receiver<Renewal>,
    /// Renewals that were sent but not answered yet, oldest first.
    waiting: VecDeque<Renewal>,
    _ticket: Arc<()>,
}

impl Upstream {
    async fn run(mut self) {
        loop {
            match self.serve().await {
                Ok(()) => {
                    // Answer the lease renewals that clients queued just before this stream's queue was closed.
                    self.incoming.close();
                    match self.incoming.try_recv() {
                        Ok(renewal) => self.waiting.push_back(renewal),
                        Err(_) => return,
                    }
                }
                Err(error) => self.failed(error).await,
            }
        }
    }

    async fn failed(&mut self, error: kv_client::Error) {
        let is_transient = error.refusal().is_none() && is_transient(&error);
        // The cluster answers in order, so its error is for the oldest pending renewal, even if that renewal's client
        // has disconnected.
        if !is_transient && let Some(renewal) = self.waiting.pop_front() {
            let _ = renewal.answer.send(Err(error.into()));
        }

        self.waiting.retain(|renewal| !renewal.answer.is_closed());
        if is_transient {
            tokio::time::sleep(REOPEN_AFTER).await;
        }
    }

    /// Sends renewals over one stream. Returns an error if the stream breaks, and `Ok` if it is no longer needed.
    async fn serve(&mut self) -> kv_client::Result<()> {
        if self.waiting.is_empty() && !self.wait().await {
            return Ok(());
        }

        // The channel has capacity for all pending lease renewals, so `try_send` never finds it full.
        let (requests, queue) = mpsc::channel(MAX_IN_FLIGHT);
        let renew = |renewal: &Renewal| requests.try_send(LeaseKeepAliveRequest { id: renewal.id });
        self.waiting
            .iter()
            .try_for_each(renew)
            .map_err(|_| lost())?;

        let mut answers = self.client.lease().renewals(ReceiverStream::new(queue));
        let mut idle_timeout = IDLE_TIMEOUT;
        loop {
            tokio::select! {
                renewal = self.incoming.recv(), if idle_timeout > Duration::ZERO && self.waiting.len() < MAX_IN_FLIGHT => {
                    match renewal {
                        Some(renewal) => {
                            let sent = renew(&renewal);
                            self.waiting.push_back(renewal);
                            sent.map_err(|_| lost())?;
                        }
                        // No client can send further renewals. Close the stream to the cluster as soon as the pending
                        // ones are answered.
                        None => idle_timeout = Duration::ZERO,
                    }
                }
                answer = answers.next() => {
                    let answer = answer.unwrap_or_else(|| Err(lost()))?;
                    if let Some(renewal) = self.waiting.pop_front() {
                        let _ = renewal.answer.send(Ok(answer));
                    }
                }
                () = tokio::time::sleep(idle_timeout), if self.waiting.is_empty() => return Ok(()),
            }
        }
    }

    /// Waits for the next renewal. Returns false after the idle timeout, or if all senders are dropped.
    async fn wait(&mut self) -> bool {
        let asked = tokio::time::timeout(IDLE_TIMEOUT, self.incoming.recv()).await;
        self.waiting.extend(asked.ok().flatten());
        !self.waiting.is_empty()
    }
}

/// Returns true if the error means that the connection failed, and not that the cluster rejected the renewal.
fn is_transient(error: &kv_client::Error) -> bool {
    use tonic::Code;
    matches!(
        error.code(),
        Code::Unavailable | Code::Internal | Code::Cancelled
    )
}

fn lost() -> kv_client::Error {
    Unlisted::StreamClosed.into()
}

#[cfg(test)]
mod tests {
    use kv_client::Config;

    use super::*;

    #[tokio::test]
    async fn error_of_an_abandoned_renewal_does_not_fail_the_next_one() {
        let client = Client::connect(Config::new(["127.0.0.1:1"])).await;
        let (refused, gone) = Renewal::new(1);
        let (next, _answer) = Renewal::new(2);
        drop(gone);
        let mut upstream = Upstream {
            client: client.expect("connecting without a login cannot fail"),
            incoming: mpsc::channel(1).1,
            waiting: VecDeque::from([refused, next]),
            _ticket: Arc::default(),
        };
        upstream.failed(ApiError::PermissionDenied.into()).await;
        let waiting: Vec<i64> = upstream.waiting.iter().map(|renewal| renewal.id).collect();
        assert_eq!(waiting, [2]);
    }
}
