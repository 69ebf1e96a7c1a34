//! The committed completions, man pages and list of metrics are current, and the examples in the man pages work.

use std::path::Path;
use std::process::{Command, Stdio};

use serde_json::Value;
use similar::TextDiff;

use crate::harness::shell::{run, text};
use crate::harness::{Server, TempDir, binary};

const NAMES: [&str; 5] = ["kv", "etcd", "etcdctl", "etcdutl", "benchmark"];

/// The most lines of a diff that a failure shows. They are enough to recognize the change.
const DIFF_LINES: usize = 30;

fn printed(words: &[&str]) -> String {
    let output = Command::new(binary()).args(words).output();
    String::from_utf8(output.expect("the program runs").stdout).expect("text")
}

fn committed(path: &str) -> String {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join(path);
    std::fs::read_to_string(file).unwrap_or_default()
}

/// Fails with the beginning of a diff, unless both texts are equal.
#[track_caller]
fn assert_current(path: &str, committed: &str, current: &str) {
    let diff = TextDiff::from_lines(committed, current);
    let diff = diff.unified_diff().context_radius(1).to_string();
    let beginning = Vec::from_iter(diff.lines().take(DIFF_LINES)).join("\n");
    assert!(
        committed == current,
        "{path} is not current: run `make generate`. The diff begins:\n{beginning}"
    );
}

#[test]
fn committed_completions_and_man_pages_are_current() {
    let completions = [("kv.bash", "bash"), ("_kv", "zsh"), ("kv.fish", "fish")]
        .map(|(file, shell)| (format!("completions/{file}"), ["completions", shell]));
    let pages = NAMES.map(|name| (format!("man/{name}.1"), ["man", name]));
    for (path, command) in completions.into_iter().chain(pages) {
        assert_current(&path, &committed(&path), &printed(&command));
    }
}

/// Returns one line with the words of `text`, in lower case and without punctuation or markup.
fn plain_line(text: &str) -> String {
    let words = text.split(|letter: char| !letter.is_alphanumeric() && letter != '_');
    let words = Vec::from_iter(words.filter(|word| !word.is_empty()));
    words.join(" ").to_lowercase() + "\n"
}

/// Returns a line for each metric of the program, with its name, help, kind and labels.
fn current_metrics() -> String {
    let tables: Value = serde_json::from_str(&printed(&["__reference"])).expect("JSON");
    let tables = &tables["metrics"];
    let list = |value: &Value| value.as_array().expect("a list").clone();
    let text = |value: &Value| value.as_str().expect("a text").to_string();

    let mut lines = String::new();
    let sections = list(&tables["sections"]);
    let regular = sections.iter().flat_map(|part| list(&part["metrics"]));
    for metric in regular.chain(list(&tables["extensive"])) {
        let mut parts = Vec::from(["name", "about", "kind"].map(|field| text(&metric[field])));
        let labels = list(&metric["labels"]);
        parts.extend(labels.first().map(|_| "by".to_string()));
        parts.extend(labels.iter().map(text));
        lines += &plain_line(&parts.join(" "));
    }

    // The archiver's metrics come in Prometheus's format: `# HELP name help`, and then `# TYPE name kind`.
    for metric in text(&tables["archiver"]).split("# HELP ").skip(1) {
        let (help, rest) = metric.split_once("\n# TYPE ").expect("a type");
        let kind = rest.split_whitespace().nth(1).expect("a kind");
        lines += &plain_line(&format!("{help} {kind}"));
    }
    lines
}

/// The suite `reference` compares the whole page, but needs Python.
#[test]
fn committed_reference_describes_each_metric() {
    let path = "docs/reference/metrics.md";
    let page = committed(path);
    let lists = page.split("\n\n").filter(|block| block.starts_with("- `"));
    let items = lists.flat_map(|list| list.split("\n- `"));
    let described: String = items.map(plain_line).collect();
    assert_current(path, &described, &current_metrics());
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
