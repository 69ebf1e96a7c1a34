//! Measures the members' resource usage during a load: CPU time, memory and disk writes.
//!
//! The values come from `/metrics`, which works for both etcd and kv. A separate thread scrapes them every second,
//! because parsing the long text would delay the measured requests.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use kv_client::{Config, Endpoint, Metrics};
use kv_runtime::threads;
use tokio::runtime::Builder;
use tokio::sync::oneshot;

const SCRAPE_TIMEOUT: Duration = Duration::from_secs(1);

const SCRAPE_INTERVAL: Duration = Duration::from_secs(1);

/// A member and its samples, one per second.
pub(crate) struct Member {
    pub(crate) endpoint: String,
    samples: Vec<Sample>,
}

/// A member's metrics at one moment. Counters are cumulative since the member started.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Sample {
    /// Seconds since the load began.
    pub(crate) at: f64,
    pub(crate) cpu: f64,
    pub(crate) memory: f64,
    pub(crate) logged: f64,
    pub(crate) size: f64,
    syncs: f64,
    syncing: f64,
}

impl Sample {
    fn of(at: f64, page: &str) -> Option<Sample> {
        let metrics = Metrics::parse(page);
        let get = |name| metrics.get(name).unwrap_or_default();
        Some(Sample {
            at,
            cpu: metrics.get("process_cpu_seconds_total")?,
            memory: get("process_resident_memory_bytes"),
            logged: get("etcd_disk_wal_write_bytes_total"),
            size: get("etcd_mvcc_db_total_size_in_bytes"),
            syncs: get("etcd_disk_wal_fsync_duration_seconds_count"),
            syncing: get("etcd_disk_wal_fsync_duration_seconds_sum"),
        })
    }

    /// The average duration of a WAL fsync, in seconds.
    pub(crate) fn sync(&self) -> Option<f64> {
        (self.syncs > 0.0).then(|| self.syncing / self.syncs)
    }
}

impl Member {
    /// The usage between the first and the last sample. Memory and database size are those of the last sample.
    pub(crate) fn used(&self) -> Option<Sample> {
        let [first, .., last] = &self.samples[..] else {
            return None;
        };
        Some(Sample {
            at: last.at - first.at,
            cpu: last.cpu - first.cpu,
            logged: last.logged - first.logged,
            syncs: last.syncs - first.syncs,
            syncing: last.syncing - first.syncing,
            ..*last
        })
    }

    /// Returns pairs of seconds since the load began and the average number of busy cores since the previous sample.
    pub(crate) fn busy(&self) -> Vec<(f64, f64)> {
        let pairs = self.samples.windows(2);
        let busy = pairs.map(|pair| {
            (
                pair[1].at,
                (pair[1].cpu - pair[0].cpu) / (pair[1].at - pair[0].at),
            )
        });
        busy.collect()
    }
}

/// Samples the members until it is stopped.
pub(crate) struct Meter {
    stop: oneshot::Sender<()>,
    members: oneshot::Receiver<Vec<Member>>,
}

impl Meter {
    /// Starts sampling, and returns after the first sample of every member.
    pub(crate) async fn start(config: &Config) -> Meter {
        let endpoints = config.endpoints.iter().map(|text| config.endpoint(text));
        let endpoints: Vec<Endpoint> = endpoints.collect();
        let (stop, stopped) = oneshot::channel();
        let (ready, is_ready) = oneshot::channel();
        let (result, members) = oneshot::channel();

        // If the thread or its runtime cannot start, the load still runs, only without member metrics.
        let _ = threads::spawn("meter", move || {
            if let Ok(runtime) = Builder::new_current_thread().enable_all().build() {
                let _ = result.send(runtime.block_on(watch(endpoints, ready, stopped)));
            }
        });

        let _ = is_ready.await;
        Meter { stop, members }
    }

    pub(crate) async fn end(self) -> Vec<Member> {
        let _ = self.stop.send(());
        self.members.await.unwrap_or_default()
    }
}

async fn watch(
    endpoints: Vec<Endpoint>,
    ready: oneshot::Sender<()>,
    mut stopped: oneshot::Receiver<()>,
) -> Vec<Member> {
    // The metrics of a proxy are those of one unknown member.
    let are_proxies = join_all(endpoints.iter().map(Endpoint::is_proxy)).await;
    let checked = endpoints.into_iter().zip(are_proxies);
    let endpoints: Vec<Endpoint> = checked
        .filter_map(|(endpoint, is_proxy)| (!is_proxy).then_some(endpoint))
        .collect();

    let start = Instant::now();
    let member = |endpoint: &Endpoint| Member {
        endpoint: endpoint.text.clone(),
        samples: Vec::new(),
    };
    let mut members: Vec<Member> = endpoints.iter().map(member).collect();

    let mut sample = async || {
        let pages = endpoints.iter().map(async |endpoint| {
            let page = endpoint.http_get("/metrics", SCRAPE_TIMEOUT).await.ok()?;
            Sample::of(start.elapsed().as_secs_f64(), &page.text())
        });
        for (member, sample) in members.iter_mut().zip(join_all(pages).await) {
            member.samples.extend(sample);
        }
    };

    sample().await;
    let _ = ready.send(());
    loop {
        let ended = tokio::time::timeout(SCRAPE_INTERVAL, &mut stopped)
            .await
            .is_ok();
        sample().await;
        if ended {
            return members;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usage_is_the_difference_between_first_and_last_sample() {
        let page = |cpu, logged, syncs| {
            format!(
                "process_cpu_seconds_total {cpu}\netcd_disk_wal_write_bytes_total {logged}\n\
                 etcd_disk_wal_fsync_duration_seconds_sum {syncs}\n\
                 etcd_disk_wal_fsync_duration_seconds_count {syncs}\n"
            )
        };
        let sample = |at, page: String| Sample::of(at, &page).expect("figures");
        let member = Member {
            endpoint: "a".into(),
            samples: vec![
                sample(0.0, page(10.0, 500, 0)),
                sample(1.0, page(10.5, 600, 1)),
                sample(3.0, page(12.5, 900, 4)),
            ],
        };
        let used = member.used().expect("three samples");
        assert_eq!((used.at, used.cpu, used.logged), (3.0, 2.5, 400.0));
        assert_eq!(used.sync(), Some(1.0));
        assert_eq!(member.busy(), [(1.0, 0.5), (3.0, 1.0)]);
        assert_eq!(Sample::of(0.0, "not found"), None);
    }
}
