//! `blame`: shows the last change of each key below a prefix.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;

use clap::Args;
use kv_api::etcdserverpb::RangeRequest;
use kv_client::history;
use kv_client::history::Keys;
use kv_cmdline::{Column, Failure};
use kv_context::Context;
use serde_json::json;

use super::{Output, origin_json, print_record};
use crate::commands::keys::next_page;

/// Keys per range request. etcd counts all remaining keys for each page, so pages are large.
const PAGE: i64 = 5000;

/// Show who last changed each key below a prefix, and when
///
/// This is also known after a compaction. For deleted keys, use `kv log --type=delete`.
#[derive(Debug, Args)]
#[command(override_usage = "blame [prefix]")]
pub(crate) struct Blame {
    prefix: Option<OsString>,
}

impl Blame {
    pub(crate) async fn run(self, context: &mut Context) -> Result<(), Failure> {
        let keys = Keys::prefix(&self.prefix.unwrap_or_default().into_vec());
        let client = context.client().await?;
        let output = Output::open(context, &client).await?;
        let mut request = RangeRequest {
            limit: PAGE,
            keys_only: true,
            ..keys.at(0)
        };

        let mut table = output.table(&[Column::Text("KEY")]);
        let mut has_keys = false;
        loop {
            let page = client.kv().range(request.clone()).await?;
            let changes = Vec::from_iter(page.kvs.iter().map(|kv| (&kv.key[..], kv.mod_revision)));
            let origins = history::origins(&client, &changes).await?;
            has_keys |= !changes.is_empty();

            for (&(key, revision), origin) in changes.iter().zip(&origins) {
                let origin = origin.as_ref();
                if output.is_text {
                    output.begin_row(&mut table, revision, origin);
                    table.text(&output.name(key));
                } else {
                    print_record(context, &|style| {
                        json!({
                            "key": style.bytes(key),
                            "revision": revision,
                            "origin": origin_json(origin),
                        })
                    })?;
                }
            }
            output.print(&mut table)?;

            if !next_page(&mut request, &page) {
                break;
            }
        }

        if output.is_text && !has_keys {
            kv_cmdline::remark("No key has this prefix.");
        }
        output.note_missing_origins();
        Ok(())
    }
}
