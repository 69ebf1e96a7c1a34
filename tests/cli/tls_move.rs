//! A running cluster moves from plain connections to TLS: as its guide says, and with steps out of order.

use super::guides::{LONG_TIMEOUTS, read, run_page};

/// Replaces a text that the guide must have.
fn replace(page: &str, old: &str, new: &str) -> String {
    assert!(page.contains(old), "the guide lacks {old:?}");
    page.replace(old, new)
}

/// Returns the guide. While a member is stopped, each of the others must accept a write, with or without TLS.
fn guide_with_writes() -> String {
    let page = read("docs/guides/move-to-tls.md");
    let page = replace(&page, "|| true; start", "|| true; write_without $1; start");
    let writer = r#"
    $ write() { kv put written/$((++writes)) yes --endpoints=127.0.0.$1:2379 >/dev/null || { writes=$((writes - 1)); false; }; }
    $ write_without() { for other in 1 2 3; do [ $other = $1 ] || until write $other; do sleep 0.1; done; done; }"#;
    let count = "
    $ kv get --prefix written/ --keys-only --endpoints=https://127.0.0.2:2379 | grep -c written
    12";
    format!("{writer}\n{page}{count}")
}

#[test]
#[ignore = "full set: needs user namespaces"]
fn majority_serves_during_the_move_to_a_cluster_key() {
    run_page(&guide_with_writes(), LONG_TIMEOUTS);
}

#[test]
#[ignore = "full set: needs user namespaces"]
fn majority_serves_during_the_move_to_own_certificates() {
    let certificates = r#"
        key="-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
        openssl req -x509 $key -subj /CN=ca -keyout ca.key -out ca.crt
        printf 'subjectAltName=IP:127.0.0.1,IP:127.0.0.2,IP:127.0.0.3\nextendedKeyUsage=serverAuth,clientAuth\n' >ext
        for name in member alice; do
            openssl req $key -subj /CN=$name -keyout $name.key |
                openssl x509 -req -CA ca.crt -CAkey ca.key -CAcreateserial -extfile ext -out $name.crt
        done"#;
    let flags =
        "tls=$(echo --{,peer-}{cert-file=member.crt,key-file=member.key,trusted-ca-file=ca.crt})";

    let page = replace(
        &guide_with_writes(),
        "tls=--cluster-key-file=cluster.key",
        flags,
    );
    let page = replace(
        &page,
        "kv cert client alice --cluster-key-file=cluster.key",
        "true",
    );
    let page = replace(
        &page,
        "    $ kv doctor $tls | grep -c 'The move to TLS is not finished'\n    3\n",
        "",
    );
    run_page(&page, &format!("{LONG_TIMEOUTS}\n{certificates}"));
}

/// Runs `steps` on the plain cluster with which the guide begins. That has the key `greeting`.
fn run_on_plain_cluster(steps: &str) {
    let page = read("docs/guides/move-to-tls.md");
    let (start, _) = page.split_once("## 1.").expect("a first step");
    let helpers = r#"
    $ kv cert init cluster.key; tls=--cluster-key-file=cluster.key
    $ refused() { kill ${pid[$1]}; wait ${pid[$1]}; : >$1.log; start "$@"; ! wait $!; }
    $ printed() { grep -m1 -oP -- "$2" $1.log | head -n 1; }"#;
    run_page(&format!("{start}{helpers}{steps}"), LONG_TIMEOUTS);
}

#[test]
#[ignore = "full set: needs user namespaces"]
fn member_that_requires_tls_too_early_names_the_steps() {
    run_on_plain_cluster(
        r#"
    $ for n in 1 2 3; do
    >     refused $n $tls; update[$n]=$(printed $n 'kv member update [^"]*')
    >     start $n $tls $(printed $n '--listen-peer-urls=\S+ --listen-client-urls=\S+'); serves $n
    > done
    $ for n in 1 2 3; do ${update[$n]}; done | grep -c updated
    3
    $ export ETCDCTL_CLUSTER_KEY_FILE=cluster.key
    $ for n in 1 2 3; do restart $n $tls; kv get greeting --print-value-only --endpoints=https://127.0.0.$n:2379; done
    hello
    hello
    hello"#,
    );
}

#[test]
#[ignore = "full set: needs user namespaces"]
fn update_before_the_tls_flags_can_be_taken_back() {
    run_on_plain_cluster(
        r#"
    $ kv member update 127.0.0.3 --peer-urls=https://127.0.0.3:2380 --endpoints=127.0.0.3:2379
    Member … updated in cluster …
    $ refused 3; printed 3 'came before step 1'; $(printed 3 'kv member update [^"]*')
    came before step 1
    Member … updated in cluster …
    $ start 3; serves 3; kv get greeting --print-value-only --endpoints=127.0.0.3:2379
    hello"#,
    );
}

#[test]
#[ignore = "full set: needs user namespaces"]
fn member_with_url_flags_starts_out_of_order_and_both_sides_log_the_step() {
    run_on_plain_cluster(
        r#"
    $ logs() { until grep -q "$2" $1.log; do sleep 0.1; done; }
    $ urls=--initial-advertise-peer-urls=https://127.0.0.3:2380
    $ kill $!; wait $!; start 3 $tls $urls
    $ logs 3 'but it accepts only TLS'; logs 1 'That member accepts only TLS'
    $ restart 3 $tls $urls $(printed 3 '--listen-peer-urls=\S+ --listen-client-urls=\S+')
    $ kv member update 127.0.0.3 --peer-urls=https://127.0.0.3:2380
    Member … updated in cluster …
    $ kill ${pid[1]}; wait ${pid[1]} || true; start 1; logs 1 'this member has no TLS: do step 1'
    $ restart 1 $tls --listen-peer-urls=http://127.0.0.1:2380,https://127.0.0.1:2380 \
    >     --listen-client-urls=http://127.0.0.1:2379,https://127.0.0.1:2379
    $ kv get greeting --print-value-only
    hello"#,
    );
}

#[test]
#[ignore = "full set: needs user namespaces"]
fn local_cluster_with_a_key_runs_the_commands_that_it_prints() {
    let page = r#"
    $ kv cert init cluster.key
    $ up() { : >up.log; kv local up "$@" >up.log & until grep -q Ctrl-C up.log; do sleep 0.1; done; }
    $ up -- --cluster-key-file cluster.key
    $ (eval "$(grep '^    [a-z]' up.log)") | grep -cE '^OK|https://.*|killed'
    5
    $ curl -s http://127.0.0.1:{2379,22379}/health | head -n 1
    Client sent an HTTP request to an HTTPS server.
    $ kill $!; wait; up
    $ (eval "$(grep '^    export' up.log)"; kv get greeting --print-value-only)
    hello
    $ kill $!; wait; up --fresh --members=1; kill $!; wait
    $ kv local up -- --cluster-key-file=cluster.key 2>&1 | grep -o 'a cluster without TLS'
    a cluster without TLS"#;
    run_page(page, LONG_TIMEOUTS);
}

#[test]
#[ignore = "full set: needs user namespaces"]
fn server_with_a_port_and_a_key_suggests_a_command_that_works() {
    let page = r#"
    $ kv cert init cluster.key
    $ script -qfec 'stty cols 300; kv server --port=4000 --cluster-key-file=cluster.key' shown >/dev/null < <(sleep 600) &
    $ until grep -qs Ctrl-C shown; do sleep 0.1; done
    $ put=$(grep -oP 'kv put [[:print:]]*' shown); (cd / && $put)
    OK
    $ ETCD_CLUSTER_KEY_FILE=cluster.key kv server --port=5000 --data-dir=other 2>other.log &
    $ kv put greeting hello --endpoints=https://localhost:5000 --cluster-key-file=cluster.key
    OK"#;
    run_page(page, LONG_TIMEOUTS);
}

#[test]
#[ignore = "full set: needs user namespaces"]
fn proxy_with_the_name_of_a_user_prints_how_to_issue_its_certificate() {
    let page = r#"
    $ kv cert init cluster.key; kv cert client proxy --cluster-key-file=cluster.key
    $ kv server --cluster-key-file=cluster.key 2>server.log &
    $ proxy() { kv proxy --endpoints=https://127.0.0.1:2379 --cacert=ca.crt --cert=proxy.crt --key=proxy.key; }
    $ $(proxy 2>&1 | grep -o 'kv cert .*' | sed s/FILE/cluster.key/); proxy 2>proxy.log &
    $ kv put greeting hello --endpoints=127.0.0.1:23790
    OK
    $ for step in 'user add root:secret' 'auth enable'; do kv $step --cluster-key-file=cluster.key; done 2>&1 | grep Warning
    Warning: a client without a password now acts as the user that its certificate names…"#;
    run_page(page, LONG_TIMEOUTS);
}
