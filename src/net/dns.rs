//! DNS lookups: the address of a host, reverse lookups (PTR), and services (SRV).
//!
//! The standard library resolves host names, and `/etc/hosts` answers some reverse lookups. All other queries are sent
//! to the name servers, one server after the other.

use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::time::Duration;
use std::{fs, io};

use kv_runtime::blocking::blocking;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};

/// Overrides the system's name servers, as `address:port,…`. Some servers, such as Consul, use another port.
const SERVERS_VARIABLE: &str = "KV_NAME_SERVERS";

/// How long to wait before querying the next name server. Responses are fast unless the packet was lost.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// A DNS lookup tries at most this many name servers, the same limit as in the C library's resolver.
const MAX_SERVERS: usize = 3;
const PORT: u16 = 53;
const PTR: u16 = 12;
const SRV: u16 = 33;
const OPT: u16 = 41;
const CLASS_IN: u16 = 1;
const HEADER_BYTES: usize = 12;
/// The flag of a DNS response that was truncated.
const TRUNCATED: u16 = 0x200;
/// The bits of a DNS response's flags that hold the response code.
const RESPONSE_CODE: u16 = 0xf;
/// The two response codes that count as an answer: success, and "the name does not exist".
const NO_ERROR: u16 = 0;
const NO_SUCH_NAME: u16 = 3;
/// The size limit of a DNS response in bytes. Each query announces it to the name server with EDNS.
const MAX_RESPONSE_BYTES: usize = 4096;
/// The maximum length of a DNS name in bytes (RFC 1035). It also serves as the limit on the number of labels in a name.
const MAX_NAME_BYTES: usize = 255;

/// The contents of an SRV record.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SrvRecord {
    pub priority: u16,
    pub weight: u16,
    pub port: u16,
    pub target: String,
}

/// Resolves a host name. Like etcd, prefers the first IPv4 address. Blocks.
pub fn resolve(host: &str) -> Option<String> {
    let addresses: Vec<_> = (host, 0).to_socket_addrs().ok()?.collect();
    let ipv4 = addresses.iter().find(|address| address.is_ipv4());
    let address = ipv4.or(addresses.first())?;
    Some(address.ip().to_string())
}

/// Reverse lookup: the names of `address`.
pub(crate) async fn reverse_lookup(address: IpAddr) -> io::Result<Vec<String>> {
    // The consensus thread calls this, and must not wait for a disk.
    let read_files = || {
        (
            fs::read_to_string("/etc/hosts").unwrap_or_default(),
            servers(),
        )
    };
    let (hosts, servers) = blocking(read_files).await;
    let known = in_hosts(&hosts, address);
    if !known.is_empty() {
        return Ok(known);
    }

    let answer = query_servers(&servers, &reverse(address), PTR).await?;
    ptr_names(&answer).ok_or_else(invalid)
}

/// The SRV records of a service such as `_etcd-server._tcp.example.com`, in the order in which to try them.
pub async fn lookup_srv(service: &str) -> io::Result<Vec<SrvRecord>> {
    let mut records = srv_records_from(&servers(), service).await?;
    arrange(&mut records);
    Ok(records)
}

/// Sorts SRV records into the order in which to try them. The order is partly random.
pub fn arrange(records: &mut [SrvRecord]) {
    in_order(records, &mut |limit| fastrand::u32(..=limit));
}

async fn srv_records_from(servers: &[SocketAddr], service: &str) -> io::Result<Vec<SrvRecord>> {
    let answer = query_servers(servers, service, SRV).await?;
    let records = srv_records(&answer).ok_or_else(invalid)?;
    if records.is_empty() {
        Err(io::Error::new(io::ErrorKind::NotFound, "no such host"))
    } else {
        Ok(records)
    }
}

/// Sorts by ascending priority, and randomly by weight within a priority (RFC 2782).
fn in_order(records: &mut [SrvRecord], chance: &mut dyn FnMut(u32) -> u32) {
    records.sort();
    for at in 0..records.len() {
        let priority = records[at].priority;
        let equals = records[at..]
            .iter()
            .take_while(|record| record.priority == priority);
        let sum: u32 = equals.clone().map(|record| u32::from(record.weight)).sum();

        let mut left = chance(sum);
        let chosen = equals.clone().position(|record| {
            let weight = u32::from(record.weight);
            let found = left <= weight;
            left = left.saturating_sub(weight);
            found
        });
        records[at..=at + chosen.unwrap_or(0)].rotate_right(1);
    }
}

fn servers() -> Vec<SocketAddr> {
    if let Ok(given) = std::env::var(SERVERS_VARIABLE) {
        let given = given
            .split(',')
            .filter_map(|address| address.trim().parse().ok());
        return given.take(MAX_SERVERS).collect();
    }

    let settings = fs::read_to_string("/etc/resolv.conf").unwrap_or_default();
    let found = servers_in(&settings).take(MAX_SERVERS);
    found.map(|server| SocketAddr::new(server, PORT)).collect()
}

async fn query_servers(servers: &[SocketAddr], name: &str, kind: u16) -> io::Result<Vec<u8>> {
    let question = question(fastrand::u16(..), name, kind);
    let bad = || io::Error::new(io::ErrorKind::InvalidInput, "invalid host name");
    let question = question.ok_or_else(bad)?;

    let mut failed = io::Error::new(io::ErrorKind::NotFound, "no name server is known");
    for server in servers {
        let asked = tokio::time::timeout(QUERY_TIMEOUT, query(*server, &question)).await;
        match asked.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
            Ok(answer) => return Ok(answer),
            Err(error) => failed = error,
        }
    }
    Err(failed)
}

fn in_hosts(text: &str, address: IpAddr) -> Vec<String> {
    let lines = text.lines().filter_map(|line| {
        let mut words = line.split('#').next()?.split_whitespace();
        let found = words.next()?.parse::<IpAddr>().ok()?;
        (found == address).then_some(words)
    });
    lines.flatten().map(str::to_string).collect()
}

fn servers_in(settings: &str) -> impl Iterator<Item = IpAddr> {
    settings.lines().filter_map(|line| {
        let mut words = line.split_whitespace();
        (words.next()? == "nameserver").then(|| words.next()?.parse().ok())?
    })
}

async fn query(server: SocketAddr, question: &[u8]) -> io::Result<Vec<u8>> {
    let own: IpAddr = match server {
        SocketAddr::V4(_) => [0; 4].into(),
        SocketAddr::V6(_) => [0; 16].into(),
    };
    // Use a new UDP socket for each query. Connect the socket, so that it receives only this name server's responses.
    let socket = UdpSocket::bind(SocketAddr::new(own, 0)).await?;
    socket.connect(server).await?;
    socket.send(question).await?;

    let mut answer = vec![0; MAX_RESPONSE_BYTES];
    loop {
        let length = socket.recv(&mut answer).await?;
        let has_same_id = answer[..length].starts_with(&question[..2]);
        if has_same_id {
            answer.truncate(length);
            break;
        }
    }

    if number(&answer, 2).is_some_and(|flags| flags & TRUNCATED != 0) {
        answer = query_over_tcp(server, question).await?;
    }

    match number(&answer, 2).ok_or_else(invalid)? & RESPONSE_CODE {
        NO_ERROR | NO_SUCH_NAME if read(&answer).is_some() => Ok(answer),
        NO_ERROR | NO_SUCH_NAME => Err(invalid()),
        code => Err(io::Error::other(format!(
            "name server {server} failed with response code {code}"
        ))),
    }
}

fn invalid() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "invalid DNS response")
}

async fn query_over_tcp(server: SocketAddr, question: &[u8]) -> io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect(server).await?;
    let length = (question.len() as u16).to_be_bytes();
    stream.write_all(&[&length, question].concat()).await?;

    let mut answer = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut answer).await?;
    Ok(answer)
}

/// The name to query for a reverse lookup.
fn reverse(address: IpAddr) -> String {
    match address {
        IpAddr::V4(address) => {
            let [a, b, c, d] = address.octets();
            format!("{d}.{c}.{b}.{a}.in-addr.arpa")
        }
        IpAddr::V6(address) => {
            let digits = format!("{:032x}", address.to_bits());
            let digits: Vec<String> = digits.chars().rev().map(String::from).collect();
            format!("{}.ip6.arpa", digits.join("."))
        }
    }
}

/// Encodes a query; `None` if the name is invalid.
fn question(id: u16, name: &str, kind: u16) -> Option<Vec<u8>> {
    let mut bytes = id.to_be_bytes().to_vec();
    // Header: a standard query with recursion desired, one question, and one additional record.
    bytes.extend([1, 0, 0, 1, 0, 0, 0, 0, 0, 1]);

    for part in name.trim_end_matches('.').split('.') {
        let length = u8::try_from(part.len()).ok();
        bytes.push(length.filter(|length| (1..64).contains(length))?);
        bytes.extend(part.as_bytes());
    }
    bytes.push(0);
    bytes.extend(kind.to_be_bytes());
    bytes.extend(CLASS_IN.to_be_bytes());

    // The additional record is EDNS (OPT, with the root name). It announces the maximum response size.
    bytes.push(0);
    bytes.extend(OPT.to_be_bytes());
    bytes.extend((MAX_RESPONSE_BYTES as u16).to_be_bytes());
    bytes.extend([0; 6]);
    (name.len() <= MAX_NAME_BYTES).then_some(bytes)
}

/// A record in a DNS response: the record's type, and the byte offset of its data in the response.
struct Record {
    kind: u16,
    at: usize,
}

fn number(bytes: &[u8], at: usize) -> Option<u16> {
    Some(u16::from_be_bytes([*bytes.get(at)?, *bytes.get(at + 1)?]))
}

/// The answer records of a response; `None` if it is malformed.
fn read(bytes: &[u8]) -> Option<Vec<Record>> {
    let questions = number(bytes, 4)?;
    let answers = number(bytes, 6)?;
    let mut at = HEADER_BYTES;
    for _ in 0..questions {
        at = name(bytes, at)?.1 + 4;
    }

    let mut records = Vec::new();
    for _ in 0..answers {
        at = name(bytes, at)?.1;
        let kind = number(bytes, at)?;
        let length = number(bytes, at + 8)?;
        at += 10;
        bytes.get(at..at + usize::from(length))?;
        records.push(Record { kind, at });
        at += usize::from(length);
    }
    Some(records)
}

/// The PTR names and the SRV records of a response.
#[cfg(feature = "testing")]
pub fn decode_response(bytes: &[u8]) -> Option<(Vec<String>, Vec<SrvRecord>)> {
    ptr_names(bytes).zip(srv_records(bytes))
}

/// Stands for a byte that no host name has.
const UNUSABLE: char = '?';

/// As in Go, a name that is no host name is left out, and a malformed one fails the lookup.
fn ptr_names(bytes: &[u8]) -> Option<Vec<String>> {
    let records = read(bytes)?.into_iter().filter(|record| record.kind == PTR);
    let names = records.map(|record| Some(name(bytes, record.at)?.0));
    let mut names: Vec<String> = names.collect::<Option<_>>()?;
    names.retain(|name| !name.contains(UNUSABLE));
    Some(names)
}

/// Returns `None` if any record is malformed. If it were skipped, a new cluster would start without that member.
fn srv_records(bytes: &[u8]) -> Option<Vec<SrvRecord>> {
    let records = read(bytes)?.into_iter().filter(|record| record.kind == SRV);
    records.map(|record| srv_record(bytes, record.at)).collect()
}

fn srv_record(bytes: &[u8], at: usize) -> Option<SrvRecord> {
    let (target, _) = name(bytes, at + 6).filter(|(name, _)| !name.contains(UNUSABLE))?;
    Some(SrvRecord {
        priority: number(bytes, at)?,
        weight: number(bytes, at + 2)?,
        port: number(bytes, at + 4)?,
        target,
    })
}

/// Decodes a DNS name, following compression pointers. Returns the name, and the offset of the first byte after it.
fn name(bytes: &[u8], mut at: usize) -> Option<(String, usize)> {
    let mut text = String::new();
    let mut end = None;
    for _ in 0..MAX_NAME_BYTES {
        let length = usize::from(*bytes.get(at)?);
        match length {
            0 => return Some((text, end.unwrap_or(at + 1))),
            1..64 => {
                let part = bytes.get(at + 1..at + 1 + length)?;
                text.extend(part.iter().map(|byte| match byte {
                    b'-' | b'_' | b'0'..=b'9' | b'A'..=b'Z' | b'a'..=b'z' => char::from(*byte),
                    _ => UNUSABLE,
                }));
                text.push('.');
                // A dot within a label would turn it into two labels of another name.
                if part.contains(&b'.') || text.len() >= MAX_NAME_BYTES {
                    return None;
                }
                at += 1 + length;
            }
            192.. => {
                end = end.or(Some(at + 2));
                at = (length & 63) << 8 | usize::from(*bytes.get(at + 1)?);
            }
            _ => return None,
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A response to `question` with records of one type. Their data may contain pointers to the queried name.
    fn answer(question: &[u8], kind: u16, contents: &[&[u8]]) -> Vec<u8> {
        let mut answer = question[..question.len() - 11].to_vec();
        (answer[7], answer[11]) = (contents.len() as u8, 0);
        for content in contents {
            // A pointer to the queried name, the type, the class, and a TTL of one hour.
            answer.extend([192, 12]);
            answer.extend(kind.to_be_bytes());
            answer.extend([0, 1, 0, 0, 14, 16]);
            answer.extend((content.len() as u16).to_be_bytes());
            answer.extend(*content);
        }
        answer
    }

    #[test]
    fn ptr_records_are_decoded() {
        let asked = question(7, &reverse([10, 0, 0, 1].into()), PTR).expect("a question");
        let names: [&[u8]; 2] = [b"\x02m1\x04etcd\xc0\x15", b"\x02m2\x04etcd\xc0\x15"];
        let answer = answer(&asked, PTR, &names);
        let records = read(&answer).expect("a good answer");
        let names = records
            .iter()
            .map(|record| name(&answer, record.at).expect("a name").0);
        let names: Vec<String> = names.collect();
        assert_eq!(names, ["m1.etcd.in-addr.arpa.", "m2.etcd.in-addr.arpa."]);
        for end in 0..answer.len() {
            assert!(read(&answer[..end]).is_none(), "{end}");
        }
        let circle = [&asked[..12], &[192, 12]].concat();
        assert!(read(&circle).is_none());
    }

    #[test]
    fn reverse_lookup_leaves_out_what_is_no_host_name() {
        let asked = question(7, "1.0.0.10.in-addr.arpa", PTR).expect("a question");
        let answer = answer(&asked, PTR, &[b"\x04caf\xe9\0", b"\x03a b\0", b"\x02m1\0"]);
        assert_eq!(ptr_names(&answer), Some(vec!["m1.".to_string()]));
    }

    #[test]
    fn one_invalid_name_fails_the_whole_lookup() {
        let asked = question(7, "_e._tcp.x", SRV).expect("a question");
        let count = |target: &[u8]| {
            let numbers = b"\0\x0a\0\x05\x09\x4b";
            let records = [b"\x02m1\0", target].map(|name| [numbers, name].concat());
            let answer = answer(&asked, SRV, &[&records[0], &records[1]]);
            srv_records(&answer).map(|records| records.len())
        };
        let label = |length: u8| [vec![length], vec![b'a'; length.into()]].concat();
        let long = |last| [label(63).repeat(3), label(last), vec![0]].concat();

        assert_eq!(count(&long(61)), Some(2), "255 bytes");
        assert_eq!(count(&long(62)), None, "256 bytes");
        assert_eq!(count(b"\x02m.\x07example\0"), None);
        assert_eq!(count(b"\x02m2\xc0\xff"), None);
    }

    /// Answers one query without records, and with these flags.
    async fn answer_with_flags(server: &UdpSocket, flags: u16) {
        let mut asked = [0; 512];
        let (length, from) = server.recv_from(&mut asked).await.expect("a question");
        let mut answer = answer(&asked[..length], SRV, &[]);
        answer[2..4].copy_from_slice(&flags.to_be_bytes());
        server.send_to(&answer, from).await.expect("sent");
    }

    #[tokio::test]
    async fn failed_server_is_skipped_and_truncated_response_is_fetched_over_tcp() {
        let failing = UdpSocket::bind("127.0.0.1:0").await.expect("a port");
        let (udp, tcp) = loop {
            let tcp = tokio::net::TcpListener::bind("127.0.0.1:0")
                .await
                .expect("a port");
            if let Ok(udp) = UdpSocket::bind(tcp.local_addr().expect("bound")).await {
                break (udp, tcp);
            }
        };
        let addresses = [&failing, &udp].map(|socket| socket.local_addr().expect("bound"));
        tokio::spawn(async move {
            const SERVER_FAILURE: u16 = 2;
            answer_with_flags(&failing, SERVER_FAILURE).await;
            answer_with_flags(&udp, TRUNCATED).await;
            let (mut stream, _) = tcp.accept().await?;
            let mut asked = vec![0; stream.read_u16().await?.into()];
            stream.read_exact(&mut asked).await?;
            let answer = answer(&asked, SRV, &[b"\0\x0a\0\x05\x09\x4b\x02m1\xc0\x0c"]);
            stream.write_u16(answer.len() as u16).await?;
            stream.write_all(&answer).await
        });
        let records = srv_records_from(&addresses, "_e._tcp.x").await;
        assert_eq!(records.expect("an answer")[0].target, "m1._e._tcp.x.");
    }

    #[tokio::test]
    async fn srv_records_come_from_the_first_server_that_responds() {
        let server = UdpSocket::bind("127.0.0.1:0").await.expect("a port");
        let gone = UdpSocket::bind("127.0.0.1:0").await.expect("a port");
        let addresses = [&gone, &server].map(|socket| socket.local_addr().expect("bound"));
        drop(gone);
        let serve = async {
            let mut asked = [0; 512];
            let (length, from) = server.recv_from(&mut asked).await.expect("a question");
            let records: [&[u8]; 2] = [
                b"\0\x0a\0\x05\x09\x4b\x02m1\xc0\x0c",
                b"\0\x14\0\x05\x09\x4c\x02m2\xc0\x0c",
            ];
            let answer = answer(&asked[..length], SRV, &records);
            server.send_to(&answer, from).await.expect("sent");
        };
        let (records, ()) = tokio::join!(srv_records_from(&addresses, "_e._tcp.x"), serve);
        let records = records.expect("an answer");
        let shown: Vec<String> = records
            .iter()
            .map(|record| {
                format!(
                    "{} {} {}:{}",
                    record.priority, record.weight, record.target, record.port
                )
            })
            .collect();
        assert_eq!(
            shown,
            ["10 5 m1._e._tcp.x.:2379", "20 5 m2._e._tcp.x.:2380"]
        );
    }

    #[test]
    fn weights_order_records_of_equal_priority() {
        let srv_record = |priority, weight, port| SrvRecord {
            priority,
            weight,
            port,
            target: String::new(),
        };
        let all = [
            srv_record(2, 0, 1),
            srv_record(1, 10, 2),
            srv_record(1, 90, 3),
            srv_record(1, 0, 4),
        ];
        let cases: [(u32, [u16; 4]); 3] =
            [(0, [4, 2, 3, 1]), (10, [2, 3, 4, 1]), (100, [3, 2, 4, 1])];
        for (drawn, ports) in cases {
            let mut records = all.clone();
            in_order(&mut records, &mut |limit| drawn.min(limit));
            assert_eq!(records.map(|record| record.port), ports, "{drawn}");
        }
    }

    #[test]
    fn hosts_and_name_servers_are_found_in_their_files() {
        let hosts = "127.0.0.1 localhost\n10.0.0.1\tm1 m1.etcd # us\n#10.0.0.1 old\n";
        assert_eq!(in_hosts(hosts, [10, 0, 0, 1].into()), ["m1", "m1.etcd"]);
        let settings = "search a\nnameserver 10.0.0.2\nnameserver x\nnameserver ::1\n";
        let found: Vec<String> = servers_in(settings)
            .map(|address| address.to_string())
            .collect();
        assert_eq!(found, ["10.0.0.2", "::1"]);
    }
}
