//! Simulates network partitions between real members.
//!
//! Peers reach each member through a TCP proxy. While a direction is cut, the proxy holds its data, as TCP does when
//! packets are lost, and delivers it after the partition heals. The proxy identifies the sender by the process that
//! owns the other end of the connection.

use std::collections::BTreeSet;
use std::fs;
use std::time::Duration;

use futures_util::FutureExt;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::net::tcp::OwnedReadHalf;
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio::sync::watch;

use super::network::Host;

/// A direction between two members: (sender, receiver).
type Link = (Host, Host);

/// The directions that are cut, shared by all proxies.
#[derive(Clone, Default)]
pub struct Cuts(watch::Sender<BTreeSet<Link>>);

impl Cuts {
    pub fn cut(&self, links: impl IntoIterator<Item = Link>) {
        self.0.send_modify(|cut| cut.extend(links));
    }

    pub fn heal(&self) {
        self.0.send_modify(BTreeSet::clear);
    }

    /// Starts a proxy for member `to`, which listens on `port`. Returns the port that its peers must use. Each
    /// direction gets the `delay`.
    pub fn gate(&self, runtime: &Handle, to: Host, port: u16, delay: Duration) -> u16 {
        let gate = runtime.block_on(TcpListener::bind("127.0.0.1:0"));
        let gate = gate.expect("a free port");
        let address = gate.local_addr().expect("it is bound");
        let cuts = self.clone();
        runtime.spawn(async move {
            loop {
                // With many sockets on the machine, reading their table takes longer than a member waits for a
                // connection. So all waiting connections share one read, or the backlog would grow without end.
                let first = gate.accept().await;
                let others = std::iter::from_fn(|| gate.accept().now_or_never());
                let callers: Vec<_> = std::iter::once(first).chain(others).collect();
                // The read fails while the runtime shuts down.
                let table = tokio::fs::read_to_string("/proc/net/tcp").await;
                let table = table.unwrap_or_default();
                for caller in callers {
                    let (caller, from) = caller.expect("a caller");
                    if let Some(from) = owner(&table, from.port(), address.port()) {
                        tokio::spawn(connect(caller, port, (from, to), cuts.clone(), delay));
                    }
                }
            }
        });
        address.port()
    }
}

/// Connects `caller` to the member that listens on `port`.
async fn connect(caller: TcpStream, port: u16, (from, to): Link, cuts: Cuts, delay: Duration) {
    let Ok(member) = TcpStream::connect(("127.0.0.1", port)).await else {
        return;
    };
    let (read, write) = caller.into_split();
    let (answers, requests) = member.into_split();
    let [write, requests] = [write, requests].map(|socket| {
        socket.as_ref().set_nodelay(true).ok();
        let (near, far) = tokio::io::duplex(64 << 10);
        tokio::spawn(kv_raft::testing::relay(far, socket, delay));
        near
    });
    tokio::spawn(forward(answers, write, (to, from), cuts.0.subscribe()));
    forward(read, requests, (from, to), cuts.0.subscribe()).await;
}

async fn forward(
    mut from: OwnedReadHalf,
    mut to: DuplexStream,
    link: Link,
    mut cuts: watch::Receiver<BTreeSet<Link>>,
) {
    let mut bytes = vec![0; 64 << 10];
    loop {
        let read = from.read(&mut bytes).await.unwrap_or(0);
        let open = cuts.wait_for(|cut| !cut.contains(&link)).await.is_ok();
        if read == 0 || !open || to.write_all(&bytes[..read]).await.is_err() {
            return;
        }
    }
}

/// Returns the member whose process has a connection from port `from` to port `to`.
fn owner(table: &str, from: u16, to: u16) -> Option<Host> {
    // A closed connection has no inode.
    let inode = inode(table, from, to).filter(|inode| *inode != "0")?;
    let socket = format!("socket:[{inode}]");
    fs::read_dir("/proc").ok()?.flatten().find_map(|process| {
        let host = member(&fs::read_to_string(process.path().join("cmdline")).ok()?)?;
        let mut files = fs::read_dir(process.path().join("fd")).ok()?.flatten();
        files
            .any(|file| fs::read_link(file.path()).is_ok_and(|to| to.as_os_str() == &socket[..]))
            .then_some(host)
    })
}

/// Finds the socket's inode in `/proc/net/tcp`. Both ports must match, because a port may also have other connections,
/// including recently closed ones.
fn inode(table: &str, from: u16, to: u16) -> Option<&str> {
    let ends = [from, to].map(|port| format!("0100007F:{port:04X}"));
    let (_, columns) = table.split_once(&format!(": {} ", ends.join(" ")))?;
    columns.split_whitespace().nth(6)
}

/// Returns the host number from a member's command line. `m0` is host 1.
fn member(words: &str) -> Option<Host> {
    let mut words = words.split('\0');
    let name = words.find_map(|word| word.strip_prefix("--name=m"))?;
    name.parse::<Host>().ok().map(|number| number + 1)
}

#[test]
fn socket_lookup_ignores_an_older_connection_from_the_same_port() {
    let table = "\
  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode
   0: 0100007F:B295 0100007F:5415 06 00000000:00000000 03:000016AC 00000000     0        0 0 3 0000000000000000
   1: 0100007F:B295 0100007F:89B5 01 00000000:00000000 00:00000000 00000000     0        0 41177 1 0000000000000000";
    assert_eq!(inode(table, 0xB295, 0x89B5), Some("41177"));
    assert_eq!(inode(table, 0x5415, 0xB295), None);
}
