//! Tests of the JSON parser: accepted input and error messages.

use prost::Message;

use super::*;
use crate::etcdserverpb::request_op::Request;
use crate::etcdserverpb::{PutRequest, TxnRequest};
use crate::json::descriptors::find_message;
use crate::txn::MAX_DEPTH;

fn read_as<M: Message + Default>(name: &str, text: &[u8]) -> Result<M, String> {
    let of = find_message(&format!("etcdserverpb.{name}")).expect("a message");
    let message = read(&of, text, 5)?;
    assert_eq!(message[..5], [0; 5]);
    Ok(M::decode(&message[5..]).expect("a message"))
}

fn put(text: &str) -> Result<PutRequest, String> {
    read_as("PutRequest", text.as_bytes())
}

#[test]
fn fields_have_two_names() {
    let range = find_message("etcdserverpb.RangeRequest").expect("a message");
    for name in ["range_end", "rangeEnd"] {
        let field = find_field(&range, name.as_bytes()).expect("a field");
        assert_eq!(field.number(), 2);
    }
    assert!(find_field(&range, b"Range_end").is_none());
    let checkpoint = find_message("etcdserverpb.LeaseCheckpoint").expect("a message");
    assert!(find_field(&checkpoint, b"remainingTTL").is_some());
}

#[test]
fn integers_are_accepted_in_any_notation() {
    let good = [
        ("7", 7),
        ("\"7\"", 7),
        ("-0", 0),
        ("1e1", 10),
        ("1.50E+1", 15),
        ("100e-2", 1),
        ("0e99999999999999999999", 0),
        ("\"-9223372036854775808\"", i64::MIN),
        ("null", 0),
    ];
    for (text, lease) in good {
        let read = put(&format!(r#"{{"lease": {text}}}"#)).map(|put| put.lease);
        assert_eq!(read, Ok(lease), "{text}");
    }
    let bad = [
        "1.5",
        "1e-1",
        "9223372036854775808",
        "\" 7\"",
        "\"\"",
        "true",
        "[7]",
        "1e400",
        "\"0x7\"",
    ];
    for text in bad {
        let refusal = put(&format!(r#"{{"lease": {text}}}"#)).expect_err(text);
        assert!(
            refusal.contains("invalid value for int64 field lease"),
            "{text}: {refusal}"
        );
    }
}

#[test]
fn bytes_are_base64_of_any_kind() {
    let good: &[(&str, &[u8])] = &[
        ("YWI=", b"ab"),
        ("YWI", b"ab"),
        ("-_8=", &[0xfb, 0xff]),
        ("+/8", &[0xfb, 0xff]),
        ("", b""),
        (r"YW\n\n\n\nI=", b"ab"),
        ("YR==", b"a"),
    ];
    for (text, key) in good {
        let read = put(&format!(r#"{{"key":"{text}"}}"#));
        assert_eq!(read.map(|put| put.key), Ok(key.to_vec()), "{text}");
    }
    for text in [
        "!!!", "YW I=", r"YWI=\n", "Y", "YWI==", "+-8=", "=", "====", "YQ=a",
    ] {
        let refusal = put(&format!(r#"{{"key":"{text}"}}"#)).expect_err(text);
        assert!(
            refusal.starts_with("proto: (line 1:8): invalid value for bytes field key: "),
            "{refusal}"
        );
    }
}

#[test]
fn error_messages_match_go() {
    let cases = [
        (
            r#"{"key":5}"#,
            "proto: (line 1:8): invalid value for bytes field key: 5",
        ),
        (
            r#"{"key":"YQ==","key":"Yg=="}"#,
            r#"proto: (line 1:15): duplicate field "key""#,
        ),
        (
            r#"{"prev_kv":true, "prevKv":true}"#,
            r#"proto: (line 1:18): duplicate field "prevKv""#,
        ),
        ("[1]", "proto: syntax error (line 1:1): unexpected token ["),
        (r#"{"key":"Zm9v""#, "unexpected EOF"),
        (r#"{"key":5"#, "unexpected EOF"),
        (
            r#"{"key":"YQ==",}"#,
            "invalid character '}' looking for beginning of object key string",
        ),
        (
            r#"{'key':1}"#,
            r"invalid character '\'' looking for beginning of object key string",
        ),
        (r#"{"key" 1}"#, "invalid character '1' after object key"),
        (
            r#"{"key":null "x"}"#,
            "invalid character '\"' after object key:value pair",
        ),
        (
            r#"{"x":[1 2]}"#,
            "invalid character '2' after array element",
        ),
        (
            r#"{"x":[1,]}"#,
            "invalid character ']' looking for beginning of value",
        ),
        (
            r#"{"x":nil}"#,
            "invalid character 'i' in literal null (expecting 'u')",
        ),
        (
            r#"{"x":1.}"#,
            "invalid character '}' after decimal point in numeric literal",
        ),
        (
            r#"{"x":01}"#,
            "invalid character '1' after object key:value pair",
        ),
        (
            r#"{"x":"\q"}"#,
            "invalid character 'q' in string escape code",
        ),
        (
            "{\"x\":\"\n\"}",
            r"invalid character '\n' in string literal",
        ),
    ];
    for (text, want) in cases {
        assert_eq!(put(text), Err(want.to_string()), "{text}");
    }
    let two = br#"{"success":[{"request_put":{},"request_range":{}}]}"#;
    let refusal = read_as::<TxnRequest>("TxnRequest", two).expect_err("two fields of one oneof");
    let want =
        r#"error parsing "request_range", oneof etcdserverpb.RequestOp.request is already set"#;
    assert!(refusal.ends_with(want), "{refusal}");
}

#[test]
fn unknown_fields_and_trailing_text_are_ignored() {
    let text = r#" {"nosuch":{"deep":[1,{"x":null},"\ud83d\ude00"]},"\u006bey":"YQ==","value":null} garbage"#;
    let read = put(text).expect("a put");
    assert_eq!((&read.key[..], &read.value[..]), (&b"a"[..], &b""[..]));
    assert_eq!(put(" \n"), Ok(PutRequest::default()));
}

fn nested(depth: usize) -> String {
    let open = r#"{"success":[{"request_txn":"#.repeat(depth);
    format!("{open}{{}}{}", "}]}".repeat(depth))
}

#[test]
fn deepest_allowed_transaction_parses_and_endless_nesting_fails() {
    let text = nested(MAX_DEPTH);
    let mut txn: TxnRequest = read_as("TxnRequest", text.as_bytes()).expect("a transaction");
    for _ in 0..MAX_DEPTH {
        txn = match txn.success.pop().and_then(|operation| operation.request) {
            Some(Request::RequestTxn(inner)) => inner,
            other => panic!("{other:?}"),
        };
    }
    for endless in [
        nested(100_000),
        "[".repeat(1 << 20),
        r#"{"x":"#.repeat(1 << 20),
    ] {
        let of = find_message("etcdserverpb.TxnRequest").expect("a message");
        assert!(read(&of, endless.as_bytes(), 0).is_err());
    }
}

/// Every mutated input either fails with an error or yields a valid message.
#[test]
fn mutated_input_never_panics() {
    let whole = r#"{"compare":[{"target":"MOD","key":"YQ==","mod_revision":"5"}],"success":[{"request_put":{"key":"\u0059Q==","value":"Yg","lease":-1.0e2}},{"requestRange":{"key":"AA==","sort_order":2,"limit":"7"}}],"failure":[{"request_txn":{}}],"x":[null,{"y":false}]}"#;
    let pieces: Vec<&str> = whole.split_inclusive(['"', '{', '[', ',', ':']).collect();
    let mut rng = fastrand::Rng::with_seed(7);
    for round in 0..20_000 {
        let mut text = whole.as_bytes().to_vec();
        match round % 4 {
            0 => text.truncate(rng.usize(..text.len())),
            1 => *rng.choice(&mut text).expect("a byte") = rng.u8(..),
            2 => {
                let (from, to) = (rng.usize(..text.len()), rng.usize(..text.len()));
                text.drain(from.min(to)..from.max(to));
            }
            _ => {
                let some = (0..rng.usize(..40)).map(|_| pieces[rng.usize(..pieces.len())]);
                text = some.collect::<String>().into_bytes();
            }
        }
        // `read_as` asserts that the resulting message decodes.
        let _ = read_as::<TxnRequest>("TxnRequest", &text);
    }
}
