//! `history`, `blame`, `log`, `undo` and `get --at`. tests/compat/migration/test_history.py runs them against the real
//! etcd.

use kv_api::etcdserverpb::request_op::Request;
use kv_api::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, PutRequest, RequestOp, TxnRequest,
};
use kv_client::history::{Error, Filter, Keys, Plan, Target, Undo};
use kv_client::{Client, Config, history};

use crate::harness::shell::Fixture;
use crate::harness::{Server, TempDir, test_seed};

/// Runs a shell line on a terminal of 80 columns, and types `input`.
fn at_terminal(line: &str, input: &str) -> String {
    format!("echo {input} | NO_COLOR=1 script -qec \"stty cols 80; {line}\" /dev/null")
}

#[test]
fn history_log_and_blame_name_the_author() {
    let users = "kv user add root:pw && kv user grant-role root root && kv user add alice:pw && kv role add app &&
        kv role grant-permission app readwrite --prefix app/ && kv user grant-role alice app && kv auth enable";
    let alice = |line| {
        format!(
            "export ETCDCTL_USER=alice:pw; {line} | sed -E 's/[0-9-]+ [0-9:]{{8}}/T/' | tr -s ' '"
        )
    };
    let history = "revision 5, T, alice from 127.0.0.1: create, 3 B\n + new\n\n\
        revision 4, T, root from 127.0.0.1: delete\n - red\n\n\
        revision 3, T, alice from 127.0.0.1: update, 3 B\n - blue\n + red\n\n\
        revision 2, T, root from 127.0.0.1: create, 4 B\n + blue\n";
    Fixture::with_flags(1, &["--bcrypt-cost=4"]).check(&[
        (users, 0, "Authentication Enabled"),
        ("export ETCDCTL_USER=root:pw; kv put app/a blue; kv --user=alice:pw put app/a red; kv del app/a", 0, "1\n"),
        ("kv --user=alice:pw put app/a new; kv --user=root:pw put secret 1", 0, "OK\nOK\n"),
        (&alice("kv history app/a"), 0, history),
        (&alice("kv blame app/"), 0, "REVISION TIME AUTHOR KEY\n 5 T alice app/a\n"),
        (&alice("kv log app/ --author=root"), 0, "CHANGE\n 4 T root delete app/a\n 2 T root create app/a (4 B)\n"),
        (&alice("kv log app/ --type=create --since=3"), 0, "CHANGE\n 5 T alice create app/a (3 B)\n"),
        (&alice("kv log app/ --until=3 --limit=1"), 0, " 3 T alice update app/a (3 B)\nTo show older changes, add --until=2."),
        (&alice("kv history app/a --limit=1 -w json"), 0, r#"{"revision":5,"type":"create","size":3,"value":"bmV3","#),
        ("kv --user=alice:pw log", 1, "permission denied"),
        ("kv --user=alice:pw history secret", 1, "permission denied"),
        (&alice("kv undo app/a --yes"), 0, "delete app/a (it did not exist then)\n - new\nChanged 1 key."),
    ]);
}

#[test]
#[ignore = "full set: slow"]
fn log_shows_a_deleted_prefix_in_one_line_without_expired_keys() {
    let fill = "for key in 1 2 3 4 5 6; do kv put app/$key x; done; kv del app/ --prefix; kv put lock x --ttl=1
        timeout 60 sh -c 'while kv keys | grep -q lock; do :; done'";
    Fixture::new(1).check(&[
        (fill, 0, "6\nOK\n"),
        ("kv log --limit=1", 0, "(expiry)  delete lock"),
        (
            "kv log --type=delete --limit=1",
            0,
            "delete app/* (6 keys)\n",
        ),
        (
            "kv log --type=delete -w json | grep -o '\"key\"' | wc -l",
            0,
            "6\n",
        ),
        (
            "kv log lock --type=delete",
            0,
            "expired with their lease, omit --type",
        ),
    ]);
}

#[test]
#[cfg(target_os = "linux")]
fn times_select_revisions() {
    // Each `kv` takes more than a millisecond, which is the resolution of the times.
    let fill = "kv put a 1; date +%FT%T.%3N%:z >then; kv get a; kv put a 2; kv put b 1";
    Fixture::new(1).check(&[
        (fill, 0, "OK\n"),
        ("kv get a --at=$(cat then)", 0, "a\n1\n"),
        (
            "kv log --since=$(cat then) -w json | cut -c1-14",
            0,
            "{\"revision\":4,\n{\"revision\":3,\n",
        ),
        ("kv log --since='1 year ago' -w json | wc -l", 0, "3\n"),
        (
            "kv undo --prefix '' --to='1 year ago' --dry-run",
            0,
            "Return to revision 1:",
        ),
        (
            "kv undo --prefix '' --to=$(cat then) --yes",
            0,
            "  - 2\n  + 1\n  delete b (it did not exist then)\n",
        ),
        (
            "kv get a --at=noon",
            128,
            "invalid --at: expected a revision, or a time",
        ),
        ("export TZ=Asia/Tokyo; kv undo a --to=$(date +%T) --dry-run | grep -c -e \"$(date +%:z) is revision\"", 0, "1\n"),
        ("kv undo a --to=1 --until=$(cat then) --dry-run", 0, " is revision 2.\n"),
        ("kv undo a --to=+10m", 128, "would mean the future"),
        ("kv get a --at=1s --rev=2", 128, "exclude each other"),
        (
            r"printf '\nget a --at=1s\n\n\n' | kv txn",
            3, "Usage:",
        ),
        (
            "kv compaction 4; kv get a --at=1h",
            1,
            "no revision is known for that time",
        ),
        ("etcdctl get a --at=1s", 1, "unknown flag: --at"),
        (
            "timeout 60 kv log -f --limit=1 >out & until grep -q delete out; do :; done; kv put c 1
          until grep -q 'create c' out; do kill -0 $! || exit 1; done; kill $!; wc -l <out",
            0,
            "4\n",
        ),
    ]);
}

#[test]
#[ignore = "full set: needs other programs"]
fn undo_changes_nothing_without_confirmation() {
    Fixture::new(1).check(&[
        ("kv put a 1; kv put a 2", 0, "OK\n"),
        ("kv undo a", 1, "add --yes"),
        (
            "kv undo a --dry-run --yes",
            0,
            "update a (it had another value then)\n  - 2\n  + 1\n",
        ),
        ("kv undo a --yes -w xml", 4, "unsupported output format"),
        (&at_terminal("kv undo a", "n"), 1, "Nothing was changed."),
        ("kv undo a --prefix --yes", 128, "needs --to or --revision"),
        ("kv undo --to=2 --yes", 128, "needs a key"),
        ("kv undo a --to=4 --yes", 1, "the newest is 3"),
        ("kv undo b --revision=3 --yes", 1, "did not change then"),
        ("kv undo b --yes", 1, "has never existed"),
        (
            &at_terminal("kv undo a", "y"),
            0,
            "Changed 1 key. The revision is now 4.",
        ),
        ("kv undo a --to=2", 0, "Nothing to undo"),
        (
            "kv undo a --yes -w json",
            0,
            r#""skipped":[],"revision":5}"#,
        ),
        (
            "kv compaction 5; kv undo a --yes",
            1,
            "older history is compacted",
        ),
        ("kv undo a --to=4 --yes", 1, "it begins at revision 5"),
        (
            "kv history a",
            0,
            "update, 1 B\n  + 2\n\nThe history before revision 5 is compacted.",
        ),
    ]);
}

#[test]
#[ignore = "full set: needs other programs"]
fn the_command_after_a_deletion_keeps_later_changes() {
    let delete = at_terminal("kv del --prefix --yes -- '-p '", "");
    Fixture::new(1).check(&[
        (
            "for key in a b c; do kv put -- \"-p $key\" old; done",
            0,
            "OK\n",
        ),
        (
            &format!("{delete} | tr -d '\r' | tee hint"),
            0,
            " --revision=5 --prefix -- '-p '\n",
        ),
        (
            "kv put -- '-p b' new; kv put -- '-p c' new; kv del -- '-p c'; kv put -- '-p d' new",
            0,
            "OK\n",
        ),
        (
            "unset ETCDCTL_ENDPOINTS; grep -o 'kv undo.*' hint | sed 's/undo/undo --yes/' | bash",
            0,
            "  skip -p b (it was changed again later)\n  skip -p c (it was changed again later)\n",
        ),
        ("kv get --prefix ''", 0, "-p a\nold\n-p b\nnew\n-p d\nnew\n"),
        ("kv undo --revision=5 --yes", 1, "all keys were skipped"),
        (
            "kv del --prefix '' 2>&1 | wc -l; kv undo --revision=11 --yes",
            0,
            "1\nReturn to before revision 11",
        ),
        (
            &format!(
                "{} | grep -c undo",
                at_terminal("etcdctl del --prefix ''", "")
            ),
            1,
            "0\n",
        ),
    ]);
}

#[test]
#[ignore = "full set: needs other programs"]
fn the_command_after_a_transaction_covers_its_keys() {
    let txn = at_terminal("kv txn <txn", "");
    Fixture::new(1).check(&[
        (
            r"kv put a 1; kv put b 1; printf '\ndel a\ndel b\n\n\n' >txn",
            0,
            "OK\n",
        ),
        (
            &format!("{txn} | tr -d '\r' | tee hint"),
            0,
            " --revision=4 a 'b!'\n",
        ),
        (
            "grep -o 'kv undo.*' hint | sed 's/$/ --yes/' | sh",
            0,
            "Changed 2 keys.",
        ),
    ]);
}

#[test]
fn undo_until_a_revision_skips_keys_that_changed_later() {
    Fixture::new(1).check(&[
        (
            "for key in a b a b b c; do kv put $key $((n += 1)); done",
            0,
            "OK\n",
        ),
        (
            "kv undo --prefix '' --to=3 --until=5 --yes",
            0,
            "skip b (it was changed again later)",
        ),
        ("kv get --prefix ''", 0, "a\n1\nb\n5\nc\n6\n"),
    ]);
}

#[test]
fn keys_keep_their_lease_and_need_a_flag_if_it_has_ended() {
    Fixture::new(1).check(&[
        (
            "kv put lock me --ttl=1h; kv del lock; kv undo lock --yes",
            0,
            "(with the value and lease it had then)",
        ),
        (
            "kv lease revoke lock; kv log --limit=1",
            0,
            "delete lock (lease ",
        ),
        ("kv undo lock --yes", 1, "skip lock (its lease has ended)"),
        (
            "kv undo lock --yes --without-lease",
            0,
            "it will never expire",
        ),
        ("kv undo lock --to=2", 0, "Nothing to undo"),
        (
            "kv put lock you --ttl=1h; kv undo lock --dry-run",
            0,
            "it loses its current lease, and will never expire)\n  - you\n  + me\nThis removes the lease of 1 key",
        ),
    ]);
}

#[test]
#[ignore = "full set: needs other programs"]
fn hostile_keys_and_values_are_escaped_and_come_back_unchanged() {
    let fill = r#"key=$(printf 'k\033[2J\n\377'); printf '\033[2J' | kv put "$key"; kv put k2 1
        head -c 1000000 /dev/urandom >large; kv put "$key" <large; kv put k3 <large; kv get k --prefix >before"#;
    let all = r#"kv log; kv blame; kv history \"\$(printf 'k\033[2J\n\377')\"; kv undo --prefix k --to=2 --dry-run"#;
    Fixture::new(1).check(&[
        (fill, 0, "OK\n"),
        (
            &format!(
                "{} >shown; grep -c 'k.x1b.2J.n.xff' shown",
                at_terminal(all, "")
            ),
            0,
            "4\n",
        ),
        (
            "test $(wc -c <shown) -lt 10000 && ! grep -qP '\\x1b\\[2J' shown && cat shown",
            0,
            "+ (binary data, 1.0 MB, CRC",
        ),
        (
            "kv del k --prefix; kv undo --revision=6 --yes",
            0,
            "This needs 2 transactions",
        ),
        ("kv get k --prefix | cmp - before", 0, ""),
    ]);
}

#[test]
fn du_shows_what_keep_history_costs() {
    Fixture::with_flags(1, &["--keep-history=72h"]).check(&[
        (
            "for time in 1 2 3; do printf %099d 0 | kv put a; done; kv du",
            0,
            "of the last 72h: about 200 B.\nA compaction would free nothing.\n",
        ),
        (
            "kv compaction 4 && kv get a --rev=2",
            0,
            "postponed the compaction: the history still begins at revision 1.",
        ),
    ]);
}

/// A server and a client, for tests of the library.
struct Store {
    client: Client,
    _server: Server,
    _dir: TempDir,
}

impl Store {
    async fn start(flags: &[&str]) -> Store {
        let dir = TempDir::new("history");
        let server = Server::start(dir.path(), &[flags, &["--unsafe-no-fsync"]].concat());
        Store {
            client: Client::connect(Config::new([server.client_url()]))
                .await
                .unwrap(),
            _server: server,
            _dir: dir,
        }
    }

    async fn put(&self, key: &str, value: &str) -> i64 {
        let request = PutRequest {
            key: key.into(),
            value: value.into(),
            ..Default::default()
        };
        self.client
            .kv()
            .put(request)
            .await
            .unwrap()
            .header
            .unwrap()
            .revision
    }

    async fn delete(&self, prefix: &str) -> i64 {
        let Keys { key, end } = Keys::prefix(prefix.as_bytes());
        let request = DeleteRangeRequest {
            key,
            range_end: end,
            prev_kv: false,
        };
        self.client
            .kv()
            .delete(request)
            .await
            .unwrap()
            .header
            .unwrap()
            .revision
    }

    async fn contents(&self, revision: i64) -> Vec<[bytes::Bytes; 2]> {
        let kvs = self
            .client
            .kv()
            .range(Keys::prefix(b"p/").at(revision))
            .await
            .unwrap()
            .kvs;
        kvs.into_iter().map(|kv| [kv.key, kv.value]).collect()
    }

    async fn plan(&self, target: Target) -> Plan {
        let undo = Undo {
            keys: Keys::prefix(b"p/"),
            target,
            without_lease: false,
            max_bytes: 1 << 20,
        };
        history::plan(&self.client, &undo, 0).await.unwrap()
    }

    async fn apply(&self, plan: &Plan) -> (usize, history::Result<i64>) {
        let mut done = 0;
        let outcome = plan.apply(&self.client, |steps, _| done = steps).await;
        (done, outcome)
    }
}

#[tokio::test]
async fn undo_fails_if_a_key_changes_after_the_preview() {
    let store = Store::start(&[]).await;
    store.put("p/same", "1").await;
    let to = store.put("p/key", "1").await;
    for (key, is_deletion) in [
        ("p/key", false),
        ("p/key", true),
        ("p/same", false),
        ("p/", false),
        ("p/z", false),
    ] {
        store.put("p/key", "2").await;
        let plan = store.plan(Target::To(to)).await;
        let changed = if is_deletion {
            store.delete(key).await
        } else {
            store.put(key, "3").await
        };
        assert_eq!(store.apply(&plan).await, (0, Err(Error::Changed)), "{key}");
        assert_eq!(store.contents(0).await, store.contents(changed).await);
    }
    let (plan, wanted) = (store.plan(Target::To(to)).await, store.contents(to).await);
    let revision = store.put("outside", "1").await;
    let compaction = CompactionRequest {
        revision,
        physical: true,
    };
    store.client.kv().compact(compaction).await.unwrap();
    assert_eq!(store.apply(&plan).await, (4, Ok(revision + 1)));
    assert_eq!(store.contents(0).await, wanted);
}

#[tokio::test]
async fn undo_fails_after_deletions_that_a_transaction_cannot_compare() {
    let store = Store::start(&[]).await;
    // Whether the undo is for the whole range, the key that is written and deleted, and whether that is a conflict.
    let cases = [
        (false, "p/key", true),
        (true, "p/key", true),
        (true, "p/other", true),
        (false, "p/other", false),
    ];
    for (is_whole, key, conflicts) in cases {
        store.put("p/key", "old").await;
        let deletion = store.delete("p/key").await;
        let target = if is_whole {
            Target::To(deletion - 1)
        } else {
            Target::Revert(deletion)
        };
        let plan = store.plan(target).await;
        store.put(key, "new").await;
        let newest = store.delete(key).await;
        let wanted = if conflicts {
            (0, Err(Error::Changed))
        } else {
            (1, Ok(newest + 1))
        };
        assert_eq!(store.apply(&plan).await, wanted, "{target:?} {key}");
    }
}

#[tokio::test]
async fn a_new_plan_continues_an_undo_that_stopped_between_batches() {
    let store = Store::start(&[]).await;
    for number in 0..300 {
        store.put(&format!("p/{number:03}"), "old").await;
    }
    let deletion = store.delete("p/").await;
    let plan = store.plan(Target::Revert(deletion)).await;
    assert_eq!(plan.transactions(), 3);
    store.put("p/200", "new").await;
    assert_eq!(store.apply(&plan).await, (127, Err(Error::Changed)));
    let plan = store.plan(Target::Revert(deletion)).await;
    assert_eq!((store.apply(&plan).await.0, plan.skipped.len()), (172, 1));
    let mut wanted = store.contents(deletion - 1).await;
    wanted[200][1] = "new".into();
    assert_eq!(store.contents(0).await, wanted);
}

#[tokio::test]
#[ignore = "full set: slow"]
async fn undo_reaches_any_revision_within_low_server_limits() {
    let seed = test_seed();
    let mut random = fastrand::Rng::with_seed(seed);
    let store = Store::start(&["--max-txn-ops=10", "--max-request-bytes=2000"]).await;
    for _ in 0..10 {
        let mut newest = 0;
        for _ in 0..30 {
            let key = format!("p/{}", random.u8(..60));
            newest = match random.u8(..5) {
                0 => store.delete(&key).await,
                size => {
                    store
                        .put(&key, &"x".repeat(200 * usize::from(size - 1)))
                        .await
                }
            };
        }
        let to = random.i64(1..=newest);
        store
            .apply(&store.plan(Target::To(to)).await)
            .await
            .1
            .unwrap();
        assert_eq!(store.contents(0).await, store.contents(to).await);
    }
}

#[tokio::test]
async fn undo_of_one_key_does_not_compare_a_huge_range() {
    let store = Store::start(&["--max-txn-ops=20000"]).await;
    let put = |number| RequestOp {
        request: Some(Request::RequestPut(PutRequest {
            key: format!("p/{number}").into(),
            ..Default::default()
        })),
    };
    let request = TxnRequest {
        success: (0..10_001).map(put).collect(),
        ..Default::default()
    };
    store.client.kv().txn(request).await.unwrap();
    let changed = store.put("p/5", "1").await;
    let plan = store.plan(Target::To(changed - 1)).await;
    store.put("p/6", "unguarded").await;
    assert_eq!(store.apply(&plan).await, (1, Ok(changed + 2)));
}

#[tokio::test]
async fn log_finds_rare_changes_across_its_windows() {
    let store = Store::start(&[]).await;
    let mut wanted = Vec::new();
    // The first window of 1,000 revisions ends between two changes of the key.
    for others in [0, 0, 998, 1] {
        wanted.insert(0, store.put("p/rare", "1").await);
        futures_util::future::join_all((0..others).map(|_| store.put("other", "1"))).await;
    }
    let filter = Filter::new(Keys::prefix(b"p/"));
    for limit in 1..=5 {
        let (found, _) = history::log(&store.client, &filter, 1, wanted[0] + 1, limit)
            .await
            .unwrap();
        let found = Vec::from_iter(found.iter().map(|entry| entry.revision));
        assert_eq!(found, wanted[..limit.min(4)]);
    }
    // Pages that are limited by their size still have each revision once.
    let (all, _) = history::log(&store.client, &filter, 1, wanted[0], 9)
        .await
        .unwrap();
    for (max_bytes, revisions) in [(1, 1), (2 * all[0].bytes(), 2), (3 * all[0].bytes(), 3)] {
        let filter = Filter {
            max_bytes,
            ..filter.clone()
        };
        let (mut until, mut pages) = (wanted[0] + 1, Vec::new());
        while until > 1 {
            let (page, next) = history::log(&store.client, &filter, 1, until, 9)
                .await
                .unwrap();
            pages.push(page);
            until = next;
        }
        assert_eq!(pages, Vec::from_iter(all.chunks(revisions)));
    }
}
