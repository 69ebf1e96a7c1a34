//! DNS lookups: the address of a host, reverse lookups (PTR), and services (SRV).
//!
//! The standard library resolves host names. hickory sends all other queries, with the settings of `/etc/resolv.conf`.
//!
//! The names and the servers are tried in Go's order, so that kv finds the same cluster as etcd. hickory's `Resolver` has
//! another order: it asks two servers at once, gives up when one refuses, and prefers the host's domain to `search`.

use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::sync::Arc;
use std::time::Duration;

use hickory_resolver::config::{NameServerConfig, ResolverOpts};
use hickory_resolver::net::NetError;
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::net::xfer::{DnsHandle, FirstAnswer};
use hickory_resolver::proto::op::{DnsRequestOptions, Query};
use hickory_resolver::proto::rr::{Name, RData, Record, RecordType};
use hickory_resolver::{Hosts, NameServerPool, PoolContext, TlsConfig};
use kv_runtime::blocking::blocking;

/// Overrides the system's name servers, as `address:port,…`. Some servers, such as Consul, use another port.
const SERVERS_VARIABLE: &str = "KV_NAME_SERVERS";

/// How long a reverse lookup waits for each name server. The handshake of a peer waits meanwhile.
const REVERSE_TIMEOUT: Duration = Duration::from_secs(2);
/// A DNS lookup tries at most this many name servers, the same limit as in the C library's resolver.
const MAX_SERVERS: usize = 3;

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

/// Reverse lookup: the names of `address`, from `/etc/hosts` or else from DNS.
pub(crate) async fn reverse_lookup(address: IpAddr) -> io::Result<Vec<String>> {
    // The consensus thread calls this, and must not wait for a disk.
    let read_files = || (Hosts::from_system().unwrap_or_default(), Settings::read());
    let (hosts, settings) = blocking(read_files).await;

    let query = Query::query(address.into(), RecordType::PTR);
    match hosts.lookup_static_host(&query) {
        Some(known) => Ok(ptr_names(known.answers())),
        None => settings.lookup_ptr(query).await,
    }
}

/// The SRV records of a service such as `_etcd-server._tcp.example.com`, in the order in which to try them.
pub async fn lookup_srv(service: &str) -> io::Result<Vec<SrvRecord>> {
    let settings = blocking(Settings::read).await;
    let mut records = settings.lookup_srv(service).await?;
    arrange(&mut records);
    Ok(records)
}

/// Sorts SRV records into the order in which to try them. The order is partly random.
pub fn arrange(records: &mut [SrvRecord]) {
    in_order(records, &mut |limit| fastrand::u32(..=limit));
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

/// The name servers, the search list and the options of the system.
struct Settings {
    servers: Vec<NameServerConfig>,
    search: Vec<Name>,
    /// A name with fewer dots is first tried with the search list.
    ndots: usize,
    /// How long an SRV lookup waits for each answer.
    timeout: Duration,
}

impl Settings {
    /// Blocks. Each lookup reads the settings again, so that a change needs no restart.
    fn read() -> Settings {
        let mut settings = Settings::parse(&std::fs::read("/etc/resolv.conf").unwrap_or_default());
        if let Ok(given) = std::env::var(SERVERS_VARIABLE) {
            let addresses = given.split(',').flat_map(|text| text.trim().parse());
            settings.servers = addresses.map(name_server).collect();
        }
        settings
    }

    /// Skips invalid lines and entries.
    fn parse(text: &[u8]) -> Settings {
        let (config, _errors) = resolv_conf::Config::parse_with_errors(text);
        let mut search = Vec::from_iter(config.get_last_search_or_domain().cloned());
        search.retain(|domain| domain != ".");
        if search.is_empty() {
            search.extend(config.get_system_domain());
        }

        let servers = config.get_nameservers_or_local().into_iter();
        let servers = servers.map(|server| NameServerConfig::udp_and_tcp(server.into()));
        Settings {
            servers: servers.collect(),
            search: search.iter().flat_map(Name::from_ascii).collect(),
            ndots: config.ndots as usize,
            timeout: Duration::from_secs(config.timeout.max(1).into()),
        }
    }

    /// Returns the complete names that `name` may stand for, in the order in which to try them.
    fn complete(&self, mut name: Name) -> Vec<Name> {
        if name.is_fqdn() {
            return vec![name];
        }

        let searched = self.search.iter();
        let mut names =
            Vec::from_iter(searched.flat_map(|domain| name.clone().append_domain(domain)));
        let has_enough_dots = usize::from(name.num_labels()) > self.ndots;
        name.set_fqdn(true);
        names.insert(if has_enough_dots { 0 } else { names.len() }, name);
        names
    }

    async fn lookup_srv(&self, service: &str) -> io::Result<Vec<SrvRecord>> {
        let invalid = |_| io::Error::new(io::ErrorKind::InvalidInput, "invalid host name");
        let name = Name::from_ascii(service).map_err(invalid)?;

        let mut failure = io::Error::new(io::ErrorKind::NotFound, "no such host");
        for name in self.complete(name) {
            let query = Query::query(name, RecordType::SRV);
            match self.ask(&query, self.timeout).await.and_then(srv_records) {
                Ok(records) if records.is_empty() => {}
                Ok(records) => return Ok(records),
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }

    async fn lookup_ptr(&self, query: Query) -> io::Result<Vec<String>> {
        Ok(ptr_names(&self.ask(&query, REVERSE_TIMEOUT).await?))
    }

    /// Returns the records of the first name server that answers. "The name does not exist" is an answer too.
    async fn ask(&self, query: &Query, timeout: Duration) -> io::Result<Vec<Record>> {
        let mut failure = io::Error::new(io::ErrorKind::NotFound, "no name server is known");
        for server in self.servers.iter().take(MAX_SERVERS) {
            failure = match ask_server(server, query, timeout).await {
                Ok(records) => return Ok(records),
                Err(error) if error.is_no_records_found() => return Ok(Vec::new()),
                Err(error) => io::Error::other(format!("name server {}: {error}", server.ip)),
            };
        }
        Err(failure)
    }
}

async fn ask_server(
    server: &NameServerConfig,
    query: &Query,
    timeout: Duration,
) -> Result<Vec<Record>, NetError> {
    let mut options = ResolverOpts::default();
    options.timeout = timeout;
    let context = Arc::new(PoolContext::new(options, TlsConfig::new()?));
    let pool =
        NameServerPool::from_config([server.clone()], context, TokioRuntimeProvider::default());

    // hickory would give the query over TCP a timeout of its own.
    let responses = pool.lookup(query.clone(), DnsRequestOptions::default());
    let response = tokio::time::timeout(timeout, responses.first_answer()).await;
    Ok(response.map_err(|_| NetError::Timeout)??.answers.clone())
}

fn name_server(address: SocketAddr) -> NameServerConfig {
    let mut server = NameServerConfig::udp_and_tcp(address.ip());
    for connection in &mut server.connections {
        connection.port = address.port();
    }
    server
}

/// As in Go, a name that is no host name is left out.
fn ptr_names(records: &[Record]) -> Vec<String> {
    let names = records.iter().filter_map(|record| match &record.data {
        RData::PTR(name) => host_name(name),
        _ => None,
    });
    names.collect()
}

/// Fails if any target is no host name. If it were skipped, a new cluster would start without that member.
fn srv_records(records: Vec<Record>) -> io::Result<Vec<SrvRecord>> {
    let invalid = || io::Error::new(io::ErrorKind::InvalidData, "invalid DNS response");
    let mut found = Vec::new();
    for record in records {
        match &record.data {
            RData::SRV(service) => found.push(SrvRecord {
                priority: service.priority,
                weight: service.weight,
                port: service.port,
                target: host_name(&service.target).ok_or_else(invalid)?,
            }),
            _ if record.record_type() == RecordType::SRV => return Err(invalid()),
            _ => {}
        }
    }
    Ok(found)
}

/// Writes a name with a dot after each label. Returns `None` if a label has a byte that no host name has. A dot is such a
/// byte: it would turn the label into two labels of another name.
fn host_name(name: &Name) -> Option<String> {
    let is_allowed = |byte: &u8| byte.is_ascii_alphanumeric() || b"-_".contains(byte);
    let labels = name.iter().map(|label| {
        let is_valid = label.iter().all(is_allowed);
        is_valid.then(|| format!("{}.", String::from_utf8_lossy(label)))
    });
    labels.collect()
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, UdpSocket};

    use super::*;

    /// The flags of a response, and what can be added to them.
    const RESPONSE: u16 = 0x8180;
    const TRUNCATED: u16 = 0x200;
    const SERVER_FAILURE: u16 = 2;
    const NO_SUCH_NAME: u16 = 3;
    const REFUSED: u16 = 5;

    /// A response to `query` with these flags, and with records of the queried type and these contents.
    fn respond(query: &[u8], flags: u16, contents: &[&[u8]]) -> Vec<u8> {
        let name_length = query[12..].iter().position(|byte| *byte == 0);
        let end = 12 + name_length.expect("a name") + 5;
        let mut response = query[..end].to_vec();
        response[2..4].copy_from_slice(&(RESPONSE | flags).to_be_bytes());
        (response[7], response[11]) = (contents.len() as u8, 0);

        for content in contents {
            // A pointer to the queried name, its type and class, and a TTL of one hour.
            response.extend([192, 12]);
            response.extend(&query[end - 4..end]);
            response.extend([0, 0, 14, 16]);
            response.extend((content.len() as u16).to_be_bytes());
            response.extend(*content);
        }
        response
    }

    /// The content of an SRV record.
    fn srv(target: &[u8]) -> Vec<u8> {
        [b"\0\x0a\0\x05\x09\x4b", target].concat()
    }

    /// Sends the packets that `answer` returns for each query.
    fn serve_on(
        socket: UdpSocket,
        mut answer: impl FnMut(&[u8]) -> Vec<Vec<u8>> + Send + 'static,
    ) -> NameServerConfig {
        let address = socket.local_addr().expect("bound");
        tokio::spawn(async move {
            let mut query = [0; 512];
            while let Ok((length, from)) = socket.recv_from(&mut query).await {
                for packet in answer(&query[..length]) {
                    socket.send_to(&packet, from).await.expect("sent");
                }
            }
        });
        name_server(address)
    }

    async fn serve(answer: impl FnMut(&[u8]) -> Vec<Vec<u8>> + Send + 'static) -> NameServerConfig {
        serve_on(
            UdpSocket::bind("127.0.0.1:0").await.expect("a port"),
            answer,
        )
    }

    async fn serve_target(target: &'static [u8]) -> NameServerConfig {
        serve(move |query| vec![respond(query, 0, &[&srv(target)])]).await
    }

    fn settings(servers: &[NameServerConfig]) -> Settings {
        Settings {
            servers: servers.to_vec(),
            search: Vec::new(),
            ..Settings::parse(b"options timeout:60")
        }
    }

    async fn first_target(settings: Settings) -> io::Result<String> {
        Ok(settings.lookup_srv("_e._tcp.x").await?.remove(0).target)
    }

    fn loopback_query() -> Query {
        Query::query(IpAddr::from([127, 0, 0, 2]).into(), RecordType::PTR)
    }

    #[tokio::test]
    async fn reverse_lookup_leaves_out_what_is_no_host_name() {
        let names: [&[u8]; 3] = [b"\x04caf\xe9\0", b"\x03a b\0", b"\x02m1\x04etcd\0"];
        let server = serve(move |query| vec![respond(query, 0, &names)]).await;
        let found = settings(&[server]).lookup_ptr(loopback_query()).await;
        assert_eq!(found.expect("an answer"), ["m1.etcd."]);
    }

    #[tokio::test(start_paused = true)]
    async fn reverse_lookup_ends_at_its_deadline() {
        let silent = serve(|_| Vec::new()).await;
        let start = tokio::time::Instant::now();
        let found = settings(&[silent]).lookup_ptr(loopback_query()).await;
        assert!(found.is_err());
        assert_eq!(start.elapsed().as_secs(), REVERSE_TIMEOUT.as_secs());
    }

    #[tokio::test]
    async fn one_invalid_name_fails_the_whole_lookup() {
        let count = async |target: Vec<u8>, seconds| {
            let records = [srv(b"\x02m1\0"), srv(&target)];
            let server = serve(move |query| vec![respond(query, 0, &[&records[0], &records[1]])]);
            let mut settings = settings(&[server.await]);
            settings.timeout = Duration::from_secs(seconds);
            let found = settings.lookup_srv("_e._tcp.x").await;
            found.ok().map(|records| records.len())
        };
        let label = |length: u8| [vec![length], vec![b'a'; length.into()]].concat();
        let long = |last| [label(63).repeat(3), label(last), vec![0]].concat();

        assert_eq!(count(long(61), 60).await, Some(2), "255 bytes");
        assert_eq!(count(b"\x02m.\x07example\0".into(), 60).await, None);
        // hickory ignores a malformed response, and waits for another.
        assert_eq!(count(long(62), 1).await, None, "256 bytes");
        assert_eq!(count(b"\x02m2\xc0\xff".into(), 1).await, None);
    }

    #[tokio::test]
    async fn short_name_is_completed_from_the_search_list() {
        let server = serve(|query| {
            if query[12..].starts_with(b"\x02_e\x04_tcp\x01x\x03svc\x05local\0") {
                vec![respond(query, 0, &[&srv(b"\x02m1\0")])]
            } else {
                vec![respond(query, NO_SUCH_NAME, &[])]
            }
        });
        let mut settings = settings(&[server.await]);
        let search = ["default.svc.local.", "svc.local."].map(Name::from_ascii);
        settings.search = search.into_iter().flatten().collect();
        assert_eq!(first_target(settings).await.expect("an answer"), "m1.");
    }

    #[test]
    fn names_are_tried_in_the_order_of_go() {
        let cases = [
            ("search a b", "x.y", "x.y. x.y.a. x.y.b."),
            ("search a b\noptions ndots:2", "x.y", "x.y.a. x.y.b. x.y."),
            ("search a b", "x.y.", "x.y."),
            ("domain c\nsearch a", "x", "x.a. x."),
            ("search a..b c\noptions unknown", "x", "x.c. x."),
        ];
        for (file, name, expected) in cases {
            let name = Name::from_ascii(name).expect("a name");
            let names = Settings::parse(file.as_bytes()).complete(name);
            let names = Vec::from_iter(names.iter().map(Name::to_string));
            assert_eq!(names.join(" "), expected, "{file}");
        }
    }

    #[test]
    fn bad_entries_leave_the_name_servers_usable() {
        let settings =
            Settings::parse(b"nameserver x\nnameserver ::2\nsearch a..b\noptions timeout:0");
        assert_eq!(settings.servers[0].ip.to_string(), "::2");
        assert!(!settings.timeout.is_zero());
    }

    #[tokio::test]
    async fn failure_for_one_name_is_not_hidden_by_the_search_list() {
        let failing = serve(|query| {
            let is_searched = !query[12..].starts_with(b"\x02_e\x04_tcp\x01x\0");
            let code = if is_searched {
                NO_SUCH_NAME
            } else {
                SERVER_FAILURE
            };
            vec![respond(query, code, &[])]
        });
        let mut settings = settings(&[failing.await, serve_target(b"\x06second\0").await]);
        settings.search = vec![Name::from_ascii("other").expect("a name")];
        assert_eq!(first_target(settings).await.expect("an answer"), "second.");
    }

    #[tokio::test]
    async fn lost_query_is_sent_again() {
        let mut is_first = true;
        let server = serve(move |query| {
            let is_lost = std::mem::take(&mut is_first);
            Vec::from_iter((!is_lost).then(|| respond(query, 0, &[&srv(b"\x02m1\0")])))
        });
        let found = first_target(settings(&[server.await])).await;
        assert_eq!(found.expect("an answer"), "m1.");
    }

    #[tokio::test]
    async fn srv_records_come_from_the_first_server_that_answers() {
        let first = serve_target(b"\x05first\0").await;
        let second = serve_target(b"\x06second\0").await;
        for code in [SERVER_FAILURE, REFUSED] {
            let failing = serve(move |query| vec![respond(query, code, &[])]).await;
            let found = first_target(settings(&[failing, first.clone(), second.clone()])).await;
            assert_eq!(found.expect("an answer"), "first.");
        }

        let denying = serve(|query| vec![respond(query, NO_SUCH_NAME, &[])]).await;
        let found = first_target(settings(&[denying, first])).await;
        assert_eq!(found.expect_err("no records").to_string(), "no such host");
    }

    #[tokio::test]
    async fn truncated_response_is_fetched_over_tcp() {
        let (udp, tcp) = loop {
            let tcp = TcpListener::bind("127.0.0.1:0").await.expect("a port");
            if let Ok(udp) = UdpSocket::bind(tcp.local_addr().expect("bound")).await {
                break (udp, tcp);
            }
        };
        let server = serve_on(udp, |query| vec![respond(query, TRUNCATED, &[])]);
        tokio::spawn(async move {
            let (mut stream, _) = tcp.accept().await?;
            let mut query = vec![0; stream.read_u16().await?.into()];
            stream.read_exact(&mut query).await?;

            let response = respond(&query, 0, &[&srv(b"\x02m1\xc0\x0c")]);
            stream.write_u16(response.len() as u16).await?;
            stream.write_all(&response).await
        });

        let found = first_target(settings(&[server])).await;
        assert_eq!(found.expect("an answer"), "m1._e._tcp.x.");
    }

    #[tokio::test]
    async fn response_to_another_query_is_ignored() {
        let server = serve(|query| {
            let altered = |at: usize| {
                let mut other = query.to_vec();
                other[at] ^= 1;
                respond(&other, 0, &[&srv(b"\x05wrong\0")])
            };
            // Another ID, and another name.
            vec![
                altered(1),
                altered(14),
                respond(query, 0, &[&srv(b"\x05right\0")]),
            ]
        });
        let found = first_target(settings(&[server.await])).await;
        assert_eq!(found.expect("an answer"), "right.");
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
}
