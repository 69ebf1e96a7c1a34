//! Parses a request under `/v1/kv/`: its key, query parameters and conditions.

use std::fmt::Write;

use http::HeaderMap;
use http::HeaderName;
use http::Method;
use http::header;
use http::request::Parts;

use kv_api::error::Detailed;
use kv_api::etcdserverpb::Compare;
use kv_api::etcdserverpb::compare::CompareResult;
use kv_api::etcdserverpb::compare::CompareTarget;
use kv_api::etcdserverpb::compare::TargetUnion;
use kv_base::text::go;
use kv_client::prefix_end;

/// The default and the maximum number of keys on a page.
const PAGE: i64 = 100;
const LONGEST_PAGE: i64 = 1000;

#[derive(Debug, Default, PartialEq, Eq)]
pub struct KeyRequest {
    pub key: Vec<u8>,
    /// Selects all keys that start with `key`.
    pub prefix: bool,
    pub watch: bool,
    pub lease: i64,
    pub limit: i64,
    /// The last key of the previous page.
    pub after: Option<Vec<u8>>,
    /// The `revision` query parameter. 0 means the current revision.
    pub revision: i64,
    pub conditions: Vec<Condition>,
}

/// A condition on the mod revision of a key. The revision of a missing key is 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    Exists,
    Missing,
    At(i64),
    NotAt(i64),
}

impl Condition {
    pub fn holds(self, revision: i64) -> bool {
        match self {
            Condition::Exists => revision != 0,
            Condition::Missing => revision == 0,
            Condition::At(wanted) => revision == wanted,
            Condition::NotAt(known) => revision != known,
        }
    }

    /// Returns true for the conditions of `If-None-Match`, with which a client reads a value only if it has changed.
    pub fn is_about_change(self) -> bool {
        matches!(self, Condition::Missing | Condition::NotAt(_))
    }

    fn compare(self, key: &[u8]) -> Compare {
        let (result, revision) = match self {
            Condition::Exists => (CompareResult::NotEqual, 0),
            Condition::Missing => (CompareResult::Equal, 0),
            Condition::At(revision) => (CompareResult::Equal, revision),
            Condition::NotAt(revision) => (CompareResult::NotEqual, revision),
        };
        Compare {
            key: key.to_vec(),
            result: result as i32,
            target: CompareTarget::Mod as i32,
            target_union: Some(TargetUnion::ModRevision(revision)),
            ..Default::default()
        }
    }
}

impl KeyRequest {
    pub fn of(key: &str, parts: &Parts) -> Result<KeyRequest, Detailed> {
        let mut asked = KeyRequest {
            key: decode(key)?,
            limit: PAGE,
            ..KeyRequest::default()
        };
        let query = parts.uri.query().unwrap_or_default();
        for pair in query.split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            // A write must not ignore what was meant to restrict it.
            let is_ignored = match name {
                "limit" | "after" | "revision" | "watch" => {
                    matches!(parts.method, Method::PUT | Method::DELETE)
                }
                _ => name == "lease" && parts.method == Method::DELETE,
            };
            if is_ignored {
                return Err(Detailed::NotForWrite { name: name.into() });
            }
            asked.parameter(name, value)?;
        }
        asked.condition(
            &parts.headers,
            header::IF_MATCH,
            Condition::Exists,
            Condition::At,
        )?;
        asked.condition(
            &parts.headers,
            header::IF_NONE_MATCH,
            Condition::Missing,
            Condition::NotAt,
        )?;
        Ok(asked)
    }

    fn parameter(&mut self, name: &str, value: &str) -> Result<(), Detailed> {
        let wrong = |expected| {
            Err(Detailed::InvalidParameter {
                name: name.into(),
                value: value.into(),
                expected,
            })
        };
        match (name, value) {
            ("prefix", "" | "true") => self.prefix = true,
            ("watch", "" | "true") => self.watch = true,
            ("prefix" | "watch", _) => return wrong("only the name, without a value"),
            ("lease", value) => match go::int(value, 16) {
                Ok(lease) => self.lease = lease,
                Err(_) => {
                    return wrong("a hexadecimal lease ID, as printed by `kv ctl lease grant`");
                }
            },
            ("limit", value) => match go::int(value, 10) {
                Ok(limit @ 1..=LONGEST_PAGE) => self.limit = limit,
                _ => return wrong("a number from 1 to 1000"),
            },
            ("revision", value) => match go::int(value, 10) {
                Ok(revision @ 1..) => self.revision = revision,
                _ => return wrong("a revision greater than 0"),
            },
            ("after", value) => self.after = Some(decode(value)?),
            _ => return Err(Detailed::UnknownParameter { name: name.into() }),
        }
        Ok(())
    }

    fn condition(
        &mut self,
        headers: &HeaderMap,
        name: HeaderName,
        any: Condition,
        one: fn(i64) -> Condition,
    ) -> Result<(), Detailed> {
        let Some(value) = headers.get(&name) else {
            return Ok(());
        };
        let text = String::from_utf8_lossy(value.as_bytes());
        let quoted = text
            .strip_prefix('"')
            .and_then(|text| text.strip_suffix('"'));
        let condition = match go::int(quoted.unwrap_or(&text), 10) {
            _ if text == "*" => any,
            Ok(revision @ 1..) => one(revision),
            _ => {
                let (header, value) = (name.to_string(), text.into_owned());
                return Err(Detailed::InvalidCondition { header, value });
            }
        };
        self.conditions.push(condition);
        Ok(())
    }

    pub fn compares(&self) -> Vec<Compare> {
        let conditions = self.conditions.iter();
        conditions.map(|it| it.compare(&self.key)).collect()
    }

    /// Returns the selected keys as `key` and `range_end` of etcd's API.
    pub fn range(&self) -> (Vec<u8>, Vec<u8>) {
        match (self.prefix, self.key.is_empty()) {
            (false, _) => (self.key.clone(), Vec::new()),
            (true, true) => (vec![0], vec![0]),
            (true, false) => (self.key.clone(), prefix_end(&self.key)),
        }
    }
}

/// Decodes percent-encoded text.
fn decode(text: &str) -> Result<Vec<u8>, Detailed> {
    let mut parts = text.split('%');
    let mut bytes = parts.next().unwrap_or_default().as_bytes().to_vec();
    for part in parts {
        let (digits, rest) = part.split_at_checked(2).unwrap_or((part, ""));
        match go::uint(digits, 16) {
            Ok(byte) if digits.len() == 2 => bytes.push(byte as u8),
            _ => {
                let digits = digits.into();
                return Err(Detailed::InvalidEscape { digits });
            }
        }
        bytes.extend_from_slice(rest.as_bytes());
    }
    Ok(bytes)
}

/// Percent-encodes bytes for a URL.
pub fn encode(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for &byte in bytes {
        if byte.is_ascii_alphanumeric() || b"-._~/".contains(&byte) {
            text.push(char::from(byte));
        } else {
            let _ = write!(text, "%{byte:02X}");
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn asked(url: &str, headers: &[(&str, &str)]) -> Result<KeyRequest, Detailed> {
        let mut request = http::Request::get(format!("/v1/kv/{url}"));
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let (parts, ()) = request.body(()).expect("a request").into_parts();
        KeyRequest::of(url.split('?').next().unwrap_or_default(), &parts)
    }

    #[test]
    fn keys_are_any_bytes() {
        for (url, key) in [("a//b/../c", "a//b/../c"), ("%C3%BC%25+", "ü%+"), ("", "")] {
            let asked = asked(url, &[]).expect("a key");
            assert_eq!(asked.key, key.as_bytes());
        }
        let all: Vec<u8> = (0..=255).collect();
        assert_eq!(decode(&encode(&all)), Ok(all));
    }

    #[test]
    fn conditions_come_from_entity_tags() {
        let cases = [
            ("if-match", "*", Condition::Exists),
            ("if-match", "\"7\"", Condition::At(7)),
            ("if-match", "7", Condition::At(7)),
            ("if-none-match", "*", Condition::Missing),
            ("if-none-match", "\"7\"", Condition::NotAt(7)),
        ];
        for (name, value, want) in cases {
            let asked = asked("a", &[(name, value)]).expect("a condition");
            assert_eq!(asked.conditions, [want], "{name}: {value}");
        }
    }

    #[test]
    fn invalid_parameters_are_rejected() {
        for url in [
            "a?prefx",
            "a?prefix=no",
            "a?lease=xyz",
            "a?limit=0",
            "a?revision=-1",
            "a%2",
            "a%zz",
            "a?after=%",
        ] {
            assert!(asked(url, &[]).is_err(), "{url}");
        }
        for value in ["\"7\", \"8\"", "W/\"7\"", "0", ""] {
            assert!(asked("a", &[("if-match", value)]).is_err(), "{value}");
        }
    }

    #[test]
    fn deletion_rejects_the_parameters_of_a_page() {
        let request = |uri| {
            http::Request::delete(uri)
                .body(())
                .expect("a request")
                .into_parts()
                .0
        };
        assert!(KeyRequest::of("a", &request("/?prefix")).is_ok());
        assert!(KeyRequest::of("a", &request("/?prefix&limit=1")).is_err());
        assert!(KeyRequest::of("a", &request("/?prefix&watch")).is_err());
    }
}
