//! The flags that all loads share: endpoints, credentials, number of clients, and report format.

use std::cell::{Cell, OnceCell};
use std::sync::Arc;
use std::time::Duration;

use clap::{ArgAction, Args, ValueEnum};
use kv_client::{Client, Config};
use kv_cmdline::terminal::Terminal;
use kv_cmdline::{Failure, OWN, Voice, ask_password, ask_password_on_stderr};
use kv_net::{Dialer, tls};
use kv_runtime::task;
use kv_text::go;
use parking_lot::Mutex;

use super::keys::{BASE, KeyNames, seeded_bytes};
use super::load::STALL_TIMEOUT;
use super::pacer::Plan;

/// How long to wait for a server that has just been started to listen.
const START_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout for fetching the member list.
const SYNC_TIMEOUT: Duration = Duration::from_secs(5);

/// Flags of every load.
#[derive(Args, Clone)]
pub(crate) struct Global {
    /// Send the load to these members: host:port or URLs, separated by commas
    #[arg(
        long,
        global = true,
        action = ArgAction::Append,
        value_delimiter = ',',
        value_name = "URLS",
        default_value = "127.0.0.1:2379"
    )]
    pub(crate) endpoints: Vec<String>,

    /// Open this many connections, which the clients share
    #[arg(long, global = true, value_name = "N", default_value_t = 1)]
    pub(crate) conns: u64,

    /// Run this many clients, each with one request at a time
    #[arg(long, global = true, value_name = "N", default_value_t = 1)]
    pub(crate) clients: u64,

    /// Print the numbers of the plain report without rounding
    #[arg(long, global = true)]
    pub(crate) precise: bool,

    /// Also report throughput and latency for each second
    #[arg(long, global = true)]
    pub(crate) sample: bool,

    /// Log in as NAME or NAME:PASSWORD; prompts for a missing password
    #[arg(
        long,
        global = true,
        value_name = "NAME",
        default_value = "",
        hide_default_value = true
    )]
    user: String,

    /// Verify the members with these CA certificates
    #[arg(
        long,
        global = true,
        value_name = "FILE",
        default_value = "",
        hide_default_value = true
    )]
    cacert: String,

    /// Connect as root with the key file of the cluster, instead of --cacert, --cert and --key
    #[arg(long, global = true, value_name = "FILE", default_value = "", hide_default_value = true, help_heading = kv_cmdline::OWN)]
    cluster_key_file: String,

    /// Present this client certificate; needs --key
    #[arg(
        long,
        global = true,
        value_name = "FILE",
        default_value = "",
        hide_default_value = true
    )]
    cert: String,

    /// Read the private key of --cert from this file
    #[arg(
        // `--key` needs its own clap ID, because some commands have an argument named `key`.
        id = "certificate-key",
        long = "key",
        global = true,
        value_name = "FILE",
        default_value = "",
        hide_default_value = true
    )]
    key: String,

    /// Accept any server certificate; unsafe outside of tests
    #[arg(long, global = true)]
    insecure_skip_tls_verify: bool,

    /// Fail if no member is reachable within this time
    #[arg(long, global = true, value_name = "DURATION", default_value = "0s", value_parser = go::parse_duration)]
    dial_timeout: Duration,

    /// Update the endpoints from the member list at this interval; 0 means never
    #[arg(long, global = true, value_name = "DURATION", default_value = "0s", value_parser = go::parse_duration)]
    auto_sync_interval: Duration,

    /// Also write the latencies to a JSON file for Kubernetes' Perfdash
    #[arg(long, global = true)]
    pub(crate) report_perfdash: bool,

    /// Run for this time, instead of sending --total requests
    #[arg(long, global = true, value_name = "DURATION", default_value = "0s", value_parser = go::parse_duration, help_heading = OWN)]
    pub(crate) duration: Duration,

    /// Print as simple, table, or json with one line for each type of request
    #[arg(
        short,
        long,
        global = true,
        value_enum,
        value_name = "FORMAT",
        default_value = "simple",
        help_heading = OWN
    )]
    pub(crate) write_out: Form,

    #[arg(skip = Voice::Etcd)]
    pub(crate) voice: Voice,

    /// The tasks that update the endpoints of the connections. The lock lets [`Global::connect`] add one.
    #[arg(skip)]
    syncs: Arc<Mutex<task::Set>>,

    /// True once a server was reached. From then on, the run ends with a report.
    #[arg(skip)]
    pub(crate) has_connected: Cell<bool>,

    /// The command that deletes the keys which the load leaves. The report of `kv bench` ends with it.
    #[arg(skip)]
    pub(crate) deletion: OnceCell<String>,

    /// True if the range of that command is not reserved for `kv bench`.
    #[arg(skip)]
    pub(crate) has_short_mark: Cell<bool>,
}

/// What a report looks like.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Form {
    Simple,
    Table,
    Json,
}

impl Global {
    /// Prompts for the password if `--user` has none.
    pub(crate) fn complete(&mut self) -> Result<(), Failure> {
        if !self.user.is_empty() && !self.user.contains(':') {
            let password = match self.write_out {
                Form::Json => ask_password_on_stderr("Password: ")?,
                _ => ask_password("Password: ")?,
            };
            self.user = format!("{}:{password}", self.user);
        }
        Ok(())
    }

    /// Returns a copy with only the first endpoint, one connection and one client.
    pub(crate) fn first(&self) -> Global {
        Global {
            endpoints: self.endpoints.iter().take(1).cloned().collect(),
            conns: 1,
            clients: 1,
            ..self.clone()
        }
    }

    /// Builds the schedule for `total` requests at `rate` per second. Negative numbers count as zero. Under the name
    /// `benchmark`, a request is sent only when a client is free (a closed loop), as in etcd's tool.
    pub(crate) fn plan(&self, total: i64, rate: i64) -> Plan {
        let positive = |number| u64::try_from(number).unwrap_or_default();
        Plan {
            total: if self.duration.is_zero() {
                positive(total)
            } else {
                u64::MAX
            },
            rate: positive(rate),
            is_open: rate > 0 && self.voice == Voice::Own,
            duration: self.duration,
        }
    }

    /// Returns the names of `count` keys that the load writes and leaves. Each has `size` bytes after `prefix`.
    pub(crate) fn key_names(&self, prefix: &str, size: i64, count: u64) -> KeyNames {
        let names = KeyNames::new(self.voice, prefix, size, count);
        if self.voice == Voice::Own {
            self.deletion.get_or_init(|| names.deletion(0, count - 1));
            self.has_short_mark.set(count > 1 && names.has_short_mark());
        }
        names
    }

    /// Returns a text key that the load writes and leaves. It is random, so that concurrent runs seldom share it.
    pub(crate) fn random_key(&self, size: i64) -> Vec<u8> {
        // Up to four digits, after at least one character of the mark.
        let count = BASE.pow(size.clamp(2, 5) as u32 - 1);
        let names = KeyNames::new(Voice::Own, "", size, count);
        let n = fastrand::u64(..count);
        self.deletion.get_or_init(|| names.deletion(n, n));
        names.key(n)
    }

    /// Returns a source of random values. Under the name `benchmark`, it repeats one value, as etcd's tool does.
    pub(crate) fn values(&self, len: i64) -> impl Fn() -> Vec<u8> + use<> {
        let repeated = (self.voice == Voice::Etcd).then(|| fastrand::u64(..));
        move || seeded_bytes(len, repeated.unwrap_or_else(|| fastrand::u64(..)))
    }

    /// Returns true if `--sample` prints each second's line while the load runs.
    pub(crate) fn samples_live(&self) -> bool {
        let is_for_person = self.voice == Voice::Own && Terminal::output().is_some();
        self.sample && is_for_person && self.write_out != Form::Json
    }

    /// Builds the client configuration, with the endpoints rotated to start at index `first`.
    pub(crate) fn config(&self, first: usize) -> Result<Config, Failure> {
        let options = tls::Options {
            skip_verify: self.insecure_skip_tls_verify,
            cluster_key: tls::Issuance::for_command(&self.cluster_key_file, !self.user.is_empty()),
            ..tls::Options::from_files(&self.cert, &self.key, &self.cacert)
        };

        let mut endpoints = self.endpoints.clone();
        endpoints.rotate_left(first % self.endpoints.len().max(1));
        let mut config = Config::new(endpoints);
        (config.dialer, config.tls) = Dialer::of_user(options)?;

        if !self.dial_timeout.is_zero() {
            config.dial_timeout = self.dial_timeout;
        }
        if let Some((name, password)) = self.user.split_once(':') {
            config.user = Some(name.into());
            config.password = Some(password.into());
        }
        Ok(config)
    }

    /// Opens the connections; client `i` uses connection `i % conns`.
    pub(crate) async fn connect(&self) -> Result<Vec<Client>, Failure> {
        if self.voice == Voice::Own {
            kv_cmdline::check_endpoints(&self.endpoints)?;
        }
        kv_cmdline::warn_of_ignored_setting(self.voice, &self.config(0)?);

        let mut connections = Vec::new();
        // Each connection starts with a different endpoint, to spread the load.
        for n in 0..self.conns.max(1) as usize {
            let client = Client::connect(self.config(n)?).await?;
            if !self.auto_sync_interval.is_zero() {
                let sync = keep_in_sync(client.clone(), self.auto_sync_interval);
                self.syncs.lock().spawn("sync endpoints", sync);
            }
            connections.push(client);
        }

        self.reach(&connections[0]).await?;
        self.has_connected.set(true);

        let clients = connections.iter().cycle();
        Ok(clients
            .take(self.clients.max(1) as usize)
            .cloned()
            .collect())
    }

    /// Waits for a call that precedes the load. etcd's tool waits without a limit.
    pub(crate) async fn prepare<T>(
        &self,
        call: impl Future<Output = kv_client::Result<T>>,
    ) -> Result<T, Failure> {
        let limit = match self.voice {
            Voice::Own => STALL_TIMEOUT,
            Voice::Etcd => Duration::MAX,
        };

        let Ok(answer) = tokio::time::timeout(limit, call).await else {
            let text = format!(
                "no answer from {} within {limit:?}",
                self.endpoints.join(", ")
            );
            return Err(Failure::error(text).with_hint("To find out why:  kv doctor"));
        };
        Ok(answer?)
    }

    /// Fails if no server is reachable. Otherwise the load would wait forever and measure nothing.
    async fn reach(&self, client: &Client) -> Result<(), Failure> {
        let reach = client.wait_for_server(START_TIMEOUT);
        if self.dial_timeout.is_zero() {
            return self.prepare(reach).await;
        }

        let reached = tokio::time::timeout(self.dial_timeout, reach).await;
        let late = |_| {
            let endpoints = self.endpoints.join(", ");
            Failure::error(format!(
                "cannot connect to {endpoints} within --dial-timeout; check the endpoints, or increase the timeout"
            ))
        };
        Ok(reached.map_err(late)??)
    }
}

/// Periodically updates the endpoints from the member list. Keeps the current ones if that fails.
async fn keep_in_sync(client: Client, interval: Duration) {
    let asking = client.with_timeout(Some(SYNC_TIMEOUT));
    loop {
        tokio::time::sleep(interval).await;
        let _ = asking.sync().await;
    }
}
