//! Runs the commands in the start pages and the guides, and checks their output and exit codes. Each page gets its own
//! network namespace, where all ports are free.

use std::fmt::Write;
use std::fs;
use std::path::Path;

use crate::harness::TempDir;
use crate::harness::release::create_release;
use crate::harness::shell::run_isolated;

/// True if a line of output matches the line in the guide, in which `…` matches any text.
fn matches_pattern(shown: &str, wanted: &str) -> bool {
    let mut parts = wanted.split('…');
    let first = parts.next().unwrap_or_default();
    let Some(mut rest) = shown.strip_prefix(first) else {
        return false;
    };
    let mut last = None;
    for part in parts {
        last = Some(part);
        let Some(at) = rest.find(part) else {
            return false;
        };
        rest = &rest[at + part.len()..];
    }
    match last {
        // The text after the last `…` must be at the end of the line.
        Some(last) => last.is_empty() || rest.is_empty() || shown.ends_with(last),
        None => rest.is_empty(),
    }
}

/// Prints a line for each command that fails, unless the page tests its exit code, as with `until` or `||`.
/// `wait $!` only returns the signal with which the page has stopped a program.
const REPORT_FAILURES: &str = r#"trap 'code=$?; [[ $BASH_COMMAND == "wait \$!" ]] || echo "FAILED with exit code $code"' ERR"#;

/// Builds a script that prints and then runs each command of a page. A line that starts with `> ` continues the
/// command.
fn script(before: &str, lines: &[&str]) -> String {
    let mut script =
        format!("PATH=$PATH:/usr/sbin:/sbin ip link set lo up\n{before}\n{REPORT_FAILURES}\n");
    let mut lines = lines.iter().peekable();
    while let Some(line) = lines.next() {
        let Some(command) = line.strip_prefix("$ ") else {
            continue;
        };
        let (mut shown, mut whole) = (line.to_string(), command.to_string());
        while let Some(more) = lines.next_if(|line| line.starts_with("> ")) {
            write!(shown, "\n{more}").expect("a string");
            write!(whole, "\n{}", &more[2..]).expect("a string");
        }
        let shown = shown.replace('\'', r"'\''");
        writeln!(script, "printf '%s\\n' '{shown}'\n{whole}").expect("a string");
    }
    script
}

/// Returns the lines of all indented blocks that contain a command. A block may contain empty lines.
fn typed(page: &str) -> Vec<&str> {
    let is_text = |line: &&str| !line.is_empty() && !line.starts_with("    ");
    let lines: Vec<&str> = page.lines().collect();
    let blocks = lines.split(is_text);
    let indented = blocks.map(|block| block.iter().filter_map(|line| line.strip_prefix("    ")));
    let blocks = indented.map(Iterator::collect::<Vec<&str>>);
    blocks
        .filter(|block| block.iter().any(|line| line.starts_with("$ ")))
        .flatten()
        .collect()
}

pub(super) fn read(path: &str) -> String {
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join(path);
    fs::read_to_string(page).expect("a page")
}

/// On a busy machine, starting a server and logging in take longer than the default timeouts.
pub(super) const LONG_TIMEOUTS: &str =
    "export ETCDCTL_COMMAND_TIMEOUT=60s ETCDCTL_DIAL_TIMEOUT=60s";

fn run_guide(name: &str) {
    run_page(&read(&format!("docs/guides/{name}")), LONG_TIMEOUTS);
}

/// Runs `before` and the commands of a page in their own directory and network namespace, for at most ten minutes, and
/// compares the output. No command may fail.
pub(super) fn run_page(page: &str, before: &str) {
    let typed = typed(page);
    assert!(typed.len() > 5, "{typed:?}");
    let dir = TempDir::new("guide");
    let output = run_isolated(&script(before, &typed), dir.path());
    let shown = String::from_utf8_lossy(&output.stdout);
    let has_failed = shown.contains("FAILED with exit code");
    let shown: Vec<&str> = shown.lines().filter(|line| !line.is_empty()).collect();
    let all = shown.len() == typed.len();
    let differs = typed
        .iter()
        .zip(&shown)
        .position(|(wanted, shown)| !matches_pattern(shown, wanted));
    assert!(
        all && differs.is_none() && !has_failed,
        "line {differs:?}\n{}\n{}",
        shown.join("\n"),
        String::from_utf8_lossy(&output.stderr)
    );
}

/// Returns commands that simulate a machine without kv and etcd, with a release in the current directory.
fn empty_machine() -> String {
    let machine = "mount -t tmpfs none /usr/local/bin; mount -t tmpfs none /usr/local/share
        PATH=/usr/local/bin:/usr/bin:/bin; sudo() { \"$@\"; }
        for path in $(type -pa etcd etcdctl etcdutl benchmark); do mount --bind /dev/null $path; done
        export ETCDCTL_COMMAND_TIMEOUT=60s";
    format!("{}\n{machine}", create_release())
}

#[test]
#[ignore = "full set: needs user namespaces"]
fn install_guide_works() {
    run_page(&read("docs/start/install.md"), &empty_machine());
}

#[test]
#[ignore = "full set: needs user namespaces"]
fn first_keys_page_works() {
    run_page(&read("docs/start/first-keys.md"), LONG_TIMEOUTS);
}

#[test]
#[ignore = "full set: needs user namespaces"]
fn backup_guide_works() {
    run_guide("backup.md");
}

#[test]
#[ignore = "full set: needs user namespaces"]
#[should_panic(expected = "FAILED with exit code")]
fn page_fails_if_a_command_fails_without_output() {
    let page = "
    $ echo before
    before
    $ kv utl snapshot restore backup.db --no-such-flag 2>restore.log; echo between
    between
    $ echo after
    after";
    run_page(page, "");
}

/// Runs a guide in which `etcd` and `etcdutl` are the real programs.
fn run_guide_with_real_etcd(name: &str) {
    let programs = std::env::var("REAL_ETCD")
        .expect("REAL_ETCD, which `make test-compat SUITE=migration` sets");
    let before = format!(
        "export PATH={programs}/3.6:$PATH ETCDCTL_COMMAND_TIMEOUT=60s ETCDCTL_DIAL_TIMEOUT=60s"
    );
    run_page(&read(&format!("docs/guides/{name}")), &before);
}

#[test]
#[ignore = "needs the real etcd: make test-compat SUITE=migration"]
fn back_to_real_etcd_guide_works() {
    run_guide_with_real_etcd("back-to-etcd.md");
}

#[test]
#[ignore = "needs the real etcd: make test-compat SUITE=migration"]
fn cluster_from_real_etcd_guide_works() {
    run_guide_with_real_etcd("cluster-from-etcd.md");
}

#[test]
#[ignore = "needs the real etcd: make test-compat SUITE=migration"]
fn tools_for_real_etcd_guide_works() {
    run_guide_with_real_etcd("etcd-tools.md");
}

#[test]
#[ignore = "full set: needs user namespaces"]
fn from_etcd_guide_works() {
    let root = env!("CARGO_MANIFEST_DIR");
    let before = format!(
        "tar -xzf '{root}/tests/compat/migration/fixtures/3.6.tar.gz' --no-same-owner; mv early etcd-data; mv snapshot.db backup.db
        export ETCDCTL_COMMAND_TIMEOUT=60s ETCDCTL_DIAL_TIMEOUT=60s"
    );
    run_page(&read("docs/guides/from-etcd.md"), &before);
}

/// Runs the cluster guide on simulated machines, and then the commands in `checks`. The first machine fails before the
/// section that replaces it.
fn run_cluster_guide(checks: &str) {
    let page = read("docs/start/cluster.md");
    let (start, replacement) = page.split_once("## Replace a machine").expect("a section");
    let page = format!(
        "{start}
    $ wait_for_voters 10.0.0.1 10.0.0.2 10.0.0.3
    $ power_off 10.0.0.1
{replacement}
    $ wait_for_voters 10.0.0.2 10.0.0.3 10.0.0.4
{checks}"
    );
    run_page(&page, include_str!("../harness/machines.sh"));
}

#[test]
#[ignore = "full set: needs user namespaces"]
fn cluster_guide_works() {
    run_cluster_guide("");
}

#[test]
fn cluster_guide_has_at_most_ten_commands() {
    let page = read("docs/start/cluster.md");
    let commands = typed(&page).into_iter();
    let commands: Vec<&str> = commands.filter(|line| line.starts_with("$ ")).collect();
    assert!(commands.len() <= 10, "{commands:#?}");
}

#[test]
#[ignore = "needs the real etcd: make test-compat SUITE=migration"]
fn real_etcdctl_connects_to_the_cluster_of_the_guide() {
    run_cluster_guide(
        r#"
    $ for n in 2 3 4; do as_alice 10.0.0.$n "${REAL_ETCD:?}/3.7/etcdctl" get greeting --print-value-only; done
    hello
    hello
    hello"#,
    );
}

#[test]
#[ignore = "full set: needs user namespaces"]
fn live_migration_guide_works() {
    run_guide("live-migration.md");
}

#[test]
#[ignore = "full set: needs user namespaces"]
fn members_guide_works() {
    run_guide("members.md");
}

#[test]
#[ignore = "full set: needs user namespaces"]
fn discovery_guide_works() {
    run_guide("discovery.md");
}

#[test]
#[ignore = "full set: needs user namespaces"]
fn certificates_guide_works() {
    run_guide("certificates.md");
}

#[test]
#[ignore = "full set: needs user namespaces"]
fn change_of_address_guide_works() {
    run_guide("change-address.md");
}

#[test]
#[ignore = "full set: needs user namespaces"]
fn restore_of_a_prefix_guide_works() {
    run_guide("restore-prefix.md");
}

#[test]
#[ignore = "full set: needs user namespaces"]
fn upgrade_guide_works() {
    run_guide("upgrade.md");
}

#[test]
#[ignore = "full set: needs user namespaces"]
fn monitoring_guide_works() {
    run_guide("monitoring.md");
}

#[test]
#[ignore = "full set: needs user namespaces"]
fn systemd_guide_works() {
    run_guide("systemd.md");
}

#[test]
#[ignore = "full set: needs user namespaces"]
fn clients_guide_works() {
    run_guide("clients.md");
}

#[test]
fn clients_guide_shows_the_tested_programs() {
    let page = read("docs/guides/clients.md");
    let programs = [
        ("go", "go/main.go"),
        ("python", "python/main.py"),
        ("java", "java/Main.java"),
        ("js", "node/main.js"),
        ("rust", "rust/src/main.rs"),
    ];
    for (language, path) in programs {
        let program = read(&format!("tests/compat/clients/{path}"));
        let block = format!("```{language}\n{program}```\n");
        assert!(page.contains(&block), "the page shows another {path}");
    }
}

#[test]
#[ignore = "full set: needs user namespaces"]
fn undo_guide_works() {
    run_guide("undo.md");
}

#[test]
#[ignore = "full set: needs user namespaces"]
fn users_guide_works() {
    run_guide("users.md");
}

#[test]
#[ignore = "full set: needs user namespaces"]
fn console_guide_works() {
    run_guide("console.md");
}

#[test]
#[ignore = "full set: needs user namespaces"]
fn containers_guide_works() {
    run_guide("containers.md");
}

#[test]
#[ignore = "full set: needs user namespaces"]
fn kubernetes_guide_works() {
    run_guide("kubernetes.md");
}

#[test]
#[ignore = "full set: needs user namespaces"]
fn local_cluster_page_works() {
    // Set a command timeout that outlasts an election on a busy machine. The page's read without a quorum waits that
    // long.
    let first = "export ETCDCTL_COMMAND_TIMEOUT=15s; kv local up --members 3 >up.log & \
        until grep -q Ready: up.log; do sleep 0.1; done";
    run_page(&read("docs/start/local-cluster.md"), first);
}

#[test]
#[ignore = "full set: needs user namespaces"]
fn changed_host_is_an_error_until_the_member_is_updated() {
    // `ready` is an empty directory that remains from the joiner's snapshot. Any start removes it.
    let page = r#"
    $ member() { exec kv server --name=$1 --host=127.0.0.$2 --join=127.0.0.1 $3 2>$1.log; }
    $ (member a 1 --init)
    Created cluster …
    $ member a 1 &
    $ member b 2 &
    $ member c 3 &
    $ for name in b c; do until grep -qs 'ready to serve' $name.log; do sleep 0.1; done; done
    $ kill $!; wait $!; cp -r c.etcd before; (member c 4) || $(grep -o 'kv member update [^"]*' c.log)
    Member … updated in cluster …
    $ diff -r --exclude=ready before c.etcd && echo unchanged
    unchanged
    $ member c 4 &
    $ kv put greeting hello --endpoints=127.0.0.4:2379
    OK"#;
    run_page(page, LONG_TIMEOUTS);
}

#[test]
#[ignore = "full set: needs user namespaces"]
fn survivor_recovers_on_another_host() {
    let page = r#"
    $ member() { exec kv server --name=$1 --host=127.0.0.$2 --join=127.0.0.1,127.0.0.4 $3 2>$1.log; }
    $ (member a 1 --init)
    Created cluster …
    $ member a 1 & a=$!
    $ member b 2 &
    $ kv put greeting hello --endpoints=127.0.0.2:2379
    OK
    $ kill $a $!; wait; export ETCDCTL_ENDPOINTS=127.0.0.4:2379
    $ member b 4 --force-new-cluster &
    $ kv get greeting --print-value-only && $(grep -o 'kv member update [^"]*' b.log)
    hello
    Member … updated in cluster …
    $ member c 5 &
    $ kv get greeting --print-value-only --endpoints=127.0.0.5:2379
    hello"#;
    run_page(page, LONG_TIMEOUTS);
}

#[test]
#[ignore = "full set: needs user namespaces"]
fn force_new_cluster_works_beside_a_configuration_file() {
    let page = "
    $ echo 'name: a' >kv.yaml; kv server --config-file=kv.yaml 2>a.log &
    $ kv member add b --peer-urls=http://127.0.0.2:2380 --learner | grep -c added
    1
    $ kill $!; wait; kv server --config-file=kv.yaml --force-new-cluster 2>a.log &
    $ kv member list | wc -l
    1";
    run_page(page, LONG_TIMEOUTS);
}
