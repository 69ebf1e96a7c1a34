//! `del`: removes a key or the keys in a range.

use std::ffi::OsString;
use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use kv_api::etcdserverpb::{DeleteRangeRequest, DeleteRangeResponse, RangeRequest};
use kv_client::history::Keys;
use kv_cmdline::terminal::escaped;
use kv_cmdline::{Failure, Format, OWN, progress};
use kv_context::Context;
use kv_output::{JsonStyle, Page, Render};
use kv_text::counted;
use kv_text::go;
use prost::Message;
use serde_json::{Value, json};

use crate::commands::get::{check_range_flags, key_range};
use crate::commands::history::print_undo_hint;
use crate::input;
use crate::reply::Reply;

/// Delay before a range is deleted without `--range`, so that the user can interrupt the command.
const RANGE_DELETE_DELAY: Duration = Duration::from_secs(2);

/// Number of keys listed by `--dry-run` and in the confirmation prompt.
const SAMPLE_KEYS: i64 = 10;

/// Delete keys, and print how many existed
///
/// A second argument is not a second key. It ends a range: all keys from the first up to, but not including, the second
/// are deleted.
#[derive(Debug, Args)]
#[command(override_usage = "del [options] <key> [range_end]")]
pub(crate) struct Del {
    #[arg(id = "KEY")]
    key: OsString,
    range_end: Option<OsString>,

    /// Delete all keys that begin with the key; with '', every key
    #[arg(long)]
    prefix: bool,

    /// Delete the key and all later ones, in byte order
    #[arg(long)]
    from_key: bool,

    /// Also print the deleted keys and their values
    #[arg(long)]
    prev_kv: bool,

    /// Confirm that two arguments mean a range, and skip the 2-second warning
    #[arg(long)]
    range: bool,

    /// Show what would be deleted, and change nothing
    #[arg(long, help_heading = OWN)]
    dry_run: bool,

    /// Delete several keys without asking for confirmation
    #[arg(long, help_heading = OWN)]
    yes: bool,
}

impl Del {
    pub(crate) async fn run(mut self, context: &mut Context) -> Result<(), Failure> {
        let dry_run = self.dry_run;
        let yes = self.yes;
        let asks = progress::is_shown(context.voice) && context.is_interactive() && !yes;
        // Skip the warning and its delay for a dry run, or if the user confirms the deletion.
        self.range |= dry_run || asks || yes;
        let request = self.into_request().await?;

        if dry_run {
            let preview = Preview::find(&request, context).await?;
            return context.print(&preview);
        }
        if asks && !request.range_end.is_empty() {
            let preview = Preview::find(&request, context).await?;
            let question = format!("{preview}\nDelete them?");
            if preview.count > 1 {
                input::confirm(&question, &mut context.input())?;
            }
        }

        let keys = Keys {
            key: request.key.clone(),
            end: request.range_end.clone(),
        };
        let response = context.client().await?.kv().delete(request).await?;
        let printed = context.print(&Reply(&response));
        let revision = response.header.unwrap_or_default().revision;
        print_undo_hint(context, &keys, response.deleted, revision);
        printed
    }

    /// Builds the request. For a range without `--range`, first prints a warning and waits.
    pub(crate) async fn into_request(self) -> Result<DeleteRangeRequest, Failure> {
        check_range_flags(self.prefix, self.from_key)?;
        let unannounced = self.range_end.is_some() && !self.range;
        let (key, range_end) = key_range(self.key, self.range_end, self.prefix, self.from_key)?;

        if unannounced {
            kv_cmdline::remark(format_args!(
                "Warning: Keys between {} and {} will be deleted. Please interrupt the command \
                 within next 2 seconds to cancel. You can provide `--range` flag to avoid the delay.",
                go::quote(&key),
                go::quote(&range_end)
            ));
            tokio::time::sleep(RANGE_DELETE_DELAY).await;
        }

        Ok(DeleteRangeRequest {
            key,
            range_end,
            prev_kv: self.prev_kv,
        })
    }
}

/// The keys that a request would delete.
struct Preview {
    count: i64,
    /// The first `SAMPLE_KEYS` of the keys that would be deleted, to show to the user.
    keys: Vec<Bytes>,
}

impl Preview {
    async fn find(request: &DeleteRangeRequest, context: &mut Context) -> Result<Preview, Failure> {
        let range = RangeRequest {
            key: request.key.clone(),
            range_end: request.range_end.clone(),
            limit: SAMPLE_KEYS,
            keys_only: true,
            ..Default::default()
        };
        let response = context.client().await?.kv().range(range).await?;
        let keys = response.kvs.iter();
        Ok(Preview {
            count: response.count,
            keys: keys.map(|kv| kv.key.clone()).collect(),
        })
    }
}

impl fmt::Display for Preview {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} to delete", counted(self.count as usize, "key"))?;
        self.keys
            .iter()
            .try_for_each(|key| write!(f, "\n  {}", escaped(key)))?;
        let others = self.count - self.keys.len() as i64;
        match others {
            0 => Ok(()),
            _ => write!(f, "\n  and {others} more"),
        }
    }
}

impl Render for Preview {
    fn formats(&self) -> &'static [Format] {
        &[Format::Simple, Format::Json]
    }

    fn simple(&self, page: &mut Page) {
        page.line(self);
    }

    fn json(&self, style: JsonStyle) -> Value {
        let keys = Value::from_iter(self.keys.iter().map(|key| style.bytes(key)));
        json!({ "count": self.count, "first_keys": keys })
    }
}

impl Render for Reply<'_, DeleteRangeResponse> {
    fn simple(&self, page: &mut Page) {
        page.line(self.0.deleted);
        self.0.prev_kvs.iter().for_each(|kv| page.key_value(kv));
    }

    fn fields(&self, page: &mut Page) {
        page.header(&self.0.header);
        page.field("Deleted", self.0.deleted);
        self.0.prev_kvs.iter().for_each(|kv| page.pair("Prev", kv));
    }

    fn json(&self, style: JsonStyle) -> Value {
        style.message("DeleteRangeResponse", self.0)
    }

    fn protobuf(&self) -> Vec<u8> {
        self.0.encode_to_vec()
    }
}
