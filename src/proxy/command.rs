//! Command lines of `kv proxy`, `etcd grpc-proxy start` and `etcd gateway start`, which share their flags.

use std::ffi::OsString;
use std::time::Duration;

use clap::{Args, Command, CommandFactory, FromArgMatches, Parser, Subcommand};
use kv_cmdline::{Failure, driver, parse};
use kv_text::go;

/// Proxy between a cluster and many clients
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
    /// gateway related command
    #[command(subcommand)]
    Gateway(StartGateway),
    /// grpc-proxy related command
    #[command(subcommand)]
    GrpcProxy(StartProxy),
}

#[derive(Debug, Subcommand)]
enum StartGateway {
    /// start the gateway
    #[command(override_usage = "start")]
    Start(Gateway),
}

#[derive(Debug, Subcommand)]
enum StartProxy {
    /// start the grpc proxy
    #[command(override_usage = "start")]
    Start(Box<Start>),
}

/// Where the cluster is found by DNS.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct Discovery {
    /// DNS domain whose SRV records contain the members
    #[arg(long, value_name = "string", default_value = "")]
    pub(crate) discovery_srv: String,

    /// Suffix of the SRV service name
    #[arg(long, value_name = "string", default_value = "")]
    pub(crate) discovery_srv_name: String,

    /// Also use SRV records of members without TLS
    #[arg(long)]
    pub(crate) insecure_discovery: bool,
}

#[derive(Clone, Debug, Args)]
pub(crate) struct Gateway {
    /// Listen address
    #[arg(long, value_name = "string", default_value = "127.0.0.1:23790")]
    pub(crate) listen_addr: String,

    /// Comma separated endpoints of the cluster
    #[arg(long, value_name = "strings", default_value = "127.0.0.1:2379", action = clap::ArgAction::Append)]
    pub(crate) endpoints: Vec<String>,

    #[command(flatten)]
    pub(crate) discovery: Discovery,

    /// No effect: clients verify the members themselves
    #[arg(long, value_name = "string", default_value = "")]
    pub(crate) trusted_ca_file: String,

    /// Time before a failed endpoint is used again
    #[arg(long, value_name = "duration", default_value = "1m0s", value_parser = go::parse_duration)]
    pub(crate) retry_delay: Duration,
}

/// The flags of the proxy.
#[derive(Clone, Debug, Args)]
pub(crate) struct Start {
    /// Listen address
    #[arg(long, value_name = "string", default_value = "127.0.0.1:23790")]
    pub(crate) listen_addr: String,

    #[command(flatten)]
    pub(crate) discovery: Discovery,

    /// Additional URL to listen on for /metrics and health checks
    #[arg(long, value_name = "string", default_value = "")]
    pub(crate) metrics_addr: String,

    /// Comma separated endpoints of the cluster
    #[arg(long, value_name = "strings", default_value = "127.0.0.1:2379", action = clap::ArgAction::Append)]
    pub(crate) endpoints: Vec<String>,

    /// Interval for updating the endpoints from the cluster's member list; 0 disables it
    #[arg(long, value_name = "duration", default_value = "0s", value_parser = go::parse_duration)]
    pub(crate) endpoints_auto_sync_interval: Duration,

    /// Idle time after which the proxy pings the cluster; 0 disables pings
    #[arg(long, value_name = "duration", default_value = "0s", value_parser = go::parse_duration)]
    pub(crate) dial_keepalive_time: Duration,

    /// Timeout for the reply to such a ping
    #[arg(long, value_name = "duration", default_value = "20s", value_parser = go::parse_duration)]
    pub(crate) dial_keepalive_timeout: Duration,

    /// Also ping while no request is in progress
    #[arg(long)]
    pub(crate) permit_without_stream: bool,

    /// Client URL that the proxy returns in member lists
    #[arg(long, value_name = "string", default_value = "127.0.0.1:23790")]
    pub(crate) advertise_client_url: String,

    /// Key prefix under which proxies register and find each other
    #[arg(long, value_name = "string", default_value = "")]
    pub(crate) resolver_prefix: String,

    /// Time after which the registration of a stopped proxy expires, in seconds
    #[arg(long, value_name = "int", default_value_t = 0)]
    pub(crate) resolver_ttl: i64,

    /// Prefix to add to every key
    #[arg(long, value_name = "string", default_value = "")]
    pub(crate) namespace: String,

    /// Without effect: there is no Go runtime; profile with 'perf record --pid'
    #[arg(long)]
    pub(crate) enable_pprof: bool,

    /// Directory for certificates created by --auto-tls
    #[arg(long, value_name = "string", default_value = "default.proxy")]
    pub(crate) data_dir: String,

    /// Maximum request size, in bytes; if not set, the limit of the members applies
    #[arg(long, value_name = "int")]
    pub(crate) max_send_bytes: Option<i64>,

    /// Maximum response size, in bytes
    #[arg(long, value_name = "int", default_value_t = 2_147_483_647)]
    pub(crate) max_recv_bytes: i64,

    /// No effect: clients may send keepalive pings as often as they like
    #[arg(long, value_name = "duration", default_value = "5s", value_parser = go::parse_duration)]
    pub(crate) grpc_keepalive_min_time: Duration,

    /// Idle time after which the proxy pings a client; 0 disables pings
    #[arg(long, value_name = "duration", default_value = "2h0m0s", value_parser = go::parse_duration)]
    pub(crate) grpc_keepalive_interval: Duration,

    /// Timeout for the client's reply to a ping
    #[arg(long, value_name = "duration", default_value = "20s", value_parser = go::parse_duration)]
    pub(crate) grpc_keepalive_timeout: Duration,

    /// Client certificate for the cluster
    #[arg(long, value_name = "string", default_value = "")]
    pub(crate) cert: String,

    /// Private key of --cert
    #[arg(long, value_name = "string", default_value = "")]
    pub(crate) key: String,

    /// CA certificates to verify the cluster
    #[arg(long, value_name = "string", default_value = "")]
    pub(crate) cacert: String,

    /// Do not verify the certificates of the cluster
    #[arg(long)]
    pub(crate) insecure_skip_tls_verify: bool,

    /// Server certificate for clients
    #[arg(long, value_name = "string", default_value = "")]
    pub(crate) cert_file: String,

    /// Private key of --cert-file
    #[arg(long, value_name = "string", default_value = "")]
    pub(crate) key_file: String,

    /// CA certificates to verify clients
    #[arg(long, value_name = "string", default_value = "")]
    pub(crate) trusted_ca_file: String,

    /// Create a self-signed server certificate for clients
    #[arg(long)]
    pub(crate) auto_tls: bool,

    /// Validity of certificates created by --auto-tls, in years
    #[arg(long, value_name = "uint", default_value_t = 1)]
    pub(crate) self_signed_cert_validity: u64,

    /// File with revoked client certificates
    #[arg(long, value_name = "string", default_value = "")]
    pub(crate) client_crl_file: String,

    /// Comma-separated TLS cipher suites for clients; if empty, all secure ones
    #[arg(long, value_name = "strings", action = clap::ArgAction::Append)]
    pub(crate) listen_cipher_suites: Vec<String>,

    /// Minimum TLS version for clients
    #[arg(long, value_name = "string", default_value = "TLS1.2")]
    pub(crate) tls_min_version: String,

    /// Maximum TLS version for clients; if empty, the newest one
    #[arg(long, value_name = "string", default_value = "")]
    pub(crate) tls_max_version: String,

    /// Never return older data than before: the leader confirms every read
    #[arg(long)]
    pub(crate) experimental_serializable_ordering: bool,

    /// No effect: the proxy does not lease keys
    #[arg(long, value_name = "string", default_value = "")]
    pub(crate) experimental_leasing_prefix: String,

    /// Log every request
    #[arg(long)]
    pub(crate) experimental_enable_grpc_logging: bool,

    /// Log debug messages
    #[arg(long)]
    pub(crate) debug: bool,

    /// Maximum number of open streams on one client connection
    #[arg(long, value_name = "uint", default_value_t = u64::from(u32::MAX))]
    pub(crate) max_concurrent_streams: u64,

    /// Memory limit, such as 512MiB; 0 means three quarters of the container's or the machine's memory
    #[arg(long, value_name = "size", default_value = "0", value_parser = kv_text::parse_size)]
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
