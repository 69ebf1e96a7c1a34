//! Flag types and their parsers, with Go's rules and error messages.

use std::collections::BTreeSet;
use std::time::Duration;

use kv_interfaces::{Reason, reason};
use kv_net::Url;
use kv_text as text;
use kv_text::go;
use kv_text::go::NumError;

use super::GATES;
use super::table::LATER_GATES;

/// The syntax of a flag's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Text,
    /// A boolean. A value must follow `=`, and cannot be a separate argument.
    Bool,
    Int,
    Uint,
    Uint32,
    /// A size in bytes, with an optional unit.
    Size,
    Duration,
    Urls,
    /// A comma-separated list, sorted and deduplicated.
    Unique,
    /// A comma-separated list, kept in order.
    List,
    Choice(&'static [&'static str]),
    /// `*`, a list of URLs, or empty. etcd rejects the empty value from 3.4 on.
    Origins,
    /// A list of feature gates, as `Gate=true,…`. The values of a repeated flag are merged.
    Gates,
}

/// A parsed value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Value {
    Text(String),
    Bool(bool),
    Int(i64),
    Uint(u64),
    /// A duration in nanoseconds. It may be negative.
    Duration(i64),
    Urls(Vec<Url>),
    List(Vec<String>),
}

/// The type of a field in the flag table.
pub(super) trait FromValue {
    /// Panics if the row's syntax does not fit its type. Every start shows that, because it converts all defaults.
    fn from_value(value: Value) -> Self;
}

macro_rules! from_value {
    ($($type:ty: $($variant:ident($inner:ident) => $converted:expr),+;)*) => {
        $(impl FromValue for $type {
            fn from_value(value: Value) -> $type {
                match value {
                    $(Value::$variant($inner) => $converted,)+
                    other => unreachable!("{other:?} is no {}", stringify!($type)),
                }
            }
        })*
    };
}

// A number outside the range of its field is clamped.
from_value! {
    String: Text(text) => text;
    bool: Bool(on) => on;
    Vec<Url>: Urls(urls) => urls;
    Vec<String>: List(items) => items;
    u64: Uint(number) => number;
    u32: Uint(number) => number.try_into().unwrap_or(u32::MAX);
    i64: Int(number) => number,
        Duration(nanos) => nanos;
    usize: Uint(number) => number.try_into().unwrap_or(usize::MAX >> 1),
        Int(number) => number.try_into().unwrap_or(0);
    Duration: Duration(nanos) => Duration::from_nanos(nanos.try_into().unwrap_or(0)),
        Uint(millis) => Duration::from_millis(millis);
}

/// Parses a value of type `kind`. The error is the text that Go prints after the colon.
pub(crate) fn parse_value(kind: Kind, given: &str) -> Result<Value, Reason> {
    use Kind::*;
    let list = |text: &str| -> Vec<String> {
        if text.is_empty() {
            return Vec::new();
        }
        text.split(',').map(str::to_string).collect()
    };

    Ok(match kind {
        Text => Value::Text(given.to_string()),
        Bool => Value::Bool(go::boolean(given).ok_or("parse error")?),
        Int => Value::Int(number(go::int(given, 0))?),
        Uint => Value::Uint(number(go::uint(given, 0))?),
        Uint32 => match go::uint(given, 0) {
            Ok(narrow) if narrow <= u32::MAX.into() => Value::Uint(narrow),
            read => {
                let error = read.err().unwrap_or(NumError::Range);
                let quoted = go::quote(given.as_bytes());
                return Err(reason!("strconv.ParseUint: parsing {quoted}: {error}"));
            }
        },
        Size => Value::Uint(text::parse_size(given)?),
        Duration => Value::Duration(text::parse_duration_ns(given).ok_or("parse error")?),
        Urls if given.is_empty() => Value::Urls(Vec::new()),
        Urls => Value::Urls(Url::parse_list(given)?),
        Unique => {
            let unique: BTreeSet<String> = list(given).into_iter().collect();
            Value::List(unique.into_iter().collect())
        }
        List => Value::List(list(given)),
        Choice(known) if known.contains(&given) => Value::Text(given.to_string()),
        Choice(["write-only", ..]) => {
            return Err(reason!("invalid value {}", go::quote_text(given)));
        }
        Choice(_) => return Err("invalid value".into()),
        Origins if given == "*" => Value::List(vec!["*".to_string()]),
        Origins if given.is_empty() => Value::List(Vec::new()),
        Origins => {
            let urls = Url::parse_list(given)?;
            Value::List(urls.into_iter().map(|url| url.to_string()).collect())
        }
        Gates => Value::List(parse_gates(given)?),
    })
}

/// Converts an integer parse error to the text of Go's `flag` package.
fn number<T>(read: Result<T, NumError>) -> Result<T, String> {
    read.map_err(|error| match error {
        NumError::Syntax => "parse error".to_string(),
        NumError::Range => error.to_string(),
    })
}

fn parse_gates(given: &str) -> Result<Vec<String>, String> {
    let mut gates = Vec::new();
    for item in given
        .split(',')
        .map(str::trim)
        .filter(|item| !item.is_empty())
    {
        let (name, value) = item
            .split_once('=')
            .ok_or_else(|| format!("missing bool value for {item}"))?;
        let name = name.trim();
        let value = value.trim();

        let known = GATES.iter().any(|(gate, ..)| *gate == name);
        let known = known || LATER_GATES.contains(&name);
        let is_group = name == "AllAlpha" || name == "AllBeta";
        if !known && !is_group {
            return Err(format!("unrecognized feature gate: {name}"));
        }

        let on = go::parse_bool(value)
            .map_err(|error| format!("invalid value of {name}={value}, err: {error}"))?;
        gates.push(format!("{name}={on}"));
    }
    Ok(gates)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_read_as_go_reads_them() {
        let cases = [
            ("0x10", Ok(16)),
            ("010", Ok(8)),
            ("0b11", Ok(3)),
            ("0o17", Ok(15)),
            ("1_000", Ok(1000)),
            ("0", Ok(0)),
            ("1__0", Err("parse error")),
            ("08", Err("parse error")),
            ("", Err("parse error")),
            ("1e3", Err("parse error")),
        ];
        for (given, want) in cases {
            assert_eq!(
                number(go::uint(given, 0)),
                want.map_err(str::to_string),
                "{given}"
            );
        }
        assert_eq!(number(go::int("-5", 0)), Ok(-5));
        assert_eq!(
            number(go::int("9223372036854775808", 0)),
            Err("value out of range".into())
        );
    }
}
