//! Counts the v2 operations of each kind since this member started.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use kv_api::kvpb::V2Action;
use kv_metrics as metrics;

use super::page;

/// The numbers of successful and failed operations.
#[derive(Debug, Default)]
struct Count {
    good: AtomicU64,
    failed: AtomicU64,
}

#[derive(Debug, Default)]
pub(crate) struct Stats {
    gets: Count,
    /// The counts for each kind of write, indexed by [`V2Action`].
    changes: [Count; 7],
}

impl Stats {
    pub(crate) fn note_get(&self, recursive: bool, good: bool) {
        let action = if recursive { "getRecursive" } else { "get" };
        metrics::STORE_READS.with_label_values(&[action]).inc();
        self.gets.note(good);
    }

    pub(crate) fn note(&self, action: V2Action, good: bool) {
        match action {
            V2Action::Expire => metrics::STORE_EXPIRES.inc(),
            _ => metrics::STORE_WRITES
                .with_label_values(&[page::name(action)])
                .inc(),
        }
        self.changes[action as usize].note(good);
    }

    /// The JSON for `/v2/stats/store`.
    pub(crate) fn page(&self, watchers: usize) -> String {
        let rows = [
            ("gets", &self.gets),
            ("sets", self.of(V2Action::Set)),
            ("delete", self.of(V2Action::Delete)),
            ("update", self.of(V2Action::Update)),
            ("create", self.of(V2Action::Create)),
            ("compareAndSwap", self.of(V2Action::CompareAndSwap)),
            ("compareAndDelete", self.of(V2Action::CompareAndDelete)),
        ];
        let rows = rows.map(|(name, count)| {
            let good = count.good.load(Relaxed);
            let failed = count.failed.load(Relaxed);
            format!(r#""{name}Success":{good},"{name}Fail":{failed}"#)
        });

        let expired = self.of(V2Action::Expire).good.load(Relaxed);
        let rows = rows.join(",");
        format!(r#"{{{rows},"expireCount":{expired},"watchers":{watchers}}}"#)
    }

    fn of(&self, action: V2Action) -> &Count {
        &self.changes[action as usize]
    }
}

impl Count {
    fn note(&self, good: bool) {
        let count = if good { &self.good } else { &self.failed };
        count.fetch_add(1, Relaxed);
    }
}
