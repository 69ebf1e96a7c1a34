//! `--host` and `--cluster-key-file`: the URLs and TLS options that follow from them.

use std::net::IpAddr;

use kv_net::Url;
use kv_net::tls::{Issuance, Options, Port};

use super::FlagValues;

/// The flags of the client port or the peer port.
pub(super) struct PortFlags<'a> {
    typed: &'a FlagValues,
    port: Port,
    number: u16,
    advertise: &'a [Url],
    auto_tls: bool,
    tls: Options,
}

/// Sets the name and the URL flags that the user has not set. Returns false if there is neither a host nor a cluster key.
pub(super) fn derive_urls(typed: &mut FlagValues) -> bool {
    if typed.host.is_empty() && !has_key(typed) {
        return false;
    }

    if let Some(host) = typed.host.first().filter(|_| !typed.explicit.name) {
        typed.name = unbracketed(host).to_string();
        // A changed host must find the old data. Only members on loopback addresses share a working directory.
        if typed.data_dir.is_empty() && !typed.name.starts_with("127.") {
            typed.data_dir = "default.etcd".into();
        }
    }

    if !typed.explicit.listen_client {
        typed.listen_client = PortFlags::client(typed).listen_urls(&typed.listen_client);
    }
    if !typed.explicit.advertise_client {
        typed.advertise_client = PortFlags::client(typed).urls(&typed.advertise_client);
    }

    if !typed.explicit.listen_peer {
        typed.listen_peer = PortFlags::peer(typed).listen_urls(&typed.listen_peer);
    }
    if !typed.explicit.advertise_peer {
        typed.advertise_peer = PortFlags::peer(typed).urls(&typed.advertise_peer);
    }
    true
}

/// Rejects an invalid host, and a URL without TLS on a port that uses the cluster key.
///
/// The exception is a list with both schemes for one address. That is no oversight, but a step of the move to TLS.
pub(super) fn check(typed: &FlagValues) -> Result<(), String> {
    if let Some(host) = typed.host.iter().find(|host| !is_valid(host)) {
        return Err(format!(
            "invalid --host {host:?}: expected a name or an IP address at which others reach this machine, without a scheme or port"
        ));
    }

    let client = &PortFlags::client(typed);
    let peer = &PortFlags::peer(typed);
    let lists = [
        (client, "listen-client-urls", &typed.listen_client),
        (client, "advertise-client-urls", &typed.advertise_client),
        (client, "listen-client-http-urls", &typed.listen_client_http),
        (peer, "listen-peer-urls", &typed.listen_peer),
        (peer, "initial-advertise-peer-urls", &typed.advertise_peer),
    ];
    for (_, name, urls) in lists.iter().filter(|(port, ..)| port.uses_key()) {
        let has_twin = |plain: &Url| urls.iter().any(|url| is_secure_twin(url, plain));
        if let Some(url) = urls.iter().find(|url| !url.is_secure() && !has_twin(url)) {
            return Err(format!(
                "--cluster-key-file requires TLS, but --{name} has {url}; use https, or --listen-metrics-urls for probes \
                 without TLS. To move a running cluster to TLS, advertise https, and listen with both http and https at \
                 first: docs/guides/move-to-tls.md"
            ));
        }
    }
    Ok(())
}

/// Returns true if `secure` has TLS, `plain` has not, and both have the same address.
pub(crate) fn is_secure_twin(secure: &Url, plain: &Url) -> bool {
    secure.is_secure() && !plain.is_secure() && secure.address() == plain.address()
}

impl PortFlags<'_> {
    pub(super) fn client(typed: &FlagValues) -> PortFlags<'_> {
        PortFlags {
            typed,
            port: Port::Client,
            number: 2379,
            advertise: &typed.advertise_client,
            auto_tls: typed.auto_tls,
            tls: Options {
                cert: typed.cert_file.clone(),
                key: typed.key_file.clone(),
                client_cert: typed.client_cert_file.clone(),
                client_key: typed.client_key_file.clone(),
                trusted_ca: typed.trusted_ca_file.clone(),
                client_cert_auth: typed.client_cert_auth,
                crl: typed.client_crl_file.clone(),
                allowed_cns: typed.client_cert_allowed_cn.clone(),
                allowed_hosts: typed.client_cert_allowed_hostname.clone(),
                skip_address: typed.client_skip_client_san_verification,
                ..Options::default()
            },
        }
    }

    pub(super) fn peer(typed: &FlagValues) -> PortFlags<'_> {
        PortFlags {
            typed,
            port: Port::Peer,
            number: 2380,
            advertise: &typed.advertise_peer,
            auto_tls: typed.peer_auto_tls,
            tls: Options {
                cert: typed.peer_cert_file.clone(),
                key: typed.peer_key_file.clone(),
                client_cert: typed.peer_client_cert_file.clone(),
                client_key: typed.peer_client_key_file.clone(),
                trusted_ca: typed.peer_trusted_ca_file.clone(),
                client_cert_auth: typed.peer_client_cert_auth,
                crl: typed.peer_crl_file.clone(),
                allowed_cns: typed.peer_cert_allowed_cn.clone(),
                allowed_hosts: typed.peer_cert_allowed_hostname.clone(),
                skip_address: typed.peer_skip_client_san_verification,
                // With DNS discovery and no trusted CA file, peer certificates must be valid for the SRV domain.
                server_name: match typed.peer_trusted_ca_file.as_str() {
                    "" => typed.discovery_srv.clone(),
                    _ => String::new(),
                },
                ..Options::default()
            },
        }
    }

    /// Returns the TLS options of this port. They have the cluster key, unless the port has certificates of its own.
    pub(super) fn into_tls(self) -> Options {
        if !self.uses_key() {
            return self.tls;
        }

        let advertised = self.advertise.iter().map(Url::host);
        let given = self.typed.host.iter().map(|host| unbracketed(host));
        let mut hosts = Vec::from_iter(advertised.chain(given).map(String::from));
        hosts.sort();
        hosts.dedup();

        self.tls.with_cluster_key(Issuance {
            user: "",
            path: self.typed.cluster_key_file.clone(),
            port: self.port,
            hosts,
        })
    }

    fn uses_key(&self) -> bool {
        let files = [&self.tls.key, &self.tls.client_cert, &self.tls.trusted_ca];
        let has_file = files.iter().any(|file| !file.is_empty());
        has_key(self.typed) && !self.has_certificate() && !has_file
    }

    fn has_certificate(&self) -> bool {
        !self.tls.cert.is_empty() || self.auto_tls
    }

    fn scheme(&self) -> &'static str {
        if has_key(self.typed) || self.has_certificate() {
            "https"
        } else {
            "http"
        }
    }

    fn listen_urls(&self, defaults: &[Url]) -> Vec<Url> {
        let mut urls = self.urls(defaults);
        // A name may resolve to an address that is not this machine's, or may not resolve yet.
        if !urls.iter().all(Url::can_be_bound) {
            urls = Vec::from_iter(url(self.scheme(), "0.0.0.0", self.number));
        }

        // Commands on this machine connect to localhost. Members on other loopback addresses could not share it.
        let is_remote = |ip: IpAddr| !ip.is_loopback() && !ip.is_unspecified();
        let are_remote = urls
            .iter()
            .all(|url| url.host().parse().is_ok_and(is_remote));
        if self.port == Port::Client && are_remote {
            urls.extend(url(self.scheme(), "127.0.0.1", self.number));
        }
        urls
    }

    /// Returns a URL for each `--host`. Without that flag, returns the `defaults` with TLS.
    fn urls(&self, defaults: &[Url]) -> Vec<Url> {
        let scheme = self.scheme();
        let of_host = |host: &String| url(scheme, unbracketed(host), self.number);
        let of_default = |old: &Url| Url::parse(&format!("{scheme}://{}", old.address())).ok();
        let mut urls: Vec<Url> = match &self.typed.host[..] {
            [] => defaults.iter().filter_map(of_default).collect(),
            hosts => hosts.iter().filter_map(of_host).collect(),
        };

        urls.sort();
        urls.dedup();
        urls
    }
}

fn has_key(typed: &FlagValues) -> bool {
    !typed.cluster_key_file.is_empty()
}

fn url(scheme: &str, host: &str, port: u16) -> Option<Url> {
    if host.contains(':') {
        Url::parse(&format!("{scheme}://[{host}]:{port}")).ok()
    } else {
        Url::parse(&format!("{scheme}://{host}:{port}")).ok()
    }
}

fn unbracketed(host: &str) -> &str {
    host.trim_start_matches('[').trim_end_matches(']')
}

fn is_valid(host: &str) -> bool {
    let is_allowed = |letter: char| letter.is_ascii_alphanumeric() || "-._".contains(letter);
    match unbracketed(host).parse::<IpAddr>() {
        Ok(address) => !address.is_unspecified(),
        Err(_) => !host.is_empty() && host.chars().all(is_allowed),
    }
}

#[cfg(test)]
mod tests {
    use super::super::Config;
    use super::super::tests::{config, typed};
    use super::*;

    #[test]
    fn urls_follow_from_the_host_and_the_certificates() {
        // The listening and the advertised URLs: for clients, then for peers.
        let cases = [
            (
                "--host=a",
                "http://0.0.0.0:2379 http://a:2379 http://0.0.0.0:2380 http://a:2380",
            ),
            (
                "--host=fd00::1 --cluster-key-file=k",
                "https://[fd00::1]:2379,https://127.0.0.1:2379 https://[fd00::1]:2379 https://[fd00::1]:2380 https://[fd00::1]:2380",
            ),
            (
                "--host=b,10.0.0.1 --peer-auto-tls",
                "http://0.0.0.0:2379 http://10.0.0.1:2379,http://b:2379 https://0.0.0.0:2380 https://10.0.0.1:2380,https://b:2380",
            ),
            (
                "--host=a --cert-file=c --listen-client-urls=https://10.0.0.1:2379 --initial-advertise-peer-urls=http://b:1",
                "https://10.0.0.1:2379 https://a:2379 http://0.0.0.0:2380 http://b:1",
            ),
            (
                "--cluster-key-file=k --listen-metrics-urls=http://0.0.0.0:2381",
                "https://localhost:2379 https://localhost:2379 https://localhost:2380 https://localhost:2380",
            ),
        ];
        for (line, wanted) in cases {
            let config = config(line);
            let lists = [
                &config.listen_client,
                &config.advertise_client,
                &config.listen_peer,
                &config.advertise_peer,
            ];
            let lists = lists.map(|urls| Vec::from_iter(urls.iter().map(Url::to_string)).join(","));
            assert_eq!(lists.join(" "), wanted, "{line}");
            let founders = config.bootstrap_members(&|_| None).expect(line);
            assert_eq!(founders[&config.name], config.advertise_peer, "{line}");
        }
    }

    #[test]
    fn host_is_the_name_but_does_not_move_the_data() {
        for (host, dir) in [("a", "default.etcd"), ("127.0.0.2", "127.0.0.2.etcd")] {
            let config = config(&format!("--host={host}"));
            assert_eq!((&*config.flags.name, config.data_dir), (host, dir.into()));
        }
    }

    #[test]
    fn certificate_flags_override_the_key_for_their_port() {
        let config = config("--host=a --cluster-key-file=k --cert-file=c --key-file=d");
        assert!(config.client_tls.cluster_key.is_none() && !config.client_tls.client_cert_auth);
        assert!(config.peer_tls.client_cert_auth);
        assert_eq!(config.peer_tls.cluster_key.expect("a key").hosts, ["a"]);
    }

    #[test]
    fn invalid_hosts_and_urls_without_tls_are_rejected() {
        let cases = [
            ("--host=a:2379", "invalid --host"),
            ("--host=https://a", "invalid --host"),
            ("--host=0.0.0.0", "invalid --host"),
            ("--host=a,", "invalid --host"),
            (
                "--cluster-key-file=k --listen-peer-urls=https://127.0.0.1:1,http://127.0.0.2:1",
                "--cluster-key-file requires TLS, but --listen-peer-urls",
            ),
            (
                "--cluster-key-file=k --listen-peer-urls=http://127.0.0.1:1",
                "--cluster-key-file requires TLS, but --listen-peer-urls",
            ),
        ];
        for (line, wanted) in cases {
            let error = Config::check(&typed(line)).expect_err(line).text;
            assert!(error.starts_with(wanted), "{line}: {error}");
        }
    }
}
