//! Starts the proxy or the gateway from its flags, and shuts the proxy down on a signal.

use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use kv_client::{Client, Config, Keepalive};
use kv_cmdline::{Failure, Voice};
use kv_interfaces::Reason;
use kv_metrics as metrics;
use kv_net::dns::SrvRecord;
use kv_net::tls::expiry;
use kv_net::{Bound, Dialer, Settings, Url, tls};
use kv_runtime::blocking::blocking;
use kv_runtime::signals::{ShutdownCause, Signals};
use kv_runtime::telemetry::raw;
use kv_runtime::threads::Threads;
use kv_runtime::{interrupt, notify_init, task, telemetry};
use tokio::runtime::Builder;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use super::browsers::BrowserFilter;
use super::command::{Discovery, Gateway, Start};
use super::front::{Front, MetricsService};
use super::pages::Pages;
use super::registry::Registry;
use super::renewals::Renewals;
use super::watch::Hub;
use super::{body, discovery, gateway};

/// Timeout for fetching the member list during an endpoint sync.
const SYNC_TIMEOUT: Duration = Duration::from_secs(5);

/// Forwarded HTTP requests may use at most 1/4 of the connection limit. Each needs another connection to a member, and
/// gRPC calls must not run out of connections.
const FORWARDED_SHARE: usize = 4;

/// How long shutdown waits for calls in progress.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) fn gateway(mut gateway: Gateway) -> ExitCode {
    kv_net::raise_file_limit();
    if !gateway.trusted_ca_file.is_empty() {
        warn!("--trusted-ca-file has no effect: the gateway verifies neither members nor clients");
    }

    let run = async {
        let records = discover(&gateway.discovery, &mut gateway.endpoints).await?;
        gateway::run(gateway, records).await
    };
    let ended = runtime().and_then(|runtime| task::run(&runtime, run));
    match ended {
        Ok(()) => ExitCode::SUCCESS,
        Err(reason) if telemetry::is_plain() => kv_cmdline::end(Voice::Own, Err(reason.into())),
        Err(reason) => {
            kv_cmdline::say(reason.text);
            ExitCode::FAILURE
        }
    }
}

pub(crate) fn proxy(start: Start) -> ExitCode {
    let ended = run_to_end(start);
    telemetry::flush();
    match ended {
        Ok(ending) => return ending.end_process(),
        Err(reason) if telemetry::is_plain() => kv_cmdline::print_error(Voice::Own, &reason),
        Err(reason) => kv_cmdline::remark(reason.text()),
    }
    ExitCode::FAILURE
}

fn run_to_end(start: Start) -> Result<ShutdownCause, Failure> {
    kv_net::raise_file_limit();
    check(&start)?;

    if start.debug {
        let options = telemetry::Options {
            level: telemetry::Level::Debug,
            format: telemetry::Format::Json,
            outputs: vec!["stderr".into()],
            rotation: None,
        };
        telemetry::configure(options)?;
    }

    task::run(&runtime()?, run(start))
}

/// At a terminal, prints where the proxy listens and where it forwards to.
pub(crate) fn greet(address: &str, endpoints: &[String]) {
    if telemetry::is_plain() {
        kv_cmdline::remark(format_args!(
            "The proxy is listening on {address}, and forwards to {}.\nPress Ctrl-C to stop.",
            endpoints.join(", ")
        ));
    }
}

/// Builds a single-threaded runtime: handling a call costs little more than waking another thread would.
fn runtime() -> Result<tokio::runtime::Runtime, Reason> {
    let runtime = Builder::new_current_thread().enable_all().build();
    runtime.map_err(Reason::from)
}

fn check(start: &Start) -> Result<(), String> {
    kv_runtime::process_memory::check_limit(start.memory_limit)?;

    let registers = !start.resolver_prefix.is_empty();
    if registers && start.resolver_ttl < 1 {
        return Err(format!("invalid resolver-ttl {}", start.resolver_ttl));
    }
    if !registers && start.resolver_ttl > 0 {
        return Err("invalid resolver-prefix \"\"".into());
    }
    if registers && start.advertise_client_url.is_empty() {
        return Err("invalid advertise-client-url \"\"".into());
    }

    if !start.experimental_leasing_prefix.is_empty() {
        warn!("--experimental-leasing-prefix has no effect: the proxy does not lease keys");
    }
    if start.enable_pprof {
        warn!(
            "--enable-pprof has no effect, because there is no Go runtime; profile this process with `perf record --pid`"
        );
    }

    check_tls(start)
}

/// Reports the TLS flags that have no effect. Fails where etcd does.
fn check_tls(start: &Start) -> Result<(), String> {
    let verifies_clients = !start.trusted_ca_file.is_empty();
    if !verifies_clients && !start.client_crl_file.is_empty() {
        warn!("--client-crl-file has no effect without --trusted-ca-file");
    }
    if has_tls(start) {
        return Ok(());
    }

    if verifies_clients {
        return Err("--trusted-ca-file needs --cert-file and --key-file; to verify the cluster, use --cacert".into());
    }
    if Url::parse(&start.metrics_addr).is_ok_and(|url| url.is_secure()) {
        return Err("--metrics-addr with TLS needs --cert-file and --key-file".into());
    }

    let limits_versions = start.tls_min_version == "TLS1.3" || !start.tls_max_version.is_empty();
    if limits_versions || !start.listen_cipher_suites.is_empty() {
        warn!("the flags for TLS versions and cipher suites have no effect without --cert-file");
    }
    Ok(())
}

/// If a discovery domain is set, replaces the endpoints with those from DNS and returns their SRV records.
async fn discover(
    discovery: &Discovery,
    endpoints: &mut Vec<String>,
) -> Result<Vec<SrvRecord>, String> {
    if discovery.discovery_srv.is_empty() {
        return Ok(Vec::new());
    }

    let found = discovery::endpoints(discovery).await?;
    let (urls, records) = found.into_iter().unzip();
    *endpoints = urls;
    info!(endpoints = ?raw(endpoints.clone()), "found the members of the cluster in DNS SRV records");
    Ok(records)
}

/// Runs the proxy until it receives a signal.
async fn run(mut start: Start) -> Result<ShutdownCause, Failure> {
    discover(&start.discovery, &mut start.endpoints).await?;
    kv_overload::set_limit(Some(start.memory_limit).filter(|bytes| *bytes > 0));
    let _memory = task::spawn(
        "memory",
        kv_overload::enforce(Threads::current(), |_| 0, || 0),
    );

    let mut signals = Signals::new()?;
    interrupt::defer();

    let tls = acceptor(&start)?;
    let scheme = if tls.is_some() { "https" } else { "http" };
    let bound = bind(&format!("{scheme}://{}", start.listen_addr))?;
    info!(
        address = bound.address,
        "listening for gRPC proxy client requests"
    );

    let config = upstream(&start)?;
    if let Some(warning) = config.ignored_setting() {
        warn!("{warning}");
    }
    let _certificates = task::spawn(
        "certificates",
        watch_certificates(tls.clone(), config.dialer.clone()),
    );

    let client = Client::connect(config).await?;
    let stop = CancellationToken::new();
    let front = Arc::new(front(&start, client, stop.clone())?);

    let settings = Settings {
        is_essential: false,
        max_concurrent_streams: u32::try_from(start.max_concurrent_streams).unwrap_or(u32::MAX),
        keepalive_interval: start.grpc_keepalive_interval,
        keepalive_timeout: start.grpc_keepalive_timeout,
        http1: true,
        http2: true,
        tls,
    };
    let mut listeners = task::Set::default();
    listeners.spawn(
        "client listener",
        kv_net::serve(bound, front.clone(), settings.clone(), stop.clone()),
    );

    if !start.metrics_addr.is_empty() {
        let bound = bind(&start.metrics_addr)?;
        info!(address = bound.address, "gRPC proxy listening for metrics");
        let service = Arc::new(MetricsService(front.clone()));
        let settings = Settings {
            is_essential: true,
            ..settings
        };
        listeners.spawn(
            "metrics listener",
            kv_net::serve(bound, service, settings, stop.clone()),
        );
    }

    info!("started gRPC proxy");
    greet(&start.listen_addr, &start.endpoints);
    notify_init();

    let ending = tokio::select! {
        ending = signals.next() => ending,
        () = keep_in_sync(&front, start.endpoints_auto_sync_interval) => return Err("internal error: the task that updates the endpoints has ended".into()),
        () = front.registry.run() => return Err("internal error: the task that registers the proxy has ended".into()),
        Some(ended) = listeners.join_next() => return Err(format!("a listener failed: {ended:?}").into()),
    };

    info!(signal = ending.name(), "received signal; shutting down");
    front.registry.leave().await;
    stop.cancel();
    let drained = async { while listeners.join_next().await.is_some() {} };
    if tokio::time::timeout(DRAIN_TIMEOUT, drained).await.is_err() {
        warn!("shutdown timeout: closing connections with requests in progress");
    }
    Ok(ending)
}

/// Warns of the proxy's certificates before they expire, and keeps their metric up to date.
async fn watch_certificates(acceptor: Option<Arc<tls::Acceptor>>, dialer: Dialer) {
    let mut warnings = expiry::Warnings::default();
    loop {
        let acceptor = acceptor.clone();
        let dialer = dialer.clone();
        let reloaded = blocking(move || {
            acceptor.iter().for_each(|acceptor| acceptor.refresh());
            expiry::seconds_left(&acceptor, &dialer)
        });

        for (path, left) in reloaded.await {
            warnings.check(&path, left);
            let days = metrics::CERTIFICATE_DAYS.with_label_values(&[&path]);
            days.set(left as f64 / expiry::DAY as f64);
        }
        tokio::time::sleep(expiry::CHECK_INTERVAL).await;
    }
}

/// Periodically updates the endpoints of all the proxy's cluster clients from the member list.
async fn keep_in_sync(front: &Front, interval: Duration) {
    if interval.is_zero() {
        return std::future::pending().await;
    }
    loop {
        tokio::time::sleep(interval).await;
        let mut clients = front.hub.clients();
        clients.extend([front.client.clone(), front.bulk_client.clone()]);
        for client in clients {
            if let Err(error) = client.with_timeout(Some(SYNC_TIMEOUT)).sync().await {
                warn!(error = %error, "cannot update the endpoints from the member list; keeping the current ones");
            }
        }
    }
}

fn bind(url: &str) -> Result<Bound, Reason> {
    Ok(Bound::bind(&Url::parse(url)?, false)?)
}

fn front(start: &Start, client: Client, stop: CancellationToken) -> Result<Front, Failure> {
    let namespaced_client = if start.namespace.is_empty() {
        None
    } else {
        Some(client.with_namespace(start.namespace.as_bytes()))
    };
    let keys = namespaced_client.as_ref().unwrap_or(&client);
    let max_receive = usize::try_from(start.max_recv_bytes).unwrap_or(usize::MAX);

    // Large responses use separate connections to the cluster, so that they do not block small calls while they are
    // unread.
    let bulk_client = client.with_new_connections()?;
    let hub = Hub::new(keys.clone());
    let itself = if start.advertise_client_url.is_empty() {
        None
    } else {
        Some(itself(start))
    };

    Ok(Front {
        hub: hub.clone(),
        renewals: Renewals::new(hub),
        bulk_client,
        is_ordered: start.experimental_serializable_ordering,
        logs: start.experimental_enable_grpc_logging,
        registry: Arc::new(Registry::new(
            keys,
            &start.resolver_prefix,
            start.resolver_ttl,
            &start.advertise_client_url,
        )),
        pages: Pages {
            client: keys.clone(),
            permits: Arc::new(Semaphore::new(
                kv_overload::connections::connection_limit() / FORWARDED_SHARE,
            )),
            has_gateway: namespaced_client.is_none(),
            browsers: BrowserFilter::new(
                &start.listen_addr,
                &start.advertise_client_url,
                has_tls(start),
            ),
            itself,
            scraped: Default::default(),
        },
        max_send: size_limit(start.max_send_bytes).unwrap_or(usize::MAX),
        max_receive,
        namespaced_client,
        client,
        stop,
    })
}

/// Builds the configuration for connecting to this proxy. As in etcd, the server certificate is also the client
/// certificate.
fn itself(start: &Start) -> Config {
    let mut config = Config::new([start.advertise_client_url.clone()]);
    config.tls = has_tls(start);
    config.dialer = Dialer::new(tls::Options {
        skip_verify: start.trusted_ca_file.is_empty(),
        ..tls::Options::from_files(&start.cert_file, &start.key_file, &start.trusted_ca_file)
    });
    config
}

/// Returns true if the proxy serves its clients with TLS.
fn has_tls(start: &Start) -> bool {
    start.auto_tls || !start.cert_file.is_empty()
}

fn size_limit(bytes: Option<i64>) -> Option<usize> {
    usize::try_from(bytes?).ok()
}

/// Builds the configuration for connecting to the cluster.
fn upstream(start: &Start) -> Result<Config, Reason> {
    let mut options = tls::Options {
        skip_verify: start.insecure_skip_tls_verify,
        ..tls::Options::from_files(&start.cert, &start.key, &start.cacert)
    };

    // Check the files first, so that only a common name gets the advice below.
    Dialer::of_user(options.clone())?;
    options.forbid_common_name = true;
    let advice = "; with a cluster key, issue one without a name:  kv cert client proxy --no-user --cluster-key-file=FILE";

    let mut config = Config::new(start.endpoints.iter().map(String::as_str));
    (config.dialer, config.tls) =
        Dialer::of_user(options).map_err(|reason| reason.map(|text| text + advice))?;
    config.stream_window_bytes = body::STREAM_WINDOW_BYTES;
    config.ranks_endpoints = true;
    config.logs_reachability = true;
    if !start.dial_keepalive_time.is_zero() {
        config.keepalive = Keepalive {
            interval: start.dial_keepalive_time,
            timeout: start.dial_keepalive_timeout,
            while_idle: start.permit_without_stream,
        };
    }

    config.max_send_bytes = size_limit(start.max_send_bytes);
    config.max_receive_bytes = usize::try_from(start.max_recv_bytes).ok();
    Ok(config)
}

/// Builds the TLS acceptor for client connections, or `None` if TLS is off.
fn acceptor(start: &Start) -> Result<Option<Arc<tls::Acceptor>>, Reason> {
    // Validate the flags for TLS versions and cipher suites even without TLS, so that an invalid value is reported
    // before a certificate is configured.
    let settings = tls::Settings::new(
        &start.tls_min_version,
        &start.tls_max_version,
        &start.listen_cipher_suites,
    )?;

    let mut options = tls::Options {
        client_cert_auth: !start.trusted_ca_file.is_empty(),
        crl: start.client_crl_file.clone(),
        settings,
        ..tls::Options::from_files(&start.cert_file, &start.key_file, &start.trusted_ca_file)
    };
    if options.is_empty() && !start.auto_tls {
        return Ok(None);
    }

    if options.is_empty() {
        let dir = std::path::Path::new(&start.data_dir).join("fixtures/proxy");
        let host = start
            .listen_addr
            .rsplit_once(':')
            .filter(|(host, _)| !host.is_empty());
        let hosts = [host.map_or("localhost", |(host, _)| host).to_string()];
        (options.cert, options.key) =
            tls::make_certificate(&dir, &hosts, start.self_signed_cert_validity)?;
    }

    let acceptor = tls::Acceptor::new(&options, tls::Endpoint::Client)?;
    Ok(Some(Arc::new(acceptor)))
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;

    use super::super::command::{Program, read_etcd};
    use super::*;

    #[test]
    fn versions_of_tls_are_checked_without_a_certificate() {
        let words = ["etcd", "grpc-proxy", "start", "--tls-min-version=TLS1.1"];
        let Ok(Program::Proxy(start)) = read_etcd(&words.map(OsString::from)) else {
            panic!("no proxy");
        };
        let refusal = r#"unexpected TLS version "TLS1.1" (must be one of: TLS1.2, TLS1.3)"#;
        let accepted = acceptor(&start).map_err(|reason| reason.text);
        assert_eq!(accepted.err().as_deref(), Some(refusal));
    }
}
