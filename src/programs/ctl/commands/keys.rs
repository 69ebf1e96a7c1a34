//! `keys`: lists keys without their values.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;

use clap::Args;
use kv_api::etcdserverpb::{RangeRequest, RangeResponse};
use kv_client::history;
use kv_cmdline::{Failure, Format};
use kv_context::Context;
use kv_output::{JsonStyle, Page, Render};
use serde_json::Value;

/// Keys per range request. etcd counts all remaining keys for each page, so pages are large.
const PAGE: i64 = 10_000;

/// List the keys that begin with a prefix, one per line
///
/// A * at the end of the prefix is ignored. There are no other wildcards: filter the list with grep.
#[derive(Debug, Args)]
#[command(override_usage = "keys [prefix]")]
pub(crate) struct Keys {
    prefix: Option<OsString>,
}

impl Keys {
    pub(crate) async fn run(self, context: &mut Context) -> Result<(), Failure> {
        let mut prefix = self.prefix.unwrap_or_default().into_vec();
        prefix.pop_if(|last| *last == b'*');
        let mut request = RangeRequest {
            limit: PAGE,
            keys_only: true,
            ..history::Keys::prefix(&prefix).at(0)
        };
        let kv = context.client().await?.kv();
        let table_style = context.table_style()?;

        // A table is printed at the end, because the longest key determines its columns.
        let mut rows = Vec::new();
        let mut has_more = true;
        while has_more {
            let mut page = kv.range(request.clone()).await?;
            has_more = next_page(&mut request, &page);
            match table_style {
                Some(_) => rows.append(&mut page.kvs),
                None => context.print(&Names(page))?,
            }
        }
        table_style.map_or(Ok(()), |style| style.print_keys(&rows, request.keys_only))
    }
}

/// Changes `request` to read the page after `page`, at the revision of the first page. Returns false after the last
/// page.
pub(crate) fn next_page(request: &mut RangeRequest, page: &RangeResponse) -> bool {
    if request.revision == 0 {
        request.revision = page.header.unwrap_or_default().revision;
    }
    let Some(last) = page.kvs.last().filter(|_| page.more) else {
        return false;
    };
    request.key = [&last.key[..], &[0]].concat();
    true
}

struct Names(RangeResponse);

impl Render for Names {
    fn formats(&self) -> &'static [Format] {
        &[Format::Simple, Format::Json]
    }

    fn simple(&self, page: &mut Page) {
        self.0.kvs.iter().for_each(|kv| page.raw(&kv.key));
    }

    fn json(&self, style: JsonStyle) -> Value {
        self.0.json(style)
    }
}
