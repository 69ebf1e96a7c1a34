//! etcd's client tool as scripts know it: golden texts in `tests/golden/ctl`. Commands are lines of a shell, and
//! each file has a member of its own.

use std::os::unix::fs::symlink;

use crate::support::Server;
use crate::support::TempDir;
use crate::support::binary;
use crate::transcript;
use crate::usability;

/// IDs are made of the peer URL and the token, so the URL is one that no run chooses. With this token, the ID is
/// above what others get: lists of members have one order.
const FLAGS: [&str; 5] = [
    "--initial-advertise-peer-urls=http://127.0.0.1:2380",
    "--initial-cluster=default=http://127.0.0.1:2380",
    "--initial-cluster-token=golden-19064",
    "--quota-backend-bytes=2000000",
    "--bcrypt-cost=4",
];

/// The IDs of the member and of its cluster.
const FIXED: [u64; 2] = [0xffff_ddd8_a0fe_62ea, 0xbed1_4a1c_116a_c414];

/// Stands for the member's address, and is as long: tables keep their form.
const ENDPOINT: &str = "<this endpoint>";

/// A shell beside a member.
struct Desk {
    server: Server,
    dir: TempDir,
    /// Leases and members that have come up. No two runs have the same, so a text calls them `<id 1>` and so on.
    ids: Vec<u64>,
}

impl Desk {
    fn new() -> Desk {
        let dir = TempDir::new("ctl");
        symlink(binary(), dir.path().join("etcdctl")).expect("a link");
        Desk {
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
        let place = self.dir.path().display();
        // A busy machine takes its time.
        let patience = "ETCDCTL_DIAL_TIMEOUT=60s ETCDCTL_COMMAND_TIMEOUT=60s";
        let settings = format!("PATH={place}:$PATH ETCDCTL_ENDPOINTS={endpoint} {patience}");
        let output = usability::run(&format!("export {settings}; cd {place}; {line}"), false);
        self.with_names(transcript::told(&output).replace(&endpoint, ENDPOINT))
    }

    /// Puts names in the place of IDs, in hexadecimal or not, padded or not.
    fn with_names(&mut self, mut text: String) -> String {
        let mut at = 0;
        loop {
            if at == self.ids.len() {
                let Some(id) = unnamed(&text) else {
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

/// The first ID in a text that differs from run to run.
fn unnamed(text: &str) -> Option<u64> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric());
    let mut numbers = words.filter_map(|word| match word.len() {
        12..=16 => u64::from_str_radix(word, 16).ok(),
        17..=20 => word.parse().ok(),
        _ => None,
    });
    numbers.find(|id| *id > u64::from(u32::MAX) && !FIXED.contains(id))
}

#[test]
fn golden_texts() {
    transcript::replay("tests/golden/ctl", || {
        let mut desk = Desk::new();
        move |line: &str| desk.run(line)
    });
}
