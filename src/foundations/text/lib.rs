//! Text forms that etcd prints and parses: durations in Go's notation, sizes in units of 1000.
//!
//! jiff and `humantime` print other forms, such as `1h 30m` for Go's `1h30m0s`.

pub mod go;
pub mod secrets;
pub mod units;

use std::time::Duration;

const UNITS: &[(&str, f64)] = &[
    ("ns", 1.0),
    ("us", 1e3),
    ("µs", 1e3),
    ("μs", 1e3),
    ("ms", 1e6),
    ("s", 1e9),
    ("m", 60e9),
    ("h", 3600e9),
];

/// Parses a Go duration such as `1h30m`, `2.5s`, `300ms` or `0`. Returns nanoseconds, which may be negative.
pub fn parse_duration_ns(text: &str) -> Option<i64> {
    let (negative, mut rest) = match text.as_bytes().first()? {
        b'-' => (true, &text[1..]),
        b'+' => (false, &text[1..]),
        _ => (false, text),
    };
    if rest == "0" {
        return Some(0);
    }
    if rest.is_empty() {
        return None;
    }

    let mut total = 0.0;
    while !rest.is_empty() {
        let digits = rest
            .find(|c: char| !c.is_ascii_digit() && c != '.')
            .filter(|&at| at > 0)?;
        let number: f64 = rest[..digits].parse().ok()?;
        rest = &rest[digits..];

        let end = rest
            .find(|c: char| c.is_ascii_digit() || c == '.')
            .unwrap_or(rest.len());
        let (_, scale) = UNITS.iter().find(|(unit, _)| *unit == &rest[..end])?;
        total += number * scale;
        rest = &rest[end..];
    }

    (total <= i64::MAX as f64).then_some(if negative {
        -total as i64
    } else {
        total as i64
    })
}

/// Parses a Go duration that must not be negative.
pub fn parse_duration(text: &str) -> Option<Duration> {
    u64::try_from(parse_duration_ns(text)?)
        .ok()
        .map(Duration::from_nanos)
}

/// Prints a duration as Go does: `1h30m0s`, `1.5s`, `200ms`, `12.5µs`, `0s`.
pub fn format_duration(duration: Duration) -> String {
    let nanos = duration.as_nanos();
    let trimmed = |value: f64, digits: usize| {
        let text = format!("{value:.digits$}");
        if text.contains('.') {
            text.trim_end_matches('0').trim_end_matches('.').to_string()
        } else {
            text
        }
    };

    match nanos {
        0 => "0s".into(),
        1..1_000 => format!("{nanos}ns"),
        1_000..1_000_000 => format!("{}µs", trimmed(nanos as f64 / 1e3, 3)),
        1_000_000..1_000_000_000 => format!("{}ms", trimmed(nanos as f64 / 1e6, 6)),
        _ => {
            let seconds = duration.as_secs();
            let hours = seconds / 3600;
            let minutes = seconds / 60 % 60;
            let rest = trimmed(
                (seconds % 60) as f64 + f64::from(duration.subsec_nanos()) / 1e9,
                9,
            );
            match (hours, minutes) {
                (0, 0) => format!("{rest}s"),
                (0, m) => format!("{m}m{rest}s"),
                (h, m) => format!("{h}h{m}m{rest}s"),
            }
        }
    }
}

/// Reads a number of bytes with an optional unit, such as `512MiB`, `1.5 GB` or, as in Kubernetes, `1Gi`.
pub fn parse_size(text: &str) -> Result<u64, String> {
    let digits = text.find(|c: char| !c.is_ascii_digit() && c != '.');
    let (number, unit) = text.split_at(digits.unwrap_or(text.len()));
    let unit = unit.trim_start();
    let unit = unit.strip_suffix('B').unwrap_or(unit);
    let (base, prefix) = match unit.strip_suffix('i') {
        Some(prefix) if !prefix.is_empty() => (1024_u64, prefix),
        _ => (1000, unit),
    };

    let prefixes = ["", "K", "M", "G", "T"];
    let power = prefixes
        .iter()
        .position(|known| known.eq_ignore_ascii_case(prefix));
    let size = power.and_then(|power| match power {
        0 => number.parse().ok(),
        _ => {
            let bytes = number.parse::<f64>().ok()? * base.pow(power as u32) as f64;
            (bytes < u64::MAX as f64).then_some(bytes.round() as u64)
        }
    });
    size.ok_or_else(|| "expected a size such as 512MiB or 2GiB".to_string())
}

/// Returns a number with its noun, such as `1 key` or `2 keys`.
pub fn counted(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// Formats bytes as lower-case hexadecimal digits.
pub fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Formats a size with decimal units, such as `4.2 MB`.
pub fn human_size(bytes: u64) -> String {
    const UNITS: [&str; 7] = ["B", "kB", "MB", "GB", "TB", "PB", "EB"];
    if bytes < 10 {
        return format!("{bytes} B");
    }

    let mut exponent = 0;
    let mut unit = 1u64;
    while bytes / unit >= 1000 {
        unit *= 1000;
        exponent += 1;
    }

    let value = (bytes as f64 / unit as f64 * 10.0 + 0.5).floor() / 10.0;
    let name = UNITS[exponent];
    if value < 10.0 {
        format!("{value:.1} {name}")
    } else {
        format!("{value:.0} {name}")
    }
}

/// Quotes a word for a shell, if needed. Control characters are replaced, because a terminal would interpret them.
pub fn quote_for_shell(word: &str) -> String {
    let is_plain = |letter: char| letter.is_ascii_alphanumeric() || "/._-+=:,@".contains(letter);
    if !word.is_empty() && word.chars().all(is_plain) {
        word.into()
    } else {
        // Backslashes go outside the quotes too, because fish reads them as escapes within.
        let escape = |letter: char| match letter {
            '\'' | '\\' => format!(r"'\{letter}'"),
            _ if letter.is_control() => "?".into(),
            _ => letter.into(),
        };
        format!("'{}'", String::from_iter(word.chars().map(escape)))
    }
}

/// Like [`quote_for_shell`], but keeps all bytes. Unless they are printable text, it uses the `$'…'` of bash and zsh.
pub fn quote_bytes_for_shell(word: &[u8]) -> String {
    if let Ok(text) = str::from_utf8(word)
        && text.chars().all(go::is_printable)
    {
        quote_for_shell(text)
    } else {
        // Write a quote as `\x27`. A shell that does not support `$'…'` would end the word at `\'`.
        let escaped = word.escape_ascii().to_string().replace('\'', "x27");
        format!("$'{escaped}'")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_read_and_print_as_go_does() {
        let cases = [
            ("0", 0, "0s"),
            ("300ms", 300_000_000, "300ms"),
            ("1.5s", 1_500_000_000, "1.5s"),
            ("1h30m", 5_400_000_000_000, "1h30m0s"),
            ("2m3.5s", 123_500_000_000, "2m3.5s"),
            ("12.5us", 12_500, "12.5µs"),
            ("7ns", 7, "7ns"),
        ];
        for (text, nanos, printed) in cases {
            assert_eq!(parse_duration_ns(text), Some(nanos), "{text}");
            assert_eq!(format_duration(Duration::from_nanos(nanos as u64)), printed);
        }
        for bad in ["", "5", "s", "1x", "-", "1.5"] {
            assert_eq!(parse_duration_ns(bad), None, "{bad}");
        }
        assert_eq!(parse_duration_ns("-1s"), Some(-1_000_000_000));
        assert_eq!(parse_duration("-1s"), None);
    }

    #[test]
    fn sizes_have_binary_or_decimal_units() {
        let sizes = [
            ("0", 0),
            ("7B", 7),
            ("2kB", 2000),
            ("1Gi", 1 << 30),
            ("3MiB", 3 << 20),
        ];
        for (text, bytes) in sizes {
            assert_eq!(parse_size(text), Ok(bytes), "{text}");
        }
        for text in ["", "GiB", "-1", "1.5", "1iB", "1X", "99999999999TiB"] {
            assert!(parse_size(text).is_err(), "{text}");
        }
    }

    #[test]
    fn sizes_are_rounded_to_one_digit_below_ten() {
        let cases = [
            (0, "0 B"),
            (7, "7 B"),
            (20480, "20 kB"),
            (4_200_000, "4.2 MB"),
            (2_147_483_648, "2.1 GB"),
            (100_000_000, "100 MB"),
        ];
        for (bytes, text) in cases {
            assert_eq!(human_size(bytes), text);
        }
    }
}
