//! `txn`: reads comparisons, success requests and failure requests from standard input, and runs them.

use std::ffi::OsString;
use std::io;
use std::io::BufRead;
use std::os::unix::ffi::OsStringExt;

use clap::{Args, CommandFactory, Parser, Subcommand};
use kv_api::KeyRange;
use kv_api::error::ApiError;
use kv_api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use kv_api::etcdserverpb::request_op::Request;
use kv_api::etcdserverpb::response_op::Response;
use kv_api::etcdserverpb::{Compare, RequestOp, ResponseOp, TxnRequest, TxnResponse};
use kv_client::history::Keys;
use kv_cmdline::{Failure, Voice, help, parse};
use kv_context::Context;
use kv_output::{JsonStyle, Page, Render};
use kv_text::go;
use prost::Message;
use serde_json::{Value, json};

use crate::commands::del::Del;
use crate::commands::get::Get;
use crate::commands::history::print_undo_hint;
use crate::commands::put::Put;
use crate::reply::Reply;
use crate::{arguments, input};

/// Check conditions, and then read and write keys in one atomic step
///
/// Standard input has three blocks: the conditions, the requests to run if all
/// are true, and the requests to run otherwise. An empty line ends each block,
/// even an empty block.
///
/// A condition compares value, version, create, mod or lease of a key with =,
/// !=, < or >. Numbers need quotes too: create("owner") = "0" is true if the key
/// does not exist. A request is a get, put or del command: put owner alice.
///
/// The output begins with SUCCESS or FAILURE. The exit code is 0 for both.
#[derive(Debug, Args)]
#[command(override_usage = "txn [options]")]
pub(crate) struct Txn {
    /// Print a prompt for each part of the input
    #[arg(long, short)]
    interactive: bool,
}

impl Txn {
    pub(crate) async fn run(self, context: &mut Context) -> Result<(), Failure> {
        let client = context.client_without_timeout().await?;
        let mut input = context.input();
        let prompt = |text: &str| {
            if self.interactive {
                context.reporter().note(text)
            } else {
                Ok(())
            }
        };

        let mut request = TxnRequest::default();
        prompt("compares:")?;
        while let Some(line) = item(&mut input)? {
            request
                .compare
                .push(compare(&String::from_utf8_lossy(&line))?);
        }

        prompt("success requests (get, put, del):")?;
        while let Some(line) = item(&mut input)? {
            request.success.push(operation(&line, context.voice).await?);
        }

        prompt("failure requests (get, put, del):")?;
        while let Some(line) = item(&mut input)? {
            request.failure.push(operation(&line, context.voice).await?);
        }

        let most = request.success.len().max(request.failure.len());
        let written = written_keys(&request);
        let response = client.kv().txn(request).await;
        let response = response.map_err(|error| {
            if error.is(ApiError::TooManyOps) {
                Failure::from(error).with_hint(&format!("This transaction has {most}"))
            } else {
                error.into()
            }
        })?;

        let printed = context.print(&Reply(&response));
        let deleted = response.responses.iter().map(|op| match &op.response {
            Some(Response::ResponseDeleteRange(deletion)) => deletion.deleted,
            _ => 0,
        });
        let revision = response.header.unwrap_or_default().revision;
        print_undo_hint(context, &written, deleted.sum(), revision);
        printed
    }
}

/// Returns a small key range that contains all writes of the transaction, for the suggested `undo` command. An undo of
/// all keys could fail, because the user may lack permission to read them.
fn written_keys(request: &TxnRequest) -> Keys {
    let operations = request.success.iter().chain(&request.failure);
    let ranges = Vec::from_iter(operations.filter_map(|op| match op.request.as_ref()? {
        Request::RequestPut(put) => Some(KeyRange::new(&put.key, &[])),
        Request::RequestDeleteRange(del) => Some(KeyRange::new(&del.key, &del.range_end)),
        _ => None,
    }));

    let ends: Option<Vec<&Vec<u8>>> = ranges.iter().map(|range| range.end.as_ref()).collect();
    let key = ranges
        .iter()
        .map(|range| &range.start)
        .min()
        .cloned()
        .unwrap_or_default();
    let end = match ends.and_then(|ends| ends.into_iter().max()) {
        // The range end goes into the suggested `undo` command, and a command line argument cannot contain a zero byte.
        // So replace a trailing zero byte with `!`.
        Some(end) => end
            .strip_suffix(&[0])
            .map_or_else(|| end.clone(), |last| [last, b"!"].concat()),
        None => vec![0],
    };
    Keys { key, end }
}

/// Returns the next line of a block, trimmed, or `None` at the empty line that ends the block.
fn item(input: &mut impl BufRead) -> Result<Option<Vec<u8>>, Failure> {
    let line = input::line(input)?;
    let line = line.trim_ascii();
    Ok((!line.is_empty()).then(|| line.to_vec()))
}

/// Parses `target("key") op "value"`.
fn compare(line: &str) -> Result<Compare, Failure> {
    let malformed = |what: String| Failure::input(format!("malformed comparison: {line}{what}"));
    let (target, rest) = line
        .split_once('(')
        .ok_or_else(|| malformed(String::new()))?;
    let (key, operator, value) = comparison(rest);
    let quoted = |part: &Option<Vec<u8>>| go::quote(part.as_deref().unwrap_or_default());
    let (Some(key), Some(operator), Some(value)) = (&key, operator, &value) else {
        let key = quoted(&key);
        let value = quoted(&value);
        let operator = operator.unwrap_or_default();
        return Err(malformed(format!(
            "; got {target}({key}) {operator} {value}"
        )));
    };

    let result = match operator {
        "=" => CompareResult::Equal,
        "!=" => CompareResult::NotEqual,
        ">" => CompareResult::Greater,
        "<" => CompareResult::Less,
        _ => return Err(malformed(String::new())),
    };

    let number = |base| {
        go::parse_int(&String::from_utf8_lossy(value), base)
            .map_err(|_| Failure::input(format!("invalid txn compare request: {line}")))
    };
    let (target, value) = match target {
        "ver" | "version" => (CompareTarget::Version, TargetUnion::Version(number(10)?)),
        "c" | "create" => (
            CompareTarget::Create,
            TargetUnion::CreateRevision(number(10)?),
        ),
        "m" | "mod" => (CompareTarget::Mod, TargetUnion::ModRevision(number(10)?)),
        "val" | "value" => (CompareTarget::Value, TargetUnion::Value(value.clone())),
        // Also accept hexadecimal, which all other commands use for lease IDs.
        "lease" => (
            CompareTarget::Lease,
            TargetUnion::Lease(number(10).or_else(|_| number(16))?),
        ),
        other => return Err(malformed(format!(" (unknown target {other})"))),
    };

    Ok(Compare {
        result: result.into(),
        target: target.into(),
        key: key.clone(),
        target_union: Some(value),
        ..Default::default()
    })
}

/// Splits `"key") op "value"` into its parts. Parts from the first syntax error on are `None`.
fn comparison(text: &str) -> (Option<Vec<u8>>, Option<&str>, Option<Vec<u8>>) {
    let Some((key, rest)) = go::unquote_prefix(text.trim_start()) else {
        return (None, None, None);
    };
    let Some(rest) = rest
        .strip_prefix(')')
        .filter(|rest| rest.starts_with([' ', '\t']))
    else {
        return (Some(key), None, None);
    };

    let rest = rest.trim_start();
    let end = rest.find(char::is_whitespace).unwrap_or(rest.len());
    if end == 0 {
        return (Some(key), None, None);
    }
    let value = go::unquote_prefix(rest[end..].trim_start()).map(|(value, _)| value);
    (Some(key), Some(&rest[..end]), value)
}

/// The commands a request line can hold.
#[derive(Debug, Parser)]
#[command(name = "", disable_help_subcommand = true)]
struct Line {
    #[command(subcommand)]
    operation: Operation,
}

#[derive(Debug, Subcommand)]
enum Operation {
    Put(Put),
    Get(Get),
    Del(Del),
}

/// Parses a request line, which has the syntax of the `put`, `get` or `del` command.
async fn operation(line: &[u8], voice: Voice) -> Result<RequestOp, Failure> {
    let words = input::words(line)?;
    let line = String::from_utf8_lossy(line);
    if words.len() < 2 {
        return Err(Failure::input(format!(
            "invalid txn compare request: {line}"
        )));
    }

    let invalid = || Failure::input(format!("invalid txn request: {line}"));
    let words = words.into_iter().map(OsString::from_vec);
    let args: Vec<OsString> = std::iter::once(OsString::new()).chain(words).collect();
    let root = Line::command();
    let (mut parsed, rest) = parse::find_command(&root, &args).map_err(|_| invalid())?;
    if parse::read_flags(&mut parsed, rest).is_err() {
        kv_cmdline::eprint(&format!("{}\n", help::usage(&parsed.path)));
        return Err(invalid());
    }
    if parsed.shows_help() {
        return Err(invalid());
    }

    // `put`, `get` and `del` have at most two arguments. etcdctl ignores the others.
    if voice == Voice::Own && parsed.words.len() > 2 {
        return Err(Failure::input(format!(
            "too many arguments in txn request: {line}; put keys and values with spaces in quotes"
        )));
    }
    arguments::check(&parsed)?;

    let Line { operation } = parsed.to_command().map_err(|_| invalid())?;
    let request = match operation {
        // Standard input holds the transaction, so a value cannot come from there.
        Operation::Put(put) => Request::RequestPut(put.into_request(&mut io::empty())?),
        Operation::Get(get) => Request::RequestRange(get.into_request()?),
        Operation::Del(del) => Request::RequestDeleteRange(del.into_request().await?),
    };
    Ok(RequestOp {
        request: Some(request),
    })
}

impl Render for Reply<'_, TxnResponse> {
    fn simple(&self, page: &mut Page) {
        page.line(if self.0.succeeded {
            "SUCCESS"
        } else {
            "FAILURE"
        });
        for response in self.0.responses.iter().filter_map(answer) {
            page.line("");
            response.simple(page);
        }
    }

    fn fields(&self, page: &mut Page) {
        page.header(&self.0.header);
        page.field("Succeeded", self.0.succeeded);
        for response in self.0.responses.iter().filter_map(answer) {
            response.fields(page);
        }
    }

    fn json(&self, style: JsonStyle) -> Value {
        let mut txn = style.message("TxnResponse", self.0);
        if let Some(Value::Array(responses)) = txn.get_mut("responses") {
            for response in responses {
                *response = json!({ "Response": response });
            }
        }
        txn
    }

    fn protobuf(&self) -> Vec<u8> {
        self.0.encode_to_vec()
    }
}

fn answer(op: &ResponseOp) -> Option<Box<dyn Render + '_>> {
    Some(match op.response.as_ref()? {
        Response::ResponseRange(range) => Box::new(range.clone()),
        Response::ResponsePut(put) => Box::new(Reply(put)),
        Response::ResponseDeleteRange(delete) => Box::new(Reply(delete)),
        Response::ResponseTxn(txn) => Box::new(Reply(txn)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comparisons_are_parsed_with_etcdctl_errors() {
        let read = compare(r#"mod("a b") > "3""#).unwrap();
        assert_eq!(read.key, b"a b");
        assert_eq!(read.target_union, Some(TargetUnion::ModRevision(3)));
        assert_eq!(read.result(), CompareResult::Greater);
        let read = compare(r#"lease("a") != "27dea1f7ccefa353""#).unwrap();
        assert_eq!(
            read.target_union,
            Some(TargetUnion::Lease(0x27dea1f7ccefa353))
        );
        let cases = [
            ("foo", "malformed comparison: foo"),
            (
                r#"mod(a) = "1""#,
                r#"malformed comparison: mod(a) = "1"; got mod("")  """#,
            ),
            (
                r#"mod("a")= "1""#,
                r#"malformed comparison: mod("a")= "1"; got mod("a")  """#,
            ),
            (
                r#"mod("a") ="1""#,
                r#"malformed comparison: mod("a") ="1"; got mod("a") ="1" """#,
            ),
            (
                r#"foo("a") = "b""#,
                r#"malformed comparison: foo("a") = "b" (unknown target foo)"#,
            ),
            (
                r#"mod("a") = "b""#,
                r#"invalid txn compare request: mod("a") = "b""#,
            ),
            (
                r#"mod("a") >= "1""#,
                r#"malformed comparison: mod("a") >= "1""#,
            ),
        ];
        for (line, message) in cases {
            assert_eq!(compare(line).unwrap_err(), Failure::input(message));
        }
    }

    #[test]
    fn blocks_end_with_an_empty_line() {
        let mut input = &b" a\xff \n\n \nb"[..];
        for expected in [Some(b"a\xff".to_vec()), None, None] {
            assert_eq!(item(&mut input).unwrap(), expected);
        }
        assert_eq!(item(&mut input).unwrap_err(), Failure::input("EOF"));
    }
}
