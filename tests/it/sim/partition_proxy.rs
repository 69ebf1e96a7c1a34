//! Cuts the lines between real members.
//!
//! The others reach a member through a gate: a port that passes on what comes, to and fro. While a way between
//! two members is cut, what is sent on it waits, as it does when packets are lost, and arrives once the way is
//! mended. Who is calling is read from the process that owns the other end.

use std::collections::BTreeSet;
use std::fs;

use tokio::io::AsyncReadExt;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpListener;
use tokio::net::TcpStream;
use tokio::net::tcp::OwnedReadHalf;
use tokio::net::tcp::OwnedWriteHalf;
use tokio::runtime::Handle;
use tokio::sync::watch;

use super::network::Host;

/// From one member to another.
type Way = (Host, Host);

/// The ways that are cut, for all gates.
#[derive(Clone, Default)]
pub struct Cuts(watch::Sender<BTreeSet<Way>>);

impl Cuts {
    pub fn cut(&self, ways: impl IntoIterator<Item = Way>) {
        self.0.send_modify(|cut| cut.extend(ways));
    }

    pub fn mend(&self) {
        self.0.send_modify(BTreeSet::clear);
    }

    /// Opens a gate to member `to`, which listens on `port`; returns the port for the others.
    pub fn gate(&self, runtime: &Handle, to: Host, port: u16) -> u16 {
        let gate = runtime.block_on(TcpListener::bind("127.0.0.1:0"));
        let gate = gate.expect("a free port");
        let address = gate.local_addr().expect("it is bound");
        let cuts = self.clone();
        runtime.spawn(async move {
            loop {
                let (caller, from) = gate.accept().await.expect("a caller");
                let Some(from) = owner(from.port(), address.port()) else {
                    continue;
                };
                let cuts = cuts.clone();
                tokio::spawn(async move {
                    let Ok(member) = TcpStream::connect(("127.0.0.1", port)).await else {
                        return;
                    };
                    let (read, write) = caller.into_split();
                    let (answers, requests) = member.into_split();
                    tokio::spawn(pass(answers, write, (to, from), cuts.0.subscribe()));
                    pass(read, requests, (from, to), cuts.0.subscribe()).await;
                });
            }
        });
        address.port()
    }
}

async fn pass(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    way: Way,
    mut cuts: watch::Receiver<BTreeSet<Way>>,
) {
    let mut bytes = vec![0; 64 << 10];
    loop {
        let read = from.read(&mut bytes).await.unwrap_or(0);
        let open = cuts.wait_for(|cut| !cut.contains(&way)).await.is_ok();
        if read == 0 || !open || to.write_all(&bytes[..read]).await.is_err() {
            return;
        }
    }
}

/// The member that has a connection from its port `from` to port `to`.
fn owner(from: u16, to: u16) -> Option<Host> {
    let table = fs::read_to_string("/proc/net/tcp").ok()?;
    let inode = inode(&table, from, to)?;
    let socket = format!("socket:[{inode}]");
    fs::read_dir("/proc").ok()?.flatten().find_map(|process| {
        let host = member(&fs::read_to_string(process.path().join("cmdline")).ok()?)?;
        let mut files = fs::read_dir(process.path().join("fd")).ok()?.flatten();
        files
            .any(|file| fs::read_link(file.path()).is_ok_and(|to| to.as_os_str() == &socket[..]))
            .then_some(host)
    })
}

/// Both ends are compared: a port may also have connections to others, and some that ended a moment ago.
fn inode(table: &str, from: u16, to: u16) -> Option<&str> {
    let ends = [from, to].map(|port| format!("0100007F:{port:04X}"));
    table.lines().find_map(|line| {
        let words: Vec<&str> = line.split_whitespace().collect();
        let found = words.get(1..3) == Some(&ends.each_ref().map(String::as_str)[..]);
        found.then(|| words.get(9).copied()).flatten()
    })
}

/// The member that a command line starts: the first one is called m0.
fn member(words: &str) -> Option<Host> {
    let mut words = words.split('\0');
    let name = words.find_map(|word| word.strip_prefix("--name=m"))?;
    name.parse::<Host>().ok().map(|number| number + 1)
}

#[test]
fn a_connection_is_told_from_an_older_one_of_the_same_port() {
    let table = "\
  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode
   0: 0100007F:B295 0100007F:5415 06 00000000:00000000 03:000016AC 00000000     0        0 0 3 0000000000000000
   1: 0100007F:B295 0100007F:89B5 01 00000000:00000000 00:00000000 00000000     0        0 41177 1 0000000000000000";
    assert_eq!(inode(table, 0xB295, 0x89B5), Some("41177"));
    assert_eq!(inode(table, 0x5415, 0xB295), None);
}
