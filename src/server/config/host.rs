//! `--host` and `--cluster-key-file`: the URLs and TLS options that follow from them.

use std::net::IpAddr;

use kv_net::Url;
use kv_net::tls::{Issuance, Options, Port};

use super::FlagValues;
use crate::flags::Value;

/// The flags of the client port or the peer port.
pub(super) struct PortFlags {
    port: Port,
    number: u16,
    listen: &'static str,
    advertise: &'static str,
    /// The prefix of the flags for TLS.
    prefix: &'static str,
}

pub(super) const CLIENT: PortFlags = PortFlags {
    port: Port::Client,
    number: 2379,
    listen: "listen-client-urls",
    advertise: "advertise-client-urls",
    prefix: "",
};

pub(super) const PEER: PortFlags = PortFlags {
    port: Port::Peer,
    number: 2380,
    listen: "listen-peer-urls",
    advertise: "initial-advertise-peer-urls",
    prefix: "peer-",
};

/// Sets the name and the URL flags that the user has not set. Returns false if there is neither a host nor a cluster key.
pub(super) fn derive_urls(typed: &mut FlagValues) -> bool {
    if typed.list("host").is_empty() && !has_key(typed) {
        return false;
    }
    if let Some(host) = typed
        .list("host")
        .first()
        .filter(|_| !typed.is_explicit("name"))
    {
        let name = unbracketed(host).to_string();
        // A changed host must find the old data. Only members on loopback addresses share a working directory.
        if typed.text("data-dir").is_empty() && !name.starts_with("127.") {
            typed.replace("data-dir", Value::Text("default.etcd".into()));
        }
        typed.replace("name", Value::Text(name));
    }
    for flags in [CLIENT, PEER] {
        let advertised = flags.urls(typed, flags.advertise);
        let mut listening = flags.urls(typed, flags.listen);
        // A name may resolve to an address that is not this machine's, or may not resolve yet.
        if !listening.iter().all(Url::can_be_bound) {
            listening = Vec::from_iter(url(flags.scheme(typed), "0.0.0.0", flags.number));
        }
        // Commands on this machine connect to localhost. Members on other loopback addresses could not share it.
        let is_remote = |url: &Url| {
            url.host()
                .parse()
                .is_ok_and(|ip: IpAddr| !ip.is_loopback() && !ip.is_unspecified())
        };
        if flags.port == Port::Client && listening.iter().all(is_remote) {
            listening.extend(url(flags.scheme(typed), "127.0.0.1", flags.number));
        }
        for (name, urls) in [(flags.listen, listening), (flags.advertise, advertised)] {
            if !typed.is_explicit(name) {
                typed.replace(name, Value::Urls(urls));
            }
        }
    }
    true
}

/// Rejects an invalid host, and a URL without TLS on a port that uses the cluster key.
pub(super) fn check(typed: &FlagValues) -> Result<(), String> {
    if let Some(host) = typed.list("host").iter().find(|host| !is_valid(host)) {
        return Err(format!(
            "invalid --host {host:?}: expected a name or an IP address at which others reach this machine, without a scheme or port"
        ));
    }
    let lists = [
        (CLIENT, CLIENT.listen),
        (CLIENT, CLIENT.advertise),
        (CLIENT, "listen-client-http-urls"),
        (PEER, PEER.listen),
        (PEER, PEER.advertise),
    ];
    for (_, name) in lists.iter().filter(|(flags, _)| flags.uses_key(typed)) {
        if let Some(url) = typed.urls(name).iter().find(|url| !url.is_secure()) {
            return Err(format!(
                "--cluster-key-file requires TLS, but --{name} has {url}; use https, or --listen-metrics-urls for probes without TLS"
            ));
        }
    }
    Ok(())
}

impl PortFlags {
    /// Adds the cluster key to the TLS options of this port, unless the port has certificates of its own.
    pub(super) fn add_key(&self, typed: &FlagValues, options: Options) -> Options {
        if !self.uses_key(typed) {
            return options;
        }
        let advertised = typed.urls(self.advertise).iter().map(Url::host);
        let given = typed.list("host").iter().map(|host| unbracketed(host));
        let mut hosts = Vec::from_iter(advertised.chain(given).map(String::from));
        hosts.sort();
        hosts.dedup();
        options.with_cluster_key(Issuance {
            user: "",
            path: typed.text("cluster-key-file").to_string(),
            port: self.port,
            hosts,
        })
    }

    fn uses_key(&self, typed: &FlagValues) -> bool {
        let files = ["key-file", "client-cert-file", "trusted-ca-file"];
        let has_file = files.iter().any(|name| self.has(typed, name));
        has_key(typed) && !self.has_certificate(typed) && !has_file
    }

    fn has_certificate(&self, typed: &FlagValues) -> bool {
        self.has(typed, "cert-file") || typed.bool(&format!("{}auto-tls", self.prefix))
    }

    fn has(&self, typed: &FlagValues, name: &str) -> bool {
        !typed.text(&format!("{}{name}", self.prefix)).is_empty()
    }

    fn scheme(&self, typed: &FlagValues) -> &'static str {
        if has_key(typed) || self.has_certificate(typed) {
            "https"
        } else {
            "http"
        }
    }

    /// Returns a URL for each `--host`. Without that flag, returns the default of the flag `name` with TLS.
    fn urls(&self, typed: &FlagValues, name: &str) -> Vec<Url> {
        let scheme = self.scheme(typed);
        let of_host = |host: &String| url(scheme, unbracketed(host), self.number);
        let of_default = |old: &Url| Url::parse(&format!("{scheme}://{}", old.address())).ok();
        let mut urls: Vec<Url> = match typed.list("host") {
            [] => typed.urls(name).iter().filter_map(of_default).collect(),
            hosts => hosts.iter().filter_map(of_host).collect(),
        };
        urls.sort();
        urls.dedup();
        urls
    }
}

fn has_key(typed: &FlagValues) -> bool {
    !typed.text("cluster-key-file").is_empty()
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
            assert_eq!((&*config.name, config.data_dir), (host, dir.into()));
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
                "--cluster-key-file=k --listen-peer-urls=http://127.0.0.1:1",
                "--cluster-key-file requires TLS, but --listen-peer-urls",
            ),
        ];
        for (line, wanted) in cases {
            let error = Config::check(&typed(line)).expect_err(line);
            assert!(error.starts_with(wanted), "{line}: {error}");
        }
    }
}
