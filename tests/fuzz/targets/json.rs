//! An input is the body of a request to the gateway, after one byte that selects the method.

#![no_main]

use std::sync::LazyLock;

use kv_api::json::{self, Escape, Extent, MessageDescriptor};
use kv_api::method::Method;
use prost::Message;
use prost_reflect::{DynamicMessage, Kind};
use serde::Deserialize;
use serde::de::IgnoredAny;

kv_fuzz::target!(read, seeds());

static REQUESTS: LazyLock<Vec<MessageDescriptor>> = LazyLock::new(|| {
    let methods = Method::ALL.iter().map(|method| method.path());
    let methods = methods.filter_map(json::find_method);
    methods.map(|method| method.input()).collect()
});

/// A request for each field of each method, because a fuzzer cannot guess their names.
fn seeds() -> Vec<Vec<u8>> {
    let unknown = r#" {"x": [true, false, null, -1.5E+3, {"\ud83d\ude00\b": "ü"}]} {}"#;
    let mut seeds = vec![[&[0], unknown.as_bytes()].concat()];
    for (number, of) in (0..).zip(&*REQUESTS) {
        let objects = objects(of, 4).into_iter();
        seeds.extend(objects.map(|text| [&[number], text.as_bytes()].concat()));
    }
    seeds
}

/// Returns objects that each set one field, at most `depth` levels deep.
fn objects(of: &MessageDescriptor, depth: usize) -> Vec<String> {
    let mut found = vec!["{}".to_string()];
    for field in of.fields().filter(|_| depth > 0) {
        let values = match field.kind() {
            Kind::Message(of) => objects(&of, depth - 1),
            Kind::Enum(of) => of.values().map(|it| format!("{:?}", it.name())).collect(),
            Kind::Bytes => vec![r#""YWI=""#.into()],
            Kind::String => vec![r#""a\n\u00eb""#.into()],
            Kind::Bool => vec!["true".into()],
            _ => vec![r#""7""#.into(), "1.0e1".into()],
        };
        found.extend(values.iter().map(|value| match field.is_list() {
            true => format!(r#"{{"{}":[{value},{value}]}}"#, field.json_name()),
            false => format!(r#"{{"{}":{value}}}"#, field.name()),
        }));
    }
    found
}

/// The end of the first value, if `text` arrives in pieces of `step` bytes.
fn end_of_value(text: &[u8], step: usize) -> Option<usize> {
    let mut extent = Extent::default();
    let mut pieces = text.chunks(step).enumerate();
    pieces.find_map(|(number, piece)| Some(number * step + extent.scan(piece)?))
}

fn read(input: &[u8]) -> Option<()> {
    let (choice, text) = input.split_first()?;
    let of = &REQUESTS[usize::from(*choice) % REQUESTS.len()];
    let end = end_of_value(text, usize::MAX);
    assert_eq!(end, end_of_value(text, 3));

    // serde_json agrees on the syntax.
    let message = json::read(of, text, 0);
    let is_json = IgnoredAny::deserialize(&mut serde_json::Deserializer::from_slice(text)).is_ok();
    if let Err(error) = &message {
        let is_syntax = error.starts_with("invalid character") || error == "unexpected EOF";
        assert!(!(is_syntax && is_json), "{error}");
    }
    let message = message.ok()?;
    if text.trim_ascii().is_empty() {
        return None;
    }

    // The gateway cuts the body exactly after the value.
    let value = &text[..end.unwrap()];
    serde_json::from_slice::<IgnoredAny>(value).unwrap();
    assert_eq!(json::read(of, value, 0).as_ref(), Ok(&message));

    // The result is valid protobuf, and its JSON gives the same message again.
    let canonical = |bytes: &[u8]| {
        let decoded = DynamicMessage::decode(of.clone(), bytes).unwrap();
        decoded.encode_to_vec()
    };
    let written: Option<String> = json::write(of, &message[..], Escape::Html).collect();
    let again = json::read(of, written.unwrap().as_bytes(), 0).unwrap();
    assert_eq!(canonical(&again), canonical(&message));
    Some(())
}
