//! Records latencies and errors, for the whole run and for each second.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use hdrhistogram::Histogram;
use parking_lot::Mutex;

/// Maximum number of distinct error messages. Messages can contain numbers and addresses, so they may all differ.
const MAX_DISTINCT_ERRORS: usize = 100;

pub(crate) const UNANSWERED: &str = "no answer before the end of the run";

/// The measurements of all clients of a run. The clients share one histogram: at 100 KB or more each, a thousand
/// histograms would slow down the benchmark itself.
#[derive(Clone)]
pub(crate) struct Recorder(Arc<Mutex<Measurements>>);

struct Measurements {
    start: Instant,
    latencies: Histogram<u64>,
    errors: BTreeMap<String, u64>,
    /// The latencies of the current second.
    now: Histogram<u64>,
    seconds: Vec<Second>,
}

/// Statistics of the successful requests in one second. Latencies are in nanoseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Second {
    pub(crate) requests: u64,
    pub(crate) min: u64,
    pub(crate) mean: f64,
    pub(crate) p50: u64,
    pub(crate) p99: u64,
    pub(crate) max: u64,
}

impl Second {
    fn of(latencies: &Histogram<u64>) -> Second {
        if latencies.is_empty() {
            return Second::default();
        }
        Second {
            requests: latencies.len(),
            min: latencies.min(),
            mean: latencies.mean(),
            p50: latencies.value_at_quantile(0.5),
            p99: latencies.value_at_quantile(0.99),
            max: latencies.max(),
        }
    }
}

/// Records a failure when it is dropped.
struct Unanswered<'a>(&'a Recorder);

impl Drop for Unanswered<'_> {
    fn drop(&mut self) {
        self.0.failure(UNANSWERED);
    }
}

impl Recorder {
    pub(crate) fn new(start: Instant) -> Recorder {
        let digits =
            |digits| Histogram::new(digits).expect("the histogram supports this precision");
        Recorder(Arc::new(Mutex::new(Measurements {
            start,
            latencies: digits(3),
            errors: BTreeMap::new(),
            now: digits(2),
            seconds: Vec::new(),
        })))
    }

    /// Records the result of a request that was due at `due`. It counts as failed if the run ends before it.
    pub(crate) async fn measure<T>(
        &self,
        due: Instant,
        request: impl Future<Output = kv_client::Result<T>>,
    ) {
        let unanswered = Unanswered(self);
        let outcome = request.await;
        std::mem::forget(unanswered);

        match outcome {
            Ok(_) => self.success(due),
            Err(error) => self.failure(&error.to_string()),
        }
    }

    /// Records a request that has just succeeded.
    pub(crate) fn success(&self, due: Instant) {
        let now = Instant::now();
        self.latency(now, now - due);
    }

    /// Records a request that succeeded at `now` after `latency`.
    pub(crate) fn latency(&self, now: Instant, latency: Duration) {
        self.latencies(now, [latency]);
    }

    /// Records several requests that succeeded at `now`.
    pub(crate) fn latencies(&self, now: Instant, latencies: impl IntoIterator<Item = Duration>) {
        let mut measurements = self.0.lock();
        measurements.advance_to(now);
        let measurements = &mut *measurements;
        for latency in latencies {
            let nanos = (latency.as_nanos() as u64).max(1);
            for histogram in [&mut measurements.latencies, &mut measurements.now] {
                histogram
                    .record(nanos)
                    .expect("the histogram resizes automatically");
            }
        }
    }

    pub(crate) fn failure(&self, message: &str) {
        let errors = &mut self.0.lock().errors;
        let name = if errors.len() < MAX_DISTINCT_ERRORS || errors.contains_key(message) {
            message
        } else {
            "other errors"
        };
        *errors.entry(name.to_string()).or_default() += 1;
    }

    pub(crate) fn successes(&self) -> u64 {
        self.0.lock().latencies.len()
    }

    pub(crate) fn failures(&self) -> u64 {
        self.0.lock().errors.values().sum()
    }

    /// Returns the statistics of the last complete second.
    pub(crate) fn last_second(&self, now: Instant) -> Second {
        let mut measurements = self.0.lock();
        measurements.advance_to(now);
        measurements.seconds.last().copied().unwrap_or_default()
    }

    /// Builds the report of a run that took `elapsed`.
    pub(crate) fn report(&self, elapsed: Duration) -> Report {
        let mut measurements = self.0.lock();
        let rest = Second::of(&measurements.now);
        let seconds = measurements.seconds.iter().copied();
        let seconds = seconds.chain((rest.requests > 0).then_some(rest)).collect();

        let now = SystemTime::now().duration_since(UNIX_EPOCH);
        Report {
            began: now.unwrap_or_default().saturating_sub(elapsed).as_secs(),
            elapsed,
            latencies: measurements.latencies.clone(),
            errors: std::mem::take(&mut measurements.errors),
            seconds,
        }
    }
}

impl Measurements {
    /// Stores the statistics of all seconds that have ended before `now`.
    fn advance_to(&mut self, now: Instant) {
        let second = (now - self.start).as_secs() as usize;
        if self.seconds.len() < second {
            self.seconds.push(Second::of(&self.now));
            self.now.reset();
            self.seconds.resize(second, Second::default());
        }
    }
}

/// The results of a run for one request type.
pub(crate) struct Report {
    /// The start of the run, in seconds since the Unix epoch.
    pub(crate) began: u64,
    pub(crate) elapsed: Duration,
    /// Latencies in nanoseconds.
    pub(crate) latencies: Histogram<u64>,
    pub(crate) errors: BTreeMap<String, u64>,
    pub(crate) seconds: Vec<Second>,
}

impl Report {
    pub(crate) fn requests(&self) -> u64 {
        self.latencies.len()
    }

    pub(crate) fn failures(&self) -> u64 {
        self.errors.values().sum()
    }

    /// Successful requests per second.
    pub(crate) fn rate(&self) -> f64 {
        self.latencies.len() as f64 / self.elapsed.as_secs_f64()
    }

    /// Returns the latency at this percentile, or `None` if there are too few requests for it.
    pub(crate) fn percentile(&self, percent: f64) -> Option<u64> {
        let count = self.latencies.len();
        let index = (percent * count as f64 / 100.0).ceil() as u64;
        let share = (index + 1) as f64 / count as f64;
        (index < count).then(|| self.latencies.value_at_quantile(share))
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Builds the report of a two-second run with these latencies, in milliseconds.
    pub(crate) fn report(millis: impl IntoIterator<Item = u64>, errors: &[&str]) -> Report {
        let recorder = Recorder::new(Instant::now());
        for latency in millis {
            recorder.latency(Instant::now(), Duration::from_millis(latency));
        }
        for message in errors {
            recorder.failure(message);
        }
        recorder.report(Duration::from_secs(2))
    }

    #[test]
    fn latencies_are_kept_to_three_digits() {
        let report = report(1..=1000, &[]);
        let median = report.percentile(50.0).expect("enough requests") as f64 / 1e6;
        assert!((median - 501.0).abs() < 1.0, "{median} ms");
    }

    #[test]
    fn percentiles_need_enough_requests() {
        let cases = [
            (10, 90.0, true),
            (10, 99.0, false),
            (101, 99.0, true),
            (500, 99.9, false),
            (1001, 99.9, true),
            (9_999, 99.99, false),
            (10_001, 99.99, true),
        ];
        for (count, percent, known) in cases {
            let report = report(1..=count, &[]);
            let found = report.percentile(percent);
            assert_eq!(found.is_some(), known, "{percent} of {count}");
        }
    }

    #[test]
    fn each_second_has_its_own_requests() {
        let start = Instant::now();
        let recorder = Recorder::new(start);
        let at = |millis, latency| {
            recorder.latency(
                start + Duration::from_millis(millis),
                Duration::from_millis(latency),
            );
        };
        at(100, 5);
        at(900, 7);
        at(3100, 9);
        let report = recorder.report(Duration::from_millis(3200));
        let counts: Vec<u64> = report
            .seconds
            .iter()
            .map(|second| second.requests)
            .collect();
        assert_eq!(counts, [2, 0, 0, 1]);
        let first = report.seconds[0];
        assert!(first.min.abs_diff(5_000_000) < 50_000, "{first:?}");
        assert!(first.max.abs_diff(7_000_000) < 70_000, "{first:?}");
    }

    #[test]
    fn number_of_distinct_errors_is_bounded() {
        let recorder = Recorder::new(Instant::now());
        (0..1000).for_each(|n| recorder.failure(&format!("no {n}")));
        recorder.failure("no 7");
        let report = recorder.report(Duration::from_secs(1));
        assert_eq!(
            (report.errors.len(), report.errors["no 7"]),
            (MAX_DISTINCT_ERRORS + 1, 2)
        );
        assert_eq!(report.failures(), 1001);
    }
}
