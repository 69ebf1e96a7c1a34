//! The peer port: plain HTTP requests from other members, and the upgrade to connections that carry Raft messages.

use std::future::Future;
use std::io;
use std::sync::Arc;

use http::{HeaderMap, HeaderValue, Request, Response, StatusCode, header};
use hyper_util::rt::TokioIo;
use kv_api::error::{ApiError, Error, without_prefix};
use kv_api::etcdserverpb::{LeaseKeepAliveRequest, MemberPromoteRequest};
use kv_api::kvpb::member_change::Change;
use kv_api::kvpb::{MemberChange, Renewal};
use kv_etcd_files::messages;
use kv_net::rpc::Method;
use kv_net::{Remote, RequestBody, Url};
use kv_raft::admission::ClusterInfo;
use kv_raft::{Identity, LeaseService, LogJoin, Wire};
use kv_requests::DataService;
use kv_runtime::task::Tracker;
use kv_runtime::threads::run_on;
use prost::Message;
use serde_json::{Value, json};
use tracing::debug;

use super::{JSON, TEXT, answer, error, method_not_allowed, not_found};
use crate::audit;
use crate::audit::Entry;
use crate::body::Body;
use crate::call::Credentials;
use crate::member::Member;
use crate::peer_dialer;
use crate::peer_dialer::{
    ANY_MEMBER, CLUSTER_ID, FROM, OTHER_CLUSTER, PROTOCOL, TO, read_id, write_id,
};

/// Maximum size in bytes of a request body on the peer port. These requests contain only one number, so they are far
/// smaller.
const MAX_BODY: usize = 64 << 10;

/// Runs on the consensus thread, which handles only connection upgrades. Other requests are passed to the main thread.
pub(crate) async fn serve(
    member: Arc<Member>,
    request: Request<RequestBody>,
    remote: Arc<Remote>,
    path: String,
) -> Response<Body> {
    if path == peer_dialer::PATH {
        return route(&member, request, &remote, &path).await;
    }

    let main = member.node.threads().main.clone();
    let routed = async move { route(&member, request, &remote, &path).await };
    run_on(&main, routed).await
}

async fn route(
    member: &Arc<Member>,
    request: Request<RequestBody>,
    remote: &Arc<Remote>,
    path: &str,
) -> Response<Body> {
    let allowed = match path {
        "/version"
        | "/members"
        | "/members/hashkv"
        | "/downgrade/enabled"
        | "/raft/probing"
        | peer_dialer::PATH => "GET",
        "/leases" => "POST",
        _ if path.starts_with("/members/promote/") => "POST",
        _ => return not_found(),
    };
    if request.method().as_str() != allowed && path != "/raft/probing" {
        return method_not_allowed(allowed);
    }

    match path {
        "/version" => super::version(member),
        "/members" => {
            member
                .unknown_peers
                .note(peer_urls(&request).unwrap_or_default());
            members(member)
        }
        "/members/hashkv" => hash(member, request, remote).await,
        "/downgrade/enabled" => downgrade(member).await,
        "/raft/probing" => probe(),
        "/leases" => lease(member, request, remote).await,
        peer_dialer::PATH => {
            if let Some((from, urls)) = sender(&request)
                && !member.node.cluster().knows(from)
            {
                member.unknown_peers.note(urls);
            }
            accept_peer(
                &member.data,
                &member.peer_connections,
                request,
                remote.clone(),
            )
        }
        _ => {
            promote(
                member,
                remote,
                request.headers(),
                path.trim_start_matches("/members/promote/"),
            )
            .await
        }
    }
}

fn with_cluster(own: Identity, mut response: Response<Body>) -> Response<Body> {
    write_id(response.headers_mut(), CLUSTER_ID, own.cluster_id);
    response
}

/// Serves `/members`. IDs are JSON numbers, and empty fields are omitted.
fn members(member: &Member) -> Response<Body> {
    let list = member.admin.members();
    let rows = Vec::from_iter(list.iter().map(messages::MemberJson::from));
    let text = format!("{}\n", json!(rows));
    let mut response = answer(StatusCode::OK, JSON, text);

    let cluster = member.node.cluster();
    let cluster_info = ClusterInfo::of(member.identity().cluster_id, &cluster);
    let list = |ids: &[u64]| {
        let ids = Vec::from_iter(ids.iter().map(|id| format!("{id:x}")));
        HeaderValue::try_from(ids.join(",")).expect("hex digits and commas")
    };
    let headers = response.headers_mut();
    headers.insert(peer_dialer::REMOVED, list(&cluster_info.removed));
    headers.insert(peer_dialer::ANCESTORS, list(&cluster_info.ancestors));
    write_id(headers, peer_dialer::INCARNATION, cluster.incarnation());
    write_id(headers, peer_dialer::LEADER, member.node.status().leader);
    write_id(headers, peer_dialer::FORCED, cluster.is_forced().into());
    with_cluster(member.identity(), response)
}

async fn hash(member: &Member, request: Request<RequestBody>, remote: &Remote) -> Response<Body> {
    let own = format!("{:x}", member.identity().cluster_id);
    let asked = request.headers().get(CLUSTER_ID).cloned();
    if asked.is_some_and(|asked| asked != own.as_str()) {
        return with_cluster(
            member.identity(),
            error(StatusCode::PRECONDITION_FAILED, OTHER_CLUSTER),
        );
    }

    let Some(body) = remote.read(request.into_body(), MAX_BODY).await else {
        return error(StatusCode::BAD_REQUEST, "error reading body");
    };
    let revision = serde_json::from_slice::<Value>(&body)
        .ok()
        .map(|value| value.get("revision").map_or(Some(0), Value::as_i64));
    let Some(Some(revision)) = revision else {
        return error(StatusCode::BAD_REQUEST, "error unmarshalling request");
    };

    match member.admin.hash_kv(revision, &remote.account()).await {
        Ok((hash, current)) => {
            let text = format!(
                r#"{{"header":{{"revision":{current}}},"hash":{},"compact_revision":{},"hash_revision":{}}}"#,
                hash.hash, hash.compact_revision, hash.hash_revision
            );
            with_cluster(member.identity(), answer(StatusCode::OK, JSON, text))
        }
        Err(refusal) => {
            let text = refusal.to_string();
            let text = without_prefix(&text);
            with_cluster(member.identity(), error(StatusCode::BAD_REQUEST, text))
        }
    }
}

async fn downgrade(member: &Member) -> Response<Body> {
    let response = match member.node.read_index().await {
        Ok(()) => {
            let enabled = member.node.cluster().downgrade().enabled;
            let kind = HeaderValue::from_static("text/plain");
            answer(StatusCode::OK, kind, enabled.to_string())
        }
        Err(refusal) => error(StatusCode::INTERNAL_SERVER_ERROR, &refusal.to_string()),
    };
    with_cluster(member.identity(), response)
}

/// Returns the ID and the peer URLs of the sender, if it claims to be a member of a running cluster.
pub(crate) fn sender(request: &Request<RequestBody>) -> Option<(u64, Vec<Url>)> {
    read_id(request.headers(), FROM).zip(peer_urls(request))
}

fn peer_urls(request: &Request<RequestBody>) -> Option<Vec<Url>> {
    let urls = request.headers().get(peer_dialer::PEER_URLS)?;
    Url::parse_list(urls.to_str().ok()?).ok()
}

/// Accepts a peer connection that is addressed to this member or to any member.
///
/// A removed sender is accepted with any recipient ID, so that it learns of its removal. All members that it knows may
/// have been replaced by new members at the same addresses.
fn accept_peer(
    data: &DataService,
    peer_connections: &Tracker,
    request: Request<RequestBody>,
    remote: Arc<Remote>,
) -> Response<Body> {
    let own = data.node().identity();
    if read_id(request.headers(), CLUSTER_ID) != Some(own.cluster_id)
        && let Some(from) = read_id(request.headers(), FROM)
    {
        data.node().record_foreign(from);
    }

    let is_recipient = read_id(request.headers(), TO) == Some(own.member_id);
    let is_removed = |from| data.node().cluster().is_removed(from);
    let here = data.clone();
    let log_join: LogJoin = Box::new(move |joiner, result| {
        let entry = Entry::new(&remote, "", "MemberJoin", joiner);
        match result {
            Ok(()) => entry.finish("ok"),
            Err(reason) => entry.deny(reason),
        }
    });
    let serve = async move |from, wire| here.serve_peer(from, is_recipient, wire, log_join).await;
    wire(own, request, peer_connections, is_removed, serve)
}

/// Upgrades a peer's HTTP connection and runs `serve` on it. Rejects a request that is addressed to another member,
/// unless the sender `is_removed`.
pub(crate) fn wire<S>(
    own: Identity,
    mut request: Request<RequestBody>,
    peer_connections: &Tracker,
    is_removed: impl FnOnce(u64) -> bool,
    serve: impl FnOnce(u64, Box<dyn Wire>) -> S + Send + 'static,
) -> Response<Body>
where
    S: Future<Output = io::Result<()>> + Send,
{
    if read_id(request.headers(), CLUSTER_ID) != Some(own.cluster_id) {
        let refusal = error(StatusCode::PRECONDITION_FAILED, OTHER_CLUSTER);
        return with_cluster(own, refusal);
    }

    let from = read_id(request.headers(), FROM);
    let to = read_id(request.headers(), TO);
    let is_recipient = to.is_some_and(|to| to == own.member_id || to == ANY_MEMBER);
    if !is_recipient && !from.is_some_and(is_removed) {
        return error(StatusCode::PRECONDITION_FAILED, "to field mismatch");
    }
    let Some(from) = from.filter(|from| *from != own.member_id) else {
        return error(
            StatusCode::BAD_REQUEST,
            "missing or invalid X-Server-From header: expected the sender's member ID",
        );
    };

    if request.headers().get(header::UPGRADE) != Some(&PROTOCOL) {
        return error(
            StatusCode::UPGRADE_REQUIRED,
            "missing header Upgrade: kv-peer; this URL is only for members of the cluster",
        );
    }

    let upgrade = hyper::upgrade::on(&mut request);
    peer_connections.spawn("peer connection", async move {
        let served = match upgrade.await {
            Ok(upgraded) => serve(from, Box::new(TokioIo::new(upgraded))).await,
            Err(error) => Err(io::Error::other(error)),
        };
        if let Err(error) = served {
            debug!("remote-peer-id" = format!("{from:x}"), error = %error, "peer connection failed");
        }
    });

    let mut response = super::empty(StatusCode::SWITCHING_PROTOCOLS);
    let headers = response.headers_mut();
    headers.insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
    headers.insert(header::UPGRADE, PROTOCOL);
    response
}

fn probe() -> Response<Body> {
    let now = jiff::Timestamp::now();
    answer(
        StatusCode::OK,
        TEXT,
        format!("{{\"OK\":true,\"Now\":\"{now}\"}}\n"),
    )
}

/// Serves a lease renewal that another member forwarded.
async fn lease(member: &Member, request: Request<RequestBody>, remote: &Remote) -> Response<Body> {
    let Some(body) = remote.read(request.into_body(), MAX_BODY).await else {
        return error(
            StatusCode::PAYLOAD_TOO_LARGE,
            "error reading body: http: request body too large",
        );
    };
    let Ok(request) = LeaseKeepAliveRequest::decode(body) else {
        return error(StatusCode::BAD_REQUEST, "error unmarshalling request");
    };

    let renewal = Renewal {
        id: request.id,
        epoch: None,
        user: None,
    };
    match member.data.renew_here(&renewal).await {
        Ok(response) if response.ttl > 0 => {
            let kind = HeaderValue::from_static("application/protobuf");
            answer(StatusCode::OK, kind, response.encode_to_vec())
        }
        Ok(_) => error(StatusCode::NOT_FOUND, "lease not found"),
        Err(_) => error(StatusCode::BAD_REQUEST, "not a primary lessor"),
    }
}

/// Promotes a learner. Requires the root role. The name in a certificate is ignored, because members never send this
/// request to each other.
async fn promote(
    member: &Member,
    remote: &Remote,
    headers: &HeaderMap,
    text: &str,
) -> Response<Body> {
    let Ok(id) = text.parse::<u64>() else {
        let text = format!("member {text} not found in cluster");
        return with_cluster(member.identity(), error(StatusCode::NOT_FOUND, &text));
    };

    let credentials = Credentials::new(headers, None);
    let user = audit::user(member, &credentials);
    let entry = Entry::new(remote, &user, "MemberPromote", &format!("{id:x}"));
    let allowed = async {
        let who = member
            .authorize(Method::MemberPromote, &credentials)
            .await?;
        member.data.require_root(&who).await
    };
    if let Err(refusal) = allowed.await {
        entry.deny(&refusal.to_string());
        let text = r#"{"message":"Internal Server Error"}"#;
        let refused = answer(StatusCode::INTERNAL_SERVER_ERROR, JSON, text);
        return with_cluster(member.identity(), refused);
    }

    let change = MemberChange {
        change: Some(Change::Promote(MemberPromoteRequest { id })),
        ..MemberChange::default()
    };
    let changed = member.node.change_members(change).await;
    entry.finish(
        &changed
            .as_ref()
            .map_or_else(Error::to_string, |()| "ok".into()),
    );

    let response = match changed {
        Ok(()) => return members(member),
        Err(Error::Api(ApiError::MemberNotFound)) => {
            error(StatusCode::NOT_FOUND, "membership: ID not found")
        }
        Err(Error::Api(ApiError::MemberNotLearner)) => error(
            StatusCode::PRECONDITION_FAILED,
            "membership: can only promote a learner member",
        ),
        Err(refusal) => error(StatusCode::PRECONDITION_FAILED, &refusal.to_string()),
    };
    with_cluster(member.identity(), response)
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use hyper::server::conn::http1;
    use hyper::service::service_fn;
    use kv_api::etcdserverpb::{MemberAddRequest, MemberRemoveRequest};
    use kv_raft::{Connect, Lane};
    use tokio::net::TcpListener;

    use super::*;
    use crate::peer_dialer::PeerDialer;
    use crate::testing::single_member::with_member;

    /// Opens a port that answers each request with `respond`, one at a time.
    async fn listen(
        respond: impl Fn(Request<RequestBody>) -> Response<Body> + Clone + Send + 'static,
    ) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address");
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let respond = respond.clone();
                let service = service_fn(move |request: Request<hyper::body::Incoming>| {
                    let response = respond(request.map(RequestBody::from));
                    ready(Ok::<_, !>(response))
                });
                let served = http1::Builder::new().serve_connection(TokioIo::new(stream), service);
                served.with_upgrades().await.ok();
            }
        });
        format!("http://{address}")
    }

    /// A connection reaches the wrong member if the peer URLs of two members are swapped.
    #[tokio::test]
    async fn a_connection_addressed_to_another_member_is_rejected() {
        let own = Identity {
            cluster_id: 7,
            member_id: 2,
        };
        let url = listen(move |request| {
            let peer_connections = Tracker::default();
            wire(
                own,
                request,
                &peer_connections,
                |_| false,
                |_, _| ready(Ok(())),
            )
        })
        .await;

        let from = Identity {
            member_id: 1,
            ..own
        };
        let dialer = PeerDialer::default();
        for (to, is_reached) in [(2, true), (3, false)] {
            dialer.learn(to, std::slice::from_ref(&url));
            let opened = dialer.open(from, to, Lane::Control).await;
            assert_eq!(opened.is_ok(), is_reached, "member {to}");
        }
    }

    #[tokio::test]
    async fn a_removed_member_is_accepted_with_any_recipient_id() {
        with_member("removed-visitor", async |node, _| {
            let change = async |change, new_id| {
                let changed = node.change_members(MemberChange {
                    change: Some(change),
                    new_id,
                    ..MemberChange::default()
                });
                changed
                    .await
                    .expect("a single member commits without others");
            };
            let add = Change::Add(MemberAddRequest {
                peer_urls: vec!["http://gone:1".into()],
                is_learner: true,
            });
            change(add, 77).await;
            change(Change::Remove(MemberRemoveRequest { id: 77 }), 0).await;

            let there = node.clone();
            let url = listen(move |request| {
                accept_peer(
                    &there,
                    &Tracker::default(),
                    request,
                    Remote::new("@".into()),
                )
            })
            .await;
            let dialer = PeerDialer::default();
            dialer.learn(3, &[url]);
            for (id, is_reached) in [(77, true), (78, false)] {
                let from = Identity {
                    member_id: id,
                    ..node.identity()
                };
                let opened = dialer.open(from, 3, Lane::Control).await;
                assert_eq!(opened.is_ok(), is_reached, "from member {id}");
            }
        })
        .await;
    }
}
