//! Golden tests of `etcdctl`, in `tests/cli/transcripts/ctl`. Each command is a shell line, and each file runs against a new
//! member.

use std::os::unix::fs::symlink;

use kv_runtime::testing::transcript;

use crate::harness::{Server, TempDir, binary, shell};

/// IDs are derived from the peer URL and the token, so both are fixed. This token gives a very high member ID, so that
/// the member always comes last in member lists.
const FLAGS: [&str; 5] = [
    "--initial-advertise-peer-urls=http://127.0.0.1:2380",
    "--initial-cluster=default=http://127.0.0.1:2380",
    "--initial-cluster-token=golden-19064",
    "--quota-backend-bytes=2000000",
    "--bcrypt-cost=4",
];

/// The IDs of the member and of its cluster.
const FIXED_IDS: [u64; 2] = [0xffff_ddd8_a0fe_62ea, 0xbed1_4a1c_116a_c414];

/// Placeholder for the member's address. It has the same length, so that tables stay aligned.
const ENDPOINT: &str = "<this endpoint>";

/// A running member and a directory in which to run shell commands.
struct Fixture {
    server: Server,
    dir: TempDir,
    /// Lease and member IDs seen so far. They differ between runs, so the golden files call them `<id 1>` and so on.
    ids: Vec<u64>,
}

impl Fixture {
    fn new() -> Fixture {
        let dir = TempDir::new("ctl");
        symlink(binary(), dir.path().join("etcdctl")).expect("a link");
        Fixture {
            server: Server::start(dir.path(), &FLAGS),
            dir,
            ids: Vec::new(),
        }
    }

    fn run(&mut self, line: &str) -> String {
        let endpoint = format!("127.0.0.1:{}", self.server.client_port());
        let mut line = line.replace(ENDPOINT, &endpoint);
        for (at, id) in self.ids.iter().enumerate() {
            line = line.replace(&name(at), &format!("{id:x}"));
        }
        let dir_path = self.dir.path().display();
        // Long timeouts, for a busy machine.
        let timeouts = "ETCDCTL_DIAL_TIMEOUT=60s ETCDCTL_COMMAND_TIMEOUT=60s";
        let settings = format!("PATH={dir_path}:$PATH ETCDCTL_ENDPOINTS={endpoint} {timeouts}");
        let output = shell::run(&format!("export {settings}; cd {dir_path}; {line}"), false);
        self.with_placeholders(transcript::transcript_of(&output).replace(&endpoint, ENDPOINT))
    }

    /// Replaces IDs with placeholders, whether they are decimal, hexadecimal or padded hexadecimal.
    fn with_placeholders(&mut self, mut text: String) -> String {
        let mut at = 0;
        loop {
            if at == self.ids.len() {
                let Some(id) = first_variable_id(&text) else {
                    return text;
                };
                self.ids.push(id);
            }
            let id = self.ids[at];
            for form in [format!("{id:16x}"), format!("{id:x}"), id.to_string()] {
                text = text.replace(&form, &name(at));
            }
            at += 1;
        }
    }
}

fn name(at: usize) -> String {
    format!("<id {}>", at + 1)
}

/// Returns the first ID in `text` that differs between runs.
fn first_variable_id(text: &str) -> Option<u64> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric());
    let mut numbers = words.filter_map(|word| match word.len() {
        12..=16 => u64::from_str_radix(word, 16).ok(),
        17..=20 => word.parse().ok(),
        _ => None,
    });
    numbers.find(|id| *id > u64::from(u32::MAX) && !FIXED_IDS.contains(id))
}

#[test]
#[ignore = "full set: slow"]
fn transcripts_match_the_golden_texts() {
    transcript::replay("tests/cli/transcripts/ctl", || {
        let mut fixture = Fixture::new();
        move |line: &str| fixture.run(line)
    });
}
