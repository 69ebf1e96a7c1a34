//! Sends calls over a channel: metadata, deadlines, login and retries.
//!
//! Retries follow etcd's client. A read is retried whenever a server was unavailable. A write is retried only if it
//! never left this process.
//!
//! Only encoding and decoding are generic. The rest takes bytes and returns boxed futures, so it is compiled once.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use futures_util::{FutureExt, StreamExt};
use http::uri::PathAndQuery;
use kv_api::error::Unlisted::NotSent;
use kv_api::error::{ApiError, Detailed, StatusKind};
use kv_api::etcdserverpb::AuthenticateResponse;
use kv_api::method::RetryPolicy;
use kv_api::release::CLUSTER_VERSION;
use kv_net::Address;
use kv_net::rpc::Method;
use kv_runtime::task::Boxed;
use prost::Message;
use tokio::time::Instant;
use tokio_stream::Stream;
use tonic::client::Grpc;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::{Code, Request, Status, Streaming};
use tracing::warn;

use super::Channel;
use crate::codec::{BytesCodec, Responses, decode};
use crate::endpoint::{Connection, Meter};
use crate::error::Error;
use crate::ranking::Preference;

/// Maximum number of attempts for one call. The last error is then returned.
const MAX_ATTEMPTS: usize = 100;

/// Pause between retries. With several endpoints, the client first tries a majority of them without a pause.
pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(25);

/// The path of an RPC, whether it can be retried, and which member should handle it.
#[derive(Clone, Copy)]
pub(crate) struct Route {
    pub(crate) path: &'static str,
    pub(crate) repeats: RetryPolicy,
}

impl From<Method> for Route {
    fn from(method: Method) -> Route {
        let path = method.path();
        let repeats = method.repeats();
        Route { path, repeats }
    }
}

impl Route {
    fn preference(&self) -> Preference {
        Preference::of(self.repeats)
    }

    fn is_repeatable(&self) -> bool {
        self.repeats != RetryPolicy::Once
    }
}

/// The encoded responses of a stream, and a future that resolves when the stream should move to another server.
type OpenStream = (Streaming<Bytes>, Boxed<Status>);

/// The deadline and metadata of a call.
#[derive(Clone, Default)]
pub(crate) struct CallOptions {
    pub(crate) deadline: Option<Instant>,
    /// If true, the call fails instead of waiting when the server has no leader.
    pub(crate) require_leader: bool,
    /// See [`Client::as_probe`](crate::Client::as_probe).
    pub(crate) is_probe: bool,
    /// An auth token to send instead of the token from the client's own login.
    pub(crate) token: Option<MetadataValue<Ascii>>,
    pub(crate) meter: Option<Meter>,
    pub(crate) snapshot_format: Option<&'static str>,
}

impl Channel {
    /// Sends a unary call, and retries it until the deadline.
    pub(crate) async fn unary<R: Message + Default>(
        &self,
        method: impl Into<Route>,
        request: &impl Message,
        options: CallOptions,
    ) -> Result<R, Error> {
        let message = Bytes::from(request.encode_to_vec());
        Ok(decode(self.call(method.into(), message, options).await?)?)
    }

    fn call(
        &self,
        method: Route,
        message: Bytes,
        options: CallOptions,
    ) -> BoxFuture<'_, Result<Bytes, Error>> {
        Box::pin(async move {
            let deadline = options.deadline;
            let attempts = async {
                tokio::select! {
                    answer = self.attempts(method, message, options) => answer,
                    error = self.refused(self.refused_limit) => Err(error),
                }
            };
            let answer = until(deadline, attempts).await;

            if matches!(answer, Err(Error::DeadlineExceeded))
                && let Some(problem) = self.problem()
            {
                let error = Error::from(Detailed::NoConnectionInTime { problem });
                self.report(method.path, None, 0, &error);
            }
            answer
        })
    }

    async fn attempts(
        &self,
        method: Route,
        message: Bytes,
        options: CallOptions,
    ) -> Result<Bytes, Error> {
        let quorum = self.size() / 2 + 1;
        let mut attempt = 0;
        loop {
            let mut peer = None;
            let answer = self.attempt(method, message.clone(), &options, &mut peer);
            let error = match answer.await {
                Ok(response) => return Ok(response),
                Err(status) => Error::from(status),
            };

            self.report(method.path, peer.as_deref(), attempt, &error);
            attempt += 1;
            if attempt >= MAX_ATTEMPTS {
                return Err(error);
            }

            if self.stale_token(&error) {
                self.login(options.clone()).await?;
            } else if !self.may_repeat(method.is_repeatable(), &error) {
                return Err(error);
            }

            if attempt.is_multiple_of(quorum) {
                tokio::time::sleep(RETRY_PAUSE.mul_f64(0.9 + 0.2 * fastrand::f64())).await;
            }
        }
    }

    /// Sends the call once. Sets `peer` as soon as a server is picked, so that a failure can be logged with it.
    async fn attempt(
        &self,
        method: Route,
        message: Bytes,
        options: &CallOptions,
        peer: &mut Option<Arc<str>>,
    ) -> Result<Bytes, Status> {
        self.check_size(&message)?;

        let connection = self.pick(method.preference()).await;
        *peer = Some(connection.peer.clone());

        let failover = self.failover(&connection.ranking, method.is_repeatable());
        tokio::select! {
            biased;
            answer = self.send(connection, method.path, message, options) => answer,
            status = failover => Err(status),
        }
    }

    /// Sends a unary call on the given connection, without retries.
    pub(crate) async fn send_once<R: Message + Default>(
        &self,
        connection: Connection,
        method: Method,
        request: &impl Message,
        options: &CallOptions,
    ) -> Result<R, Status> {
        let message = Bytes::from(request.encode_to_vec());
        decode(
            self.send(connection, method.path(), message, options)
                .await?,
        )
    }

    async fn send(
        &self,
        connection: Connection,
        path: &'static str,
        message: Bytes,
        options: &CallOptions,
    ) -> Result<Bytes, Status> {
        let request = self.request(message, options)?;
        let origin = connection.origin();
        let mut grpc = Grpc::with_origin(connection, origin).max_decoding_message_size(usize::MAX);
        let path = PathAndQuery::from_static(path);
        let response = grpc.unary(request, path, self.codec()).await?;
        Ok(response.into_inner())
    }

    /// Opens a bidirectional stream. Does not retry, because only the caller knows how to resume the stream.
    ///
    /// A server may send its headers only after the first request. So `requests` must not wait for this function to
    /// return.
    pub(crate) async fn stream<R: Message + Default>(
        &self,
        method: Method,
        requests: impl Stream<Item = impl Message + 'static> + Send + 'static,
        options: CallOptions,
    ) -> Result<Responses<R>, Error> {
        let requests = requests.map(|message| Bytes::from(message.encode_to_vec()));
        let (stream, failover) = self
            .open_stream(method.into(), requests.boxed(), options)
            .await?;
        Ok(Responses::new(stream, failover))
    }

    fn open_stream(
        &self,
        method: Route,
        requests: BoxStream<'static, Bytes>,
        options: CallOptions,
    ) -> BoxFuture<'_, Result<OpenStream, Error>> {
        Box::pin(async move {
            if self.token.read().is_some() {
                // Log in again, so that the long-lived stream starts with a fresh token.
                self.login(options.clone()).await?;
            }

            let connection = tokio::select! {
                connection = self.pick(method.preference()) => connection,
                error = self.refused(self.refused_limit) => return Err(error),
            };
            let failover = self.failover(&connection.ranking, true);

            let origin = connection.origin();
            let mut grpc =
                Grpc::with_origin(connection, origin).max_decoding_message_size(usize::MAX);
            let request = self.request(requests, &options)?;
            let path = PathAndQuery::from_static(method.path);

            let mut failover = failover.fuse().boxed();
            let response = tokio::select! {
                biased;
                response = grpc.streaming(request, path, self.codec()) => response?,
                status = &mut failover => return Err(status.into()),
            };
            Ok((response.into_inner(), failover))
        })
    }

    /// Opens a server-streaming call. The client applies the deadline only to opening the stream.
    pub(crate) async fn server_stream<R: Message + Default>(
        &self,
        method: Method,
        request: impl Message + 'static,
        options: CallOptions,
    ) -> Result<Responses<R>, Error> {
        let deadline = options.deadline;
        let open = self.stream(method, tokio_stream::once(request), options);
        until(deadline, open).await
    }

    fn request<T>(&self, message: T, options: &CallOptions) -> Result<Request<T>, Status> {
        let mut request = Request::new(message);
        let metadata = request.metadata_mut();
        metadata.insert(
            "client-api-version",
            MetadataValue::from_static(CLUSTER_VERSION),
        );
        if options.require_leader {
            metadata.insert("hasleader", MetadataValue::from_static("true"));
        }
        if options.is_probe {
            metadata.insert(kv_net::rpc::head::PROBE, MetadataValue::from_static("true"));
        }
        if let Some(format) = options.snapshot_format {
            metadata.insert(
                kv_net::rpc::head::SNAPSHOT_FORMAT,
                MetadataValue::from_static(format),
            );
        }

        let token = options.token.clone().or_else(|| self.token.read().clone());
        if let Some(token) = token {
            metadata.insert("token", token);
        }

        if let Some(meter) = &options.meter {
            request.extensions_mut().insert(meter.clone());
        }
        if let Some(deadline) = options.deadline {
            request.set_timeout(deadline.saturating_duration_since(Instant::now()));
        }
        Ok(request)
    }

    fn check_size(&self, message: &Bytes) -> Result<(), Status> {
        let length = message.len();
        let limit = self.max_send;
        if length > limit {
            return Err(Detailed::TooLargeToSend { length, limit }.into());
        }
        Ok(())
    }

    fn codec(&self) -> BytesCodec {
        let max_receive = self.max_receive;
        BytesCodec { max_receive }
    }

    /// Authenticates with the configured name and password, and stores the token. Does nothing without credentials.
    pub(crate) async fn login(&self, options: CallOptions) -> Result<(), Error> {
        let Some(credentials) = &self.credentials else {
            return Ok(());
        };
        match self.unary(Method::Authenticate, credentials, options).await {
            Ok(AuthenticateResponse { token, .. }) => {
                *self.token.write() = Some(header(&token)?);
                Ok(())
            }
            Err(error) if error.is(ApiError::AuthNotEnabled) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Returns true if logging in again may fix this error.
    pub(crate) fn stale_token(&self, error: &Error) -> bool {
        self.credentials.is_some()
            && matches!(
                error.refusal(),
                Some(ApiError::InvalidAuthToken | ApiError::AuthOldRevision | ApiError::UserEmpty)
            )
    }

    fn may_repeat(&self, repeatable: bool, error: &Error) -> bool {
        if error.is(ApiError::NotSupportedForLearner) {
            return self.size() > 1;
        }
        match error.code() {
            // The caller's deadline has not passed, so the server's own timeout expired. Retry only idempotent calls.
            // etcd's client retries every call here, even a write that was already applied.
            Code::DeadlineExceeded | Code::Cancelled => repeatable,
            // If the request never left this process, even a write can be retried.
            Code::Unavailable => repeatable || error.kind() == StatusKind::Unlisted(NotSent),
            _ => false,
        }
    }

    /// Logs a failed attempt with the same fields as etcd's client.
    fn report(&self, method: &'static str, peer: Option<&str>, attempt: usize, error: &Error) {
        if !self.config.logs_failures {
            return;
        }
        let (_, address) = Address::read(&self.config.endpoints[0]);
        let target = format!("etcd-endpoints://{:p}/{}", self, address.authority());
        let peer = peer.unwrap_or("<nil>");
        let error = error.status_text();
        warn!(
            target: "etcd-client",
            target,
            peer,
            method,
            attempt,
            error,
            "retrying of unary invoker failed"
        );
    }
}

/// Waits for a call until its deadline, if it has one.
async fn until<T>(
    deadline: Option<Instant>,
    call: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    let Some(deadline) = deadline else {
        return call.await;
    };
    match tokio::time::timeout_at(deadline, call).await {
        Ok(answer) => answer.map_err(|error| error.at(deadline, Instant::now())),
        Err(_) => Err(Error::DeadlineExceeded),
    }
}

pub(super) fn header(token: &str) -> Result<MetadataValue<Ascii>, Error> {
    token
        .parse()
        .map_err(|_| Error::Setup("the token is not printable text".into()))
}
