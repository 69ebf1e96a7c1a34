//! Relays gRPC calls for the proxy, without decoding their messages.

use std::time::Duration;

use bytes::Bytes;
use http::uri::PathAndQuery;
use http::{HeaderMap, Request, Response, Uri, header};
use http_body_util::Full;
use kv_api::error::{ApiError, Detailed, Unlisted};
use kv_api::method::RetryPolicy;
use kv_net::rpc::Method;
use tokio::time::Instant;
use tonic::body::Body;
use tonic::{Code, Status};
use tower_service::Service;

use crate::Client;
use crate::channel::RETRY_PAUSE;
use crate::endpoint::{Connection, ResponseBody};
use crate::ranking::Preference;

/// A server's response, whose body may still be arriving.
pub type Relayed = Response<ResponseBody>;

/// How long a call waits for a reachable server, and how long it is retried. It matches a member's request timeout.
const RELAY_TIMEOUT: Duration = Duration::from_secs(7);

impl Client {
    /// Sends one framed message with its original headers. Returns when the response headers arrive.
    ///
    /// Tries another server if the request was not sent, or if the server is a learner or has no leader. A read is also
    /// retried if the server became unavailable during the call. Any other response is returned, including errors.
    pub async fn relay(
        &self,
        method: Method,
        headers: &HeaderMap,
        frame: &Bytes,
    ) -> Result<Relayed, Status> {
        if let Some(token) = headers.get("token") {
            self.channel.probe_token.remember(token);
        }

        let is_read = method.repeats() == RetryPolicy::Read;
        let preference = Preference::of(method.repeats());
        let mut attempt = 0;
        let until = Instant::now() + RELAY_TIMEOUT;

        loop {
            let mut connection = self.reach(preference).await?;
            let request = request(&connection, method, headers.clone(), frame.clone())?;
            let failover = self.channel.failover(&connection.ranking, is_read);
            let answered = tokio::select! {
                biased;
                answer = connection.call(request) => answer,
                status = failover => Err(status),
            };

            let status = match answered {
                Ok(answer) => match self.retry_reason(&answer, is_read) {
                    Some(RetryReason::NotExecuted) if attempt < self.channel.size() => {
                        connection.ranking.demote();
                        Status::from(Unlisted::NotSent)
                    }
                    Some(RetryReason::ReadUnavailable) if Instant::now() < until => {
                        Status::from(Unlisted::NotSent)
                    }
                    _ => return Ok(answer),
                },
                Err(status) => status,
            };

            attempt += 1;
            let unsent = Unlisted::from_status(&status) == Some(Unlisted::NotSent);
            let may_repeat = unsent || (status.code() == Code::Unavailable && is_read);
            if !may_repeat || Instant::now() >= until {
                return Err(status);
            }

            if attempt.is_multiple_of(self.channel.size()) {
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        }
    }

    /// Returns a connection to the best reachable server, and waits for one if necessary.
    async fn reach(&self, preference: Preference) -> Result<Connection, Status> {
        if let Some(connection) = self.channel.ready(preference) {
            return Ok(connection);
        }
        let picked = tokio::time::timeout(RELAY_TIMEOUT, self.channel.pick(preference)).await;
        picked.map_err(|_| {
            let problem = self.channel.problem().unwrap_or_default();
            Detailed::ClusterUnreachable { problem }.into()
        })
    }

    /// Returns the reason to send the call again to another server. Returns `None` if the response is final, or if
    /// there is no other server.
    fn retry_reason(&self, answer: &Relayed, is_read: bool) -> Option<RetryReason> {
        // A rejected call has its status in the headers instead of the trailers.
        let status = Status::from_header_map(answer.headers())?;
        if self.channel.size() == 1 {
            return None;
        }

        match ApiError::from_status(&status) {
            Some(ApiError::NotSupportedForLearner | ApiError::NoLeader) => {
                Some(RetryReason::NotExecuted)
            }
            _ if is_read && status.code() == Code::Unavailable => {
                Some(RetryReason::ReadUnavailable)
            }
            _ => None,
        }
    }
}

/// Why a call should be retried on another server.
enum RetryReason {
    /// The server did not execute the call: it is a learner, or has no leader.
    NotExecuted,
    /// The server accepted a read, but failed with `Unavailable`.
    ReadUnavailable,
}

fn request(
    connection: &Connection,
    method: Method,
    mut headers: HeaderMap,
    frame: Bytes,
) -> Result<Request<Body>, Status> {
    let mut uri = connection.origin().into_parts();
    uri.path_and_query = Some(PathAndQuery::from_static(method.path()));
    headers.remove(header::CONTENT_LENGTH);
    headers.remove(header::HOST);

    let mut request = Request::new(Body::new(Full::new(frame)));
    *request.method_mut() = http::Method::POST;
    *request.uri_mut() = Uri::from_parts(uri).map_err(|error| Detailed::Bug {
        reason: error.to_string(),
    })?;
    *request.headers_mut() = headers;
    Ok(request)
}
