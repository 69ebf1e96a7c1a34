//! `defrag`: releases the unused disk space of a data directory.

use std::time::Instant;

use clap::Args;
use kv_cmdline::{Failure, progress};
use kv_interfaces::Fault;
use kv_snapshot_files::database::MemberTables;
use kv_text::{format_duration, human_size};
use serde_json::json;
use tracing::info;

use super::Globals;

/// Release the unused disk space of a stopped member
#[derive(Debug, Args)]
#[command(override_usage = "defrag")]
pub(crate) struct Defrag {
    /// Defragment this data directory. Required
    #[arg(long, value_name = "DIR")]
    data_dir: String,
}

impl Defrag {
    pub(crate) fn run(self, globals: &Globals) -> Result<(), Failure> {
        let dir = &self.data_dir;
        let failed = |why| format!("Failed to defragment etcd data[{dir}] ({why})");
        let start = Instant::now();
        let opened = MemberTables::of(dir, globals.timeout);
        let member = opened.map_err(|failure| failure.map(failed))?;

        let tables = &member.tables;
        let compact = || -> Result<(u64, u64), Fault> {
            let before = tables.size();
            tables.defragment()?;
            let after = tables.size();
            tables.close()?;
            Ok((before, after))
        };
        let bar = progress::time(globals.voice, format!("defragmenting {dir}"));
        let compacted = compact();
        bar.finish_and_clear();
        let (before, after) = compacted.map_err(|fault| Failure::from(fault).map(failed))?;

        if progress::is_shown(globals.voice) {
            let sizes = [before, after].map(human_size);
            kv_cmdline::remark(format_args!(
                "Defragmented {dir}: {} before, {} now.",
                sizes[0], sizes[1]
            ));
        }
        info!(
            path = dir,
            "current-db-size-bytes-diff" = after as i64 - before as i64,
            "current-db-size-bytes" = after,
            took = format_duration(start.elapsed()),
            "finished defragmenting directory"
        );

        let json = json!({ "data_dir": dir, "bytes_before": before, "bytes_after": after });
        globals.reporter().json(json)
    }
}
