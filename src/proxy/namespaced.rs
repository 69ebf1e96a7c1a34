//! Handles calls under `--namespace`: keys have a prefix in the cluster that the proxy's clients do not see.
//!
//! As in etcd, the prefix does not apply to locks, elections and auth calls.

use bytes::Bytes;
use tonic::Status;

use crate::client::Client;
use crate::error::Detailed;
use crate::proto::etcdserverpb::RangeStreamResponse;
use crate::rpc::Encoding;
use crate::rpc::Method;
use crate::rpc::message::check_origins;
use crate::rpc::message::decode;
use crate::rpc::message::encode;

/// Returns true if the prefix applies to keys in this method's request or response.
pub fn concerns(method: Method) -> bool {
    use Method::*;
    matches!(
        method,
        Range | RangeStream | Put | DeleteRange | Txn | LeaseTimeToLive | Origins
    )
}

/// Sends the call through a namespaced client, and returns the response as a frame.
pub async fn answer(
    client: &Client,
    method: Method,
    message: &Bytes,
    encoding: Encoding,
) -> Result<Bytes, Status> {
    let kv = client.kv();
    match method {
        Method::Range => encode(&kv.range(decode(message)?).await?, encoding),
        Method::Put => encode(&kv.put(decode(message)?).await?, encoding),
        Method::Txn => encode(&kv.txn(decode(message)?).await?, encoding),
        Method::DeleteRange => {
            let response = kv.delete(decode(message)?).await?;
            encode(&response, encoding)
        }
        Method::RangeStream => {
            let response = kv.range_stream(decode(message)?).await?;
            let response = RangeStreamResponse {
                range_response: Some(response),
            };
            encode(&response, encoding)
        }
        Method::LeaseTimeToLive => {
            let lease = client.lease();
            let response = lease.time_to_live(decode(message)?).await?;
            encode(&response, encoding)
        }
        Method::Origins => {
            check_origins(message)?;
            let response = client.origins(decode(message)?).await?;
            encode(&response, encoding)
        }
        other => {
            let method = other.name();
            Err(Detailed::MethodWithoutKeys { method }.into())
        }
    }
}
