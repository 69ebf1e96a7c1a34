//! Command lines of `kv proxy`, `etcd grpc-proxy start` and `etcd gateway start`, which share their flags.

use std::ffi::OsString;
use std::time::Duration;

use clap::{Args, Command, CommandFactory, FromArgMatches, Parser, Subcommand};
use kv_cmdline::{Failure, driver, parse};
use kv_text::go;

/// Serve many clients over few connections, and combine their watches
#[derive(Debug, Parser)]
#[command(
    name = "kv proxy",
    long_about = None,
    disable_help_subcommand = true
)]
pub(crate) struct Kv {
    #[command(flatten)]
    start: Start,

    #[command(subcommand)]
    program: Option<Other>,
}

#[derive(Debug, Subcommand)]
enum Other {
    /// Forward TCP connections instead of requests; TLS then works between client and member
    #[command(override_usage = "gateway")]
    Gateway(Gateway),
}

/// What `etcd` is besides a member.
#[derive(Debug, Parser)]
#[command(name = "etcd", long_about = None, disable_help_subcommand = true)]
pub(crate) struct Etcd {
    #[command(subcommand)]
    program: EtcdProgram,
}

#[derive(Debug, Subcommand)]
enum EtcdProgram {
    /// Forward TCP connections to a cluster
    #[command(subcommand)]
    Gateway(StartGateway),
    /// Forward requests to a cluster, and combine watches
    #[command(subcommand)]
    GrpcProxy(StartProxy),
}

#[derive(Debug, Subcommand)]
enum StartGateway {
    /// Forward TCP connections until stopped; TLS works between client and member
    #[command(override_usage = "start")]
    Start(Gateway),
}

#[derive(Debug, Subcommand)]
enum StartProxy {
    /// Forward requests until stopped; TLS ends at the proxy
    #[command(override_usage = "start")]
    Start(Box<Start>),
}

/// Where the cluster is found by DNS.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct Discovery {
    /// Find the members in the DNS SRV records of this domain
    #[arg(long, value_name = "DOMAIN", default_value = "")]
    pub(crate) discovery_srv: String,

    /// Append this to the SRV service name, to select one of several clusters
    #[arg(long, value_name = "SUFFIX", default_value = "")]
    pub(crate) discovery_srv_name: String,

    /// Also use SRV records of members without TLS
    #[arg(long)]
    pub(crate) insecure_discovery: bool,
}

#[derive(Clone, Debug, Args)]
pub(crate) struct Gateway {
    /// Accept clients at this address, which has no scheme
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:23790")]
    pub(crate) listen_addr: String,

    /// Forward to these members: host:port or URLs, separated by commas
    #[arg(long, value_name = "URLS", default_value = "127.0.0.1:2379", action = clap::ArgAction::Append)]
    pub(crate) endpoints: Vec<String>,

    #[command(flatten)]
    pub(crate) discovery: Discovery,

    /// No effect: clients verify the members themselves
    #[arg(long, value_name = "FILE", default_value = "")]
    pub(crate) trusted_ca_file: String,

    /// Wait this long before a failed member is used again
    #[arg(long, value_name = "DURATION", default_value = "1m0s", value_parser = go::parse_duration)]
    pub(crate) retry_delay: Duration,
}

/// The flags of the proxy.
#[derive(Clone, Debug, Args)]
pub(crate) struct Start {
    /// Accept clients at this address, which has no scheme
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:23790")]
    pub(crate) listen_addr: String,

    #[command(flatten)]
    pub(crate) discovery: Discovery,

    /// Also serve /metrics and health checks at this URL
    #[arg(long, value_name = "URL", default_value = "")]
    pub(crate) metrics_addr: String,

    /// Forward to these members: host:port or URLs, separated by commas
    #[arg(long, value_name = "URLS", default_value = "127.0.0.1:2379", action = clap::ArgAction::Append)]
    pub(crate) endpoints: Vec<String>,

    /// Update the endpoints from the member list at this interval; 0 means never
    #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = go::parse_duration)]
    pub(crate) endpoints_auto_sync_interval: Duration,

    /// Ping a member after this idle time; 0 means never
    #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = go::parse_duration)]
    pub(crate) dial_keepalive_time: Duration,

    /// Disconnect from a member that does not answer a ping for this long
    #[arg(long, value_name = "DURATION", default_value = "20s", value_parser = go::parse_duration)]
    pub(crate) dial_keepalive_timeout: Duration,

    /// Also ping the members while no request is in progress
    #[arg(long)]
    pub(crate) permit_without_stream: bool,

    /// Name this address in member lists; clients must be able to reach it
    #[arg(long, value_name = "URL", default_value = "127.0.0.1:23790")]
    pub(crate) advertise_client_url: String,

    /// Register and find the other proxies below this key prefix
    #[arg(long, value_name = "PREFIX", default_value = "")]
    pub(crate) resolver_prefix: String,

    /// Let the registration expire this long after the proxy stops
    #[arg(long, value_name = "SECONDS", default_value_t = 0)]
    pub(crate) resolver_ttl: i64,

    /// Store all keys below this prefix, which clients do not see
    #[arg(long, value_name = "PREFIX", default_value = "")]
    pub(crate) namespace: String,

    /// No effect: kv has no Go runtime; profile it with 'perf record --pid'
    #[arg(long)]
    pub(crate) enable_pprof: bool,

    /// Store the certificates of --auto-tls here; the proxy stores no keys
    #[arg(long, value_name = "DIR", default_value = "default.proxy")]
    pub(crate) data_dir: String,

    /// Reject a larger request; if not set, the limit of the members applies
    #[arg(long, value_name = "BYTES")]
    pub(crate) max_send_bytes: Option<i64>,

    /// Reject a larger response from a member
    #[arg(long, value_name = "BYTES", default_value_t = 2_147_483_647)]
    pub(crate) max_recv_bytes: i64,

    /// No effect: clients may send keepalive pings as often as they like
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = go::parse_duration)]
    pub(crate) grpc_keepalive_min_time: Duration,

    /// Ping a client after this idle time; 0 means never
    #[arg(long, value_name = "DURATION", default_value = "2h0m0s", value_parser = go::parse_duration)]
    pub(crate) grpc_keepalive_interval: Duration,

    /// Disconnect a client that does not answer a ping for this long
    #[arg(long, value_name = "DURATION", default_value = "20s", value_parser = go::parse_duration)]
    pub(crate) grpc_keepalive_timeout: Duration,

    /// Present this certificate to the members; for clients, see --cert-file
    #[arg(long, value_name = "FILE", default_value = "")]
    pub(crate) cert: String,

    /// Read the private key of --cert from this file
    #[arg(long, value_name = "FILE", default_value = "")]
    pub(crate) key: String,

    /// Verify the members with these CA certificates
    #[arg(long, value_name = "FILE", default_value = "")]
    pub(crate) cacert: String,

    /// Accept any certificate from a member; unsafe outside of tests
    #[arg(long)]
    pub(crate) insecure_skip_tls_verify: bool,

    /// Present this certificate to clients; for the members, see --cert
    #[arg(long, value_name = "FILE", default_value = "")]
    pub(crate) cert_file: String,

    /// Read the private key of --cert-file from this file
    #[arg(long, value_name = "FILE", default_value = "")]
    pub(crate) key_file: String,

    /// Verify clients with these CA certificates
    #[arg(long, value_name = "FILE", default_value = "")]
    pub(crate) trusted_ca_file: String,

    /// Create a self-signed server certificate for clients
    #[arg(long)]
    pub(crate) auto_tls: bool,

    /// Make the certificate of --auto-tls valid for this long
    #[arg(long, value_name = "YEARS", default_value_t = 1)]
    pub(crate) self_signed_cert_validity: u64,

    /// Reject the client certificates in this revocation list
    #[arg(long, value_name = "FILE", default_value = "")]
    pub(crate) client_crl_file: String,

    /// Offer clients only these TLS cipher suites, separated by commas; if empty, all secure ones
    #[arg(long, value_name = "NAMES", action = clap::ArgAction::Append)]
    pub(crate) listen_cipher_suites: Vec<String>,

    /// Require at least TLS1.2 or TLS1.3 from clients
    #[arg(long, value_name = "VERSION", default_value = "TLS1.2")]
    pub(crate) tls_min_version: String,

    /// Offer clients at most TLS1.2 or TLS1.3; if empty, the newest version
    #[arg(long, value_name = "VERSION", default_value = "")]
    pub(crate) tls_max_version: String,

    /// Never return older data than before: the leader confirms every read
    #[arg(long)]
    pub(crate) experimental_serializable_ordering: bool,

    /// No effect: the proxy does not lease keys
    #[arg(long, value_name = "PREFIX", default_value = "")]
    pub(crate) experimental_leasing_prefix: String,

    /// Log every request
    #[arg(long)]
    pub(crate) experimental_enable_grpc_logging: bool,

    /// Log debug messages
    #[arg(long)]
    pub(crate) debug: bool,

    /// Allow this many open requests on one client connection
    #[arg(long, value_name = "N", default_value_t = u64::from(u32::MAX))]
    pub(crate) max_concurrent_streams: u64,

    /// Stay within this much memory, such as 512MiB; 0 means three quarters of the container's or the machine's
    #[arg(long, value_name = "SIZE", default_value = "0", value_parser = kv_text::parse_size)]
    pub(crate) memory_limit: u64,
}

/// The program that the command line selects.
#[derive(Debug)]
pub(crate) enum Program {
    Proxy(Box<Start>),
    Gateway(Gateway),
    /// Help was printed, and there is nothing to run.
    Nothing,
}

/// Parses `kv proxy …`.
pub(crate) fn read_kv(args: &[OsString]) -> Result<Program, Failure> {
    let choose = |Kv { start, program }| match program {
        Some(Other::Gateway(gateway)) => Program::Gateway(gateway),
        None => Program::Proxy(Box::new(start)),
    };
    read(&Kv::command(), args, false, choose)
}

/// Parses `etcd gateway …` and `etcd grpc-proxy …`.
pub(crate) fn read_etcd(args: &[OsString]) -> Result<Program, Failure> {
    let choose = |Etcd { program }| match program {
        EtcdProgram::Gateway(StartGateway::Start(gateway)) => Program::Gateway(gateway),
        EtcdProgram::GrpcProxy(StartProxy::Start(start)) => Program::Proxy(start),
    };
    read(&Etcd::command(), args, true, choose)
}

/// Parses a command line by the rules of cobra, etcd's command line library. Prints help if the line asks for it, or if
/// `needed` is true and the line has no subcommand.
fn read<T: FromArgMatches>(
    root: &Command,
    args: &[OsString],
    needed: bool,
    choose: impl FnOnce(T) -> Program,
) -> Result<Program, Failure> {
    let mut line = parse::parse(root, args)?;
    line.lacks_command &= needed;
    let Some(read) = driver::read(&line, parse::check_extra_words)? else {
        return Ok(Program::Nothing);
    };

    let mut program = choose(read);
    if line.flags.get("endpoints").is_some_and(Vec::is_empty) {
        // An explicitly empty `--endpoints` must not fall back to the default endpoint.
        match &mut program {
            Program::Proxy(start) => start.endpoints.clear(),
            Program::Gateway(gateway) => gateway.endpoints.clear(),
            Program::Nothing => {}
        }
    }
    Ok(program)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(text: &str) -> Vec<OsString> {
        text.split(' ').map(OsString::from).collect()
    }

    #[test]
    fn both_names_take_the_same_flags() {
        let flags = "--endpoints a:1,b:2 --endpoints=c:3 --namespace n/ --debug --resolver-ttl 5";
        let kv = read_kv(&line(&format!("kv {flags}")));
        let etcd = read_etcd(&line(&format!("etcd grpc-proxy start {flags}")));
        for read in [kv, etcd] {
            let Ok(Program::Proxy(start)) = read else {
                panic!("expected a proxy: {read:?}");
            };
            assert_eq!(start.endpoints, ["a:1", "b:2", "c:3"]);
            assert_eq!(
                (&*start.namespace, start.resolver_ttl, start.debug),
                ("n/", 5, true)
            );
            assert_eq!(start.listen_addr, "127.0.0.1:23790");
        }
    }

    #[test]
    fn an_empty_list_of_endpoints_is_not_the_default() {
        for program in ["gateway", "grpc-proxy"] {
            let words = ["etcd", program, "start", "--endpoints", ""].map(OsString::from);
            let endpoints = match read_etcd(&words) {
                Ok(Program::Gateway(gateway)) => gateway.endpoints,
                Ok(Program::Proxy(start)) => start.endpoints,
                other => panic!("nothing to run: {other:?}"),
            };
            assert!(endpoints.is_empty(), "{endpoints:?}");
        }
    }

    #[test]
    fn gateways_are_found_under_both_names() {
        for read in [
            read_kv(&line("kv gateway --retry-delay=0s")),
            read_etcd(&line("etcd gateway start --retry-delay=0s")),
        ] {
            let Ok(Program::Gateway(gateway)) = read else {
                panic!("expected a gateway: {read:?}");
            };
            assert_eq!(gateway.retry_delay, Duration::ZERO);
        }
    }

    #[test]
    fn flag_errors_use_the_wording_of_cobra() {
        let failure =
            read_etcd(&line("etcd grpc-proxy start -listen-addr x")).expect_err("refused");
        let wanted = "unknown shorthand flag: 'l' in -listen-addr";
        assert_eq!(failure.message.as_deref(), Some(wanted));
    }
}
