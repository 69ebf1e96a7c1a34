//! Opens connections to other members and upgrades them from HTTP to the peer protocol.
//!
//! The peer port serves only HTTP/1.1, as in etcd. A member sends an upgrade request for `/raft/wire`, with its own ID
//! and the recipient's ID in headers. After the upgrade, both sides exchange frames on the stream.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::{BoxFuture, select_ok};
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use hyper_util::rt::TokioIo;
use kv_net::tls::Cause;
use kv_net::{Dialer, Page, Url};
use kv_raft::{Connect, Identity, Lane, Timing, Wire};
use parking_lot::Mutex;

/// The path of the upgrade request.
pub(crate) const PATH: &str = "/raft/wire";

/// The value of the `Upgrade` header.
pub(crate) const PROTOCOL: HeaderValue = HeaderValue::from_static("kv-peer");

pub(crate) const CLUSTER_ID: HeaderName = HeaderName::from_static("x-etcd-cluster-id");
pub(crate) const FROM: HeaderName = HeaderName::from_static("x-server-from");
pub(crate) const TO: HeaderName = HeaderName::from_static("x-raft-to");
/// The sender's peer URLs, separated by commas. A greeting lacks them, because its sender may belong to no cluster yet.
/// A running member also sends them when it asks for `/members`.
pub(crate) const PEER_URLS: HeaderName = HeaderName::from_static("x-peerurls");
/// In the response of `/members`: the IDs of the removed members, separated by commas.
pub(crate) const REMOVED: HeaderName = HeaderName::from_static("x-kv-removed");
/// In the same response: the number that distinguishes clusters with one ID.
pub(crate) const INCARNATION: HeaderName = HeaderName::from_static("x-kv-incarnation");
/// In the same response: the incarnations from which the cluster descends, separated by commas.
pub(crate) const ANCESTORS: HeaderName = HeaderName::from_static("x-kv-ancestors");
/// In the same response: the ID of the leader, or 0 if none is known to be alive.
pub(crate) const LEADER: HeaderName = HeaderName::from_static("x-kv-leader");
/// In the same response: 1 if a force or a recovery has chosen the cluster's data.
pub(crate) const FORCED: HeaderName = HeaderName::from_static("x-kv-forced");

/// A recipient ID that matches any member.
pub(crate) const ANY_MEMBER: u64 = 0;

/// The error text for a peer from another cluster.
pub(crate) const OTHER_CLUSTER: &str = "cluster ID mismatch";

pub(crate) fn write_id(headers: &mut HeaderMap, name: HeaderName, id: u64) {
    let id = HeaderValue::try_from(format!("{id:x}"));
    headers.insert(name, id.expect("hex digits make a header value"));
}

pub(crate) fn read_id(headers: &HeaderMap, name: HeaderName) -> Option<u64> {
    u64::from_str_radix(headers.get(name)?.to_str().ok()?, 16).ok()
}

/// Opens connections to members at their last known peer URLs.
#[derive(Clone, Default)]
pub(crate) struct PeerDialer {
    dialer: Dialer,
    /// Peer URLs by member ID, shared by all clones. `learn` writes them, and `open` reads them.
    known: Arc<Mutex<HashMap<u64, Vec<String>>>>,
}

impl PeerDialer {
    pub(crate) fn new(dialer: Dialer) -> PeerDialer {
        PeerDialer {
            dialer: dialer.connecting_within(Timing::TCP_CONNECT),
            known: Arc::default(),
        }
    }
}

impl Connect for PeerDialer {
    fn learn(&self, id: u64, peer_urls: &[String]) {
        let mut known = self.known.lock();
        if known.get(&id).is_none_or(|urls| urls != peer_urls) {
            known.insert(id, peer_urls.to_vec());
        }
    }

    fn open(
        &self,
        from: Identity,
        to: u64,
        lane: Lane,
    ) -> BoxFuture<'static, io::Result<Box<dyn Wire>>> {
        let urls = self.known.lock().get(&to).cloned().unwrap_or_default();
        let own_urls = self.known.lock().get(&from.member_id).cloned();
        let (to, own_urls) = match lane {
            Lane::Hello => (ANY_MEMBER, None),
            _ => (to, own_urls.and_then(|urls| urls.join(",").try_into().ok())),
        };

        let dialer = self.dialer.clone();

        Box::pin(async move {
            if urls.is_empty() {
                let unknown = "no peer URL is known for this member";
                return Err(io::Error::new(io::ErrorKind::NotFound, unknown));
            }

            // Try all URLs concurrently, so that an unresponsive one does not delay the others.
            let attempts = urls
                .iter()
                .map(|url| Box::pin(upgrade(&dialer, url, from, own_urls.clone(), to)));
            select_ok(attempts).await.map(|(wire, _)| wire)
        })
    }
}

async fn upgrade(
    dialer: &Dialer,
    url: &str,
    from: Identity,
    own_urls: Option<HeaderValue>,
    to: u64,
) -> io::Result<Box<dyn Wire>> {
    let url = Url::parse(url)?;
    let target = url.target();
    let mut request = Dialer::request(&target, PATH, Bytes::new())?;

    let headers = request.headers_mut();
    headers.insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
    headers.insert(header::UPGRADE, PROTOCOL);
    headers.extend(own_urls.map(|urls| (PEER_URLS, urls)));
    write_id(headers, CLUSTER_ID, from.cluster_id);
    write_id(headers, FROM, from.member_id);
    write_id(headers, TO, to);

    // An abandoned connection must deliver nothing: an old write would overwrite what its client has written since.
    let stream = dialer.connect(&target, false).await;
    let stream = stream.map_err(|error| with_missed_step(dialer, error))?;
    stream.reset_on_drop()?;

    let response = Dialer::send_on(stream, request).await?;
    if response.status() != StatusCode::SWITCHING_PROTOCOLS {
        let page = Page::read(response).await?;
        let status = page.status;
        let reason = page.text();
        let kind = if reason.contains(OTHER_CLUSTER) && status == StatusCode::PRECONDITION_FAILED {
            io::ErrorKind::PermissionDenied
        } else {
            io::ErrorKind::Other
        };
        let mut reason = format!("{url} answered {status}: {reason}");
        if status == StatusCode::BAD_REQUEST && reason.contains("HTTPS server") {
            reason += " That member accepts only TLS, but has no https peer URL: do steps 1 and 2 of docs/guides/move-to-tls.md";
        }
        return Err(io::Error::new(kind, reason));
    }

    let upgraded = hyper::upgrade::on(response)
        .await
        .map_err(io::Error::other)?;
    Ok(Box::new(TokioIo::new(upgraded)))
}

/// Adds the remedy to the error of a handshake for which one of the two members has no TLS flags.
fn with_missed_step(dialer: &Dialer, error: io::Error) -> io::Error {
    let own = dialer.tls_options();
    let member = match Cause::from_remote(&error.to_string()) {
        Some(Cause::ServerWithoutTls) => "that",
        Some(Cause::ServerUntrusted) if own.is_empty() && own.trusted_ca.is_empty() => "this",
        _ => return error,
    };
    let text = format!(
        "{error}; a peer URL has https, but {member} member has no TLS: do step 1 of docs/guides/move-to-tls.md"
    );
    io::Error::new(error.kind(), text)
}
