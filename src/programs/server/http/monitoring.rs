//! Serves `/metrics` for Prometheus, and Go's expvar variables.

use std::net::IpAddr;
use std::sync::{Arc, LazyLock};

use http::{HeaderMap, HeaderValue, Response, StatusCode, header};
use kv_api::etcdserverpb::AlarmType;
use kv_metrics as metrics;
use kv_net::Url;
use kv_overload::{Account, Workers};
use kv_runtime::resource_usage;
use parking_lot::Mutex;
use serde_json::json;

use super::super::body::Body;
use super::super::member::Member;
use super::{EXPOSITION, Http, answer};

/// Renders the metrics. It takes milliseconds.
fn scrape(member: Option<&Member>, is_zipped: bool) -> Vec<u8> {
    /// A scrape resets some gauges before it sets them, so another scrape must not read them meanwhile.
    static GAUGES: Mutex<()> = Mutex::new(());

    let _gauges = GAUGES.lock();
    if let Some(member) = member {
        measure(member);
    }
    resource_usage::measure();

    metrics::SCRAPES_IN_FLIGHT.inc();
    let text = metrics::text();
    metrics::SCRAPES_IN_FLIGHT.dec();

    if is_zipped {
        gzip(text.as_bytes())
    } else {
        text.into()
    }
}

pub(crate) async fn metrics(
    member: Option<Arc<Member>>,
    headers: &HeaderMap,
    client: &Arc<Account>,
) -> Response<Body> {
    /// Scrapes have their own workers, so that they never wait for the jobs of calls.
    static SCRAPERS: LazyLock<Workers> = LazyLock::new(|| Workers::new(1));

    let [good, ..] = ["200", "500", "503"].map(|code| metrics::SCRAPES.with_label_values(&[code]));
    let is_zipped = headers
        .get_all(header::ACCEPT_ENCODING)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .any(|value| value.split(',').any(|item| item.trim().starts_with("gzip")));

    let page = SCRAPERS
        .run(client, move || scrape(member.as_deref(), is_zipped))
        .await;
    good.inc();

    let mut response = answer(StatusCode::OK, EXPOSITION, page);
    let gzip = is_zipped.then_some((header::CONTENT_ENCODING, HeaderValue::from_static("gzip")));
    response.headers_mut().extend(gzip);
    response
}

impl Http {
    /// Go's expvar page.
    pub(super) fn variables(&self) -> Response<Body> {
        let status = self.member.node.status();
        let id = format!("{:x}", status.id);
        let leads = status.leader == status.id;

        let progress = self.member.node.progress().into_iter();
        let progress = progress.map(|(id, matching)| {
            let state = if self.member.node.peers().is_silent(id) {
                "StateProbe"
            } else {
                "StateReplicate"
            };
            let entry = json!({"match": matching, "next": matching + 1, "state": state});
            (format!("{id:x}"), entry)
        });
        let progress: serde_json::Map<_, _> = progress.collect();

        let mut raft = json!({
            "id": id,
            "term": status.term,
            "vote": format!("{:x}", status.leader),
            "commit": status.committed,
            "lead": format!("{:x}", status.leader),
            "raftState": match (leads, status.leader) {
                (true, _) => "StateLeader",
                (false, 0) => "StateCandidate",
                (false, _) => "StateFollower",
            },
            "applied": status.applied,
            "progress": progress,
            "leadtransferee": "0",
        });
        raft.sort_all_objects();

        let arguments = kv_text::secrets::redact_arguments(std::env::args());
        let limit = resource_usage::file_limit();
        resource_usage::measure_usage();
        let memory = json!({
            "Alloc": metrics::PROCESS_RESIDENT.get(),
            "Sys": metrics::PROCESS_VIRTUAL.get(),
        });

        let text = format!(
            "{{\n\"cmdline\": {},\n\"file_descriptor_limit\": {limit},\n\"memstats\": {memory},\n\"raft.status\": {raft}\n}}\n",
            json!(arguments)
        );
        let kind = HeaderValue::from_static("application/json; charset=utf-8");
        answer(StatusCode::OK, kind, text)
    }
}

/// Updates the gauges that are computed only for a scrape.
fn measure(member: &Member) {
    metrics::TASKS.set(member.node.threads().tasks() as i64);
    member.tls.measure();

    let config = &member.config;
    for (port, tls, urls) in [
        ("client", &config.client_tls, &config.listen_client),
        ("peer", &config.peer_tls, &config.listen_peer),
    ] {
        let is_required = tls.requires_certificate() && urls.iter().all(Url::is_secure);
        metrics::REQUIRES_CERTIFICATE
            .with_label_values(&[port])
            .set(is_required.into());
    }

    metrics::FORCE_NEW_CLUSTER.set(config.flags.force_new_cluster.into());

    let incarnation = format!("{:x}", member.node.cluster().incarnation());
    metrics::INCARNATION.reset();
    metrics::INCARNATION
        .with_label_values(&[&incarnation])
        .set(1);

    let status = member.node.status();
    metrics::PROPOSALS_COMMITTED.set(status.committed as i64);
    metrics::PROPOSALS_APPLIED.set(status.applied as i64);
    metrics::HAS_LEADER.set(i64::from(status.leader != 0));
    metrics::IS_LEADER.set(i64::from(status.leader == status.id));
    metrics::IS_LEARNER.set(i64::from(status.is_learner));
    member.admin.measure();

    metrics::PEER_URL_MISMATCH.reset();
    if let Some(own) = member.node.cluster().member(status.id)
        && let Some(urls) =
            correct_peer_urls(&own.peer_urls, &config.advertise_peer, &config.listen_peer)
    {
        metrics::PEER_URL_MISMATCH
            .with_label_values(&[&urls])
            .set(1);
    }

    metrics::ALARMS.reset();
    for alarm in member.data.alarms() {
        let member = format!("{:x}", alarm.member_id);
        let kind = AlarmType::try_from(alarm.alarm).map_or("UNKNOWN", |kind| kind.as_str_name());
        metrics::ALARMS.with_label_values(&[&member, kind]).set(1);
    }

    metrics::KNOWN_PEERS.reset();
    for known in member.node.cluster().members() {
        let labels = [format!("{:x}", status.id), format!("{:x}", known.id)];
        let labels = [labels[0].as_str(), labels[1].as_str()];
        metrics::KNOWN_PEERS.with_label_values(&labels).set(1);
    }
}

/// Returns the peer URLs that the member list should have, if this member serves none of the `listed` ones.
///
/// After `member update` with a wrong URL, the open connections keep working, so only the member itself can notice it.
/// A listed URL counts as served if the flags advertise it, as behind NAT, or if it may lead to a listener.
fn correct_peer_urls(listed: &[String], advertised: &[Url], listeners: &[Url]) -> Option<String> {
    let ip = |url: &Url| {
        url.host()
            .parse()
            .ok()
            .filter(|ip: &IpAddr| !ip.is_unspecified())
    };
    let may_reach = |url: &Url, listener: &Url| {
        let is_other_ip = ip(url).zip(ip(listener)).is_some_and(|(a, b)| a != b);
        url.is_secure() == listener.is_secure() && url.port() == listener.port() && !is_other_ip
    };
    let is_served = |url: &Url| {
        advertised.contains(url) || listeners.iter().any(|listener| may_reach(url, listener))
    };

    let listed = Vec::from_iter(listed.iter().flat_map(|url| Url::parse(url)));
    let first = listed.first().filter(|_| !listed.iter().any(is_served))?;

    // Only the first start needs `--initial-advertise-peer-urls`, so the flag may be back at its default.
    if advertised.iter().all(Url::is_local) && !listeners.iter().all(Url::is_local) {
        let listener = listeners.iter().find(|listener| !listener.is_local())?;
        let host = ip(listener).map_or(first, |_| listener).address();
        let host = host.rsplit_once(':')?.0;
        let scheme = if listener.is_secure() {
            "https"
        } else {
            "http"
        };
        return Some(format!("{scheme}://{host}:{}", listener.port()));
    }
    Some(Vec::from_iter(advertised.iter().map(Url::to_string)).join(","))
}

fn gzip(text: &[u8]) -> Vec<u8> {
    use std::io::Write;
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder
        .write_all(text)
        .and_then(|()| encoder.finish())
        .expect("writing to a Vec cannot fail")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listed_peer_url_is_wrong_only_if_it_cannot_reach_this_member() {
        let (own, any, default) = (
            "http://10.0.0.1:2380",
            "http://0.0.0.0:2380",
            "http://localhost:2380",
        );
        let cases = [
            // Columns: listed, advertised, listener, correction.
            (own, own, own, None),
            ("http://name:2380", own, own, None),
            (own, default, any, None),
            ("https://nat:9", "https://nat:9", any, None),
            ("https://10.0.0.1:2380", own, own, Some(own)),
            ("http://10.0.0.1:2379", own, any, Some(own)),
            ("http://10.0.0.2:2380", own, own, Some(own)),
            ("https://10.0.0.1:9", default, any, Some(own)),
        ];
        for (listed, advertised, listener, wanted) in cases {
            let parse = |url| [Url::parse(url).expect("a URL")];
            let found = correct_peer_urls(&[listed.into()], &parse(advertised), &parse(listener));
            assert_eq!(found.as_deref(), wanted, "{listed} {advertised} {listener}");
        }
    }
}
