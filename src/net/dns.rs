//! DNS lookups: the address of a host, reverse lookups (PTR), and services (SRV).
//!
//! The standard library resolves host names, and `/etc/hosts` answers some reverse lookups. All other queries are sent
//! to the name servers, one server after the other. A library writes and parses the packets. The queries are sent here,
//! because a complete resolver would add about fifteen crates.

use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::ops::Range;
use std::time::Duration;
use std::{fs, io};

use kv_runtime::blocking::blocking;
use simple_dns::rdata::{OPT, RData};
use simple_dns::{CLASS, Name, Packet, PacketFlag, Question, RCODE, TYPE, header_buffer};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};

/// Overrides the system's name servers, as `address:port,…`. Some servers, such as Consul, use another port.
const SERVERS_VARIABLE: &str = "KV_NAME_SERVERS";

/// How long to wait before querying the next name server. Responses are fast unless the packet was lost.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// A DNS lookup tries at most this many name servers, the same limit as in the C library's resolver.
const MAX_SERVERS: usize = 3;
const PORT: u16 = 53;
/// The size limit of a DNS response in bytes. Each query announces it to the name server with EDNS.
const MAX_RESPONSE_BYTES: u16 = 4096;
/// The bytes of a DNS header that count the records of its three sections.
const RECORD_COUNTS: Range<usize> = 6..12;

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

    let answer = query_servers(&servers, &reverse(address), TYPE::PTR).await?;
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
    let answer = query_servers(servers, service, TYPE::SRV).await?;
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

async fn query_servers(servers: &[SocketAddr], name: &str, kind: TYPE) -> io::Result<Vec<u8>> {
    // Reverse lookups decide about peer certificates, so the ID must be hard to guess for a forged response.
    let mut id = [0; 2];
    aws_lc_rs::rand::fill(&mut id).map_err(io::Error::other)?;

    let question = question(u16::from_be_bytes(id), name, kind);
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

    // Ignore responses to other queries. Otherwise one forged packet could end the lookup.
    let mut buffer = vec![0; MAX_RESPONSE_BYTES.into()];
    let mut answer = loop {
        let length = socket.recv(&mut buffer).await?;
        if responds_to(&buffer[..length], question) {
            break buffer[..length].to_vec();
        }
    };

    if header_buffer::has_flags(&answer, PacketFlag::TRUNCATION).is_ok_and(|is_set| is_set) {
        answer = query_over_tcp(server, question).await?;
        if !responds_to(&answer, question) {
            return Err(invalid());
        }
    }

    match Packet::parse(&answer).map_err(|_| invalid())?.rcode() {
        // "The name does not exist" is an answer too.
        RCODE::NoError | RCODE::NameError => Ok(answer),
        code => Err(io::Error::other(format!(
            "name server {server} failed with response code {}",
            u16::from(code)
        ))),
    }
}

/// Returns true if `answer` is a response with the ID and the question of `query`.
fn responds_to(answer: &[u8], query: &[u8]) -> bool {
    // A truncated response can end within a record. So parse it as if it had no records.
    let mut head = answer.to_vec();
    head.get_mut(RECORD_COUNTS).unwrap_or_default().fill(0);
    let (Ok(answer), Ok(query)) = (Packet::parse(&head), Packet::parse(query)) else {
        return false;
    };

    let ([repeated], [asked]) = (&answer.questions[..], &query.questions[..]) else {
        return false;
    };
    answer.has_flags(PacketFlag::RESPONSE)
        && answer.id() == query.id()
        && repeated.qname == asked.qname
        && repeated.qtype == asked.qtype
        && repeated.qclass == asked.qclass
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
fn question(id: u16, name: &str, kind: TYPE) -> Option<Vec<u8>> {
    // The library would skip an empty label, and so query another name.
    if name.trim_end_matches('.').split('.').any(str::is_empty) {
        return None;
    }

    let name = Name::new(name).ok()?;
    let mut packet = Packet::new_query(id);
    packet.set_flags(PacketFlag::RECURSION_DESIRED);
    packet.questions = vec![Question::new(name, kind.into(), CLASS::IN.into(), false)];
    *packet.opt_mut() = Some(OPT {
        udp_packet_size: MAX_RESPONSE_BYTES,
        opt_codes: Vec::new(),
        version: 0,
        flags: 0,
    });
    packet.build_bytes_vec().ok()
}

/// The PTR names and the SRV records of a response.
#[cfg(feature = "testing")]
pub fn decode_response(bytes: &[u8]) -> Option<(Vec<String>, Vec<SrvRecord>)> {
    ptr_names(bytes).zip(srv_records(bytes))
}

/// As in Go, a name that is no host name is left out, and a malformed one fails the lookup.
fn ptr_names(bytes: &[u8]) -> Option<Vec<String>> {
    let records = Packet::parse(bytes).ok()?.answers;
    let names = records.iter().filter_map(|record| match &record.rdata {
        RData::PTR(name) => host_name(name),
        _ => None,
    });
    Some(names.collect())
}

/// Returns `None` if any record is malformed. If it were skipped, a new cluster would start without that member.
fn srv_records(bytes: &[u8]) -> Option<Vec<SrvRecord>> {
    let mut found = Vec::new();
    for record in Packet::parse(bytes).ok()?.answers {
        match record.rdata {
            RData::SRV(service) => found.push(SrvRecord {
                priority: service.priority,
                weight: service.weight,
                port: service.port,
                target: host_name(&service.target)?,
            }),
            RData::Empty(TYPE::SRV) => return None,
            _ => {}
        }
    }
    Some(found)
}

/// Writes a name with a dot after each label. Returns `None` if a label has a byte that no host name has. A dot is such a
/// byte: it would turn the label into two labels of another name.
fn host_name(name: &Name<'_>) -> Option<String> {
    let is_allowed = |byte: &u8| byte.is_ascii_alphanumeric() || b"-_".contains(byte);
    let labels = name.as_bytes().map(|label| {
        let is_valid = label.iter().all(is_allowed);
        is_valid.then(|| format!("{}.", String::from_utf8_lossy(label)))
    });
    labels.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const PTR: TYPE = TYPE::PTR;
    const SRV: TYPE = TYPE::SRV;
    /// The flags of a response, and of a truncated one.
    const RESPONSE: u16 = 0x8000;
    const TRUNCATED: u16 = 0x200;

    /// A response to `question` with records of one type. Their data may contain pointers to the queried name.
    fn answer(question: &[u8], kind: TYPE, contents: &[&[u8]]) -> Vec<u8> {
        let mut answer = question[..question.len() - 11].to_vec();
        answer[2..4].copy_from_slice(&RESPONSE.to_be_bytes());
        (answer[7], answer[11]) = (contents.len() as u8, 0);
        for content in contents {
            // A pointer to the queried name, the type, the class, and a TTL of one hour.
            answer.extend([192, 12]);
            answer.extend(u16::from(kind).to_be_bytes());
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
        let names = ptr_names(&answer).expect("a good answer");
        assert_eq!(names, ["m1.etcd.in-addr.arpa.", "m2.etcd.in-addr.arpa."]);
        for end in 0..answer.len() {
            assert!(ptr_names(&answer[..end]).is_none(), "{end}");
        }
        let circle = [&asked[..12], &[192, 12]].concat();
        assert!(ptr_names(&circle).is_none());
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
        answer[2..4].copy_from_slice(&(RESPONSE | flags).to_be_bytes());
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

    #[tokio::test]
    async fn response_to_another_query_is_ignored() {
        let server = UdpSocket::bind("127.0.0.1:0").await.expect("a port");
        let addresses = [server.local_addr().expect("bound")];
        let serve = async {
            let mut asked = [0; 512];
            let (_, from) = server.recv_from(&mut asked).await.expect("a question");
            let id = u16::from_be_bytes([asked[0], asked[1]]);
            let respond = |id, name, kind, target: &[u8]| {
                let record = [b"\0\x0a\0\x05\x09\x4b", target].concat();
                answer(&question(id, name, kind).expect("a name"), SRV, &[&record])
            };

            let packets = [
                respond(id ^ 1, "_e._tcp.x", SRV, b"\x02id\0"),
                respond(id, "_e._tcp.y", SRV, b"\x04name\0"),
                respond(id, "_e._tcp.x", PTR, b"\x04type\0"),
                question(id, "_e._tcp.x", SRV).expect("a name"),
                // Names match in any case.
                respond(id, "_E._tcp.X", SRV, b"\x05right\0"),
            ];
            for packet in packets {
                server.send_to(&packet, from).await.expect("sent");
            }
        };

        let (records, ()) = tokio::join!(srv_records_from(&addresses, "_e._tcp.x"), serve);
        assert_eq!(records.expect("an answer")[0].target, "right.");
    }

    #[test]
    fn response_that_ends_within_a_record_still_matches_its_query() {
        let asked = question(7, "_e._tcp.x", SRV).expect("a question");
        let answer = answer(&asked, SRV, &[b"\0\x0a\0\x05\x09\x4b\x02m1\0"]);
        assert!(responds_to(&answer[..answer.len() - 3], &asked));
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
