//! The server configuration: the validated, typed form of the flags. Error messages are the same as etcd's.
//!
//! [`Config::check`] is the only conversion, and it is pure. Anything that depends on the network (resolving names,
//! this machine's address) is passed as an argument or handled by a separate method.
//!
//! `startup/configure.rs` then adds what depends on this machine's memory and on the data directory. The configuration
//! does not change after that.
//!
//! Some values are rejected only when they are used, because etcd does so, and users can see the difference.
//! A member with data ignores `--initial-cluster`, so an invalid value must not prevent its restart. An invalid
//! `--auth-token` or JWT `ttl` is a failure of the startup, with another log line than an invalid flag.
//!
//! | | |
//! |---|---|
//! | `defaults` | defaults that depend on other flags |
//! | `host` | the URLs and TLS options that follow from `--host` and `--cluster-key-file` |
//! | `check` | invalid combinations, and warnings |
//! | `ignored` | warnings about security flags that have no effect |
//! | `convert` | conversion of each value; `gates` and `retention` have their own rules |
//! | `bootstrap` | the members in `--initial-cluster` |
//! | [`source`] | discovery of the initial members |
//! | `logging` | logging flags, which are read first |

mod bootstrap;
mod check;
pub mod config_file;
mod convert;
mod defaults;
mod gates;
mod host;
mod ignored;
mod logging;
mod retention;
pub(crate) mod source;

use std::net::IpAddr;
use std::ops::Deref;
use std::path::PathBuf;
use std::time::Duration;

use kv_interfaces::Reason;
use kv_net::{Settings, Url, tls};
use kv_raft::InitialCluster;
use kv_runtime::threads;
use kv_state::machine::command::Quota;

pub(crate) use self::bootstrap::resolved;
pub(crate) use self::check::{default_warnings, warnings};
pub(crate) use self::defaults::{default_host, derive_defaults, use_default_host};
use self::gates::Gates;
pub(crate) use self::host::is_secure_twin;
pub(crate) use self::logging::{LogRefusal, logging};
pub(crate) use self::retention::Retention;
use self::source::DiscoveryMethod;
use super::flags::FlagValues;
use super::priority::Priorities;

/// The number of bytes by which a gRPC message may exceed `--max-request-bytes`.
const GRPC_OVERHEAD: usize = 512 << 10;

/// The validated configuration of a server.
///
/// Most flags need no conversion, and are read through `Deref`. A converted field hides the flag of the same name.
#[derive(Clone, Debug)]
pub struct Config {
    pub(crate) flags: FlagValues,
    pub(crate) data_dir: PathBuf,
    pub(crate) wal_dir: Option<PathBuf>,
    pub(crate) initial_cluster: InitialCluster,
    /// How to discover the initial members if `initial_cluster` does not list them.
    pub(crate) discovery: Option<DiscoveryMethod>,
    pub(crate) existing: bool,
    pub(crate) force_new_cluster: bool,
    pub(crate) raise_revision: bool,
    /// The peer URLs of `--join`. A member that has any founds a cluster only with `--init`.
    pub(crate) join: Vec<Url>,
    pub(crate) quota: Quota,
    pub(crate) retention: Retention,
    pub(crate) compact_hash_check: Duration,
    pub(crate) gates: Gates,
    /// The sampling rate of distributed tracing, per million. `None` if it is disabled.
    pub(crate) traces: Option<u32>,
    pub(crate) extensive_metrics: bool,
    pub(crate) client_tls: tls::Options,
    pub(crate) peer_tls: tls::Options,
    /// The allowed TLS versions and cipher suites.
    pub(crate) tls_policy: tls::Policy,
    pub(crate) priorities: Priorities,
}

impl Deref for Config {
    type Target = FlagValues;

    fn deref(&self) -> &FlagValues {
        &self.flags
    }
}

impl Config {
    /// Validates all flags in the same order as etcd, and returns the first error.
    pub fn check(typed: &FlagValues) -> Result<Config, Reason> {
        check::combinations(typed)?;
        convert::convert(typed)
    }

    /// Validates the command line of a server on another machine, as far as that needs neither its files nor its
    /// environment variables.
    pub fn check_remote(typed: &FlagValues) -> Result<(), Reason> {
        // `derive_defaults` is left out: it removes the defaults of flags that a variable may set.
        logging(typed).map_err(|refusal| refusal.to_string())?;
        let config = Config::check(typed)?;
        config.tls_policy.settings()?;
        Ok(())
    }

    /// Returns the source address for peer connections if `SetMemberLocalAddr` is on: the first advertised peer IP
    /// address that is not loopback or unspecified.
    pub(crate) fn local_address(&self) -> Option<IpAddr> {
        let urls = self
            .advertise_peer
            .iter()
            .filter(|_| self.gates.set_member_local_addr);
        let mut addresses = urls.filter_map(|url| {
            let host = url.host().trim_start_matches('[').trim_end_matches(']');
            host.parse::<IpAddr>().ok()
        });
        addresses.find(|address| !address.is_loopback() && !address.is_unspecified())
    }

    /// Returns the number of threads that serve client connections, at least 1. The default depends on this machine.
    pub(crate) fn connection_threads(&self) -> usize {
        match self.threads {
            0 => threads::default_connection_threads(),
            count => count.min(threads::MAX_CONNECTION_THREADS),
        }
    }

    /// Returns the connection settings for a listener, without TLS.
    pub(crate) fn listener(&self, http1: bool, http2: bool) -> Settings {
        Settings {
            is_essential: false,
            max_concurrent_streams: self.max_concurrent_streams,
            keepalive_interval: self.keepalive_interval,
            keepalive_timeout: self.keepalive_timeout,
            http1,
            http2,
            tls: None,
        }
    }

    /// How long a request may wait for the cluster.
    pub(crate) fn request_timeout(&self) -> Duration {
        self.timing().request()
    }

    pub(crate) fn timing(&self) -> kv_raft::Timing {
        kv_raft::Timing {
            heartbeat: self.heartbeat,
            election: self.election,
            pre_vote: self.pre_vote,
        }
    }

    /// Returns the size limit for a message from a client.
    pub(crate) fn max_receive_bytes(&self) -> usize {
        self.max_request_bytes.saturating_add(GRPC_OVERHEAD)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::super::flags;
    use super::*;

    pub(crate) fn typed(line: &str) -> FlagValues {
        let words: Vec<String> = line.split_whitespace().map(str::to_string).collect();
        match flags::parse(&words) {
            Ok(flags::Request::Run(mut typed)) => {
                derive_defaults(&mut typed);
                use_default_host(&mut typed, Some("10.0.0.7"));
                *typed
            }
            other => panic!("{line}: {other:?}"),
        }
    }

    pub(crate) fn config(line: &str) -> Config {
        Config::check(&typed(line)).unwrap_or_else(|error| panic!("{line}: {error:?}"))
    }

    /// The server must accept the flags in the help text of each earlier etcd release: all at once, and one by one.
    #[test]
    fn flags_of_earlier_releases_are_accepted() {
        let rows = include_str!("former-flags.txt").lines();
        let rows = rows.filter(|row| !row.starts_with('#'));
        let rows: Vec<_> = rows
            .map(|row| row.split_once(' ').expect("releases and a flag"))
            .collect();
        let starts = |words: &[String]| {
            let Ok(flags::Request::Run(mut typed)) = flags::parse(words) else {
                panic!("{words:?} is refused");
            };
            derive_defaults(&mut typed);
            use_default_host(&mut typed, Some("10.0.0.7"));
            let log = logging(&typed).map_err(|refusal| refusal.to_string());
            log.and_then(|_| Config::check(&typed).map_err(|reason| reason.text))
        };
        for release in ["3.3", "3.4", "3.5", "3.6"] {
            let had = |releases: &str| {
                let (first, last) = releases.split_once('-').expect("two releases");
                (first..=last).contains(&release)
            };
            let words = rows.iter().filter(|(releases, _)| had(releases));
            let words: Vec<String> = words.map(|(_, flag)| flag.to_string()).collect();
            assert!(words.len() > 60, "{release}: {words:?}");
            let config = starts(&words).expect(release);
            assert!(!config.client_tls.client_cert_auth && config.traces.is_none());
            // Every release rejects some flags unless `--advertise-client-urls` is also set.
            let other = "--advertise-client-urls=http://localhost:2379";
            for word in words {
                let started = starts(&[word.clone(), other.into()]);
                assert!(started.is_ok(), "{release} {word}: {:?}", started.err());
            }
        }
    }

    /// The flags of kubeadm's static pods, for etcd 3.5 and for 3.6 and later.
    #[test]
    fn kubeadm_starts_a_member() {
        let pki = "/etc/kubernetes/pki/etcd";
        let common = format!(
            "--advertise-client-urls=https://10.0.0.1:2379 --cert-file={pki}/server.crt --client-cert-auth=true \
             --data-dir=/var/lib/etcd --initial-advertise-peer-urls=https://10.0.0.1:2380 \
             --initial-cluster=node=https://10.0.0.1:2380 --key-file={pki}/server.key \
             --listen-client-urls=https://127.0.0.1:2379,https://10.0.0.1:2379 \
             --listen-metrics-urls=http://127.0.0.1:2381 --listen-peer-urls=https://10.0.0.1:2380 --name=node \
             --peer-cert-file={pki}/peer.crt --peer-client-cert-auth=true --peer-key-file={pki}/peer.key \
             --peer-trusted-ca-file={pki}/ca.crt --snapshot-count=10000 --trusted-ca-file={pki}/ca.crt"
        );
        let checks = [
            "--feature-gates=InitialCorruptCheck=true --watch-progress-notify-interval=5s",
            "--experimental-initial-corrupt-check=true --experimental-watch-progress-notify-interval=5s",
        ];
        for check in checks {
            let config = config(&format!("{common} {check}"));
            assert!(config.gates.initial_corrupt_check, "{check}");
            assert_eq!(config.progress_interval, Duration::from_secs(5), "{check}");
        }
    }

    #[test]
    fn a_member_connects_from_its_advertised_address() {
        let local = |flags: &str| {
            let addresses = "--initial-advertise-peer-urls=http://127.0.0.1:1,http://member:1,http://[fd00::1]:1";
            config(&format!(
                "{addresses} --initial-cluster=a=http://127.0.0.1:1 {flags}"
            ))
            .local_address()
        };
        assert_eq!(local(""), None);
        assert_eq!(
            local("--feature-gates=SetMemberLocalAddr=true"),
            "fd00::1".parse().ok()
        );
    }

    #[test]
    fn v2_follows_the_gateway_unless_its_flag_is_set() {
        for (line, is_served) in [
            ("", true),
            ("--enable-v2=false", false),
            ("--enable-grpc-gateway=false", false),
            ("--enable-grpc-gateway=false --enable-v2", true),
        ] {
            assert_eq!(config(line).enable_v2, is_served, "{line}");
        }
    }
}
