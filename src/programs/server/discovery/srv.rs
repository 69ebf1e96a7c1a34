//! Discovers members in the DNS `SRV` records of a domain, with and without TLS.

use std::collections::BTreeSet;

use kv_net::dns::resolve;
use kv_runtime::blocking::blocking;
use kv_text::go;
use tracing::info;

use crate::config::Config;

/// Builds `--initial-cluster` from the SRV records of `--discovery-srv`. If `is_member` is true, fails unless the
/// records include this member.
pub(crate) async fn find(config: &Config, is_member: bool) -> Result<String, String> {
    let suffix = match config.discovery_srv_name.as_str() {
        "" => String::new(),
        name => format!("-{name}"),
    };

    let mut own = BTreeSet::new();
    for url in &config.advertise_peer {
        own.insert((address_of(url.host()).await, url.port().to_string()));
    }

    let mut members = Vec::new();
    let mut failed = String::new();
    for (scheme, service) in [("https", "etcd-server-ssl"), ("http", "etcd-server")] {
        let name = format!("_{service}{suffix}._tcp.{}", config.discovery_srv);
        let records = match kv_net::lookup_srv(&name).await {
            Ok(records) => records,
            Err(error) => {
                failed = format!("lookup {name}: {error}");
                continue;
            }
        };

        // Like etcd, count from 0 for each scheme. URLs with the same name form one member, so the names affect the IDs.
        let mut others = 0;
        for record in records {
            let host = record.target.trim_end_matches('.');
            let port = record.port.to_string();
            let address = address_of(host).await;
            let name = if own.contains(&(address, port.clone())) {
                config.name.clone()
            } else {
                others += 1;
                (others - 1).to_string()
            };
            info!(service, host, port, name, "got bootstrap from DNS");
            members.push((name, format!("{scheme}://{host}:{port}")));
        }
    }

    if members.is_empty() {
        return Err(format!("error querying DNS SRV records: {failed}"));
    }
    if is_member {
        check(config, &members)?;
    }

    let pairs = members.iter().map(|(name, url)| format!("{name}={url}"));
    Ok(pairs.collect::<Vec<_>>().join(","))
}

/// Resolves a host to its IP address. Returns the name if that fails.
async fn address_of(host: &str) -> String {
    let host = host.to_string();
    blocking(move || resolve(&host).unwrap_or(host)).await
}

fn check(config: &Config, members: &[(String, String)]) -> Result<(), String> {
    let mut own = members.iter().filter(|(name, _)| *name == config.name);
    let Some((_, url)) = own.next() else {
        let name = &config.name;
        return Err(format!(
            "cannot find local etcd member {} in SRV records",
            go::quote_text(name)
        ));
    };

    let secure = url.starts_with("https:");
    match config
        .advertise_peer
        .iter()
        .find(|url| url.is_secure() != secure)
    {
        Some(other) => Err(format!(
            "the SRV record {url} and --initial-advertise-peer-urls {other} have different schemes; use http or https for both"
        )),
        None => Ok(()),
    }
}
