//! etcd's API and kv's own messages: the types generated from `proto/`, their JSON, and the catalogue of errors.
//!
//! A message or an error from this crate has the same bytes as in etcd. It contains no logic of the server.

pub mod encoded;
pub mod error;
pub mod fence;
pub mod json;
pub mod method;
mod peer;
mod ranges;
pub mod release;
mod requests;
pub mod snapshot;
pub mod txn;

pub use ranges::{KeyRanges, first_within};

macro_rules! package {
    ($name:ident, $package:literal) => {
        #[allow(missing_docs, clippy::all)]
        pub mod $name {
            tonic::include_proto!($package);
        }
    };
}

package!(mvccpb, "mvccpb");
package!(authpb, "authpb");
package!(v3lockpb, "v3lockpb");
package!(v3electionpb, "v3electionpb");
package!(healthpb, "grpc.health.v1");
package!(kvpb, "kvpb");

#[allow(missing_docs, clippy::all)]
pub mod etcdserverpb {
    pub use super::txn::{TxnRequest, TxnResponse};
    tonic::include_proto!("etcdserverpb");
}

/// The encoded descriptors of every message and service.
pub const DESCRIPTORS: &[u8] = tonic::include_file_descriptor_set!("kv");

/// The response to a unary call. Gives access to the header, so that one function can fill it in for all calls.
pub trait Answer {
    fn header_mut(&mut self) -> Option<&mut etcdserverpb::ResponseHeader>;
}

macro_rules! answers_with_header {
    ($($package:ident: $($name:ident)*;)*) => {
        $($(impl Answer for $package::$name {
            fn header_mut(&mut self) -> Option<&mut etcdserverpb::ResponseHeader> {
                self.header.as_mut()
            }
        })*)*
    };
}

#[rustfmt::skip]
answers_with_header! {
    etcdserverpb:
        PutResponse DeleteRangeResponse TxnResponse CompactionResponse LeaseGrantResponse LeaseRevokeResponse
        LeaseTimeToLiveResponse LeaseLeasesResponse MemberAddResponse MemberRemoveResponse MemberUpdateResponse
        MemberListResponse MemberPromoteResponse AlarmResponse StatusResponse DefragmentResponse HashResponse
        HashKvResponse MoveLeaderResponse DowngradeResponse AuthEnableResponse AuthDisableResponse AuthStatusResponse
        AuthenticateResponse AuthUserAddResponse AuthUserGetResponse AuthUserListResponse AuthUserDeleteResponse
        AuthUserChangePasswordResponse AuthUserGrantRoleResponse AuthUserRevokeRoleResponse AuthRoleAddResponse
        AuthRoleGetResponse AuthRoleListResponse AuthRoleDeleteResponse AuthRoleGrantPermissionResponse
        AuthRoleRevokePermissionResponse;
    kvpb: FollowResponse OriginsResponse RevisionAtResponse;
    v3lockpb: LockResponse UnlockResponse;
    v3electionpb: CampaignResponse ProclaimResponse LeaderResponse ResignResponse;
}

macro_rules! answers_without_header {
    ($($name:ident)*) => {
        $(impl Answer for healthpb::$name {
            fn header_mut(&mut self) -> Option<&mut etcdserverpb::ResponseHeader> {
                None
            }
        })*
    };
}

answers_without_header!(HealthCheckResponse HealthListResponse);

/// The half-open range that etcd's `(key, range_end)` pair selects.
///
/// `end: None` means "no upper bound". A single key `k` is `[k, k\0)`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyRange {
    pub start: Vec<u8>,
    pub end: Option<Vec<u8>>,
}

impl KeyRange {
    /// Interprets the pair as etcd does: an empty `range_end` selects one key, and `"\0"` all keys from `key` on.
    pub fn new(key: &[u8], range_end: &[u8]) -> KeyRange {
        let end = match range_end {
            [] => Some([key, &[0]].concat()),
            [0] => None,
            end => Some(end.to_vec()),
        };
        KeyRange {
            start: key.to_vec(),
            end,
        }
    }

    /// Returns true if no key can be in the range.
    pub fn is_empty(&self) -> bool {
        self.end.as_ref().is_some_and(|end| *end <= self.start)
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        key >= &self.start[..] && self.end.as_ref().is_none_or(|end| key < &end[..])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn range_end_selects_as_etcd_documents() {
        type Case = (&'static [u8], &'static [u8], &'static [u8], bool);
        let cases: &[Case] = &[
            (b"a", b"", b"a", true),
            (b"a", b"", b"a\0", false),
            (b"a", b"\0", b"zz", true),
            (b"b", b"\0", b"a", false),
            (b"a", b"c", b"b", true),
            (b"a", b"c", b"c", false),
            (b"c", b"a", b"b", false),
            (b"\0", b"\0", b"anything", true),
        ];
        for (key, end, probe, contains) in cases {
            assert_eq!(
                KeyRange::new(key, end).contains(probe),
                *contains,
                "{key:?} {end:?} {probe:?}"
            );
        }
    }
}
