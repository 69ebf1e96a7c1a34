//! Handles calls under `--namespace`: keys have a prefix in the cluster that the proxy's clients do not see.
//!
//! As in etcd, the prefix does not apply to locks, elections and auth calls.

use std::sync::Arc;

use kv_api::encoded::Encoded;
use kv_api::error::Detailed;
use kv_api::etcdserverpb::RangeStreamResponse;
use kv_api::keyed_methods;
use kv_api::keyless_methods;
use kv_api::method::RetryPolicy;
use kv_client::Client;
use kv_net::rpc::Method;
use kv_net::rpc::message::{decode, write};
use kv_overload::{Account, Kind};
use tonic::Status;

use crate::body::Decoded;

/// Returns true if the prefix applies to keys in this method's request or response.
pub(crate) fn concerns(method: Method) -> bool {
    matches!(method, keyed_methods!() | Method::RangeStream)
}

/// Sends the call through a namespaced client, and returns the encoded response. A read whose response finds no memory
/// waits, and is then sent again.
pub(crate) async fn answer(
    client: &Client,
    method: Method,
    message: &[u8],
    account: &Arc<Account>,
) -> Result<Encoded, Status> {
    let is_read = method.repeats() == RetryPolicy::Read;
    let mut charge = account.charge(Kind::Responses);
    loop {
        let (memory, meter) = Decoded::metered(method, charge.take());
        let result = send(&client.clone().with_meter(meter), method, message).await;
        let Some(refused) = memory.lock().refused_bytes().filter(|_| is_read) else {
            return result;
        };

        // Only a part of the response has arrived. Doubling keeps the number of attempts small.
        if charge.wait(2 * refused).await.is_err() {
            return result;
        }
    }
}

async fn send(client: &Client, method: Method, message: &[u8]) -> Result<Encoded, Status> {
    let kv = client.kv();
    match method {
        Method::Range => write(&kv.range(decode(message)?).await?),
        Method::Put => write(&kv.put(decode(message)?).await?),
        Method::Txn => write(&kv.txn(decode(message)?).await?),
        Method::DeleteRange => write(&kv.delete(decode(message)?).await?),
        Method::RangeStream => {
            let range_response = Some(kv.range_stream(decode(message)?).await?);
            write(&RangeStreamResponse { range_response })
        }
        Method::LeaseTimeToLive => write(&client.lease().time_to_live(decode(message)?).await?),
        Method::Origins => write(&client.origins(decode(message)?).await?),
        Method::Watch
        | Method::LeaseKeepAlive
        | Method::Snapshot
        | Method::Observe
        | Method::HealthWatch
        | keyless_methods!() => {
            let method = method.name();
            Err(Detailed::MethodWithoutKeys { method }.into())
        }
    }
}
