//! Warnings about security flags that have no effect. etcd starts with each of these combinations, so kv does too.

use kv_net::Url;
use kv_net::tls::Options;

use super::Config;

impl Config {
    pub(crate) fn ignored_security_flags(&self) -> Vec<String> {
        let client_urls = [&self.listen_client[..], &self.listen_client_http].concat();
        let mut warnings = of_port("client", &self.client_tls, &client_urls, self.auto_tls);
        warnings.extend(of_port(
            "peer",
            &self.peer_tls,
            &self.listen_peer,
            self.peer_auto_tls,
        ));

        let mut urls = client_urls
            .iter()
            .chain(&self.listen_peer)
            .chain(&self.listen_metrics);
        let limits_versions = self.tls_min_version == "TLS1.3" || !self.tls_max_version.is_empty();
        let limits_tls = limits_versions || !self.cipher_suites.is_empty();
        if limits_tls && !urls.any(Url::is_secure) {
            warnings.push(
                "the flags for TLS versions and cipher suites have no effect without an https URL"
                    .into(),
            );
        }

        let uses_key = self.client_tls.cluster_key.is_some() || self.peer_tls.cluster_key.is_some();
        if !uses_key && !self.cluster_key_file.is_empty() {
            warnings.push(
                "--cluster-key-file has no effect, because both ports have TLS flags of their own"
                    .into(),
            );
        }

        let limits_hosts = self.host_whitelist.iter().any(|host| host != "*");
        if limits_hosts && client_urls.iter().all(Url::is_secure) {
            warnings.push("--host-whitelist has no effect on URLs with TLS".into());
        }

        let has_discovery_secret = [
            &self.discovery_cacert,
            &self.discovery_cert,
            &self.discovery_user,
        ]
        .iter()
        .any(|flag| !flag.is_empty());
        if has_discovery_secret && self.discovery_endpoints.is_empty() {
            warnings.push("the certificates and the user for discovery have no effect without --discovery-endpoints".into());
        }
        warnings
    }
}

/// Returns the warnings for the client port or the peer port. `tls.rs` logs those that etcd has too.
fn of_port(port: &str, tls: &Options, urls: &[Url], auto_tls: bool) -> Vec<String> {
    let prefix = if port == "peer" { "--peer-" } else { "--" };
    let mut warnings = Vec::new();

    for url in urls.iter().filter(|url| !url.is_secure()) {
        if !tls.trusted_ca.is_empty() {
            warnings.push(format!(
                "{prefix}trusted-ca-file has no effect on {url}; use https"
            ));
        }
        if auto_tls {
            warnings.push(format!(
                "{prefix}auto-tls has no effect on {url}; use https"
            ));
        }
    }

    let restrictions = [
        ("crl-file", !tls.crl.is_empty()),
        ("cert-allowed-cn", !tls.allowed_cns.is_empty()),
        ("cert-allowed-hostname", !tls.allowed_hosts.is_empty()),
    ];
    for (flag, is_set) in restrictions {
        if is_set && !tls.requires_certificate() {
            warnings.push(format!("--{port}-{flag} has no effect on incoming connections without {prefix}trusted-ca-file"));
        }
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::super::tests::config;

    #[test]
    fn security_flag_causes_a_warning_only_if_it_has_no_effect() {
        let clients =
            "--listen-client-urls=https://127.0.0.1:1 --advertise-client-urls=https://127.0.0.1:1";
        let peers = "--listen-peer-urls=https://127.0.0.1:2";
        let verified_clients = &*format!("{clients} --trusted-ca-file=ca");
        let verified_peers = &*format!("{peers} --peer-trusted-ca-file=ca");

        for (flag, ignoring, applying) in [
            ("--trusted-ca-file=ca", "", clients),
            ("--peer-trusted-ca-file=ca", clients, peers),
            ("--auto-tls", "", clients),
            ("--peer-auto-tls", "", peers),
            ("--client-crl-file=crl", clients, verified_clients),
            (
                "--client-cert-allowed-hostname=a",
                clients,
                verified_clients,
            ),
            ("--peer-crl-file=crl", peers, verified_peers),
            ("--peer-cert-allowed-cn=a", peers, verified_peers),
            ("--tls-min-version=TLS1.3", "", peers),
            ("--cipher-suites=TLS_AES_128_GCM_SHA256", "", clients),
            ("--host-whitelist=a", clients, ""),
            (
                "--cluster-key-file=key",
                "--cert-file=a --peer-cert-file=b",
                "",
            ),
            (
                "--discovery-cacert=ca",
                "",
                "--discovery-token=t --discovery-endpoints=a:1",
            ),
        ] {
            let count = |others| {
                config(&format!("{flag} {others}"))
                    .ignored_security_flags()
                    .len()
            };
            assert_eq!((count(ignoring), count(applying)), (1, 0), "{flag}");
        }
    }
}
