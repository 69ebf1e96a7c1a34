//! Routes each call: most are forwarded to the cluster unchanged; watches and lease renewals are combined first.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, Request, Response};
use http_body_util::Full;
use kv_api::error::{Detailed, Unlisted};
use kv_api::etcdserverpb::RangeRequest;
use kv_api::txn;
use kv_cli::headers;
use kv_client::Client;
use kv_net::flow::Kind;
use kv_net::rpc::{Encoding, Method, head, message};
use kv_net::{Permits, Remote, RequestBody, Service, keyed_methods, keyless_methods};
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tracing::info;

use super::body::Body;
use super::caller::{Caller, MAX_REQUEST_BYTES};
use super::pages::Pages;
use super::registry::Registry;
use super::renewals::Renewals;
use super::watch::Hub;
use super::{body, caller, namespaced, pages, watch};

/// The service that handles all client connections of the proxy.
pub(crate) struct Front {
    /// The proxy's client for the cluster. It does not add the `--namespace` prefix to keys.
    pub(crate) client: Client,
    /// A client with separate connections for responses that may be large. A large unread response then does not block
    /// small calls.
    pub(crate) bulk_client: Client,
    pub(crate) namespaced_client: Option<Client>,
    pub(crate) hub: Arc<Hub>,
    pub(crate) renewals: Arc<Renewals>,
    pub(crate) registry: Arc<Registry>,
    pub(crate) pages: Pages,
    /// Permits to forward a login. A member sees one client, so its own queue would be unfair to the others.
    pub(crate) logins: Permits,
    /// True if the proxy turns serializable reads into linearizable reads, so that a client never sees older data than
    /// before.
    pub(crate) is_ordered: bool,
    /// True if the proxy logs every call.
    pub(crate) logs: bool,
    /// Maximum size of a forwarded request, in bytes.
    pub(crate) max_send: usize,
    pub(crate) max_receive: usize,
    pub(crate) stop: CancellationToken,
}

impl Service for Front {
    type Body = Body;

    async fn call(&self, request: Request<RequestBody>, remote: Arc<Remote>) -> Response<Body> {
        headers::show(&request);
        let kind = request.headers().get(http::header::CONTENT_TYPE);
        let is_grpc = kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"));
        if is_grpc && request.version() == http::Version::HTTP_2 {
            self.answer(request, &remote).await
        } else {
            // Box the future of a plain HTTP request, so that it does not enlarge the future of every gRPC call.
            Box::pin(self.answer_http(request, &remote)).await
        }
    }
}

/// Serves only health and metrics on `--metrics-addr`. It forwards no calls, because this address may accept clients
/// that have no certificate.
pub(crate) struct MetricsService(pub Arc<Front>);

impl Service for MetricsService {
    type Body = Body;

    async fn call(&self, request: Request<RequestBody>, _: Arc<Remote>) -> Response<Body> {
        self.0.pages.show(&request.into_parts().0).await
    }
}

impl Front {
    async fn answer_http(&self, request: Request<RequestBody>, remote: &Remote) -> Response<Body> {
        if request.uri().path() != "/v3/auth/authenticate" || !self.pages.has_gateway {
            return self.pages.answer(request).await;
        }
        // Read the body first, so that a request that never ends holds no permit.
        let (head, body) = request.into_parts();
        let Some(body) = remote.read(body, self.max_send).await else {
            return pages::unreadable();
        };
        let _permit = self.logins.acquire(&remote.account()).await;
        self.pages
            .forward(Request::from_parts(head, Full::new(body)))
            .await
    }

    async fn answer(&self, request: Request<RequestBody>, remote: &Arc<Remote>) -> Response<Body> {
        let timeout = match head::check(&request) {
            Ok(timeout) => timeout,
            Err(refusal) => return refusal.map(|()| Body::Done),
        };
        let Some(method) = Method::find(request.uri().path()) else {
            return body::refuse(&head::unknown(request.uri().path()));
        };
        if self.logs {
            info!(method = method.path(), from = remote.address, "a call");
        }
        let answered = match method {
            Method::Watch => caller::messages(request, remote).map(|(caller, requests, open)| {
                watch::call(self.hub.clone(), caller, requests, open, self.stop.clone())
            }),
            Method::LeaseKeepAlive => {
                caller::messages(request, remote).map(|(caller, requests, open)| {
                    let stop = self.stop.clone();
                    self.renewals.call(caller, requests, open, stop)
                })
            }
            // Box the future of a single-request call, so that it does not enlarge the futures of long-lived streams.
            Method::RangeStream
            | Method::Snapshot
            | Method::Observe
            | Method::HealthWatch
            | keyed_methods!()
            | keyless_methods!() => {
                within(timeout, Box::pin(self.call_single(method, request, remote))).await
            }
        };
        answered.unwrap_or_else(|status| body::refuse(&status))
    }

    /// Handles a call that has a single request message.
    async fn call_single(
        &self,
        method: Method,
        request: Request<RequestBody>,
        remote: &Arc<Remote>,
    ) -> Result<Response<Body>, Status> {
        let (head, mut body) = request.into_parts();
        let frame = message::receive_frame(&mut body, MAX_REQUEST_BYTES, remote).await?;
        // Drop the request body now. While the body exists, the client's connection counts this call as having unread
        // data.
        drop(body);
        let _request = remote.account().open_call(frame.len())?;
        let (length, limit) = (frame.len() - message::PREFIX, self.max_send);
        if length > limit {
            return Err(Detailed::TooLargeToSend { length, limit }.into());
        }
        if method == Method::MemberList && self.registry.answers() {
            let members = self.registry.members().await;
            let encoding = Encoding::of(&head.headers)?;
            return body::reply(method, message::write(&members)?, encoding, remote).await;
        }
        let frame = if self.is_ordered && method == Method::Range {
            linearizable(frame, &head.headers, remote).await?
        } else {
            frame
        };
        if let Some(namespaced_client) = self
            .namespaced_client
            .as_ref()
            .filter(|_| namespaced::concerns(method))
        {
            return self
                .call_namespaced(namespaced_client, method, &head.headers, frame, remote)
                .await;
        }
        match method {
            Method::Range => self.range(head.headers, frame, remote).await,
            Method::Authenticate => {
                let _permit = self.logins.acquire(&remote.account()).await;
                let answer = self.client.relay(method, head.headers, frame);
                body::relay(method, answer.await?, self.max_receive, remote).await
            }
            Method::RangeStream | Method::Snapshot => {
                let answer = self.bulk_client.relay(method, head.headers, frame);
                body::relay(method, answer.await?, self.max_receive, remote).await
            }
            Method::Observe | Method::HealthWatch => {
                let (client, ticket) = if method == Method::HealthWatch {
                    self.hub.anonymous_lane()
                } else {
                    self.hub.lane()
                };
                let answer = client.relay(method, head.headers, frame);
                Ok(body::follow(
                    method,
                    answer.await?,
                    self.max_receive,
                    ticket,
                ))
            }
            Method::Watch | Method::LeaseKeepAlive | keyed_methods!() | keyless_methods!() => {
                let waits = matches!(method, Method::Lock | Method::Campaign);
                let lane = waits.then(|| self.hub.lane());
                let client = lane.as_ref().map_or(&self.client, |(client, _)| client);
                let answer = client.relay(method, head.headers, frame);
                body::relay(method, answer.await?, self.max_receive, remote).await
            }
        }
    }

    async fn range(
        &self,
        headers: HeaderMap,
        frame: Bytes,
        remote: &Arc<Remote>,
    ) -> Result<Response<Body>, Status> {
        let client = if is_single_key_range(&frame) {
            &self.client
        } else {
            &self.bulk_client
        };
        let answer = client.relay(Method::Range, headers, frame);
        body::relay(Method::Range, answer.await?, self.max_receive, remote).await
    }

    /// Handles a call whose keys need the `--namespace` prefix.
    async fn call_namespaced(
        &self,
        client: &Client,
        method: Method,
        headers: &HeaderMap,
        frame: Bytes,
        remote: &Arc<Remote>,
    ) -> Result<Response<Body>, Status> {
        let encoding = Encoding::of(headers)?;
        let message = unpack(frame, encoding, remote).await?;
        // Charge extra memory for decompressing and decoding the request. The result can be many times larger than the
        // received bytes, which are already charged.
        let decoded = if method == Method::Txn {
            txn::decoded_bytes(usize::MAX, &message).unwrap_or_default()
        } else {
            0
        };
        let unpacked = match encoding {
            Encoding::Identity => 0,
            Encoding::Gzip => message.len(),
        };
        let _decoded = remote
            .account()
            .try_charge(Kind::Requests, unpacked + decoded)?;
        let client = Caller::of(headers).client(client);
        let client = client.with_meter(body::meter(method, remote));
        let response = namespaced::answer(&client, method, &message).await?;
        drop(client);
        body::reply(method, response, encoding, remote).await
    }
}

async fn unpack(frame: Bytes, encoding: Encoding, remote: &Remote) -> Result<Bytes, Status> {
    match encoding {
        Encoding::Identity => message::unpack(frame, encoding, MAX_REQUEST_BYTES),
        Encoding::Gzip => message::unpack_compressed(frame, MAX_REQUEST_BYTES, remote).await,
    }
}

async fn linearizable(frame: Bytes, headers: &HeaderMap, remote: &Remote) -> Result<Bytes, Status> {
    let encoding = Encoding::of(headers)?;
    let mut request: RangeRequest = message::decode(&unpack(frame, encoding, remote).await?)?;
    request.serializable = false;
    let encoded = message::write(&request)?;
    drop(request);
    let bytes = encoded.message().len();
    let charge = remote.account().try_charge(Kind::Requests, bytes)?;
    Ok(message::pack(encoded, encoding, charge).await?.0)
}

/// Returns true if the framed range request has a key and no range end. Returns false if in doubt.
fn is_single_key_range(frame: &[u8]) -> bool {
    const KEY: u8 = 1 << 3 | 2;
    const RANGE_END: u8 = 2 << 3 | 2;
    // In protobuf, the length of a key of 128 bytes or more takes several bytes. Only a one-byte length is parsed here.
    let Some(&[0, _, _, _, _, KEY, length @ ..0x80, ref rest @ ..]) = Some(frame) else {
        return false;
    };
    rest.get(usize::from(length)..)
        .is_some_and(|rest| rest.first() != Some(&RANGE_END))
}

/// Applies the client's timeout, if it sent one.
async fn within<T>(
    timeout: Option<Duration>,
    answer: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    match timeout {
        Some(timeout) => tokio::time::timeout(timeout, answer)
            .await
            .unwrap_or_else(|_| Err(Unlisted::ContextDeadline.into())),
        None => answer.await,
    }
}

#[cfg(test)]
mod tests {
    use kv_runtime::blocking::SimScheduler;

    use super::*;

    #[test]
    fn reads_of_one_key_are_recognised() {
        let cases = [
            ("k", "", true),
            ("k", "l", false),
            ("", "", false),
            ("", "l", false),
        ];
        for (key, end, one) in cases {
            let request = RangeRequest {
                key: key.into(),
                range_end: end.into(),
                serializable: true,
                ..RangeRequest::default()
            };
            let frame = message::encode(&request, Encoding::Identity).expect("a frame");
            assert_eq!(is_single_key_range(&frame), one, "{key} {end}");
        }
    }

    #[tokio::test]
    async fn a_large_compressed_read_is_ordered_on_a_blocking_thread() {
        let request = RangeRequest {
            key: vec![7; 1 << 20],
            ..RangeRequest::default()
        };
        let frame = message::encode(&request, Encoding::Gzip).expect("a frame");
        let mut headers = HeaderMap::new();
        headers.insert("grpc-encoding", http::HeaderValue::from_static("gzip"));
        let remote = Remote::new("127.0.0.1:1".into());
        // Use the simulated scheduler, so that blocking work cannot finish before the first poll.
        SimScheduler::set(Some(SimScheduler::new(|| std::time::Duration::ZERO)));
        let mut ordered = Box::pin(linearizable(frame.clone(), &headers, &remote));
        assert!(futures_util::FutureExt::now_or_never(&mut ordered).is_none());
        assert_eq!(ordered.await.expect("a frame"), frame);
        SimScheduler::set(None);
    }
}
