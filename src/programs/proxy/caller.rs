//! The identity of a call: its auth token, and whether it requires a leader. Only calls with the same identity may
//! share a stream.

use std::sync::Arc;

use http::{HeaderMap, HeaderValue, Request};
use kv_client::Client;
use kv_net::rpc::{Encoding, Inbound, head};
use kv_net::{Remote, RequestBody};
use kv_overload::Charge;
use tonic::Status;
use tonic::metadata::{Ascii, MetadataValue};

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Credentials {
    token: Option<HeaderValue>,
    needs_leader: bool,
}

impl Credentials {
    /// Reads the metadata of a call. As in etcd, the first value of a repeated header is used.
    pub(crate) fn of(headers: &HeaderMap) -> Credentials {
        Credentials {
            token: head::token(headers).cloned(),
            needs_leader: head::needs_leader(headers),
        }
    }

    /// Returns true if the caller sent an auth token. The token's permissions can change at any time.
    pub(crate) fn has_token(&self) -> bool {
        self.token.is_some()
    }

    pub(crate) fn needs_leader(&self) -> bool {
        self.needs_leader
    }

    /// Returns a clone of `client` that sends this caller's metadata.
    pub(crate) fn client(&self, client: &Client) -> Client {
        let token = self.token.as_ref();
        let token = token.and_then(|token| MetadataValue::<Ascii>::try_from(token.as_bytes()).ok());
        let client = client.with_token(token);
        if self.needs_leader {
            client.with_required_leader()
        } else {
            client
        }
    }
}

/// Maximum size in bytes of a gRPC message from a client, as in etcd's proxy.
pub(crate) const MAX_REQUEST_BYTES: usize = 4 << 20;

/// The requests that a client sends on a stream.
pub(crate) type Requests = Inbound<RequestBody>;

/// Splits a streaming call into its caller, its requests, and the guard that counts it as an open stream.
pub(crate) fn messages(
    request: Request<RequestBody>,
    remote: &Arc<Remote>,
) -> Result<(Credentials, Requests, Charge), Status> {
    let (head, body) = request.into_parts();
    let encoding = Encoding::of(&head.headers)?;
    let requests = Inbound::new(body, encoding, MAX_REQUEST_BYTES, remote);
    Ok((
        Credentials::of(&head.headers),
        requests,
        remote.account().open_call(0)?,
    ))
}
