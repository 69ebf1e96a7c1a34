//! Server logging in etcd's format, which operators and tools rely on.
//!
//! Each line is a JSON object with `level`, `ts`, `logger` (if any), `caller`, `msg`, and then the event's fields in
//! order. The `console` format is tab-separated instead. Lines go to standard error until [`configure`] sets other
//! outputs. After 100 repetitions of a message within one second, only every 100th is written.
//!
//! `tracing-subscriber` has neither these formats nor this sampling.

mod line;
mod queue;
pub mod rotation;
mod sink;
pub mod tool;

use std::ffi::c_int;
use std::io;
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{LazyLock, OnceLock};
use std::time::Duration;

use nix::sys::signal::{SigSet, Signal};
use parking_lot::Mutex;
use rotation::Rotation;
use tracing::level_filters::LevelFilter;
use tracing::{Event, Metadata, span};

use self::line::{Fields, Line};
pub use self::line::{Format, Spliced, fields, pairs, raw};
use self::queue::Queue;
use self::sink::{Output, Rendered, Repeats, Sink, open};

/// The `tracing` target of log events after which the process exits.
pub const FATAL: &str = "kv::fatal";

/// The `tracing` target of warnings that explain why the process exits. They are written at every log level.
pub const REASON: &str = "kv::reason";

/// The log levels of zap, etcd's logger.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum Level {
    Debug,
    Info,
    Warn,
    Error,
    Dpanic,
    Panic,
    Fatal,
}

impl Level {
    const NAMES: [&str; 7] = ["debug", "info", "warn", "error", "dpanic", "panic", "fatal"];

    /// Parses a value of `--log-level`. An empty string means `info`.
    pub fn parse(text: &str) -> Option<Level> {
        use Level::*;
        const ALL: [Level; 7] = [Debug, Info, Warn, Error, Dpanic, Panic, Fatal];
        if text.is_empty() {
            return Some(Info);
        }

        let is_it = |name: &&str| *name == text || name.to_uppercase() == text;
        let at = Level::NAMES.iter().position(is_it)?;
        Some(ALL[at])
    }

    fn name(self) -> &'static str {
        Level::NAMES[self as usize]
    }

    fn of(metadata: &Metadata<'_>) -> Level {
        if metadata.target() == FATAL {
            return Level::Fatal;
        }
        match *metadata.level() {
            tracing::Level::ERROR => Level::Error,
            tracing::Level::WARN => Level::Warn,
            tracing::Level::INFO => Level::Info,
            _ => Level::Debug,
        }
    }

    /// Returns the syslog priority for journald.
    fn priority(self) -> u8 {
        match self {
            Level::Debug => 7,
            Level::Info => 6,
            Level::Warn => 4,
            Level::Error => 3,
            Level::Dpanic | Level::Panic | Level::Fatal => 2,
        }
    }
}

/// Log level, format and outputs.
pub struct Options {
    pub level: Level,
    pub format: Format,
    /// `stderr`, `stdout`, `default`, `systemd/journal` or file names.
    pub outputs: Vec<String>,
    /// Rotation of the log file in `outputs`.
    pub rotation: Option<Rotation>,
}

static LEVEL: AtomicU8 = AtomicU8::new(Level::Info as u8);

/// The outputs of the log. The thread that writes a line holds the lock meanwhile.
static OUTPUTS: LazyLock<Mutex<Vec<Output>>> = LazyLock::new(|| Mutex::new(vec![Output::Stderr]));

static QUEUE: LazyLock<Queue<Rendered>> = LazyLock::new(Queue::default);

/// The longest wait for the last lines before the process ends.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

#[expect(unsafe_code, reason = "the standard library has no wrapper for it")]
unsafe extern "C" {
    safe fn atexit(callback: extern "C" fn()) -> c_int;
}

/// Waits until all lines are written. An exit does this by itself, but `exec` and a signal do not.
pub extern "C" fn flush() {
    QUEUE.flush(FLUSH_TIMEOUT);
}

/// The lines that wait for the `logging` thread. `None` if that thread cannot start.
fn queue() -> Option<&'static Queue<Rendered>> {
    static HAS_THREAD: LazyLock<bool> = LazyLock::new(|| {
        let work = || {
            // This thread may wait for a disk, so it must not be chosen to handle a signal.
            let _ = SigSet::from_iter([Signal::SIGINT, Signal::SIGTERM]).thread_block();
            loop {
                QUEUE.write_next(|line, dropped| {
                    write(&line);
                    if dropped > 0 {
                        write_loss(dropped);
                    }
                });
            }
        };

        atexit(flush);
        crate::threads::spawn("logging", work).is_ok()
    });
    HAS_THREAD.then_some(&*QUEUE)
}

fn write_loss(lines: u64) {
    let mut fields = Fields::default();
    fields.message = format!("the log output was blocked; {lines} lines are lost");
    let line = Line {
        level: Level::Warn,
        logger: None,
        caller: format!("runtime/telemetry/mod.rs:{}", line!()),
        fields,
    };

    let rendered = sink().lock().render(&line);
    rendered.iter().for_each(write);
}

fn write(line: &Rendered) {
    for output in OUTPUTS.lock().iter_mut() {
        // A failed log write must not stop the server.
        let _ = output.write(line);
    }
}

/// The format and the sampling of the log.
fn sink() -> &'static Mutex<Sink> {
    static SINK: OnceLock<Mutex<Sink>> = OnceLock::new();
    SINK.get_or_init(|| {
        Mutex::new(Sink {
            format: Format::Json,
            repeats: Repeats::default(),
        })
    })
}

/// Starts logging as JSON to standard error at level `info`. Later calls have no effect.
pub fn init() {
    let _ = tracing::subscriber::set_global_default(Writer);
}

/// Logs only warnings and errors, as plain text. This is the default of `kv` at a terminal.
pub fn configure_for_terminal() {
    // Cannot fail: standard error is already open.
    let _ = configure(Options {
        level: Level::Warn,
        format: Format::Plain,
        outputs: vec!["stderr".into()],
        rotation: None,
    });
}

/// Prints `text` on standard error, but only with the plain format, which is meant for humans.
#[expect(clippy::print_stderr, reason = "this is not a log line")]
pub fn tell(text: &str) {
    if is_plain() {
        eprintln!("{text}");
    }
}

/// Returns true if the log has the plain format for terminals.
pub fn is_plain() -> bool {
    sink().lock().format == Format::Plain
}

/// Changes level, format and outputs. On an error, nothing is changed.
pub fn configure(options: Options) -> io::Result<()> {
    let outputs = options
        .outputs
        .iter()
        .map(|name| open(name, options.rotation))
        .collect::<io::Result<Vec<_>>>()?;

    *OUTPUTS.lock() = outputs;
    sink().lock().format = options.format;
    LEVEL.store(options.level as u8, Ordering::Relaxed);
    tracing::callsite::rebuild_interest_cache();
    Ok(())
}

/// The `tracing` subscriber. It writes events and ignores spans.
struct Writer;

impl tracing::Subscriber for Writer {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        if metadata.is_span() {
            return false;
        }

        let level = Level::of(metadata);
        let shown = LEVEL.load(Ordering::Relaxed);
        // Libraries log only warnings and above. openraft logs only errors, unless the level is `debug`, because it
        // warns at every heartbeat to an unreachable member. This server already logs that once.
        let min_level = match metadata.target() {
            target if target.starts_with("kv") => Level::Debug,
            target if target.starts_with("openraft") && shown > Level::Debug as u8 => Level::Error,
            _ => Level::Warn,
        };
        let is_shown = level as u8 >= shown && level >= min_level;
        metadata.target() == REASON || is_shown
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(match LEVEL.load(Ordering::Relaxed) {
            level if level == Level::Debug as u8 => LevelFilter::DEBUG,
            level if level == Level::Info as u8 => LevelFilter::INFO,
            // Keep warnings enabled at every log level, because a warning that explains why the process exits (target
            // `REASON`) is always written.
            _ => LevelFilter::WARN,
        })
    }

    fn new_span(&self, _span: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }

    fn record(&self, _span: &span::Id, _values: &span::Record<'_>) {}

    fn record_follows_from(&self, _span: &span::Id, _follows: &span::Id) {}

    fn event(&self, event: &Event<'_>) {
        let mut fields = Fields::default();
        event.record(&mut fields);
        let metadata = event.metadata();
        let line = Line {
            level: Level::of(metadata),
            logger: logger(metadata.target()),
            caller: caller(metadata),
            fields,
        };

        let is_fatal = line.level > Level::Error;
        let Some(line) = sink().lock().render(&line) else {
            return;
        };
        match (queue(), line.text.len()) {
            (Some(queue), bytes) => queue.push(line, bytes),
            (None, _) => write(&line),
        }

        // An abort may follow.
        if is_fatal {
            flush();
        }
    }

    fn enter(&self, _span: &span::Id) {}

    fn exit(&self, _span: &span::Id) {}
}

/// Returns the `logger` field of a log line: `raft` for the consensus code, as in etcd, and otherwise none.
fn logger(target: &str) -> Option<&'static str> {
    let crates = ["openraft", "kv_raft", "kv_requests"];
    let consensus = crates.iter().any(|name| target.starts_with(name));
    consensus.then_some("raft")
}

/// Returns the `caller` field: last directory, file name and line.
fn caller(metadata: &Metadata<'_>) -> String {
    let path = metadata.file().unwrap_or("unknown");
    let start = path.rmatch_indices('/').nth(1).map_or(0, |(at, _)| at + 1);
    format!("{}:{}", &path[start..], metadata.line().unwrap_or(0))
}
