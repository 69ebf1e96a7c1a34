//! Assigns the watch IDs of a stream, and charges the memory of a watcher.

use std::sync::Arc;

use kv_api::etcdserverpb::WatchCreateRequest;
use kv_overload::{Account, Charge, Kind};

/// The bytes of memory for a watcher without its key range: its slot, its ID and its entry in the index of keys.
const WATCH_BYTES: usize = 512;
/// The watcher has the start and the end of its range, and the index has another copy.
const KEY_COPIES: usize = 3;

/// Charges a new watch to a connection, if the budget allows it.
pub fn charge_watch(account: &Arc<Account>, request: &WatchCreateRequest) -> Option<Charge> {
    let bytes = WATCH_BYTES + KEY_COPIES * request_bytes(request);
    account.try_charge(Kind::Watches, bytes).ok()
}

/// Returns the size in bytes of a create request's variable-length fields: the key, the range end and the filters.
pub fn request_bytes(request: &WatchCreateRequest) -> usize {
    request.key.len() + request.range_end.len() + size_of_val(&request.filters[..])
}

/// Assigns the watch IDs of one stream, as etcd does.
#[derive(Default)]
pub struct WatchIds {
    next: i64,
}

impl WatchIds {
    /// Returns the ID `wanted`, or `None` if it is in use. For 0, returns the next free ID. Automatic IDs are never
    /// reused.
    pub fn choose(&mut self, wanted: i64, is_taken: impl Fn(i64) -> bool) -> Option<i64> {
        if wanted != 0 {
            return (!is_taken(wanted)).then_some(wanted);
        }

        while is_taken(self.next) {
            self.next += 1;
        }
        self.next += 1;
        Some(self.next - 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A container of 512 MiB has a limit of 384 MiB. An idle member leaves 280 MiB of it to clients.
    #[test]
    fn a_lone_client_gets_120_000_watches_on_10_000_streams_in_512_mib() {
        let [account] = kv_overload::testing::accounts(280 << 20);
        let streams = Vec::from_iter((0..10_000).map_while(|_| account.open_call(0).ok()));
        let request = WatchCreateRequest {
            key: vec![1; 100],
            range_end: vec![2; 100],
            ..WatchCreateRequest::default()
        };
        let watches = Vec::from_iter((0..120_000).map_while(|_| charge_watch(&account, &request)));
        assert_eq!((streams.len(), watches.len()), (10_000, 120_000));
    }

    #[test]
    fn a_watch_gets_the_requested_id_if_free_or_the_next_automatic_id() {
        let mut ids = WatchIds::default();
        let cases: &[(i64, &[i64], Option<i64>)] = &[
            // Columns: requested ID, IDs in use, expected ID.
            (0, &[], Some(0)),
            (0, &[], Some(1)),
            (2, &[1], Some(2)),
            (2, &[1, 2], None),
            (0, &[2, 3], Some(4)),
            (-1, &[], Some(-1)),
        ];
        for (wanted, taken, chosen) in cases {
            let found = ids.choose(*wanted, |id| taken.contains(&id));
            assert_eq!(found, *chosen, "{wanted} beside {taken:?}");
        }
    }
}
