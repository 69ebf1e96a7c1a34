//! Routes each call: most are forwarded to the cluster unchanged; watches and lease renewals are combined first.

use std::sync::Arc;

use bytes::Bytes;
use http::{HeaderMap, Request, Response};
use kv_api::encoded::Encoded;
use kv_api::error::Detailed;
use kv_api::etcdserverpb::RangeRequest;
use kv_api::keyed_methods;
use kv_api::keyless_methods;
use kv_client::Client;
use kv_cmdline::show_headers;
use kv_net::rpc::body::{refuse, reply};
use kv_net::rpc::message::unpack_any;
use kv_net::rpc::{Encoding, Method, head, message};
use kv_net::{Remote, RequestBody, Service};
use kv_overload::{Kind, call_bytes};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tracing::info;

use super::body::Body;
use super::caller::{Credentials, MAX_REQUEST_BYTES};
use super::pages::Pages;
use super::registry::Registry;
use super::renewals::Renewals;
use super::watch::Hub;
use super::{body, caller, namespaced, watch};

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
    async fn call(&self, request: Request<RequestBody>, remote: Arc<Remote>) -> Response<Body> {
        show_headers(&request);
        if head::is_grpc(request.headers()) && request.version() == http::Version::HTTP_2 {
            self.answer(request, &remote).await
        } else {
            // Box the future of a plain HTTP request, so that it does not enlarge the future of every gRPC call.
            Box::pin(self.pages.answer(request)).await
        }
    }
}

/// Serves only health and metrics on `--metrics-addr`. It forwards no calls, because this address may accept clients
/// that have no certificate.
pub(crate) struct MetricsService(pub Arc<Front>);

impl Service for MetricsService {
    async fn call(&self, request: Request<RequestBody>, _: Arc<Remote>) -> Response<Body> {
        self.0.pages.show(&request.into_parts().0).await
    }
}

impl Front {
    async fn answer(&self, request: Request<RequestBody>, remote: &Arc<Remote>) -> Response<Body> {
        let (method, timeout) = match head::start(&request) {
            Ok(started) => started,
            Err(refusal) => return refusal,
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
                let deadline = timeout.map(|timeout| Instant::now() + timeout);
                let mut call = Box::pin(self.call_single(method, request, remote));
                head::until(deadline, call.as_mut()).await
            }
        };
        answered.unwrap_or_else(|status| refuse(&status))
    }

    /// Handles a call that has a single request message.
    async fn call_single(
        &self,
        method: Method,
        request: Request<RequestBody>,
        remote: &Arc<Remote>,
    ) -> Result<Response<Body>, Status> {
        let (head, mut body) = request.into_parts();
        let account = remote.account();
        let mut call = account.open_call(0)?;
        let frame = message::receive_frame(&mut body, MAX_REQUEST_BYTES, remote).await?;
        drop(body);
        call.resize(call_bytes(frame.len()))?;

        let length = frame.len() - message::PREFIX;
        let limit = self.max_send;
        if length > limit {
            return Err(Detailed::TooLargeToSend { length, limit }.into());
        }

        if method == Method::MemberList && self.registry.answers() {
            let members = self.registry.members().await;
            let encoding = Encoding::of(&head.headers)?;
            return own_reply(message::write(&members)?, encoding, remote).await;
        }

        let frame = if self.is_ordered && method == Method::Range {
            linearizable(frame, &head.headers, remote).await?
        } else {
            frame
        };

        if let Some(client) = &self.namespaced_client
            && namespaced::concerns(method)
        {
            let encoding = Encoding::of(&head.headers)?;
            let message = unpack_any(frame, encoding, MAX_REQUEST_BYTES, remote).await?;
            message::charge_lists(method, &message, usize::MAX, &mut call)?;
            let client = Credentials::of(&head.headers).client(client);
            let response = namespaced::answer(&client, method, &message, &account).await?;
            return own_reply(response, encoding, remote).await;
        }

        // Calls that can wait for hours use separate connections too, because members limit the streams of each.
        let is_long = matches!(
            method,
            Method::HealthWatch | Method::Observe | Method::Lock | Method::Campaign
        );
        let lane = is_long.then(|| self.hub.lane());
        let client = match (&lane, method) {
            (Some((client, _)), _) => client,
            (None, Method::RangeStream | Method::Snapshot) => &self.bulk_client,
            (None, Method::Range) if !is_single_key_range(&frame) => &self.bulk_client,
            (None, _) => &self.client,
        };

        if matches!(method, Method::Observe | Method::HealthWatch) {
            // These streams never end, so each message is passed on when it arrives.
            let answer = client.relay(method, &head.headers, &frame).await?;
            return Ok(
                answer.map(|rest| body::follow(Vec::new(), rest, &account).holding((call, lane)))
            );
        }

        body::relay(
            client,
            method,
            &head.headers,
            &frame,
            self.max_receive,
            &account,
        )
        .await
    }
}

/// Builds a response with one message that the proxy has encoded itself.
async fn own_reply(
    response: Encoded,
    encoding: Encoding,
    remote: &Remote,
) -> Result<Response<Body>, Status> {
    let mut charge = remote.account().charge(Kind::Responses);
    charge.set(response.message().len());
    let (frame, charge) = message::pack(response, encoding, charge).await?;
    Ok(reply(frame, encoding, charge))
}

async fn linearizable(frame: Bytes, headers: &HeaderMap, remote: &Remote) -> Result<Bytes, Status> {
    let encoding = Encoding::of(headers)?;
    let message = unpack_any(frame, encoding, MAX_REQUEST_BYTES, remote).await?;
    let mut request: RangeRequest = message::decode(&message[..])?;
    request.serializable = false;

    let charge = remote.account().charge(Kind::Requests);
    let (frame, _) = message::pack(message::write(&request)?, encoding, charge).await?;
    Ok(frame)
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
