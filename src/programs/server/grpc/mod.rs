//! The gRPC API: finds the method of a call, creates its [`Call`], and passes it to the service.
//!
//! A unary call is received, authorised, decoded, run and encoded here. `streams.rs` does the same for the other calls.
//! Each service is a file of plain functions.
//!
//! tonic's server is not used, because it copies each response, so watchers could not share encoded events.

mod auth;
pub(crate) mod call_metrics;
mod cluster;
mod downgrade;
mod election;
mod health;
mod history;
mod kv;
mod lease;
mod lock;
mod lock_queue;
mod maintenance;
mod snapshot;
mod streams;
mod watch;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, HeaderName, Request, Response};
use kv_api::Answer;
use kv_api::encoded::Encoded;
use kv_api::error::{ApiError, Detailed, Unlisted};
use kv_api::method::Shape;
use kv_api::stream_methods;
use kv_net::rpc::head::{needs_leader, until};
use kv_net::rpc::message::decode;
use kv_net::rpc::{Encoding, Method, head, message};
use kv_net::{BoxError, Remote, RequestBody};
use kv_overload::{Charge, Kind, SMALL_BYTES, call_bytes, convert};
use kv_state::machine::follow;
use kv_state::mvcc::txn;
use tokio::time::Instant;
use tonic::{Code, Status};

use super::body::{Body, refuse, reply};
use super::call::Call;
use super::member::Member;
use crate::audit;
use crate::grpc::call_metrics::CallMetrics;

type Result<T, E = Status> = std::result::Result<T, E>;

/// A name that is parsed already makes the lookup cheap, which every unary call pays for.
const PROBE: HeaderName = HeaderName::from_static(head::PROBE);

/// Extracts the response from the state machine's reply to a command. Panics if the reply is not `$variant`, which
/// would be a bug.
macro_rules! expect_reply {
    ($reply:expr, $variant:ident) => {
        match $reply {
            kv_state::machine::Reply::$variant(response) => response,
            other => unreachable!("the reply to a {} is {other:?}", stringify!($variant)),
        }
    };
}
use expect_reply;

/// Serves the gRPC calls of a member, also for the JSON gateway.
pub(crate) struct Grpc(Arc<Member>);

impl Grpc {
    pub(crate) fn new(member: Arc<Member>) -> Grpc {
        call_metrics::register();
        Grpc(member)
    }

    pub(crate) async fn call(
        &self,
        request: Request<RequestBody>,
        remote: Arc<Remote>,
    ) -> Response<Body> {
        let (method, timeout) = match head::start(&request) {
            Ok(started) => started,
            Err(refusal) => return refusal,
        };

        let (parts, body) = request.into_parts();
        let headers = parts.headers;
        if method.shape() != Shape::Unary {
            // Box the future of a streaming call, so that it does not enlarge the future of a unary call.
            return Box::pin(self.stream(method, headers, body, timeout, &remote)).await;
        }

        match self.unary(method, headers, body, timeout, &remote).await {
            Ok((frame, encoding, charge)) => reply(frame, encoding, charge),
            Err(status) => refuse(&status),
        }
    }

    /// Answers a unary call with one frame, and the charge for its memory.
    pub(crate) async fn unary<B>(
        &self,
        method: Method,
        headers: HeaderMap,
        mut body: B,
        timeout: Option<Duration>,
        remote: &Arc<Remote>,
    ) -> Result<(Bytes, Encoding, Charge)>
    where
        B: http_body::Body<Data = Bytes, Error: Into<BoxError>> + Unpin,
    {
        let (mut metrics, mut call, mut charge) =
            self.begin(method, &headers, timeout, remote).await?;
        let encoding = Encoding::of(&headers);
        let deadline = call.deadline;
        let is_marked = headers.contains_key(PROBE);
        drop(headers);

        let answered = pin!(async {
            let encoding = encoding?;
            let mut limit = self.0.config.max_receive_bytes();
            if method == Method::Follow {
                limit = limit.saturating_add(follow::EXTRA_REQUEST_BYTES);
            }
            let message = message::receive(&mut body, encoding, limit, remote).await?;
            // Drop the request body, so that no further data is buffered while the call waits.
            drop(body);
            call_metrics::note_received(method, message.len());

            let held = call.credentials.bytes() + message.len();
            charge.set(call_bytes(held));
            call.is_probe = is_marked && audit::may_be_probe(method, &message);
            authorize(&mut call, method, &message, &mut charge).await?;

            let entry = audit::begin(&call, method, &message);
            let response = run(&mut call, method, message, &mut charge).await;
            audit::end(entry, &call, method, response.as_ref().err());
            let response = response?;

            let bytes = response.message().len();
            if bytes >= SMALL_BYTES {
                charge = call.memory.take();
                // Not every service reserves its response. A write is already applied, so it must not fail here.
                if !method.writes_keys() {
                    charge.reserve(bytes, bytes)?;
                }
            }

            let (frame, charge) = match encoding {
                Encoding::Identity => (message::seal(response, encoding)?, charge),
                // Box the future of the compression, so that it does not enlarge the futures of uncompressed calls.
                Encoding::Gzip => Box::pin(message::pack(response, encoding, charge)).await?,
            };
            call_metrics::note_sent(method, frame.len() - message::PREFIX);
            Ok((frame, encoding, charge))
        });

        let answered = until(deadline, answered).await;
        metrics.end(answered.as_ref().map_or_else(Status::code, |_| Code::Ok));
        answered
    }

    /// Starts the metrics of a call, and does the checks that apply to every call. Its charge is still empty.
    async fn begin(
        &self,
        method: Method,
        headers: &HeaderMap,
        timeout: Option<Duration>,
        remote: &Arc<Remote>,
    ) -> Result<(CallMetrics, Call, Charge)> {
        let member = &self.0;
        let span = member.traces.as_ref();
        let span = span.and_then(|traces| traces.begin(method, headers));
        let mut metrics = CallMetrics::start(method, member.config.extensive_metrics, span);

        let deadline = timeout.map(|timeout| Instant::now() + timeout);
        let call = Call::new(member, remote, headers, deadline);

        let mut lacks_leader = needs_leader(headers) && !member.has_leader_for(method);
        if lacks_leader {
            // Box this rare future, so that it does not enlarge the future of every call.
            Box::pin(member.wait_for_election(timeout)).await;
            lacks_leader = !member.has_leader_for(method);
        }

        let admit = || -> Result<Charge> {
            if member.node.is_learner() && !method.is_for_learners() {
                return Err(ApiError::NotSupportedForLearner.into());
            }
            call_metrics::note_version(headers, method.shape() == Shape::Unary)?;
            if lacks_leader {
                return Err(ApiError::NoLeader.into());
            }
            if timeout == Some(Duration::ZERO) {
                return Err(Unlisted::ContextDeadline.into());
            }
            Ok(call.account().charge(Kind::Requests))
        };

        let charge = admit().inspect_err(|status| metrics.end(status.code()))?;
        Ok((metrics, call, charge))
    }
}

/// Runs the service of an authorised unary call. `charge` is that of the request.
async fn run(
    call: &mut Call,
    method: Method,
    message: Bytes,
    charge: &mut Charge,
) -> Result<Encoded> {
    // The futures of services are boxed, so that the future of a put stays small. Methods marked `large` are
    // exceptions. Their response may have millions of keys, and is then encoded on a blocking thread.
    macro_rules! serve {
        (large $service:path, $request:expr) => {{
            let mut response = $service(call, $request).await?;
            fill_header(call, &mut response);
            let encode = move || message::write(&response);
            convert(call.account(), call.memory.is_large(), encode).await
        }};
        ($service:path) => {{
            let response = Box::pin($service(call, decode(message)?)).await?;
            encode(call, response)
        }};
    }

    match method {
        Method::Range => Box::pin(kv::range(call, decode(message)?)).await,
        Method::Put => {
            // The proposal of a write is charged for the request from here on.
            charge.set(call_bytes(call.credentials.bytes()));
            let response = kv::put(call, decode(message)?).await?;
            encode(call, response)
        }
        Method::DeleteRange => serve!(large kv::delete_range, decode(message)?),
        Method::Txn => {
            let request = decode(message)?;
            if !txn::is_read_only(&request) {
                charge.set(call_bytes(call.credentials.bytes()));
            }
            serve!(large kv::txn, request)
        }
        Method::Compact => serve!(kv::compact),
        Method::LeaseGrant => serve!(lease::grant),
        Method::LeaseRevoke => serve!(lease::revoke),
        Method::LeaseTimeToLive => serve!(lease::time_to_live),
        Method::LeaseLeases => serve!(lease::list),
        Method::MemberAdd => serve!(cluster::add),
        Method::MemberRemove => serve!(cluster::remove),
        Method::MemberUpdate => serve!(cluster::update),
        Method::MemberList => serve!(cluster::list),
        Method::MemberPromote => serve!(cluster::promote),
        Method::Alarm => serve!(maintenance::alarm),
        Method::Status => serve!(maintenance::status),
        Method::Defragment => serve!(maintenance::defragment),
        Method::Hash => serve!(maintenance::hash),
        Method::HashKv => serve!(maintenance::hash_kv),
        Method::MoveLeader => serve!(maintenance::move_leader),
        Method::Downgrade => serve!(downgrade::downgrade),
        Method::Follow => serve!(maintenance::follow),
        Method::Origins => serve!(history::origins),
        Method::RevisionAt => serve!(history::revision_at),
        Method::Lock => serve!(lock::lock),
        Method::Unlock => serve!(lock::unlock),
        Method::Campaign => serve!(election::campaign),
        Method::Proclaim => serve!(election::proclaim),
        Method::Leader => serve!(election::leader),
        Method::Resign => serve!(election::resign),
        Method::HealthCheck => serve!(health::check),
        Method::HealthList => serve!(health::list),
        Method::AuthEnable => serve!(auth::enable),
        Method::AuthDisable => serve!(auth::disable),
        Method::AuthStatus => serve!(auth::status),
        Method::Authenticate => serve!(auth::authenticate),
        Method::UserAdd => serve!(auth::user_add),
        Method::UserGet => serve!(auth::user_get),
        Method::UserList => serve!(auth::user_list),
        Method::UserDelete => serve!(auth::user_delete),
        Method::UserChangePassword => serve!(auth::user_change_password),
        Method::UserGrantRole => serve!(auth::user_grant_role),
        Method::UserRevokeRole => serve!(auth::user_revoke_role),
        Method::RoleAdd => serve!(auth::role_add),
        Method::RoleGet => serve!(auth::role_get),
        Method::RoleList => serve!(auth::role_list),
        Method::RoleDelete => serve!(auth::role_delete),
        Method::RoleGrantPermission => serve!(auth::role_grant_permission),
        Method::RoleRevokePermission => serve!(auth::role_revoke_permission),
        stream_methods!() => Err(unimplemented(method)),
    }
}

/// Checks the permission that a method requires, and assigns the call to its flow. As in etcd, an invalid request is
/// reported before a missing permission.
async fn authorize(
    call: &mut Call,
    method: Method,
    message: &[u8],
    charge: &mut Charge,
) -> Result<()> {
    let authorized = call.authorize(method).await;
    call.enter(method, message, charge)?;
    message::charge_lists(method, message, call.member.config.max_txn_ops, charge)?;

    let Err(refusal) = authorized else {
        return Ok(());
    };
    audit::refusal(call, method, &refusal);
    kv::check(call, method, message)?;
    Err(match method.service() {
        "v3lockpb.Lock" | "v3electionpb.Election" => lock_queue::without_code(refusal.into()),
        _ => refusal.into(),
    })
}

fn encode(call: &Call, mut response: impl prost::Message + Answer) -> Result<Encoded> {
    fill_header(call, &mut response);
    message::write(&response)
}

fn fill_header(call: &Call, response: &mut impl Answer) {
    if let Some(header) = response.header_mut() {
        call.member.fill_header(header);
    }
}

fn unimplemented(method: Method) -> Status {
    let method = method.name();
    Detailed::NotImplemented { method }.into()
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    #[test]
    fn only_the_first_hasleader_header_counts() {
        let mut headers = HeaderMap::new();
        assert!(!needs_leader(&headers));
        headers.append("hasleader", HeaderValue::from_static("false"));
        headers.append("hasleader", HeaderValue::from_static("true"));
        assert!(!needs_leader(&headers));
        headers.insert("hasleader", HeaderValue::from_static("true"));
        assert!(needs_leader(&headers));
    }
}
