//! The rules of `--priority`, which give each call its priority.

use std::str::FromStr;

use kv_api::json::wire::{Raw, take};
use kv_net::rpc::Method;
use kv_overload::Priority;

/// The rules in the order of the flag. The first one that matches a call applies.
#[derive(Clone, Debug, Default)]
pub(crate) struct Priorities(Vec<(Condition, Priority)>);

#[derive(Clone, Debug)]
enum Condition {
    Prefix(String),
    User(String),
    /// The common name in the certificate of the connection.
    Certificate(String),
}

impl FromStr for Priorities {
    type Err = String;

    fn from_str(text: &str) -> Result<Priorities, String> {
        let rules = text.split(',').map(str::trim);
        let rules = rules.filter(|rule| !rule.is_empty()).map(|rule| {
            parse_rule(rule).ok_or_else(|| {
                format!(
                    "invalid rule {rule:?} in --priority: expected prefix:KEY, user:NAME or cert:NAME, then =high, \
                     =normal or =low, as in --priority=prefix:/registry/leases/=high,user:backup=low"
                )
            })
        });
        rules.collect::<Result<_, _>>().map(Priorities)
    }
}

fn parse_rule(rule: &str) -> Option<(Condition, Priority)> {
    let (condition, name) = rule.rsplit_once('=')?;
    let mut priorities = [Priority::High, Priority::Normal, Priority::Low].into_iter();
    let condition = match condition.split_once(':')? {
        ("prefix", prefix) => Condition::Prefix(prefix.into()),
        ("user", name) if !name.is_empty() => Condition::User(name.into()),
        ("cert", name) if !name.is_empty() => Condition::Certificate(name.into()),
        _ => return None,
    };
    Some((condition, priorities.find(|known| known.name() == name)?))
}

impl Priorities {
    /// Returns the priority of a call. `message` is its encoded request, which only a prefix rule reads.
    pub(crate) fn of(
        &self,
        user: &str,
        certificate: Option<&str>,
        method: Option<Method>,
        message: &[u8],
    ) -> Priority {
        use Method::*;
        let mut key = None;
        let rule = self.0.iter().find(|(condition, _)| match condition {
            Condition::User(name) => name == user,
            Condition::Certificate(name) => certificate == Some(name),
            Condition::Prefix(prefix) => key
                .get_or_insert_with(|| first_key(method?, message))
                .is_some_and(|key| key.starts_with(prefix.as_bytes())),
        });

        match (rule, method) {
            (Some((_, priority)), _) => *priority,
            // If these calls are late, leases expire, members are restarted, or the database fills up.
            (_, Some(LeaseKeepAlive | HealthCheck | HealthList | HealthWatch | Compact)) => {
                Priority::High
            }
            _ => Priority::Normal,
        }
    }
}

/// Returns the key of a request without decoding it. A transaction has the key of its first comparison, or else that
/// of its first operation.
fn first_key(method: Method, mut message: &[u8]) -> Option<&[u8]> {
    use Method::*;
    // The field numbers in `proto/`.
    const KEY: u32 = 1;
    const COMPARE: u32 = 1;
    const SUCCESS: u32 = 2;
    const FAILURE: u32 = 3;
    const COMPARED_KEY: u32 = 3;
    const NESTED_TXN: u32 = 4;

    if method != Txn {
        let has_key = matches!(method, Range | RangeStream | Put | DeleteRange);
        return has_key.then(|| last_field(message, KEY))?;
    }

    loop {
        if let Some(compare) = field(message, COMPARE) {
            return last_field(compare, COMPARED_KEY);
        }
        let mut operation = field(message, SUCCESS).or_else(|| field(message, FAILURE))?;
        match take(&mut operation)? {
            (NESTED_TXN, Raw::Bytes(txn)) => message = txn,
            (_, Raw::Bytes(request)) => return last_field(request, KEY),
            (_, Raw::Number(_)) => return None,
        }
    }
}

/// Returns the content of the first length-delimited field with this number.
fn field(mut message: &[u8], number: u32) -> Option<&[u8]> {
    loop {
        if let (found, Raw::Bytes(content)) = take(&mut message)?
            && found == number
        {
            return Some(content);
        }
    }
}

/// Like [`field`], for a field that is no list. If it occurs twice, protobuf uses the last value.
fn last_field(mut message: &[u8], number: u32) -> Option<&[u8]> {
    let mut last = None;
    while !message.is_empty() {
        if let (found, Raw::Bytes(content)) = take(&mut message)?
            && found == number
        {
            last = Some(content);
        }
    }
    last
}

#[cfg(test)]
mod tests {
    use kv_api::etcdserverpb::request_op::Request;
    use kv_api::etcdserverpb::{Compare, PutRequest, RequestOp, TxnRequest};
    use kv_overload::Priority::*;
    use prost::Message;

    use super::*;

    fn put(key: &str) -> PutRequest {
        PutRequest {
            key: key.into(),
            ..PutRequest::default()
        }
    }

    #[test]
    fn the_first_matching_rule_applies() {
        let rules = "prefix:/a=b:c/=high, user:backup=low,cert:ci=low,prefix:/a=low";
        let rules: Priorities = rules.parse().expect("valid rules");
        let cases = [
            ("backup", None, Method::Put, "/a=b:c/d", High),
            ("backup", None, Method::Put, "/b", Low),
            ("alice", Some("ci"), Method::Put, "/b", Low),
            ("", None, Method::RangeStream, "/a", Low),
            ("ci", Some("backup"), Method::Put, "/b", Normal),
            // The first field of this request is a name, not a key.
            ("", None, Method::UserAdd, "/a", Normal),
            ("", None, Method::Compact, "", High),
            ("", None, Method::LeaseKeepAlive, "", High),
            ("backup", None, Method::LeaseKeepAlive, "", Low),
        ];
        for (user, certificate, method, key, priority) in cases {
            let found = rules.of(user, certificate, Some(method), &put(key).encode_to_vec());
            assert_eq!(found, priority, "{user} {certificate:?} {method:?} {key}");
        }
    }

    #[test]
    fn a_transaction_has_the_key_of_its_first_comparison_or_else_operation() {
        let operation = |request| RequestOp {
            request: Some(request),
        };
        let puts = |key| vec![operation(Request::RequestPut(put(key)))];
        let key = |txn: &TxnRequest| first_key(Method::Txn, &txn.encode_to_vec()).map(Vec::from);
        let mut txn = TxnRequest::default();
        assert_eq!(key(&txn), None);
        txn.failure = puts("failure");
        assert_eq!(key(&txn), Some("failure".into()));
        txn.success = puts("success");
        assert_eq!(key(&txn), Some("success".into()));
        txn.compare = vec![Compare {
            key: "compared".into(),
            target: 2,
            ..Compare::default()
        }];
        assert_eq!(key(&txn), Some("compared".into()));
        let outer = TxnRequest {
            success: vec![operation(Request::RequestTxn(txn))],
            ..TxnRequest::default()
        };
        assert_eq!(key(&outer), Some("compared".into()));
    }

    #[test]
    fn an_invalid_rule_is_rejected_with_the_right_form() {
        for rule in ["low", "user:a", "user:a=top", "user:=low", "key:a=low"] {
            let error = format!("cert:a=low,{rule}").parse::<Priorities>();
            let error = error.expect_err(rule);
            assert!(error.contains(&format!("{rule:?}")) && error.contains("user:backup=low"));
        }
    }

    #[test]
    fn repeated_key_field_counts_as_it_is_decoded() {
        let message = [put("high"), put("low")]
            .map(|put| put.encode_to_vec())
            .concat();
        assert_eq!(first_key(Method::Put, &message), Some(&b"low"[..]));
    }
}
