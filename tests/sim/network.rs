//! A simulated network with the failures of TCP.
//!
//! A connection is two ordered byte streams. Data arrives after a delay, possibly in pieces. While a direction is
//! partitioned, nothing arrives; once it heals, everything does, as if retransmitted. Connections are reset at random
//! or when a host fails, and bits may be flipped. A single connection can hang, and a link can have a [`LinkFault`].
//! The world sets the time through [`Network::advance`].

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::Future;
use std::io;
use std::io::ErrorKind;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use fastrand::Rng;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::{mpsc, oneshot};

/// The number of a computer on the network.
pub type Host = usize;

/// The `purpose` value that marks a client connection, which has no checksums. A peer connection uses the sender's
/// member ID instead.
pub const CLIENT: u64 = u64::MAX;

/// A target ID that matches whichever member is at the address.
pub const ANY_MEMBER: u64 = 0;

/// The number of bytes in flight or unread at which the sender blocks.
const WINDOW_BYTES: usize = 256 << 10;
/// The retransmission delay for lost data.
const RETRANSMIT_DELAY: Duration = Duration::from_millis(200);

/// The largest piece of data that arrives despite [`LinkFault::LargePacketsVanish`]. Heartbeats and votes are smaller.
pub const SMALL_PACKET_BYTES: usize = 1000;

/// A fault in one direction between two hosts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LinkFault {
    /// Nothing arrives.
    Cut,
    /// Old connections work, but new ones fail, as when a name does not resolve.
    DialsFail,
    /// Old connections work, but new ones are refused, as if the process had stopped.
    DialsRefused,
    /// Old connections work, but new ones get no response.
    DialsHang,
    /// A firewall blocks the receiver's port: all connections that the sender opens hang.
    PortBlocked,
    /// A large piece of data does not arrive, and blocks the rest of its stream, as with a wrong MTU.
    LargePacketsVanish,
}

/// The current faults, each with its sender and its receiver.
type Faults = BTreeSet<(Host, Host, LinkFault)>;

/// The delays and failure rates of the network.
#[derive(Clone, Debug)]
pub struct Conditions {
    /// The minimum and maximum delay without loss.
    pub delay: (Duration, Duration),
    /// Probabilities, per 100,000, that a piece of data is lost, or that a write resets its connection.
    pub loss: u32,
    pub resets: u32,
    /// Probability, per 100,000, that a write has a flipped bit. Applies only to connections with checksums.
    pub flips: u32,
    /// The additional round trip between members.
    pub round_trip: Duration,
    /// The additional time to open a connection between members, for TLS and DNS.
    pub connect_time: Duration,
}

impl Default for Conditions {
    fn default() -> Conditions {
        Conditions {
            delay: (Duration::from_micros(200), Duration::from_millis(2)),
            loss: 0,
            resets: 0,
            flips: 0,
            round_trip: Duration::ZERO,
            connect_time: Duration::ZERO,
        }
    }
}

struct Randomness {
    rng: Rng,
    now: Duration,
    conditions: Conditions,
}

impl Randomness {
    fn happens(&mut self, chance: fn(&Conditions) -> u32) -> bool {
        let chance = chance(&self.conditions);
        chance > 0 && self.rng.u32(..100_000) < chance
    }

    /// Returns the arrival time for data that is sent now.
    fn arrival(&mut self) -> Duration {
        let (least, most) = self.conditions.delay;
        let spread = (most - least).as_micros() as u64;
        let delay = least + Duration::from_micros(self.rng.u64(..=spread));
        let lost = self.happens(|conditions| conditions.loss);
        self.now
            + delay
            + if lost {
                RETRANSMIT_DELAY
            } else {
                Duration::ZERO
            }
    }
}

/// Clones refer to the same network.
#[derive(Clone)]
pub struct Network {
    randomness: Arc<Mutex<Randomness>>,
    links: Arc<Mutex<Links>>,
}

#[derive(Default)]
struct Links {
    faults: Faults,
    listeners: BTreeMap<Host, mpsc::UnboundedSender<Arrival>>,
    /// Connection attempts in progress.
    handshakes: Vec<Handshake>,
    connections: Vec<Arc<Mutex<Connection>>>,
    trace: u64,
}

/// An incoming connection.
pub struct Arrival {
    pub purpose: u64,
    /// The ID of the member that the sender wants to reach.
    pub target_id: u64,
    pub end: End,
}

struct Handshake {
    from: Host,
    to: Host,
    purpose: u64,
    target_id: u64,
    at: Duration,
    answer: oneshot::Sender<io::Result<End>>,
}

impl Network {
    pub fn new(seed: u64) -> Network {
        let randomness = Randomness {
            rng: Rng::with_seed(seed),
            now: Duration::ZERO,
            conditions: Conditions::default(),
        };
        Network {
            randomness: Arc::new(Mutex::new(randomness)),
            links: Arc::default(),
        }
    }

    pub fn set_conditions(&self, conditions: Conditions) {
        self.randomness.lock().conditions = conditions;
    }

    pub fn conditions(&self) -> Conditions {
        self.randomness.lock().conditions.clone()
    }

    /// Blocks all traffic from `from` to `to`.
    pub fn cut(&self, from: Host, to: Host) {
        self.break_link(from, to, LinkFault::Cut);
    }

    pub fn break_link(&self, from: Host, to: Host, fault: LinkFault) {
        self.links.lock().faults.insert((from, to, fault));
    }

    /// Lets about half of the peer connections of `host` hang, as when a firewall forgets them.
    pub fn hang_connections(&self, host: Host) {
        let mut rng = self.randomness.lock().rng.fork();
        for connection in &self.links.lock().connections {
            let mut connection = connection.lock();
            if connection.checked && connection.hosts.contains(&host) && rng.bool() {
                connection.hangs = true;
            }
        }
    }

    pub fn faults(&self) -> Faults {
        self.links.lock().faults.clone()
    }

    pub fn heal(&self) {
        let mut links = self.links.lock();
        links.faults.clear();
        for connection in &links.connections {
            connection.lock().hangs = false;
        }
    }

    /// Heals the links between `hosts`. Connections that hang stay so, because the hosts can replace them.
    pub fn heal_between(&self, hosts: &BTreeSet<Host>) {
        let mut links = self.links.lock();
        links
            .faults
            .retain(|(from, to, _)| !hosts.contains(from) || !hosts.contains(to));
    }

    /// Returns a hash of all data delivered so far. Identical runs have the same trace.
    pub fn trace(&self) -> u64 {
        self.links.lock().trace
    }

    /// Starts to accept connections at `host`. Resets the connections of its previous process.
    pub fn listen(&self, host: Host) -> mpsc::UnboundedReceiver<Arrival> {
        let (sender, arrivals) = mpsc::unbounded_channel();
        self.reset(host);
        self.links.lock().listeners.insert(host, sender);
        arrivals
    }

    /// Resets every connection of a host.
    pub fn reset(&self, host: Host) {
        for connection in &self.links.lock().connections {
            let mut connection = connection.lock();
            if connection.hosts.contains(&host) {
                connection.fail(ErrorKind::ConnectionReset);
            }
        }
    }

    /// Stops accepting connections at `host`. Existing connections fail only if [`Network::reset`] is called too.
    pub fn leave(&self, host: Host) {
        self.links.lock().listeners.remove(&host);
    }

    /// Opens a connection. Waits while either direction is partitioned.
    pub fn open(
        &self,
        from: Host,
        to: Host,
        purpose: u64,
        target_id: u64,
    ) -> impl Future<Output = io::Result<End>> + Send + use<> {
        let (answer, opened) = oneshot::channel();
        let at = self.randomness.lock().arrival();
        self.links.lock().handshakes.push(Handshake {
            from,
            to,
            purpose,
            target_id,
            at,
            answer,
        });
        async move { opened.await.unwrap_or(Err(ErrorKind::TimedOut.into())) }
    }

    /// Delivers everything that is due by `now`.
    pub fn advance(&self, now: Duration) {
        self.randomness.lock().now = now;
        let mut links = self.links.lock();
        self.complete_handshakes(&mut links, now);
        let Links {
            faults,
            connections,
            trace,
            ..
        } = &mut *links;
        connections.retain(|connection| {
            let mut connection = connection.lock();
            let [one, other] = connection.hosts;
            for (side, (from, to)) in [(one, other), (other, one)].into_iter().enumerate() {
                let has = |fault: LinkFault| faults.contains(&(from, to, fault));
                let is_idle = connection.pipes[side].in_flight.is_empty();
                let is_blocked = || faults.contains(&(one, other, LinkFault::PortBlocked));
                if is_idle || connection.hangs || has(LinkFault::Cut) || is_blocked() {
                    continue;
                }

                let max_bytes = if has(LinkFault::LargePacketsVanish) {
                    SMALL_PACKET_BYTES
                } else {
                    usize::MAX
                };
                if !connection.pipes[side].arrive(now, max_bytes, trace) {
                    connection.fail(ErrorKind::ConnectionReset);
                }
            }
            !connection.is_over()
        });
    }

    fn complete_handshakes(&self, links: &mut Links, now: Duration) {
        links
            .handshakes
            .retain(|handshake| !handshake.answer.is_closed());
        let faults = &links.faults;
        let arrives = |handshake: &mut Handshake| {
            handshake.at <= now
                && !faults.contains(&(handshake.from, handshake.to, LinkFault::PortBlocked))
                && !faults.contains(&(handshake.from, handshake.to, LinkFault::DialsHang))
                && !faults.contains(&(handshake.from, handshake.to, LinkFault::Cut))
                && !faults.contains(&(handshake.to, handshake.from, LinkFault::Cut))
        };
        for handshake in links.handshakes.extract_if(.., arrives) {
            let Handshake {
                from,
                to,
                purpose,
                target_id,
                ..
            } = handshake;
            let failures = [
                (LinkFault::DialsFail, ErrorKind::NotFound),
                (LinkFault::DialsRefused, ErrorKind::ConnectionRefused),
            ];
            let failure = failures
                .into_iter()
                .find(|(fault, _)| faults.contains(&(from, to, *fault)));
            if let Some((_, error)) = failure {
                handshake.answer.send(Err(error.into())).ok();
                continue;
            }

            let connection = Arc::new(Mutex::new(Connection {
                hosts: [from, to],
                checked: purpose != CLIENT,
                ..Connection::default()
            }));
            let end = |side| End {
                randomness: self.randomness.clone(),
                connection: connection.clone(),
                side,
            };
            let arrival = Arrival {
                purpose,
                target_id,
                end: end(1),
            };
            let accepted = links
                .listeners
                .get(&to)
                .map(|listener| listener.send(arrival));
            let answer = match accepted {
                Some(Ok(())) => Ok(end(0)),
                _ => Err(ErrorKind::ConnectionRefused.into()),
            };
            handshake.answer.send(answer).ok();
            links.connections.push(connection);
        }
    }
}

#[derive(Default)]
struct Connection {
    /// The host that opened the connection, and its target.
    hosts: [Host; 2],
    /// The data sent by each of the two hosts.
    pipes: [Pipe; 2],
    /// The protocol on this connection has checksums, so bits may be flipped.
    checked: bool,
    /// Nothing arrives in either direction.
    hangs: bool,
    failed: Option<ErrorKind>,
}

impl Connection {
    fn fail(&mut self, reason: ErrorKind) {
        self.failed.get_or_insert(reason);
        for pipe in &mut self.pipes {
            pipe.in_flight.clear();
            wake(&mut pipe.reader);
            wake(&mut pipe.writer);
        }
    }

    fn is_over(&self) -> bool {
        self.failed.is_some() || self.pipes.iter().all(|pipe| pipe.ended)
    }
}

/// One direction of a connection. An empty piece marks the end of the stream.
#[derive(Default)]
struct Pipe {
    in_flight: VecDeque<(Duration, Vec<u8>)>,
    arrived: VecDeque<u8>,
    /// The total bytes in flight and unread.
    bytes: usize,
    /// The end of the stream has arrived.
    ended: bool,
    /// The receiving end was dropped.
    reader_closed: bool,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

fn wake(waker: &mut Option<Waker>) {
    if let Some(waker) = waker.take() {
        waker.wake();
    }
}

impl Pipe {
    /// Delivers the pieces that are due, and stops at one with more than `max_bytes`. Returns false if data arrived after
    /// the receiving end was dropped.
    fn arrive(&mut self, now: Duration, max_bytes: usize, trace: &mut u64) -> bool {
        let arrives =
            |(at, piece): &mut (Duration, Vec<u8>)| *at <= now && piece.len() <= max_bytes;
        while let Some((_, piece)) = self.in_flight.pop_front_if(arrives) {
            let sum = u64::from(crc32c::crc32c(&piece)) << 32 | piece.len() as u64;
            let mixed = (*trace ^ sum).wrapping_add(now.as_micros() as u64);
            *trace = mixed.wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29);
            wake(&mut self.reader);
            if self.reader_closed && !piece.is_empty() {
                return false;
            }
            self.ended |= piece.is_empty();
            self.arrived.extend(piece);
        }
        true
    }

    fn send(&mut self, at: Duration, piece: Vec<u8>) {
        // Pieces arrive in order, regardless of their delays.
        let after = self.in_flight.back().map_or(at, |(last, _)| at.max(*last));
        self.bytes += piece.len();
        self.in_flight.push_back((after, piece));
    }
}

/// One end of a connection. Dropping it closes the connection.
pub struct End {
    randomness: Arc<Mutex<Randomness>>,
    connection: Arc<Mutex<Connection>>,
    side: usize,
}

impl AsyncRead for End {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut connection = self.connection.lock();
        let failed = connection.failed;
        let pipe = &mut connection.pipes[1 - self.side];
        let count = buffer.remaining().min(pipe.arrived.len());
        if count > 0 {
            let read: Vec<u8> = pipe.arrived.drain(..count).collect();
            buffer.put_slice(&read);
            pipe.bytes -= count;
            wake(&mut pipe.writer);
            return Poll::Ready(Ok(()));
        }
        match failed {
            Some(reason) => Poll::Ready(Err(reason.into())),
            None if pipe.ended || buffer.remaining() == 0 => Poll::Ready(Ok(())),
            None => {
                pipe.reader = Some(cx.waker().clone());
                Poll::Pending
            }
        }
    }
}

impl AsyncWrite for End {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let mut randomness = self.randomness.lock();
        let mut connection = self.connection.lock();
        if randomness.happens(|conditions| conditions.resets) {
            connection.fail(ErrorKind::ConnectionReset);
        }
        if let Some(reason) = connection.failed {
            return Poll::Ready(Err(reason.into()));
        }
        let checked = connection.checked;
        let pipe = &mut connection.pipes[self.side];
        if pipe.bytes >= WINDOW_BYTES {
            pipe.writer = Some(cx.waker().clone());
            return Poll::Pending;
        }
        let count = bytes.len().min(WINDOW_BYTES);
        let mut piece = bytes[..count].to_vec();
        if count > 0 && checked && randomness.happens(|conditions| conditions.flips) {
            let bit = randomness.rng.usize(..count * 8);
            piece[bit / 8] ^= 1 << (bit % 8);
        }
        let distance = randomness.conditions.round_trip / 2 * u32::from(checked);
        let cut = randomness.rng.usize(..=count);
        for piece in [&piece[..cut], &piece[cut..]] {
            if !piece.is_empty() {
                pipe.send(randomness.arrival() + distance, piece.to_vec());
            }
        }
        Poll::Ready(Ok(count))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        let at = self.randomness.lock().arrival();
        let mut connection = self.connection.lock();
        connection.pipes[self.side].send(at, Vec::new());
        Poll::Ready(Ok(()))
    }
}

impl Drop for End {
    fn drop(&mut self) {
        let at = self.randomness.lock().arrival();
        let mut connection = self.connection.lock();
        connection.pipes[self.side].send(at, Vec::new());
        connection.pipes[1 - self.side].reader_closed = true;
    }
}
