//! Converts a member's JSON log lines to plain text: the message, then its fields.

use kv_runtime::telemetry;
use kv_runtime::telemetry::Level;
use serde_json::{Map, Value};

/// One line of a member's log.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum LogLine {
    /// The log line says that the member became leader in this Raft term.
    BecameLeader(u64),
    Message(Level, String),
}

impl LogLine {
    /// Parses a log line. Output that is not JSON, such as a panic, counts as an error.
    pub(crate) fn read(raw: &str) -> LogLine {
        let Ok(mut fields) = serde_json::from_str::<Map<String, Value>>(raw) else {
            return LogLine::Message(Level::Error, raw.to_string());
        };

        let mut take = |name: &str| match fields.remove(name) {
            Some(Value::String(text)) => text,
            _ => String::new(),
        };
        let level = Level::parse(&take("level")).unwrap_or(Level::Error);
        let mut text = take("msg");
        for frame in ["ts", "caller", "logger"] {
            take(frame);
        }

        if text == "became leader at term" {
            let term = fields.get("term").and_then(Value::as_u64);
            return LogLine::BecameLeader(term.unwrap_or_default());
        }
        text.push_str(&telemetry::pairs(&fields));
        LogLine::Message(level, text)
    }

    /// Returns the text of the line if it is a warning or an error.
    pub(crate) fn complaint(raw: &str) -> Option<String> {
        match LogLine::read(raw) {
            LogLine::Message(level, text) if level >= Level::Warn => Some(text),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_lines_are_reduced_to_message_and_fields() {
        let said = |level, text: &str| LogLine::Message(level, text.into());
        let cases = [
            (
                r#"{"level":"warn","ts":"2026-01-02T15:04:05Z","caller":"a.rs:1","msg":"slow disk","took":"1s","path":"a b"}"#,
                said(Level::Warn, r#"slow disk path="a b" took=1s"#),
            ),
            (
                r#"{"level":"info","ts":"","logger":"raft","caller":"","msg":"became leader at term","term":4}"#,
                LogLine::BecameLeader(4),
            ),
            ("panic: no", said(Level::Error, "panic: no")),
        ];
        for (raw, line) in cases {
            assert_eq!(LogLine::read(raw), line);
        }
    }
}
