//! Starts `kv proxy`, or a TCP proxy that changes or delays bytes.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::Path;
use std::process::Command;

use kv_client::Client;

use crate::harness::client::connect;
use crate::harness::process::Process;
use crate::harness::{Server, ask_until, binary, free_port};

/// Placeholder for the proxy's own address in its arguments.
pub const OWN_ADDRESS: &str = "ITSELF";

/// The log line that follows the readiness notification to systemd.
pub const NOTIFIED: &str = "successfully notified init daemon";

/// A proxy process, killed on drop.
pub struct Proxy {
    pub address: String,
    process: Process,
}

impl Proxy {
    /// Starts `kv proxy` with these arguments, and waits until its log contains `ready`.
    pub fn start(dir: &Path, words: &[&str], ready: &str) -> Proxy {
        let address = format!("127.0.0.1:{}", free_port());
        let log = dir.join(format!("proxy-{address}.log"));
        let words = words.iter().map(|word| word.replace(OWN_ADDRESS, &address));
        let mut command = Command::new(binary());
        command.arg("proxy").args(words);
        command.args(["--listen-addr", &address]);
        let process = Process::spawn(&mut command, log);
        ask_until(|| process.log(), |log| log.contains(ready));
        Proxy { address, process }
    }

    pub fn before(server: &Server, dir: &Path, words: &[&str]) -> Proxy {
        Proxy::in_front_of([server], dir, words)
    }

    pub fn in_front_of<'a>(
        servers: impl IntoIterator<Item = &'a Server>,
        dir: &Path,
        words: &[&str],
    ) -> Proxy {
        let urls: Vec<String> = servers.into_iter().map(Server::client_url).collect();
        let endpoints = format!("--endpoints={}", urls.join(","));
        Proxy::start(dir, &[&[&*endpoints], words].concat(), NOTIFIED)
    }

    pub fn log(&self) -> String {
        self.process.log()
    }

    pub fn pid(&self) -> u32 {
        self.process.pid()
    }

    pub fn port(&self) -> u16 {
        let port = self.address.rsplit(':').next();
        port.expect("a port").parse().expect("a number")
    }

    pub async fn client(&self) -> Client {
        connect(&self.address).await
    }
}

/// Starts a TCP proxy to a local port and returns the proxy's port. `pass` can change or delay the bytes in both
/// directions.
pub fn between(port: u16, pass: impl Fn(&mut [u8]) + Clone + Send + 'static) -> u16 {
    relay(port, usize::MAX, pass)
}

/// Like [`between`], but refuses all connections after the first.
pub fn one_connection_to(port: u16) -> u16 {
    relay(port, 1, |_| {})
}

fn relay(port: u16, connections: usize, pass: impl Fn(&mut [u8]) + Clone + Send + 'static) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let own = listener.local_addr().expect("an address").port();
    std::thread::spawn(move || {
        for client in listener.incoming().map_while(Result::ok).take(connections) {
            let Ok(server) = TcpStream::connect(("127.0.0.1", port)) else {
                continue;
            };
            let copies = [&client, &server].map(|socket| socket.try_clone().expect("a socket"));
            for (from, to) in copies.into_iter().zip([server, client]) {
                let pass = pass.clone();
                std::thread::spawn(move || forward(from, to, pass));
            }
        }
    });
    own
}

fn forward(mut from: TcpStream, mut to: TcpStream, pass: impl Fn(&mut [u8])) {
    let _ = to.set_nodelay(true);
    let mut buffer = vec![0; 16 << 10];
    while let Ok(length @ 1..) = from.read(&mut buffer) {
        pass(&mut buffer[..length]);
        if to.write_all(&buffer[..length]).is_err() {
            break;
        }
    }
    let _ = to.shutdown(Shutdown::Both);
}
