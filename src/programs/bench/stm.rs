//! `bench stm`: software transactional memory. Reads some keys, writes a part of them, and retries on a conflict.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use kv_api::etcdserverpb::compare::TargetUnion;
use kv_api::etcdserverpb::{RangeRequest, TxnRequest};
use kv_api::v3lockpb::{LockRequest, UnlockRequest};
use kv_client::concurrency::compare;
use kv_client::{Client, QueueEntry, Session};
use kv_cmdline::Failure;
use kv_text::go;

use super::flags::Global;
use super::keys::{KeyNames, random_bytes};
use super::load::Run;
use super::report::Outcome;
use super::txn::put;

const KEY_BYTES: i64 = 16;
const LOCK: &[u8] = b"stmlock";
const TTL: Duration = Duration::from_secs(60);

/// Measure transactions that read, write, and retry on a conflict
#[derive(clap::Args)]
#[command(override_usage = "stm")]
pub(crate) struct Stm {
    /// Choose c to ignore conflicts, r to retry if a key changed after its read, or s or ss to also read at one
    /// revision
    #[arg(long, value_name = "LEVEL", default_value = "r")]
    isolation: String,
    /// Spread the transactions over this many keys; fewer keys cause more conflicts
    #[arg(long, value_name = "N", default_value_t = 1)]
    keys: i64,
    /// Commit this many transactions; retries do not count
    #[arg(long, value_name = "N", default_value_t = 10_000)]
    total: i64,
    /// Read this many keys in each transaction
    #[arg(long, value_name = "N", default_value_t = 1)]
    keys_per_txn: i64,
    /// Write this share of the keys that were read
    #[arg(long, value_name = "PERCENT", default_value_t = 50)]
    txn_wr_percent: i64,
    /// Choose stm for no lock, lock-client for one that the client manages, or lock-rpc for the server's
    #[arg(long, value_name = "LOCK", default_value = "stm")]
    stm_locker: String,
    /// Write values of this size
    #[arg(long, value_name = "BYTES", default_value_t = 8)]
    val_size: i64,
    /// Send this many transactions per second; 0 means as many as possible
    #[arg(long, value_name = "N", default_value_t = 0)]
    rate: i64,
}

/// What a transaction checks when it commits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Isolation {
    /// The commit does not check for conflicts.
    Committed,
    /// The keys that were read must be unchanged.
    Repeatable,
    /// The keys that were read must be unchanged, and all keys are read at the same revision.
    Serializable,
}

impl Isolation {
    fn parse(name: &str) -> Option<Isolation> {
        Some(match name {
            "c" => Isolation::Committed,
            "r" => Isolation::Repeatable,
            // Snapshot isolation also checks the written keys. That adds nothing here, because every written key is
            // also read.
            "s" | "ss" => Isolation::Serializable,
            _ => return None,
        })
    }
}

/// The lock that a client acquires before each transaction.
enum Lock {
    Nothing,
    /// A lock that the client implements with keys and watches.
    Client(Session),
    /// A lock from the server's Lock service.
    Rpc(Session),
}

impl Stm {
    fn check(&self) -> Result<Isolation, Failure> {
        let expected = |what| Err(Failure::error(format!("expected {what}")));
        let keys = self.keys;
        let percent = self.txn_wr_percent;
        if keys <= 0 {
            return expected(format!("positive --keys, got ({keys})"));
        }
        if !(0..=100).contains(&percent) {
            return expected(format!("[0, 100] --txn-wr-percent, got ({percent})"));
        }
        if !(0..=keys).contains(&self.keys_per_txn) {
            let given = self.keys_per_txn;
            return expected(format!(
                "--keys-per-txn between 0 and {keys}, got ({given})"
            ));
        }
        if !["stm", "lock-client", "lock-rpc"].contains(&&*self.stm_locker) {
            let given = &self.stm_locker;
            return Err(Failure::error(format!(
                "unexpected stm locker {}",
                go::quote_text(given)
            )));
        }

        let isolation = Isolation::parse(&self.isolation);
        isolation.ok_or_else(|| Failure::args("invalid --isolation: use c (read committed), r (repeatable reads), s (serializable) or ss (snapshot)"))
    }

    async fn lock(&self, client: &Client) -> kv_client::Result<Lock> {
        Ok(match &*self.stm_locker {
            "lock-client" => Lock::Client(Session::open(client, TTL).await?),
            "lock-rpc" => Lock::Rpc(Session::open(client, TTL).await?),
            _ => Lock::Nothing,
        })
    }

    /// Picks the distinct keys for one transaction.
    fn choose(&self, names: &KeyNames) -> Vec<Vec<u8>> {
        let mut chosen = BTreeMap::new();
        while (chosen.len() as i64) < self.keys_per_txn {
            let number = fastrand::i64(0..self.keys) as u64;
            chosen.insert(number, names.key(number));
        }
        chosen.into_values().collect()
    }

    pub(crate) async fn run(self, global: &Global) -> Result<Outcome, Failure> {
        let isolation = self.check()?;
        let mut clients = Vec::new();
        for client in global.connect().await? {
            let lock = global.prepare(self.lock(&client)).await?;
            clients.push((client, lock));
        }

        let names = global.key_names("", KEY_BYTES, self.keys as u64);
        let mut plan = global.plan(self.total, self.rate);
        // With a lock, force a closed loop: each client's lock serves one transaction at a time, so the client must
        // wait for each response.
        plan.is_open &= self.stm_locker == "stm";

        let (run, [recorder]) = Run::begin(global, ["stm"]).await?;
        run.drive(plan, clients.len(), |job| {
            let (client, lock) = &clients[job.worker % clients.len()];
            let transaction = self.apply(client, &names, isolation);
            recorder.measure(job.due, lock.around(client, transaction))
        })
        .await;

        let closing = clients.into_iter().map(async |(_, lock)| {
            if let Lock::Client(session) | Lock::Rpc(session) = lock {
                session.close().await;
            }
        });
        // A lease that is not revoked expires.
        let closing = tokio::time::timeout(run.clean_up_timeout(), join_all(closing));
        let (outcome, _) = tokio::join!(run.end(), closing);
        Ok(outcome)
    }

    /// Runs one transaction, and retries it until it commits without a conflict.
    async fn apply(
        &self,
        client: &Client,
        names: &KeyNames,
        isolation: Isolation,
    ) -> kv_client::Result<()> {
        let keys = self.choose(names);
        let written = keys.len() as i64 * self.txn_wr_percent / 100;
        let written = &keys[..written as usize];

        loop {
            let mut conditions = Vec::new();
            let mut revision = 0;
            for key in &keys {
                let read = RangeRequest {
                    key: key.clone(),
                    revision: match isolation {
                        Isolation::Serializable => revision,
                        _ => 0,
                    },
                    ..Default::default()
                };
                let answer = client.kv().range(read).await?;
                if revision == 0 {
                    revision = answer.header.unwrap_or_default().revision;
                }

                let modified = answer.kvs.first().map_or(0, |kv| kv.mod_revision);
                if isolation != Isolation::Committed {
                    let unchanged = TargetUnion::ModRevision(modified);
                    conditions.push(compare(key, unchanged));
                }
            }

            let puts = written
                .iter()
                .map(|key| put(key.clone(), random_bytes(self.val_size)));
            let request = TxnRequest::of(puts).only_if(conditions);
            if client.kv().txn(request).await?.succeeded {
                return Ok(());
            }
        }
    }
}

impl Lock {
    /// Runs `work` while holding the lock.
    async fn around(
        &self,
        client: &Client,
        work: impl Future<Output = kv_client::Result<()>>,
    ) -> kv_client::Result<()> {
        match self {
            Lock::Nothing => work.await,
            Lock::Client(session) => {
                let mut turn = QueueEntry::queue(session, LOCK, b"").await?;
                turn.wait_until_first().await?;
                let done = work.await;
                turn.leave().await?;
                done
            }
            Lock::Rpc(session) => {
                let request = LockRequest {
                    name: LOCK.to_vec(),
                    lease: session.lease(),
                };
                let key = client.locks().lock(request).await?.key;
                let done = work.await;
                client.locks().unlock(UnlockRequest { key }).await?;
                done
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        stm: Stm,
    }

    fn stm(flags: &[&str]) -> Stm {
        let line = Line::try_parse_from(["stm"].iter().chain(flags));
        line.unwrap_or_else(|error| panic!("{error}")).stm
    }

    #[test]
    fn invalid_flags_are_rejected_with_the_messages_of_etcd() {
        let cases = [
            ("--keys=0", "expected positive --keys, got (0)"),
            (
                "--txn-wr-percent=101",
                "expected [0, 100] --txn-wr-percent, got (101)",
            ),
            (
                "--keys-per-txn=2",
                "expected --keys-per-txn between 0 and 1, got (2)",
            ),
            ("--stm-locker=x", "unexpected stm locker \"x\""),
        ];
        for (flag, words) in cases {
            let refusal = stm(&[flag]).check().expect_err("a refusal").message;
            assert_eq!(refusal.as_deref(), Some(words));
        }
    }

    #[test]
    fn a_transaction_has_each_key_once() {
        let names = KeyNames::new(kv_cmdline::Voice::Own, "", KEY_BYTES, 5);
        let mut keys = stm(&["--keys=5", "--keys-per-txn=5"]).choose(&names);
        keys.dedup();
        assert_eq!(keys.len(), 5);
    }
}
