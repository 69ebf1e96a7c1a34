//! Defaults that depend on other flags.

use std::net::UdpSocket;

use kv_net::Url;

use super::FlagValues;
use super::convert::discovery;

pub(crate) const DEFAULT_NAME: &str = "default";
const DEFAULT_PEER_URL: &str = "http://localhost:2380";
const DEFAULT_CLIENT_URL: &str = "http://localhost:2379";

/// Derives defaults from other flags. This does not apply to a configuration file.
pub(crate) fn derive_defaults(typed: &mut FlagValues) {
    if typed.explicit.listen_client && !typed.explicit.advertise_client {
        typed.advertise_client.clear();
    }

    let has_discovery = discovery(typed).is_some() || !typed.discovery_srv_name.is_empty();
    if has_discovery && !typed.explicit.initial_cluster {
        typed.initial_cluster.clear();
    }
}

/// If the server listens on `0.0.0.0`, replaces its default advertised URLs with `host`, this machine's address, and
/// returns true. Also applies `--host`, and puts the member's name and URLs into the default `--initial-cluster`.
pub(crate) fn use_default_host(typed: &mut FlagValues, host: Option<&str>) -> bool {
    let host = host.filter(|_| typed.host.is_empty());
    let mut used = false;
    let mut replace = |listen: &[Url], advertise: &mut Vec<Url>, default: &str| {
        let everywhere = listen.first().filter(|url| url.host() == "0.0.0.0");
        let untouched = matches!(&advertise[..], [url] if url.to_string() == default);
        if let (Some(host), Some(url), true) = (host, everywhere, untouched) {
            *advertise = Vec::from_iter(Url::parse(&format!("http://{host}:{}", url.port())));
            used = true;
        }
    };

    let peer = &mut typed.advertise_peer;
    let client = &mut typed.advertise_client;
    replace(&typed.listen_peer, peer, DEFAULT_PEER_URL);
    replace(&typed.listen_client, client, DEFAULT_CLIENT_URL);
    let has_derived_urls = super::host::derive_urls(typed);

    let default_cluster = format!("{DEFAULT_NAME}={DEFAULT_PEER_URL}");
    let name = &typed.name;
    let is_customized = name != DEFAULT_NAME || has_derived_urls;
    if is_customized && typed.initial_cluster == default_cluster {
        typed.initial_cluster = typed.own_entries(name);
    }
    used
}

/// Returns the source address of this machine's default route. No packet is sent.
pub(crate) fn default_host() -> Option<String> {
    let socket = UdpSocket::bind("0.0.0.0:0").ok()?;
    socket.connect("192.0.2.1:9").ok()?;
    let address = socket.local_addr().ok()?.ip();
    (!address.is_loopback() && !address.is_unspecified()).then(|| address.to_string())
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;
    use std::time::Duration;

    use super::super::tests::config;

    #[test]
    fn defaults_follow_from_other_flags() {
        let plain = config("");
        assert_eq!(plain.data_dir, PathBuf::from("default.etcd"));
        assert_eq!(
            plain.initial_cluster.text(),
            "default=http://localhost:2380"
        );
        assert_eq!(plain.request_timeout(), Duration::from_secs(7));
        assert_eq!(plain.quota.reported(), 2_147_483_648);
        assert_eq!(plain.progress_interval, Duration::from_secs(600));
        assert_eq!(plain.batch_interval, Duration::from_secs(5));
        let named = config("--name abc");
        assert_eq!(named.initial_cluster.text(), "abc=http://localhost:2380");
        assert_eq!(named.data_dir, PathBuf::from("abc.etcd"));
        let everywhere = config("--name abc --listen-peer-urls http://0.0.0.0:1234");
        assert_eq!(
            everywhere.initial_cluster.text(),
            "abc=http://10.0.0.7:1234"
        );
        let eager = config("--watch-progress-notify-interval 1ms --snapshot-count 0");
        assert_eq!(eager.progress_interval, Duration::from_millis(100));
        assert_eq!(eager.snapshot_count, 10_000);
    }
}
