//! Runs a load: sends requests on schedule, records their latencies, and shows the progress.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use kv_client::Error;
use kv_cmdline::terminal::Terminal;
use kv_cmdline::{Failure, Voice, progress};
use kv_runtime::task;
use kv_runtime::task::Task;
use parking_lot::Mutex;

use super::cost::Meter;
use super::flags::Global;
use super::pacer::{Pacer, Plan};
use super::recorder::Recorder;
use super::report::{Outcome, Part, terminal};

/// Maximum number of requests in flight in an open loop. Later ones wait, and the wait counts as latency.
const MAX_IN_FLIGHT: usize = 1024;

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
    let recorder = &recorder;
    run.drive(plan, clients.len(), |job| {
        let answer = request(&clients[job.worker % clients.len()], job.n);
        async move { recorder.ended(job.due, &answer.await) }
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
}

/// Estimates when a load ends.
#[derive(Default)]
struct Forecast {
    /// The schedule of the running load, and the time at which it began.
    plan: Mutex<Option<(Plan, Instant)>>,
    sent: AtomicU64,
}

impl Forecast {
    fn time_left(&self) -> Option<Duration> {
        let (plan, start) = (*self.plan.lock())?;
        if !plan.duration.is_zero() {
            return plan.duration.checked_sub(start.elapsed());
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
            Voice::Own => Some(Meter::start(&global.config(0)?).await),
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
        };
        Ok((run, recorders))
    }

    /// Calls `work` for each request of `plan` at its scheduled time, and returns when all have finished.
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
            while let Some((n, due)) = pacer.next().await {
                let due = if plan.is_open { due } else { Instant::now() };
                self.forecast.sent.store(n, Ordering::Relaxed);
                work(Job { n, due, worker }).await;
            }
        });
        join_all(workers).await;
    }

    pub(crate) async fn end(self) -> Outcome {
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
        for second in 1.. {
            tokio::time::sleep_until((start + Duration::from_secs(second)).into()).await;
            let now = Instant::now();
            let kinds = recorders.iter();
            let kinds = kinds.map(|(name, recorder)| (&name[..], recorder.last_second(now)));
            let text = terminal::second(second, &kinds.collect::<Vec<_>>());

            match self {
                Progress::Appending => {
                    // Ignore write errors: the terminal may be gone.
                    let _ = kv_cmdline::write(format!("{text}\n").as_bytes());
                }
                Progress::Overwriting => {
                    let width = Terminal::errors().map_or(0, |terminal| terminal.width - 1);
                    let left = forecast.as_ref().and_then(|forecast| forecast.time_left());
                    let left =
                        left.map_or(String::new(), |time| format!("  {}", progress::left(time)));
                    let text = text.chars().take(width.saturating_sub(left.len()));
                    let text = String::from_iter(text) + &left;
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
