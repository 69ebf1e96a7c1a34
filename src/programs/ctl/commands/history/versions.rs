//! `history`: lists the versions of one key, with their differences.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;

use clap::Args;
use kv_api::mvccpb::KeyValue;
use kv_client::history;
use kv_client::history::{Action, Version};
use kv_cmdline::Column::{Name, Number, Text};
use kv_cmdline::terminal::{Colour, Terminal};
use kv_cmdline::{Failure, Table};
use kv_context::Context;
use kv_output::{JsonStyle, TableStyle, add_lease};
use kv_text::{go, human_size};
use serde_json::{Value, json};

use super::difference::difference;
use super::{Output, limit, origin_json, print_record};

/// Number of versions that are fetched at a time before they are printed.
const PAGE: usize = 100;

/// Show the versions of a key, with time, author and differences
///
/// The newest version comes first. JSON, gzip and Kubernetes objects are decoded before they are compared. At a
/// terminal, long differences are cut off; a pipe gets all of them.
#[derive(Debug, Args)]
#[command(override_usage = "history [options] <key>")]
pub(crate) struct History {
    #[arg(id = "KEY")]
    key: OsString,

    /// Show this many versions; 0 means all
    #[arg(long, value_name = "N", default_value = "10")]
    limit: u64,
}

impl History {
    pub(crate) async fn run(self, context: &mut Context) -> Result<(), Failure> {
        let key = self.key.into_vec();
        let client = context.client().await?;
        let output = Output::open(context, &client).await?;
        let mut table =
            output.table(&[Name("CHANGE"), Text("VALUE"), Number("SIZE"), Name("LEASE")]);

        let mut until = 0;
        let mut left = limit(self.limit);
        let last_page = loop {
            let page = history::versions(&client, &key, until, left.min(PAGE)).await?;
            for version in &page.versions {
                let separator = if until == 0 { "" } else { "\n" };
                until = version.revision - 1;
                left -= 1;

                if !output.is_text {
                    print_record(context, &|style| json(version, style))?;
                    continue;
                }
                if let Some(style) = output.table_style {
                    add_row(&mut table, version, &output, style);
                    continue;
                }

                let is_known = until >= page.bounds.oldest;
                let before = if is_known {
                    history::read(&client, &key, until).await?
                } else {
                    None
                };
                context
                    .write((separator.to_string() + &text(version, before, &output)).as_bytes())?;
            }
            if !page.more || left == 0 {
                break page;
            }
        };
        output.print(&mut table)?;

        let oldest = last_page.bounds.oldest;
        let note = match until {
            _ if !output.is_text => return Ok(()),
            0 if oldest > 1 => format!(
                "This key has not existed since revision {oldest}. Older history is compacted."
            ),
            0 => "This key has never existed.".into(),
            _ if last_page.more => "\nTo show older versions too, add --limit=0.".into(),
            _ if oldest > 1 => format!("\nThe history before revision {oldest} is compacted."),
            _ => String::new(),
        };
        if !note.is_empty() {
            kv_cmdline::remark(note);
        }
        output.note_missing_origins();
        Ok(())
    }
}

fn add_row(table: &mut Table, version: &Version, output: &Output, style: TableStyle) {
    let kv = version.kv.as_ref();
    let size = kv.map(|kv| human_size(kv.value.len() as u64));

    output.begin_row(table, version.revision, version.origin.as_ref());
    table.text(Action::of(kv).name());
    style.add_value(table, kv.map_or(&[], |kv| &kv.value));
    table.text(&size.unwrap_or_default());
    add_lease(table, kv.map_or(0, |kv| kv.lease));
}

fn text(version: &Version, before: Option<KeyValue>, output: &Output) -> String {
    let title = output.title(version.revision, version.origin.as_ref());
    let kv = version.kv.as_ref();
    let mut change = Action::of(kv).name().to_string();
    if let Some(kv) = kv {
        change += &format!(", {}", human_size(kv.value.len() as u64));
        if kv.lease != 0 {
            change += &format!(", lease {}", go::lease_id(kv.lease));
        }
    }

    let old = before.as_ref().map(|kv| &kv.value[..]);
    let new = kv.map(|kv| &kv.value[..]);
    let title = Terminal::paint(output.terminal, Colour::Bold, &title);
    format!(
        "{title}: {change}\n{}",
        difference(old, new, output.terminal)
    )
}

fn json(version: &Version, style: JsonStyle) -> Value {
    let kv = version.kv.as_ref();
    json!({
        "revision": version.revision,
        "type": Action::of(kv).name(),
        "size": kv.map(|kv| kv.value.len()),
        "value": kv.map(|kv| style.bytes(&kv.value)),
        "lease": kv.map(|kv| kv.lease),
        "origin": origin_json(version.origin.as_ref()),
    })
}
