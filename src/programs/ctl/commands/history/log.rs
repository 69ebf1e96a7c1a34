//! `log`: lists and follows the changes of all keys, or of a prefix.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;

use clap::Args;
use kv_client::history::{Action, Feed, Filter, KeyChange, Keys, Point, Revision};
use kv_client::{Client, history};
use kv_cmdline::{Column, Failure, Table};
use kv_context::Context;
use kv_output::JsonStyle;
use kv_text::{go, human_size};
use serde_json::{Value, json};

use super::{Output, limit, origin_json, point, print_record};

/// Number of revisions that are fetched at a time before they are printed.
const PAGE: usize = 1000;

/// In text output, a revision with more changes than this is summarized in one line.
const MAX_LISTED_CHANGES: usize = 5;

/// Show the latest changes, with time and author
///
/// The newest change comes first. A change of more than five keys is one line; `-w json` lists each key.
/// A time can be '10 minutes ago', 2h, 14:05, '2026-03-01 14:05', or in the format of RFC 3339.
#[derive(Debug, Args)]
#[command(override_usage = "log [options] [prefix]")]
pub(crate) struct Log {
    prefix: Option<OsString>,

    /// Show only changes by this user, certificate name or IP address
    #[arg(long, value_name = "NAME")]
    author: Option<String>,

    /// Show only changes of this type: create, update or delete. Keys that expired with their lease are omitted
    #[arg(long = "type", value_name = "TYPE")]
    action: Option<String>,

    /// Show only changes from this revision or time on
    #[arg(long, value_name = "WHEN")]
    since: Option<String>,

    /// Show only changes up to this revision or time
    #[arg(long, value_name = "WHEN")]
    until: Option<String>,

    /// Show this many revisions; 0 means all. The default is 20, or all with --since
    #[arg(long, value_name = "N")]
    limit: Option<u64>,

    /// Print the oldest change first, and then wait for new ones
    #[arg(long, short = 'f')]
    follow: bool,
}

impl Log {
    pub(crate) async fn run(self, context: &mut Context) -> Result<(), Failure> {
        let since = point("since", self.since.as_deref())?;
        let until = point("until", self.until.as_deref())?;
        if self.follow && until.is_some() {
            return Err(Failure::args(
                "--follow and --until exclude each other: choose one",
            ));
        }
        let action = self.action.as_deref().map(action).transpose()?;
        let most = limit(self.limit.unwrap_or(if since.is_some() { 0 } else { 20 }));

        let client = context.client().await?;
        let output = Output::open(context, &client).await?;
        if self.author.is_some() && !output.has_origins {
            return Err(format!("cannot use --author: {}", history::Error::NoTimes).into());
        }

        let filter = Filter {
            author: self.author,
            action,
            max_changes: if output.is_text {
                MAX_LISTED_CHANGES
            } else {
                usize::MAX
            },
            ..Filter::new(Keys::prefix(&self.prefix.unwrap_or_default().into_vec()))
        };

        let bounds = history::bounds(&client, &filter.keys).await?;
        let wanted = revision_before(&client, since).await?;
        let after = wanted.max(bounds.oldest);
        let mut until = match until {
            Some(point) => history::revision_at(&client, point)
                .await?
                .min(bounds.newest),
            None => bounds.newest,
        };

        let mut table = output.table(&[Column::Text("CHANGE")]);
        if self.follow {
            output.note_missing_origins();
            let print = |revisions: &[Revision]| print(revisions, &output, &mut table, context);
            return follow(&client, &filter, (after, until), most, print).await;
        }

        let mut left = most;
        while left > 0 && until > after {
            let (page, next) = history::log(&client, &filter, after, until, left.min(PAGE)).await?;
            print(&page, &output, &mut table, context)?;
            until = next;
            left -= page.len();
        }

        if output.is_text {
            let found_nothing = left == most;
            let omits_expiries = action == Some(Action::Delete) && output.has_origins;
            if found_nothing {
                kv_cmdline::remark("No changes were found.");
            }
            if found_nothing && omits_expiries {
                kv_cmdline::remark(
                    "To also show the keys that expired with their lease, omit --type.",
                );
            }

            let is_compacted = wanted < after && after > 1;
            if until > after {
                kv_cmdline::remark(format!("To show older changes, add --until={until}."));
            } else if is_compacted {
                kv_cmdline::remark(format!("The changes up to revision {after} are compacted."));
            }
        }
        output.note_missing_origins();
        Ok(())
    }
}

fn action(name: &str) -> Result<Action, Failure> {
    let mut all = [Action::Create, Action::Update, Action::Delete].into_iter();
    let found = all.find(|action| action.name() == name);
    found.ok_or_else(|| Failure::args("invalid --type: expected create, update or delete"))
}

/// Prints the last `most` revisions up to `newest`, and then each new one.
async fn follow(
    client: &Client,
    filter: &Filter,
    (mut after, newest): (i64, i64),
    most: usize,
    mut print: impl FnMut(&[Revision]) -> Result<(), Failure>,
) -> Result<(), Failure> {
    if most != usize::MAX {
        let mut start = after.max(newest);
        let mut until = newest;
        let mut left = most;
        while left > 0 && until > after {
            let (page, next) = history::log(client, filter, after, until, left).await?;
            start = page.last().map_or(start, |last| last.revision - 1);
            until = next;
            left -= page.len();
        }
        after = start;
    }

    let mut feed = Feed::open(client, filter, after, None).await?;
    while let Some(revisions) = feed.next().await? {
        print(&revisions)?;
    }
    Ok(())
}

/// Returns the last revision before `--since`, or 0 if the whole history is wanted.
async fn revision_before(client: &Client, since: Option<Point>) -> history::Result<i64> {
    match since {
        None => Ok(0),
        Some(Point::Revision(revision)) => Ok(revision - 1),
        Some(time) => match history::revision_at(client, time).await {
            Err(history::Error::TooEarly) => Ok(0),
            found => found,
        },
    }
}

fn print(
    revisions: &[Revision],
    output: &Output,
    table: &mut Table,
    context: &mut Context,
) -> Result<(), Failure> {
    if !output.is_text {
        return revisions
            .iter()
            .try_for_each(|revision| print_record(context, &|style| json(revision, style)));
    }

    for revision in revisions {
        let origin = revision.origin.as_ref();
        let lease = origin.filter(|origin| origin.lease != 0);
        let lease = lease.map(|origin| format!(" (lease {})", go::lease_id(origin.lease)));
        for line in lines(revision, output) {
            output.begin_row(table, revision.revision, origin);
            table.text(&(line + lease.as_deref().unwrap_or_default()));
        }
    }
    output.print(table)
}

fn lines(revision: &Revision, output: &Output) -> Vec<String> {
    if revision.count > revision.changes.len() {
        let verb = match revision.deleted {
            0 => "write",
            deleted if deleted == revision.count => "delete",
            _ => "write or delete",
        };
        let prefix = output.name(&revision.common_prefix);
        return vec![format!("{verb} {prefix}* ({} keys)", revision.count)];
    }

    let line = |change: &KeyChange| {
        let line = format!("{} {}", change.action.name(), output.name(&change.key));
        match change.action {
            Action::Delete => line,
            _ => format!("{line} ({})", human_size(change.size as u64)),
        }
    };
    revision.changes.iter().map(line).collect()
}

fn json(revision: &Revision, style: JsonStyle) -> Value {
    let change = |change: &KeyChange| json!({ "type": change.action.name(), "key": style.bytes(&change.key), "size": change.size });
    json!({
        "revision": revision.revision,
        "changes": Value::from_iter(revision.changes.iter().map(change)),
        "origin": origin_json(revision.origin.as_ref()),
    })
}
