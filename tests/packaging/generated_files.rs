//! The committed completions and man pages are current, and the examples in the man pages work.

use std::path::Path;
use std::process::{Command, Stdio};

use crate::harness::shell::{run, text};
use crate::harness::{Server, TempDir, binary};

const NAMES: [&str; 5] = ["kv", "etcd", "etcdctl", "etcdutl", "benchmark"];

fn printed(words: &[&str]) -> String {
    let output = Command::new(binary()).args(words).output();
    String::from_utf8(output.expect("the program runs").stdout).expect("text")
}

#[test]
fn committed_completions_and_man_pages_are_current() {
    let completions = [("kv.bash", "bash"), ("_kv", "zsh"), ("kv.fish", "fish")]
        .map(|(file, shell)| (format!("completions/{file}"), ["completions", shell]));
    let pages = NAMES.map(|name| (format!("man/{name}.1"), ["man", name]));
    for (path, command) in completions.into_iter().chain(pages) {
        let file = Path::new(env!("CARGO_MANIFEST_DIR")).join(&path);
        let committed = std::fs::read_to_string(file).unwrap_or_default();
        let current = printed(&command);
        assert_eq!(committed, current, "{path}: run `make generate`");
    }
}

#[test]
#[ignore = "full set: needs other programs"]
fn man_pages_cause_no_groff_warnings() {
    for name in NAMES {
        let mut groff = Command::new("groff")
            .args(["-man", "-ww", "-Wbreak", "-z", "-Tutf8", "-Kutf8"])
            .stdin(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("groff must be installed");
        let mut input = groff.stdin.take().expect("its input");
        std::io::Write::write_all(&mut input, printed(&["man", name]).as_bytes())
            .expect("a reader");
        drop(input);
        let output = groff.wait_with_output().expect("an end");
        assert_eq!(String::from_utf8_lossy(&output.stderr), "", "{name}");
    }
}

/// Returns the example commands of a man page, without markup.
fn examples(name: &str) -> Vec<String> {
    let page = printed(&["man", name]);
    let section = page.split(".SH \"EXAMPLES\"\n").nth(1).expect("examples");
    let section = section.split(".SH").next().unwrap_or_default();
    let lines = section.lines().filter_map(|line| line.strip_prefix("\\fB"));
    let lines = lines.map(|line| line.trim_end_matches("\\fR").replace("\\-", "-"));
    lines.collect()
}

#[test]
#[ignore = "full set: slow"]
fn the_examples_of_the_man_pages_work() {
    let dir = TempDir::new("examples");
    let server = Server::start(dir.path(), &[]);
    for name in NAMES {
        let link = dir.path().join(name);
        std::os::unix::fs::symlink(binary(), link).expect("a link");
    }
    let prefix = format!(
        "cd {dir}; export PATH={dir}:$PATH ETCDCTL_ENDPOINTS={at}; ",
        dir = dir.path().display(),
        at = server.client_url()
    );
    let mut count = 0;
    for name in ["etcdctl", "etcdutl", "benchmark", "kv"] {
        // Skip `kv server`, which runs until it is stopped. The tests of the guides cover it.
        let examples = examples(name)
            .into_iter()
            .filter(|line| line != "kv server");
        for mut line in examples {
            if name == "benchmark" {
                line.push_str(&format!(" --endpoints={}", server.client_url()));
            }
            let output = run(&format!("{prefix}{line}"), false);
            assert!(output.status.success(), "{line}: {}", text(&output));
            count += 1;
        }
    }
    assert!(count > 12, "{count}");
}
