//! Connects clients to members: over the simulated network, or over loopback to real processes.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::net::TcpStream;

use super::client::Client;
use super::network::{ANY_MEMBER, CLIENT, Host, Network};

#[derive(Clone)]
pub enum Transport {
    /// The network, and the host that the client runs on.
    Simulated(Network, Host),
    /// The port of each member.
    Real(Arc<Mutex<BTreeMap<Host, u16>>>),
}

impl Transport {
    pub async fn connect(&self, to: Host) -> io::Result<Client> {
        match self {
            Transport::Simulated(network, from) => {
                Client::new(network.open(*from, to, CLIENT, ANY_MEMBER).await?).await
            }
            Transport::Real(ports) => {
                let port = ports.lock().get(&to).copied();
                let port = port.ok_or(io::ErrorKind::HostUnreachable)?;
                let stream = TcpStream::connect(("127.0.0.1", port)).await?;
                stream.set_nodelay(true)?;
                Client::new(stream).await
            }
        }
    }
}
