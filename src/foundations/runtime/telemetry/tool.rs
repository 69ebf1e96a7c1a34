//! The log of the command line tools: JSON like etcdctl, or tab-separated columns like etcdutl.
//!
//! A line goes to standard error at once, so that it keeps its position among the tool's other messages.

use std::io;
use std::io::Write;

use jiff::Timestamp;
use tracing::{Event, Metadata, span};

use super::line::{Fields, Line};
use super::{Format, Level, caller};

/// The `tracing` target of the client library, and the usual `logger` field of its lines.
pub const CLIENT: &str = "etcd-client";

/// The `caller` field that etcd's client logs for failed attempts.
const CLIENT_CALLER: &str = "v3/retry_interceptor.go:68";

/// Starts logging at `level` and above. In JSON, `client` is the `logger` field of the client library's events. Later
/// calls have no effect.
pub fn start(level: Level, format: Format, client: &'static str) {
    let _ = tracing::subscriber::set_global_default(Writer {
        level,
        format,
        client,
    });
}

/// Writes one JSON line with an explicit `caller` field, whether or not logging has started.
pub fn log(level: Level, caller: &str, message: &str, values: &[(&str, String)]) {
    let line = Line {
        level,
        logger: None,
        caller: caller.into(),
        fields: Fields::of(message, values),
    };
    write(&line, Format::Json);
}

fn write(line: &Line, format: Format) {
    let digits = if format == Format::Json { 6 } else { 0 };
    let text = line.render(format, &format!("{:.digits$}", Timestamp::now()));
    // A write error on standard error cannot be reported.
    let _ = io::stderr().write_all(text.as_bytes());
}

/// The `tracing` subscriber. It writes kv's own events, and ignores libraries and spans.
struct Writer {
    level: Level,
    format: Format,
    client: &'static str,
}

impl tracing::Subscriber for Writer {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        let is_own = metadata.target().starts_with("kv") || metadata.target() == CLIENT;
        is_own && metadata.is_event() && Level::of(metadata) >= self.level
    }

    fn event(&self, event: &Event<'_>) {
        let metadata = event.metadata();
        let mut line = Line {
            level: Level::of(metadata),
            logger: None,
            caller: caller(metadata),
            fields: Fields::default(),
        };

        if metadata.target() == CLIENT && self.format == Format::Json {
            line.logger = Some(self.client);
            line.caller = CLIENT_CALLER.into();
        }
        line.fields.is_spaced = self.format == Format::Console;

        event.record(&mut line.fields);
        write(&line, self.format);
    }

    fn new_span(&self, _span: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }

    fn record(&self, _span: &span::Id, _values: &span::Record<'_>) {}

    fn record_follows_from(&self, _span: &span::Id, _follows: &span::Id) {}

    fn enter(&self, _span: &span::Id) {}

    fn exit(&self, _span: &span::Id) {}
}
