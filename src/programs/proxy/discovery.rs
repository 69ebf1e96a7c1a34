//! Finds the cluster's endpoints in the same DNS SRV records that etcd's clients use.

use kv_interfaces::os_text;
use kv_net::dns;
use kv_net::dns::SrvRecord;
use tracing::warn;

use super::command::Discovery;

/// SRV service names and their URL schemes. TLS comes first.
const SERVICES: [(&str, &str); 2] = [("etcd-client-ssl", "https"), ("etcd-client", "http")];

/// An endpoint URL and its SRV record.
pub(crate) type Found = (String, SrvRecord);

/// Looks up the endpoints of a domain, ordered by TLS, priority and weight.
pub(crate) async fn endpoints(discovery: &Discovery) -> Result<Vec<Found>, String> {
    let Discovery {
        discovery_srv: domain,
        discovery_srv_name: suffix,
        insecure_discovery,
    } = discovery;

    let mut found = Vec::new();
    let mut failed = String::new();
    for (service, scheme) in SERVICES {
        let name = match suffix.as_str() {
            "" => format!("_{service}._tcp.{domain}"),
            suffix => format!("_{service}-{suffix}._tcp.{domain}"),
        };
        match dns::lookup_srv(&name).await {
            Ok(records) if scheme == "http" && !insecure_discovery && !records.is_empty() => {
                warn!(
                    service = name,
                    "ignoring the SRV records of members without TLS; to use them, set --insecure-discovery"
                );
            }
            Ok(records) => found.extend(in_order(records, scheme)),
            Err(error) => failed = format!(": {}", os_text(&error)),
        }
    }

    if found.is_empty() {
        Err(format!("no endpoints found for {domain}{failed}"))
    } else {
        Ok(found)
    }
}

fn in_order(mut records: Vec<SrvRecord>, scheme: &str) -> Vec<Found> {
    records.sort_by_key(|record| (record.priority, u16::MAX - record.weight));
    let named = |record: SrvRecord| (format!("{scheme}://{}", address(&record)), record);
    records.into_iter().map(named).collect()
}

/// `host:port` of a record.
pub(crate) fn address(record: &SrvRecord) -> String {
    format!("{}:{}", record.target.trim_end_matches('.'), record.port)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn srv_records_are_ordered_by_priority_and_weight() {
        let record = |priority, weight, host: &str| SrvRecord {
            priority,
            weight,
            port: 2379,
            target: host.into(),
        };
        let records = vec![record(2, 9, "c."), record(1, 1, "b."), record(1, 5, "a.")];
        let wanted = ["https://a:2379", "https://b:2379", "https://c:2379"];
        let found = in_order(records, "https");
        let found: Vec<&str> = found.iter().map(|(url, _)| &url[..]).collect();
        assert_eq!(found, wanted);
    }
}
