//! Sizes and durations as people write them. Only `kv` accepts these; etcd's names take plain numbers.

use std::time::Duration;

use crate::{go, parse_size};

/// What the value of a flag measures.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unit {
    Bytes,
    Seconds,
    Milliseconds,
    /// A duration in Go's notation.
    Duration,
}

impl Unit {
    /// Rewrites a value in the form that etcd accepts, such as `1024` for `1 KiB`. Keeps a value that has that form.
    pub fn to_plain(self, text: &str) -> Result<String, String> {
        let is_plain = match self {
            Unit::Duration => crate::parse_duration_ns(text).is_some(),
            _ => go::int(text, 0).is_ok() || go::uint(text, 0).is_ok(),
        };
        if is_plain {
            return Ok(text.into());
        }

        let count = |step: Duration| {
            let nanos = parse_duration(text).ok()?.as_nanos();
            nanos
                .is_multiple_of(step.as_nanos())
                .then(|| (nanos / step.as_nanos()).to_string())
        };
        Ok(match self {
            Unit::Bytes => parse_size(text)?.to_string(),
            Unit::Seconds => count(Duration::from_secs(1))
                .ok_or("expected whole seconds, such as 90, 10s or 5m")?,
            Unit::Milliseconds => count(Duration::from_millis(1))
                .ok_or("expected whole milliseconds, such as 250, 100ms or 2s")?,
            Unit::Duration => crate::format_duration(parse_duration(text)?),
        })
    }
}

/// Parses a duration of Go, which may begin with days, as in `1d12h`, and may contain spaces, as in `5 s`.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    let parse = || {
        // Only a unit may follow a space.
        if text
            .split(' ')
            .skip(1)
            .any(|word| !word.starts_with(char::is_alphabetic))
        {
            return None;
        }

        let text = text.replace(' ', "");
        let Some((days, rest)) = text.split_once('d') else {
            return crate::parse_duration(&text);
        };
        let days = Duration::try_from_secs_f64(days.parse::<f64>().ok()? * 86_400.0).ok()?;
        days.checked_add(crate::parse_duration(&format!("0s{rest}"))?)
    };
    parse().ok_or_else(|| "expected a duration such as 500ms, 30s or 1d12h".into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_take_units_as_the_help_writes_them() {
        let cases = [
            (Unit::Bytes, "2 GiB", "2147483648"),
            (Unit::Bytes, "1.5MiB", "1572864"),
            (Unit::Bytes, "4.1G", "4100000000"),
            (Unit::Bytes, "-1", "-1"),
            (Unit::Seconds, "2m", "120"),
            (Unit::Milliseconds, "1.5 s", "1500"),
            (Unit::Duration, "1d12h", "36h0m0s"),
            (Unit::Duration, "7d", "168h0m0s"),
        ];
        for (unit, text, plain) in cases {
            assert_eq!(unit.to_plain(text).as_deref(), Ok(plain), "{text}");
        }
    }

    #[test]
    fn invalid_value_gets_an_example() {
        let cases = [
            (Unit::Bytes, "1.5"),
            (Unit::Bytes, "10s"),
            (Unit::Seconds, "500ms"),
            (Unit::Duration, "5"),
            (Unit::Duration, "1 5s"),
            (Unit::Duration, "1d5"),
            (Unit::Duration, "-1d"),
        ];
        for (unit, text) in cases {
            assert!(unit.to_plain(text).expect_err(text).contains("such as"));
        }
    }
}
