//! Logging to standard error: one JSON object per line like etcdctl, or tab-separated columns like etcdutl.

use std::fmt;
use std::io::Write;

use jiff::Timestamp;
use tracing::Event;
use tracing::Level;
use tracing::Subscriber;
use tracing::field::Field;
use tracing::field::Visit;
use tracing_subscriber::Layer;
use tracing_subscriber::layer::Context;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

use kv_api::json::Json;

/// The `tracing` target of the client library.
const CLIENT: &str = "etcd-client";

/// The `caller` field that etcd's client logs for failed attempts.
const CLIENT_CALLER: &str = "v3/retry_interceptor.go:68";

/// Starts JSON logging at `level` and above. `client` is the `logger` field of the client library's events.
pub fn start(level: Level, client: &'static str) {
    show(Lines {
        level,
        client,
        columns: false,
    });
}

/// Starts logging in tab-separated columns: time, level, caller, message and fields.
pub fn start_columns(level: Level) {
    show(Lines {
        level,
        client: CLIENT,
        columns: true,
    });
}

fn show(lines: Lines) {
    // Setting up logging fails only if it is already set up. Ignore that error.
    let _ = tracing_subscriber::registry().with(lines).try_init();
}

struct Lines {
    level: Level,
    client: &'static str,
    columns: bool,
}

impl<S: Subscriber> Layer<S> for Lines {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let meta = event.metadata();
        let is_client = meta.target() == CLIENT;
        let ours = meta.target().starts_with("kv") || is_client;
        if *meta.level() > self.level || !ours {
            return;
        }
        let mut fields = Fields::default();
        event.record(&mut fields);
        if self.columns {
            return write_columns(meta, &fields);
        }
        let mut pairs = vec![
            ("level".to_string(), Json::text(level(*meta.level()))),
            ("ts".to_string(), Json::text(now())),
        ];
        let caller = match is_client {
            true => {
                pairs.push(("logger".to_string(), Json::text(self.client)));
                CLIENT_CALLER.into()
            }
            false => caller(meta),
        };
        pairs.push(("caller".to_string(), Json::text(caller)));
        pairs.push(("msg".to_string(), Json::text(fields.message)));
        pairs.extend(fields.others);
        write(Json::Object(pairs));
    }
}

/// Writes one JSON log line with an explicit `caller` field.
pub fn line(level: &str, caller: &str, message: &str, fields: Vec<(String, Json)>) {
    let mut pairs = vec![
        ("level".to_string(), Json::text(level)),
        ("ts".to_string(), Json::text(now())),
        ("caller".to_string(), Json::text(caller)),
        ("msg".to_string(), Json::text(message)),
    ];
    pairs.extend(fields);
    write(Json::Object(pairs));
}

fn write_columns(meta: &tracing::Metadata<'_>, fields: &Fields) {
    let time = format!("{:.0}", Timestamp::now());
    let mut columns = vec![
        time,
        level(*meta.level()),
        caller(meta),
        fields.message.clone(),
    ];
    if !fields.others.is_empty() {
        let pair = |(name, value): &(String, Json)| format!("{}: {value}", Json::text(name));
        let pairs: Vec<String> = fields.others.iter().map(pair).collect();
        columns.push(format!("{{{}}}", pairs.join(", ")));
    }
    write(columns.join("\t"));
}

fn write(line: impl fmt::Display) {
    // Ignore write errors, which cannot be reported. `{:#}` leaves `<` unescaped in the JSON, as in etcd's logs.
    let _ = writeln!(std::io::stderr(), "{line:#}");
}

fn now() -> String {
    format!("{:.6}", Timestamp::now())
}

fn level(level: Level) -> String {
    level.as_str().to_lowercase()
}

/// Returns the last two components of the source path, and the line number.
fn caller(meta: &tracing::Metadata<'_>) -> String {
    let parts: Vec<&str> = meta.file().unwrap_or_default().rsplitn(3, '/').collect();
    let path: Vec<&str> = parts.into_iter().take(2).rev().collect();
    let line = meta.line().unwrap_or_default();
    format!("{}:{line}", path.join("/"))
}

#[derive(Default)]
struct Fields {
    message: String,
    others: Vec<(String, Json)>,
}

impl Fields {
    fn push(&mut self, field: &Field, value: Json) {
        self.others.push((field.name().to_string(), value));
    }
}

impl Visit for Fields {
    fn record_i64(&mut self, field: &Field, value: i64) {
        self.push(field, Json::Int(value));
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.push(field, Json::Uint(value));
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.push(field, Json::Bool(value));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.push(field, Json::text(value));
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        if field.name() == "message" {
            self.message = format!("{value:?}");
        } else {
            self.push(field, Json::text(format!("{value:?}")));
        }
    }
}
