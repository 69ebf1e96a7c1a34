//! How much history automatic compaction keeps.

use std::time::Duration;

use kv_text as text;
use kv_text::go;
use kv_text::units::Unit;

use super::FlagValues;

/// How much history automatic compaction keeps. With `Disabled`, all history is kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Retention {
    Disabled,
    Period(Duration),
    Revisions(i64),
}

impl Retention {
    /// Parses `--auto-compaction-retention` according to `--auto-compaction-mode`.
    pub(crate) fn read(typed: &FlagValues) -> Result<Retention, String> {
        let given = &typed.auto_compaction_retention;
        let periodic = match typed.auto_compaction_mode.as_str() {
            "periodic" => true,
            "revision" => false,
            "" => return Err("undefined auto-compaction-mode".into()),
            other => {
                return Err(format!(
                    "unknown auto-compaction-mode {}",
                    go::quote_text(other)
                ));
            }
        };
        if given.is_empty() {
            return Ok(Retention::Disabled);
        }

        // As `kv`, a period can have days. Any other value keeps etcd's rules.
        let plain = Unit::Duration.to_plain(given).ok();
        let plain = plain.filter(|_| periodic && typed.takes_units && given.contains('d'));
        let given = plain.as_ref().unwrap_or(given);

        let refuse = |what: String| Err(format!("error parsing CompactionRetention: {what}"));
        let nanos = match given.parse::<i64>() {
            Ok(number) if number >= 0 && periodic => number.saturating_mul(3_600_000_000_000),
            Ok(number) if number >= 0 => number,
            // In revision mode, a duration is accepted too: each nanosecond counts as one revision.
            _ => match (text::parse_duration_ns(given), go::parse_duration(given)) {
                (Some(nanos), _) => nanos,
                (None, Err(reason)) => return refuse(reason),
                (None, Ok(_)) => {
                    return refuse(format!("time: invalid duration {}", go::quote_text(given)));
                }
            },
        };

        if nanos < 0 {
            return refuse(format!("time: negative duration {}", go::quote_text(given)));
        }
        Ok(match nanos {
            0 => Retention::Disabled,
            nanos if periodic => Retention::Period(Duration::from_nanos(nanos as u64)),
            revisions => Retention::Revisions(revisions),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::config;
    use super::*;

    #[test]
    fn retention_depends_on_the_mode() {
        let hours = |hours: u64| Retention::Period(Duration::from_secs(3600 * hours));
        let cases = [
            ("", Retention::Disabled),
            ("--auto-compaction-retention=0s", Retention::Disabled),
            ("--auto-compaction-retention=", Retention::Disabled),
            ("--auto-compaction-retention=1", hours(1)),
            (
                "--auto-compaction-retention=30m",
                Retention::Period(Duration::from_secs(1800)),
            ),
            (
                "--auto-compaction-retention=1000 --auto-compaction-mode=revision",
                Retention::Revisions(1000),
            ),
            (
                "--auto-compaction-retention=1us --auto-compaction-mode=revision",
                Retention::Revisions(1000),
            ),
        ];
        for (line, want) in cases {
            assert_eq!(config(line).retention, want, "{line}");
        }
    }
}
