//! Finds the endpoints of a cluster in the DNS `SRV` records of a domain.

/// Returns the usable endpoints, TLS endpoints first, and the ignored endpoints. Endpoints without TLS are ignored
/// unless `plain` is set. `name` selects one of several clusters in the domain.
pub async fn discover(
    domain: &str,
    name: &str,
    plain: bool,
) -> Result<(Vec<String>, Vec<String>), String> {
    let suffix = if name.is_empty() { "" } else { "-" };
    let mut found = Vec::new();
    let mut failed = Vec::new();
    for (scheme, service) in [("https", "etcd-client-ssl"), ("http", "etcd-client")] {
        let service = format!("_{service}{suffix}{name}._tcp.{domain}");
        match kv_net::lookup_srv(&service).await {
            Ok(records) => found.extend(records.into_iter().map(|place| {
                let host = place.target.trim_end_matches('.');
                format!("{scheme}://{host}:{}", place.port)
            })),
            Err(error) => failed.push(format!("lookup {service}: {error}")),
        }
    }

    if found.is_empty() {
        return Err(format!("dns lookup errors: {}", failed.join(" and ")));
    }
    let is_kept = |url: &String| plain || url.starts_with("https:");
    Ok(found.into_iter().partition(is_kept))
}
