//! The numbers by which a client knows the watchers of one stream, and the memory that a watcher takes.

use std::sync::Arc;

use crate::net::memory::Account;
use crate::net::memory::Charge;
use crate::net::memory::Kind;
use crate::proto::etcdserverpb::WatchCreateRequest;

/// Memory of a watch beside its keys, and the number of copies of these keys.
const WATCH_BYTES: usize = 1024;
const KEY_COPIES: usize = 5;

/// Charges a new watch to a connection, if the budget allows it.
pub fn charge_watch(account: &Arc<Account>, request: &WatchCreateRequest) -> Option<Charge> {
    // There may be any number of filters, and a proxy keeps the whole request.
    let kept = request.key.len() + request.range_end.len() + size_of_val(&request.filters[..]);
    let bytes = WATCH_BYTES + KEY_COPIES * kept;
    account.try_charge(Kind::Watches, bytes).ok()
}

/// Gives out the numbers of one stream, as etcd does.
#[derive(Default)]
pub struct WatchIds {
    next: i64,
}

impl WatchIds {
    /// The number that is wanted, if nobody has it, or for 0 the next one that is free. Unless it is wanted, none is
    /// given out twice.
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

    #[test]
    fn a_number_is_free_or_the_next_one() {
        let mut ids = WatchIds::default();
        let cases: &[(i64, &[i64], Option<i64>)] = &[
            // wanted, taken, chosen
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
