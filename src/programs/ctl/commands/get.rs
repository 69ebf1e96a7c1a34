//! `get`: reads a key or a range of keys.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;

use clap::Args;
use kv_api::etcdserverpb::range_request::{SortOrder, SortTarget};
use kv_api::etcdserverpb::{RangeRequest, RangeResponse};
use kv_client::history::{Keys, revision_at};
use kv_cmdline::definition::EXPECTED;
use kv_cmdline::{Column, Failure, Format, OWN, Table};
use kv_context::Context;
use kv_output::{JsonStyle, Page, Render};
use kv_text::go;
use serde_json::Value;

use crate::commands::history::point;

/// Read a key, a prefix or a range
///
/// A second argument is not a second key. It ends a range, and is not part of it. A missing key prints nothing, and the
/// exit code is 0.
#[derive(Debug, Args)]
#[command(override_usage = "get [options] <key> [range_end]")]
pub(crate) struct Get {
    #[arg(id = "KEY", help_heading = EXPECTED)]
    key: Option<OsString>,
    range_end: Option<OsString>,

    /// Choose l for the latest data, or s for the member's own copy, which needs no quorum but may be stale
    #[arg(long, value_name = "LEVEL", default_value = "l")]
    consistency: String,

    /// Sort upwards with ASCEND, or downwards with DESCEND
    #[arg(long, value_name = "ORDER", default_value = "")]
    order: String,

    /// Sort by KEY, VALUE, VERSION, or the revision of CREATE or MODIFY
    #[arg(long, value_name = "FIELD", default_value = "")]
    sort_by: String,

    /// Read at most this many keys; 0 means all
    #[arg(long, value_name = "N", default_value = "0")]
    limit: i64,

    /// Read all keys that begin with the key; with '', every key
    #[arg(long)]
    prefix: bool,

    /// Read the key and all later ones, in byte order
    #[arg(long)]
    from_key: bool,

    /// Read the data as it was at this revision; 0 means the latest
    #[arg(long, value_name = "REVISION", default_value = "0")]
    rev: i64,

    /// Leave out the values
    #[arg(long)]
    keys_only: bool,

    /// Count the keys instead of reading them; needs -w fields, or as kv also json or table
    #[arg(long)]
    count_only: bool,

    /// Print each value as plain text, without its key
    #[arg(long)]
    print_value_only: bool,

    /// Skip keys that were created before this revision
    #[arg(long, value_name = "REVISION", default_value = "0")]
    min_create_rev: i64,

    /// Skip keys that were created after this revision
    #[arg(long, value_name = "REVISION", default_value = "0")]
    max_create_rev: i64,

    /// Skip keys that last changed before this revision
    #[arg(long, value_name = "REVISION", default_value = "0")]
    min_mod_rev: i64,

    /// Skip keys that last changed after this revision
    #[arg(long, value_name = "REVISION", default_value = "0")]
    max_mod_rev: i64,

    /// Receive a large result in pieces, which saves memory on the server
    #[arg(long)]
    stream: bool,

    /// Read the data as it was at this time, such as '10 minutes ago' or 14:05
    #[arg(long, value_name = "TIME", help_heading = OWN)]
    at: Option<String>,
}

impl Get {
    pub(crate) async fn run(mut self, context: &mut Context) -> Result<(), Failure> {
        let stream = self.stream;
        let count = self.count_only;
        let values = self.print_value_only;
        let at = point("at", self.at.take().as_deref())?;
        if at.is_some() && self.rev != 0 {
            return Err(Failure::args(
                "--at and --rev exclude each other: choose one",
            ));
        }

        let mut request = self.into_request()?;
        let client = context.client().await?;
        if let Some(at) = at {
            request.revision = revision_at(&client, at).await?;
        }

        let keys_only = request.keys_only;
        let kv = client.kv();
        let response = if stream {
            kv.range_stream(request).await?
        } else {
            kv.range(request).await?
        };

        let format = context.format()?;
        let table_style = context.table_style()?;
        if count && let Some(style) = table_style {
            let mut table = Table::new(&[Column::Number("COUNT")]);
            table.number(response.count);
            return style.print(&mut table);
        }

        let shows_count = format == Format::Fields || context.reporter().is_json();
        if count && !shows_count {
            let failure = Failure::args("--count-only is only for `--write-out=fields`");
            return Err(failure.with_hint("-w table and -w json also show the count."));
        }
        let is_text = format == Format::Simple || table_style.is_some();
        if values && !is_text {
            return Err(Failure::args(
                "print-value-only is only for `--write-out=simple`",
            ));
        }

        if values {
            context.print(&ValuesOnly(response))
        } else if let Some(style) = table_style {
            style.print_keys(&response.kvs, keys_only)
        } else {
            context.print(&response)
        }
    }

    pub(crate) fn into_request(self) -> Result<RangeRequest, Failure> {
        let Some(key) = self.key else {
            return Err(Failure::args(
                "get command needs one argument as key and an optional argument as range_end",
            ));
        };
        check_range_flags(self.prefix, self.from_key)?;
        if self.keys_only && self.count_only {
            return Err(Failure::args(
                "`--keys-only` and `--count-only` cannot be set at the same time, choose one",
            ));
        }

        let serializable = is_serializable(&self.consistency)?;
        let (key, range_end) = key_range(key, self.range_end, self.prefix, self.from_key)?;
        let (sort_order, sort_target) = sort(&self.order, &self.sort_by)?;

        let revisions = [
            ("Create", self.min_create_rev, self.max_create_rev),
            ("Mod", self.min_mod_rev, self.max_mod_rev),
        ];
        for (name, min, max) in revisions {
            if min > max && max > 0 {
                return Err(Failure::feature(format!(
                    "getMin{name}Rev(={min}) > getMax{name}Rev(={max})"
                )));
            }
        }

        Ok(RangeRequest {
            key,
            range_end,
            limit: self.limit,
            revision: self.rev.max(0),
            sort_order: sort_order.into(),
            sort_target: sort_target.into(),
            serializable,
            keys_only: self.keys_only,
            count_only: self.count_only,
            min_mod_revision: self.min_mod_rev.max(0),
            max_mod_revision: self.max_mod_rev.max(0),
            min_create_revision: self.min_create_rev.max(0),
            max_create_revision: self.max_create_rev.max(0),
        })
    }
}

/// Parses the value of `--consistency`.
pub(crate) fn is_serializable(consistency: &str) -> Result<bool, Failure> {
    if !matches!(consistency, "l" | "s") {
        let shown = go::quote(consistency.as_bytes());
        return Err(Failure::feature(format!(
            "unknown consistency flag {shown}"
        )));
    }
    Ok(consistency == "s")
}

/// Fails if both `--prefix` and `--from-key` are set.
pub(crate) fn check_range_flags(prefix: bool, from_key: bool) -> Result<(), Failure> {
    if prefix && from_key {
        return Err(Failure::args(
            "`--prefix` and `--from-key` cannot be set at the same time, choose one",
        ));
    }
    Ok(())
}

/// Returns the key and range end for one or two arguments and the range flags.
pub(crate) fn key_range(
    key: OsString,
    end: Option<OsString>,
    prefix: bool,
    from_key: bool,
) -> Result<(Vec<u8>, Vec<u8>), Failure> {
    let key = key.into_vec();
    if let Some(end) = end {
        if prefix || from_key {
            return Err(Failure::args(
                "too many arguments, only accept one argument when `--prefix` or `--from-key` is set",
            ));
        }
        return Ok((key, end.into_vec()));
    }

    Ok(if prefix || (from_key && key.is_empty()) {
        let Keys { key, end } = Keys::prefix(&key);
        (key, end)
    } else {
        (key, if from_key { vec![0] } else { Vec::new() })
    })
}

fn sort(order: &str, target: &str) -> Result<(SortOrder, SortTarget), Failure> {
    let sort_order = match order.to_uppercase().as_str() {
        "" => SortOrder::None,
        "ASCEND" => SortOrder::Ascend,
        "DESCEND" => SortOrder::Descend,
        _ => return Err(Failure::feature(format!("bad sort order {order}"))),
    };
    let sort_target = match target.to_uppercase().as_str() {
        "" | "KEY" => SortTarget::Key,
        "CREATE" => SortTarget::Create,
        "MODIFY" => SortTarget::Mod,
        "VALUE" => SortTarget::Value,
        "VERSION" => SortTarget::Version,
        _ => return Err(Failure::feature(format!("bad sort target {target}"))),
    };

    Ok(match (sort_order, sort_target) {
        // Ascending key order is the default, so no sort is requested.
        (SortOrder::Ascend, SortTarget::Key) => (SortOrder::None, SortTarget::Key),
        other => other,
    })
}

/// The output of `get --print-value-only`: the values without their keys.
struct ValuesOnly(RangeResponse);

impl Render for ValuesOnly {
    fn simple(&self, page: &mut Page) {
        self.0.kvs.iter().for_each(|kv| page.value(&kv.value));
    }

    fn json(&self, style: JsonStyle) -> Value {
        self.0.json(style)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_and_flags_select_a_range() {
        type Case = (
            &'static [&'static str],
            bool,
            bool,
            &'static [u8],
            &'static [u8],
        );
        let cases: &[Case] = &[
            (&["a"], false, false, b"a", b""),
            (&["a", "c"], false, false, b"a", b"c"),
            (&["a"], true, false, b"a", b"b"),
            (&["a"], false, true, b"a", b"\0"),
            (&[""], true, false, b"\0", b"\0"),
            (&[""], false, true, b"\0", b"\0"),
            (&[""], false, false, b"", b""),
        ];
        for (words, prefix, from_key, key, end) in cases {
            let (first, second) = (words[0].into(), words.get(1).map(OsString::from));
            let range = key_range(first, second, *prefix, *from_key).unwrap();
            assert_eq!((&range.0[..], &range.1[..]), (*key, *end));
        }
    }

    #[test]
    fn ascending_key_order_requests_no_sort() {
        assert_eq!(
            sort("ascend", "key").unwrap(),
            (SortOrder::None, SortTarget::Key)
        );
        assert_eq!(
            sort("", "modify").unwrap(),
            (SortOrder::None, SortTarget::Mod)
        );
        assert_eq!(
            sort("DESCEND", "").unwrap(),
            (SortOrder::Descend, SortTarget::Key)
        );
        assert_eq!(
            sort("up", "").unwrap_err(),
            Failure::feature("bad sort order up")
        );
        assert_eq!(
            sort("", "mod").unwrap_err(),
            Failure::feature("bad sort target mod")
        );
    }
}
