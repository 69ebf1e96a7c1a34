//! A member's TLS setup: loads or generates its certificates, and warns before they expire.

use std::collections::HashMap;
use std::sync::Arc;

use kv_interfaces::{Reason, reason};
use kv_metrics as metrics;
use kv_net::tls::expiry::{self, CHECK_INTERVAL, DAY, seconds_until, warning};
use kv_net::tls::{Acceptor, Endpoint, Options, make_certificate};
use kv_net::{Dialer, Settings, Url};
use kv_runtime::blocking::blocking;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use super::config::Config;

/// The TLS configuration for incoming and outgoing connections. A listener without an acceptor does not accept TLS.
#[derive(Clone, Default)]
pub(crate) struct Tls {
    pub(crate) client: Option<Arc<Acceptor>>,
    pub(crate) metrics: Option<Arc<Acceptor>>,
    pub(crate) peer: Option<Arc<Acceptor>>,
    /// Connects to other members.
    pub(crate) dialer: Dialer,
    /// True if the peer port accepts the certificates of clients.
    pub(crate) shares_a_ca: bool,
}

impl Tls {
    /// Reads all files once, so that a bad file fails at startup instead of at the first connection.
    pub(crate) fn new(config: &Config) -> Result<Tls, Reason> {
        let peer = Side::of_peers(config)?;
        let client = Side::of_clients(config)?;
        let metrics = config.listen_metrics.iter().any(Url::is_secure);
        if metrics && client.options.is_empty() {
            return Err(
                "client TLS key/cert (--cert-file, --key-file) must be provided for metrics secure url"
                    .into(),
            );
        }

        let accept = |side: &Side, endpoint, is_used: bool| -> Result<_, Reason> {
            let acceptor = is_used.then(|| Acceptor::new(&side.options, endpoint));
            Ok(acceptor.transpose()?.map(Arc::new))
        };
        let dialer = Dialer::new(peer.options.clone()).from_address(config.local_address());
        if !peer.options.is_empty() || !peer.options.trusted_ca.is_empty() {
            dialer.check()?;
        }

        Ok(Tls {
            shares_a_ca: peer.is_used && peer.options.shares_a_ca_with(&client.options),
            client: accept(&client, Endpoint::Client, client.is_used)?,
            metrics: accept(&client, Endpoint::Metrics, metrics)?,
            peer: accept(&peer, Endpoint::Peer, peer.is_used)?,
            dialer,
        })
    }

    pub(crate) fn peer_listener(&self, config: &Config) -> Settings {
        Settings {
            tls: self.peer.clone(),
            is_essential: true,
            ..config.listener(true, false)
        }
    }

    pub(crate) fn metrics_listener(&self, config: &Config) -> Settings {
        Settings {
            tls: self.metrics.clone(),
            is_essential: true,
            ..config.listener(true, true)
        }
    }

    fn seconds_left(&self) -> HashMap<String, i64> {
        expiry::seconds_left(self.client.iter().chain(&self.peer), &self.dialer)
    }

    /// The generations of the cluster key, as in `2,1`.
    fn generations(&self) -> Option<String> {
        let mut ports = self
            .client
            .iter()
            .chain(&self.peer)
            .map(|port| port.generations());
        let generations = ports.find(|generations| !generations.is_empty())?;
        Some(Vec::from_iter(generations.iter().map(u64::to_string)).join(","))
    }

    /// Returns the clients whose certificates expire soon, with the seconds that are left.
    fn expiring_clients(&self) -> impl Iterator<Item = (String, i64)> {
        let clients = self.client.iter().flat_map(|port| port.expiring_clients());
        clients.map(|(name, until)| (name, seconds_until(until)))
    }

    /// Updates the gauges for the cluster key, and for the days until each certificate expires.
    pub(crate) fn measure(&self) {
        metrics::SHARED_CA.set(self.shares_a_ca.into());

        metrics::CLUSTER_KEY.reset();
        if let Some(generations) = self.generations() {
            metrics::CLUSTER_KEY
                .with_label_values(&[&generations])
                .set(1);
        }

        metrics::CLIENT_CERTIFICATE_DAYS.reset();
        for (name, left) in self.expiring_clients() {
            let days = metrics::CLIENT_CERTIFICATE_DAYS.with_label_values(&[&name]);
            days.set(left as f64 / DAY as f64);
        }

        for (path, left) in self.seconds_left() {
            let days = left as f64 / DAY as f64;
            metrics::CERTIFICATE_DAYS
                .with_label_values(&[&path])
                .set(days);
        }
    }

    /// Warns about certificates that expire soon, and logs each step of a rotation, until `stop`.
    pub(crate) async fn watch(self, stop: CancellationToken) {
        let mut warnings = expiry::Warnings::default();
        let mut clients = HashMap::new();
        let mut logged = None;
        while !stop.is_cancelled() {
            let tls = self.clone();
            // Reload on a blocking thread: the files may have changed since the last handshake.
            let reloaded = blocking(move || {
                let acceptors = [&tls.client, &tls.peer].into_iter().flatten();
                acceptors.for_each(|acceptor| acceptor.refresh());
                tls.seconds_left()
            });
            for (path, left) in reloaded.await {
                warnings.check(&path, left);
            }

            let before = std::mem::take(&mut clients);
            for (name, left) in self.expiring_clients() {
                if before.get(&name) != Some(&warning(left)) {
                    warn!(
                        name,
                        "days-left" = left / DAY,
                        "the certificate of a client expires soon; issue a new one"
                    );
                }
                clients.insert(name, warning(left));
            }

            let before = std::mem::replace(&mut logged, self.generations());
            match logged.as_ref().filter(|_| logged != before) {
                Some(generations) if generations.contains(',') => warn!(
                    generations,
                    "this member trusts two cluster keys, until it gets the file from `kv cert rotate finish FILE`"
                ),
                Some(generations) => info!(generations, "loaded the cluster key"),
                None => {}
            }

            tokio::select! {
                () = tokio::time::sleep(CHECK_INTERVAL) => {}
                () = stop.cancelled() => {}
            }
        }
    }
}

/// The TLS options for clients or for peers, including the generated certificate with auto TLS.
struct Side {
    options: Options,
    /// True if at least one listen URL uses TLS.
    is_used: bool,
}

impl Side {
    fn of_clients(config: &Config) -> Result<Side, Reason> {
        let urls = [&config.listen_client[..], &config.listen_client_http].concat();
        let side = Side::new("client", &config.client_tls, &urls, config.auto_tls, config)?;
        if let Some(url) = side.lacks_certificate(&urls) {
            return Err(reason!(
                "TLS key/cert (--cert-file, --key-file) must be provided for client url {url} with HTTPS scheme"
            ));
        }

        for url in urls.iter().filter(|url| !url.is_secure()) {
            let url = url.to_string();
            if !side.options.is_empty() {
                warn!(
                    "client-url" = url,
                    "scheme is http or unix while key and cert files are present; ignoring key and cert files"
                );
            }
            if side.options.client_cert_auth {
                warn!(
                    "client-url" = url,
                    "scheme is http or unix while --client-cert-auth is enabled; ignoring client cert auth for this URL"
                );
            }
        }
        Ok(side)
    }

    fn of_peers(config: &Config) -> Result<Side, Reason> {
        let urls = &config.listen_peer;
        let side = Side::new("peer", &config.peer_tls, urls, config.peer_auto_tls, config)?;
        if let Some(url) = side.lacks_certificate(urls) {
            return Err(reason!(
                "TLS key/cert (--peer-cert-file, --peer-key-file) must be provided for peer url {url} with HTTPS scheme"
            ));
        }

        for url in urls.iter().filter(|url| !url.is_secure()) {
            let url = url.to_string();
            if !side.options.is_empty() {
                warn!(
                    "peer-url" = url,
                    "scheme is HTTP while key and cert files are present; ignoring key and cert files"
                );
            }
            if side.options.client_cert_auth {
                warn!(
                    "peer-url" = url,
                    "scheme is HTTP while --peer-client-cert-auth is enabled; ignoring client cert auth for this URL"
                );
            }
        }
        Ok(side)
    }

    /// With `auto_tls`, generates a self-signed certificate if none is given.
    fn new(
        name: &str,
        given: &Options,
        urls: &[Url],
        auto_tls: bool,
        config: &Config,
    ) -> Result<Side, Reason> {
        let mut options = given.clone();
        options.settings = config.tls_policy.settings()?;

        let secure = urls.iter().filter(|url| url.is_secure());
        let hosts: Vec<String> = secure.map(|url| url.host().to_string()).collect();
        if auto_tls && !options.is_empty() {
            warn!("ignoring {name} auto TLS since certs given");
        } else if auto_tls && !hosts.is_empty() {
            let dir = config.data_dir.join("fixtures").join(name);
            let generated = make_certificate(&dir, &hosts, config.self_signed_years)?;
            (options.cert, options.key) = generated;
            // With auto TLS, do not verify certificates, because those of the other members are self-signed too.
            options.skip_verify = true;
        }

        if !options.is_empty() {
            info!(
                "tls-info" = %options,
                "cipher-suites" = config.cipher_suites.join(","),
                "starting with {name} TLS"
            );
        }
        Ok(Side {
            options,
            is_used: !hosts.is_empty(),
        })
    }

    /// Returns the first URL that uses TLS, if there is no certificate.
    fn lacks_certificate<'a>(&self, urls: &'a [Url]) -> Option<&'a Url> {
        let is_missing = self.options.is_empty();
        urls.iter().find(|url| is_missing && url.is_secure())
    }
}
