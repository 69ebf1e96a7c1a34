//! The logging flags. They are validated first, because all other errors are logged.

use kv_runtime::telemetry;
use kv_runtime::telemetry::rotation::Rotation;
use kv_text::go;

use super::FlagValues;

/// An invalid logging configuration.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LogRefusal {
    #[error("unrecognized level: {}", go::quote_text(.0))]
    Level(String),
    #[error("{0}")]
    Flags(String),
}

/// Converts the logging flags to options.
pub(crate) fn logging(typed: &FlagValues) -> Result<telemetry::Options, LogRefusal> {
    let refuse = |reason: &str| Err(LogRefusal::Flags(reason.into()));
    match typed.logger.as_str() {
        // `capnslog` was the default logger in etcd 3.4.
        "zap" | "capnslog" => {}
        other => return refuse(&format!("unknown logger option {}", go::quote_text(other))),
    }

    let outputs = typed.log_outputs.clone();
    if outputs.is_empty() {
        return refuse("--log-outputs is empty; use stderr, stdout or a file name");
    }
    if outputs.len() > 1 && outputs.iter().any(|name| name == "default") {
        return refuse(r#"multi logoutput for "default" is not supported yet"#);
    }

    let format = match typed.log_format.as_str() {
        "json" | "" => telemetry::Format::Json,
        "console" => telemetry::Format::Console,
        other => {
            let text = format!("unknown log format: {other}, supported values json, console");
            return refuse(&text);
        }
    };

    let level = &typed.log_level;
    let level = telemetry::Level::parse(level).ok_or(LogRefusal::Level(level.into()))?;
    let json = &typed.log_rotation_config_json;
    Ok(telemetry::Options {
        level,
        format,
        rotation: if typed.enable_log_rotation {
            Some(rotation(&outputs, json).map_err(LogRefusal::Flags)?)
        } else {
            None
        },
        outputs,
    })
}

/// Parses the log rotation settings. Fails unless exactly one of the log outputs is a file.
fn rotation(outputs: &[String], json: &str) -> Result<Rotation, String> {
    const STREAMS: [&str; 3] = ["default", "stderr", "stdout"];
    let files = outputs
        .iter()
        .filter(|name| !STREAMS.contains(&name.as_str()));
    if files.count() != 1 {
        return Err(
            "--log-outputs requires a single file path when --log-rotate-config-json is defined"
                .into(),
        );
    }
    Rotation::parse(json)
}

#[cfg(test)]
mod tests {
    use super::super::tests::typed;
    use super::*;

    #[test]
    fn logging_is_checked_first() {
        let cases = [
            ("--logger=x", "unknown logger option \"x\""),
            (
                "--log-format=x",
                "unknown log format: x, supported values json, console",
            ),
            ("--log-level=bad", "unrecognized level: \"bad\""),
            (
                "--enable-log-rotation",
                "--log-outputs requires a single file path when --log-rotate-config-json is defined",
            ),
        ];
        for (line, message) in cases {
            let refusal = logging(&typed(line)).err().map(|error| error.to_string());
            assert_eq!(refusal.as_deref(), Some(message));
        }
    }
}
