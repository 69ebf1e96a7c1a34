//! Decodes the entries of etcd's log. Most requests have the same encoding in kv's log.

use kv_api::kvpb::{Attributes, ClusterMemberAttrSetRequest, InternalRaftRequest, RequestHeader};
use kv_state::machine::Command;
use prost::Message;
use prost::encoding::{DecodeContext, WireType, decode_key, skip_field};

use super::messages::{ConfChange, Entry, MemberJson};

/// The effect of one entry of etcd's log.
pub(crate) enum Request {
    /// The entry changes nothing that kv keeps: it is a read, a login, a change of the cluster version, or the first
    /// entry of a leader.
    Nothing,
    Command(RequestHeader, Command),
    Members(ConfChange, MemberJson),
    /// The entry writes a key of the v2 API.
    V2Key,
}

/// A request of the v2 API. Up to 3.5, members also publish their names with it.
#[derive(Message)]
struct V2Request {
    #[prost(string, tag = "2")]
    method: String,
    #[prost(bytes = "vec", tag = "3")]
    path: Vec<u8>,
    #[prost(bytes = "vec", tag = "4")]
    value: Vec<u8>,
}

#[derive(Message)]
struct WrappedV2Request {
    #[prost(message, required, tag = "2")]
    request: V2Request,
}

impl Request {
    /// Returns `None` if the entry is invalid or unknown.
    pub(crate) fn decode(entry: &Entry) -> Option<Request> {
        let data = &entry.data[..];
        if entry.kind == Entry::CONF_CHANGE {
            let change = ConfChange::decode(data).ok()?;
            let member = match change.kind {
                ConfChange::REMOVE => MemberJson::default(),
                _ => serde_json::from_slice(&change.context).ok()?,
            };
            return Some(Request::Members(change, member));
        }

        let mut fields = fields(data)?;
        // Field 5 tells the two request formats apart: a v2 request always has it, as a number. In a v3 request, field
        // 5 is a message.
        if fields.contains(&(5, WireType::Varint)) {
            return Request::from_v2(&V2Request::decode(data).ok()?);
        }

        // Drop the ID (field 1) and the header (field 100). The remaining field is the request.
        fields.retain(|(tag, _)| !matches!(tag, 1 | 100));
        match fields[..] {
            [] | [(3 | 1012 | 1013 | 1102 | 1106 | 1107 | 1202 | 1300 | 1302 | 9900, _)] => {
                Some(Request::Nothing)
            }
            [(2, _)] => Request::from_v2(&WrappedV2Request::decode(data).ok()?.request),
            [(4..=1301, _)] => {
                let request = InternalRaftRequest::decode(data).ok()?;
                let header = request.header.unwrap_or_default();
                Some(Request::Command(header, request.command?))
            }
            _ => None,
        }
    }

    fn from_v2(request: &V2Request) -> Option<Request> {
        let path = String::from_utf8_lossy(&request.path);
        let parts: Vec<&str> = path.split('/').collect();
        Some(match (&*request.method, &parts[..]) {
            ("PUT", ["", "0", "members", id, "attributes"]) => {
                let member: MemberJson = serde_json::from_slice(&request.value).ok()?;
                let request = ClusterMemberAttrSetRequest {
                    member_id: u64::from_str_radix(id, 16).ok()?,
                    member_attributes: Some(Attributes {
                        name: member.name,
                        client_urls: member.client_urls,
                    }),
                };
                let command = Command::ClusterMemberAttrSet(request);
                Request::Command(RequestHeader::default(), command)
            }
            ("PUT" | "POST", ["", "1", ..]) => Request::V2Key,
            _ => Request::Nothing,
        })
    }
}

/// Returns the number and the type of each field of a message.
fn fields(mut message: &[u8]) -> Option<Vec<(u32, WireType)>> {
    let mut fields = Vec::new();
    while !message.is_empty() {
        let (tag, wire_type) = decode_key(&mut message).ok()?;
        skip_field(wire_type, tag, &mut message, DecodeContext::default()).ok()?;
        fields.push((tag, wire_type));
    }
    Some(fields)
}
