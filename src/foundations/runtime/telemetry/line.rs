//! Formats one log event as JSON, console or plain text.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;

use tracing::field::{Field, Visit};

use super::Level;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    Json,
    Console,
    /// For humans at a terminal: time of day, level, message and fields.
    Plain,
}

/// A field value that is already JSON, such as a list. `?raw(..)` logs it without quoting.
pub struct Raw(serde_json::Value);

/// Wraps `value` so that the log writes it as JSON, and not as a quoted string.
pub fn raw(value: impl Into<serde_json::Value>) -> Raw {
    Raw(value.into())
}

/// Prefix that marks a formatted field value as [`Raw`] JSON. Ordinary text never starts with it.
const RAW_MARK: &str = "\u{1}raw\u{1}";

impl fmt::Debug for Raw {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{RAW_MARK}{}", self.0)
    }
}

/// Several fields passed as one, for events with too many fields. `"" = ?fields(..)` logs them as separate fields.
pub struct Spliced(Vec<(&'static str, serde_json::Value)>);

pub fn fields(list: Vec<(&'static str, serde_json::Value)>) -> Spliced {
    Spliced(list)
}

const FIELDS_MARK: &str = "\u{1}fields\u{1}";

impl fmt::Debug for Spliced {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(FIELDS_MARK)?;
        for (at, (name, value)) in self.0.iter().enumerate() {
            let comma = if at == 0 { "" } else { "," };
            write!(f, "{comma}{}:{value}", quoted(name))?;
        }
        Ok(())
    }
}

/// The rendered fields of one event: the message, and the others as `"key":value`.
#[derive(Default)]
pub(crate) struct Fields {
    pub(crate) message: String,
    /// If true, a space follows each comma and colon, as in etcdutl's log.
    pub(crate) is_spaced: bool,
    rest: String,
}

impl Fields {
    pub(crate) fn of(message: &str, values: &[(&str, String)]) -> Fields {
        let mut fields = Fields::default();
        fields.message.push_str(message);
        for (name, value) in values {
            fields.push(name, &quoted(value));
        }
        fields
    }

    fn push(&mut self, name: &str, value: &str) {
        if !self.rest.is_empty() {
            self.rest.push_str(if self.is_spaced { ", " } else { "," });
        }
        self.rest.push_str(&quoted(name));
        self.rest.push_str(if self.is_spaced { ": " } else { ":" });
        self.rest.push_str(value);
    }
}

fn quoted(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

impl Visit for Fields {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        let text = format!("{value:?}");
        if field.name() == "message" {
            self.message = text;
        } else if let Some(json) = text.strip_prefix(RAW_MARK) {
            self.push(field.name(), json);
        } else if let Some(fields) = text.strip_prefix(FIELDS_MARK) {
            let comma = if self.rest.is_empty() { "" } else { "," };
            self.rest.push_str(comma);
            self.rest.push_str(fields);
        } else {
            self.push(field.name(), &quoted(&text));
        }
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        if field.name() == "message" {
            self.message = value.to_string();
        } else {
            self.push(field.name(), &quoted(value));
        }
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.push(field.name(), &value.to_string());
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.push(field.name(), &value.to_string());
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.push(field.name(), &value.to_string());
    }

    fn record_f64(&mut self, field: &Field, value: f64) {
        self.push(field.name(), &serde_json::Value::from(value).to_string());
    }
}

/// The position of the hours, minutes and seconds in a [`stamp`].
const CLOCK: Range<usize> = 11..19;

pub(crate) struct Line {
    pub(crate) level: Level,
    pub(crate) logger: Option<&'static str>,
    pub(crate) caller: String,
    pub(crate) fields: Fields,
}

impl Line {
    pub(crate) fn render(&self, format: Format, when: &str) -> String {
        let level = self.level.name();
        let message = &self.fields.message;
        let rest = &self.fields.rest;
        match format {
            Format::Json => {
                let logger = self
                    .logger
                    .map_or_else(String::new, |name| format!(r#""logger":"{name}","#));
                let comma = if rest.is_empty() { "" } else { "," };
                let caller = quoted(&self.caller);
                let message = quoted(message);
                format!(
                    r#"{{"level":"{level}","ts":"{when}",{logger}"caller":{caller},"msg":{message}{comma}{rest}}}"#
                ) + "\n"
            }
            Format::Plain => {
                let fields: serde_json::Map<String, serde_json::Value> =
                    serde_json::from_str(&format!("{{{rest}}}")).unwrap_or_default();
                let clock = when.get(CLOCK).unwrap_or(when);
                format!("{clock} {level}: {message}{}\n", pairs(&fields))
            }
            Format::Console => {
                let logger = self
                    .logger
                    .map_or_else(String::new, |name| format!("{name}\t"));
                let tail = if rest.is_empty() {
                    String::new()
                } else {
                    format!("\t{{{rest}}}")
                };
                format!(
                    "{when}\t{level}\t{logger}{}\t{message}{tail}\n",
                    self.caller
                )
            }
        }
    }
}

/// Formats fields as ` name=value`, sorted by name.
/// Quotes a string only if it is empty or contains a space, `"` or `=`. Replaces control characters, because clients
/// choose some values.
pub fn pairs(fields: &serde_json::Map<String, serde_json::Value>) -> String {
    let plain = |value: &serde_json::Value| match value {
        serde_json::Value::String(text) if !text.is_empty() && !text.contains([' ', '"', '=']) => {
            text.replace(char::is_control, "?")
        }
        other => other.to_string().replace(char::is_control, "?"),
    };

    let pairs = BTreeMap::from_iter(fields).into_iter();
    pairs
        .map(|(name, value)| format!(" {name}={}", plain(value)))
        .collect()
}

/// Formats a timestamp with microseconds and the UTC offset, or `Z` for UTC.
pub(crate) fn stamp(now: &jiff::ZonedDateTime) -> String {
    let clock = now.strftime("%Y-%m-%dT%H:%M:%S%.6f");
    if now.offset().is_zero() {
        format!("{clock}Z")
    } else {
        format!("{clock}{}", now.strftime("%z"))
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Formats a test log line at level `warn` with the fields `rest`.
    pub(crate) fn line(rest: &str) -> Line {
        Line {
            level: Level::Warn,
            logger: None,
            caller: "server/lib.rs:12".into(),
            fields: Fields {
                message: "slow \"disk\"".into(),
                is_spaced: false,
                rest: rest.into(),
            },
        }
    }

    #[test]
    fn lines_have_the_keys_of_zap_in_order() {
        let when = "2026-01-02T15:04:05.000000Z";
        let cases = [
            (
                Format::Json,
                "",
                r#"{"level":"warn","ts":"2026-01-02T15:04:05.000000Z","caller":"server/lib.rs:12","msg":"slow \"disk\""}"#,
            ),
            (
                Format::Json,
                r#""took":"1s""#,
                r#"{"level":"warn","ts":"2026-01-02T15:04:05.000000Z","caller":"server/lib.rs:12","msg":"slow \"disk\"","took":"1s"}"#,
            ),
            (
                Format::Console,
                r#""took":"1s""#,
                "2026-01-02T15:04:05.000000Z\twarn\tserver/lib.rs:12\tslow \"disk\"\t{\"took\":\"1s\"}",
            ),
            (
                Format::Plain,
                r#""took":"1s","path":"a b""#,
                "15:04:05 warn: slow \"disk\" path=\"a b\" took=1s",
            ),
            (
                Format::Plain,
                r#""user":"\u001b[2J\u009b""#,
                "15:04:05 warn: slow \"disk\" user=?[2J?",
            ),
        ];
        for (format, rest, want) in cases {
            assert_eq!(line(rest).render(format, when).trim_end(), want);
        }
    }

    #[test]
    fn time_stamps_have_microseconds_and_a_zone() {
        let utc = jiff::Timestamp::from_microsecond(1_700_000_000_000_001)
            .expect("a valid time")
            .to_zoned_datetime(jiff::tz::TimeZone::UTC);
        assert_eq!(stamp(&utc), "2023-11-14T22:13:20.000001Z");
        let east = utc.with_time_zone(jiff::tz::TimeZone::fixed(jiff::tz::offset(1)));
        assert_eq!(stamp(&east), "2023-11-14T23:13:20.000001+0100");
    }
}
