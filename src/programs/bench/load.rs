//! Runs a load: sends requests on schedule, records their latencies, and shows the progress.
//!
//! A request has no timeout of its own, because that would hide the long latencies. As `kv`, the run has limits instead:
//! see [`Run::limit`].

use std::cell::Cell;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use kv_client::Error;
use kv_cmdline::terminal::Terminal;
use kv_cmdline::{Failure, Voice, progress};
use kv_runtime::task::Task;
use kv_runtime::{interrupt, task};
use parking_lot::Mutex;

use super::cost::Meter;
use super::flags::Global;
use super::pacer::{Pacer, Plan};
use super::recorder::Recorder;
use super::report::{Outcome, Part, terminal};

/// Maximum number of requests in flight in an open loop. Later ones wait, and the wait counts as latency.
const MAX_IN_FLIGHT: usize = 1024;

/// After `--duration` or a signal, the requests in flight get this long. Together with [`CLEAN_UP_TIMEOUT`], that is the
/// default timeout of a request in `kv ctl`.
const LAST_ANSWERS_TIMEOUT: Duration = Duration::from_secs(3);
/// The time for removing keys or leases after the cluster has left requests unanswered.
const CLEAN_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// Without `--duration`, a run ends if no request has succeeded for this long. That is enough for several elections.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// How often a run checks its limits.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// The width of the progress bar, in columns.
const BAR_WIDTH: usize = 16;

/// A request whose scheduled send time has come.
#[derive(Clone, Copy)]
pub(crate) struct Job {
    /// The number of the request.
    pub(crate) n: u64,
    /// The time from which the request's latency is measured.
    pub(crate) due: Instant,
    /// The index of the worker that sends the request.
    pub(crate) worker: usize,
}

/// The relative frequencies of several request types.
pub(crate) struct Shares<const KINDS: usize>(pub [f64; KINDS]);

impl<const KINDS: usize> Shares<KINDS> {
    pub(crate) fn pick(&self) -> usize {
        let mut rest = fastrand::f64() * self.0.iter().sum::<f64>();
        for (kind, share) in self.0.iter().enumerate() {
            if rest < *share {
                return kind;
            }
            rest -= share;
        }

        // Floating-point rounding can leave no request type chosen. Then use the last type whose share is not zero.
        self.0
            .iter()
            .rposition(|share| *share > 0.0)
            .unwrap_or_default()
    }
}

/// Runs and measures a load with one request type on all clients.
pub(crate) async fn run<'a, C, Fut>(
    global: &Global,
    name: &str,
    clients: &'a [C],
    plan: Plan,
    request: impl Fn(&'a C, u64) -> Fut,
) -> Result<Outcome, Failure>
where
    Fut: Future<Output = Result<(), Error>>,
{
    let (run, [recorder]) = Run::begin(global, [name]).await?;
    run.drive(plan, clients.len(), |job| {
        let answer = request(&clients[job.worker % clients.len()], job.n);
        recorder.measure(job.due, answer)
    })
    .await;
    Ok(run.end().await)
}

/// A measurement in progress.
pub(crate) struct Run {
    pub(crate) start: Instant,
    recorders: Vec<(String, Recorder)>,
    meter: Option<Meter>,
    progress: Option<Task>,
    forecast: Arc<Forecast>,
    voice: Voice,
    /// Zero if the run ends after a number of requests.
    pub(crate) duration: Duration,
    /// True once the run has stopped waiting for answers.
    has_given_up: Cell<bool>,
    /// The number of successful requests that no recorder has.
    unmeasured: Cell<u64>,
}

/// Estimates when a load ends.
#[derive(Default)]
struct Forecast {
    /// The schedule of the running load, and the time at which it began.
    plan: Mutex<Option<(Plan, Instant)>>,
    sent: AtomicU64,
}

impl Forecast {
    /// Returns a progress bar, and the time that is left.
    fn draw(&self, elapsed: Duration) -> Option<String> {
        self.plan.lock().as_ref()?;
        let left = self.time_left();
        let share = left.map_or(0.0, |left| {
            elapsed.div_duration_f64(elapsed.saturating_add(left))
        });

        let bar = "=".repeat((share * (BAR_WIDTH - 1) as f64) as usize) + ">";
        let left = left.map(progress::left).unwrap_or_default();
        Some(format!("[{bar:BAR_WIDTH$}] {left}"))
    }

    fn time_left(&self) -> Option<Duration> {
        let (plan, start) = (*self.plan.lock())?;
        if !plan.duration.is_zero() {
            return Some(plan.duration.saturating_sub(start.elapsed()));
        }

        let sent = self.sent.load(Ordering::Relaxed);
        let ratio = plan.total.saturating_sub(sent) as f64 / sent as f64;
        Duration::try_from_secs_f64(start.elapsed().as_secs_f64() * ratio).ok()
    }
}

impl Run {
    /// Starts measuring, with one recorder for each request type in `names`.
    pub(crate) async fn begin<const KINDS: usize>(
        global: &Global,
        names: [&str; KINDS],
    ) -> Result<(Run, [Recorder; KINDS]), Failure> {
        let meter = match global.voice {
            Voice::Own => {
                interrupt::defer();
                Some(Meter::start(&global.config(0)?).await)
            }
            Voice::Etcd => None,
        };

        let start = Instant::now();
        let recorders = names.map(|_| Recorder::new(start));
        let names = names.into_iter().map(String::from);
        let named: Vec<(String, Recorder)> = names.zip(recorders.iter().cloned()).collect();

        let forecast = Arc::new(Forecast::default());
        let shown = (global.voice == Voice::Own).then(|| forecast.clone());
        let writing =
            Progress::of(global).map(|progress| progress.write(start, named.clone(), shown));

        let run = Run {
            start,
            progress: writing.map(|writing| task::spawn("progress", writing)),
            forecast,
            recorders: named,
            meter,
            voice: global.voice,
            duration: global.duration,
            has_given_up: Cell::new(false),
            unmeasured: Cell::new(0),
        };
        Ok((run, recorders))
    }

    /// Calls `work` for each request of `plan` at its scheduled time, until a signal arrives. Then waits for the answers.
    ///
    /// In a closed loop, each client has one request in flight. An open loop can have up to [`MAX_IN_FLIGHT`] in total,
    /// or one per client if that is more.
    pub(crate) async fn drive<F, Fut>(&self, plan: Plan, clients: usize, work: F)
    where
        F: Fn(Job) -> Fut,
        Fut: Future<Output = ()>,
    {
        *self.forecast.plan.lock() = Some((plan, Instant::now()));
        let worker_count = if plan.is_open {
            clients.max(MAX_IN_FLIGHT)
        } else {
            clients
        };

        // The schedule begins once the workers exist. Allocating them takes milliseconds, which would count as latency.
        let pacer = LazyLock::new(|| Pacer::new(plan));
        let workers = (0..worker_count).map(async |worker| {
            while let Some((n, due)) = pacer.next().await
                && !interrupt::has_arrived()
            {
                let due = if plan.is_open { due } else { Instant::now() };
                self.forecast.sent.store(n, Ordering::Relaxed);
                work(Job { n, due, worker }).await;
            }
        });
        self.limit(join_all(workers)).await;
    }

    /// Waits for `work`. As `kv`, gives up soon after `--duration` or a signal, or when the cluster stalls.
    pub(crate) async fn limit<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            done = work => Some(done),
            () = self.give_up(), if self.voice == Voice::Own => None,
        }
    }

    async fn give_up(&self) {
        let mut successes = 0;
        // Add up the intervals instead of reading the clock: a pause of this process, as after Ctrl-Z, is no outage.
        let mut stalled = Duration::ZERO;
        let mut interrupted = None;
        while !self.has_given_up.get() {
            tokio::time::sleep(CHECK_INTERVAL).await;
            stalled += CHECK_INTERVAL;
            let total = self.successes() + self.unmeasured.get();
            if std::mem::replace(&mut successes, total) < total {
                stalled = Duration::ZERO;
            }
            interrupted = interrupted.or(interrupt::has_arrived().then(Instant::now));

            let is_over = if self.duration.is_zero() {
                stalled >= STALL_TIMEOUT
            } else {
                self.start.elapsed() >= self.duration + LAST_ANSWERS_TIMEOUT
            };
            if is_over || interrupted.is_some_and(|at| at.elapsed() >= LAST_ANSWERS_TIMEOUT) {
                self.has_given_up.set(true);
            }
        }
    }

    /// Counts a request that is not in the report, but shows that the cluster works.
    pub(crate) fn count_unmeasured_success(&self) {
        self.unmeasured.update(|count| count + 1);
    }

    fn successes(&self) -> u64 {
        self.recorders
            .iter()
            .map(|(_, recorder)| recorder.successes())
            .sum()
    }

    /// Returns how long the load may take to remove its keys or leases.
    pub(crate) fn clean_up_timeout(&self) -> Duration {
        if self.has_given_up.get() {
            CLEAN_UP_TIMEOUT
        } else {
            STALL_TIMEOUT
        }
    }

    /// Returns why the run is no valid measurement. etcd's tool accepts every run.
    fn failure(&self) -> Option<Failure> {
        let has_errors = self
            .recorders
            .iter()
            .any(|(_, recorder)| recorder.failures() > 0);
        if self.voice == Voice::Etcd || interrupt::has_arrived() {
            None
        } else if has_errors && self.successes() == 0 {
            Some("no request has succeeded; the report lists the errors".into())
        } else if self.has_given_up.get() && self.duration.is_zero() {
            Some(Failure::error(format!(
                "the run has ended early, because no request has succeeded for {STALL_TIMEOUT:?}; to measure through an \
                 outage, pass --duration"
            )))
        } else {
            None
        }
    }

    pub(crate) async fn end(self) -> Outcome {
        let failure = self.failure();
        let elapsed = self.start.elapsed();
        if let Some(progress) = self.progress {
            drop(progress);
            Progress::clear();
        }

        let parts = self.recorders.iter();
        let parts = parts.map(|(name, recorder)| Part::new(name, recorder.report(elapsed)));
        let parts = parts.collect();
        let members = match self.meter {
            Some(meter) => meter.end().await,
            None => Vec::new(),
        };
        Outcome {
            parts,
            members,
            failure,
            ..Outcome::default()
        }
    }
}

/// Prints one line of statistics per second.
enum Progress {
    /// Each progress line overwrites the previous one, on stderr.
    Overwriting,
    /// Each progress line is appended to stdout, so all stay visible.
    Appending,
}

impl Progress {
    fn of(global: &Global) -> Option<Progress> {
        if global.samples_live() {
            return Some(Progress::Appending);
        }
        Terminal::errors().map(|_| Progress::Overwriting)
    }

    async fn write(
        self,
        start: Instant,
        recorders: Vec<(String, Recorder)>,
        forecast: Option<Arc<Forecast>>,
    ) {
        for second in 1..u64::MAX {
            tokio::time::sleep_until((start + Duration::from_secs(second)).into()).await;
            let elapsed = format!("{second:>4} s");
            let rates = terminal::last_second(&recorders, Instant::now());
            let totals = terminal::totals(&recorders);

            match self {
                Progress::Appending => {
                    // Ignore write errors: the terminal may be gone.
                    let _ = kv_cmdline::write(format!("{elapsed}{rates}  {totals}\n").as_bytes());
                }
                Progress::Overwriting => {
                    // The echo of Ctrl-C must fit too, or the line could not be cleared.
                    let width = Terminal::errors().map_or(0, |terminal| terminal.width - 3);
                    let bar = forecast
                        .as_ref()
                        .and_then(|forecast| forecast.draw(start.elapsed()));
                    let text = format!("{}  {totals}{rates}", bar.unwrap_or(elapsed));
                    let text = String::from_iter(text.chars().take(width));
                    kv_cmdline::eprint(&format!("\r{text}\x1b[K"));
                }
            }
        }
    }

    fn clear() {
        if Terminal::errors().is_some() {
            kv_cmdline::eprint("\r\x1b[K");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kinds_are_picked_by_their_shares() {
        let shares = Shares([1.0, 3.0, 0.0]);
        let mut counts = [0; 3];
        (0..4000).for_each(|_| counts[shares.pick()] += 1);
        assert!((800..1200).contains(&counts[0]), "{counts:?}");
        assert_eq!(counts[2], 0);
    }
}
