//! `hashkv`: hashes the keys of a database file, for comparison with a server's `HashKV` response.

use std::ffi::OsString;
use std::path::Path;

use clap::Args;
use kv_cmdline::parse::Line;
use kv_cmdline::{Failure, Format, Grid, parse, progress};
use kv_output::{JsonStyle, Page, Render};
use kv_snapshot_files::database;
use kv_snapshot_files::database::Database;
use kv_state::mvcc::HashKv;
use serde_json::{Value, json};

use super::Globals;

/// Print a checksum of the keys and history in a database file
#[derive(Debug, Args)]
#[command(override_usage = "hashkv <filename>")]
pub(crate) struct Hashkv {
    #[arg(value_name = "filename")]
    words: Vec<OsString>,

    /// Hash the history up to this revision; 0 means the latest
    #[arg(long, value_name = "REVISION", default_value = "0")]
    rev: i64,
}

/// Fails with a usage error unless `hashkv` has exactly one argument.
pub(crate) fn check(line: &Line<'_>) -> Result<(), Failure> {
    if line.command().get_name() != "hashkv" || line.words.len() == 1 {
        return Ok(());
    }
    Err(parse::not_one_argument(line))
}

impl Hashkv {
    pub(crate) fn run(self, globals: &Globals) -> Result<(), Failure> {
        globals.format()?;
        let path = Path::new(&self.words[0]);
        database::stat(path)?;
        let database = Database::open(path, globals.timeout)?;

        let bar = progress::time(globals.voice, format!("reading {}", path.display()));
        let hash = database.hash(self.rev);
        bar.finish_and_clear();
        super::print(&Output(hash?), globals)
    }
}

/// The output of `hashkv`.
struct Output(HashKv);

impl Render for Output {
    fn formats(&self) -> &'static [Format] {
        &[Format::Simple, Format::Json, Format::Fields, Format::Table]
    }

    fn json(&self, _: JsonStyle) -> Value {
        json!({
            "hash": self.0.hash,
            "hashRevision": self.0.hash_revision,
            "compactRevision": self.0.compact_revision,
        })
    }

    fn fields(&self, page: &mut Page) {
        page.field("Hash", self.0.hash);
        page.field("Hash revision", self.0.hash_revision);
        page.field("Compact revision", self.0.compact_revision);
    }

    fn table(&self) -> Grid {
        Grid {
            heading: &["HASH", "HASH REVISION", "COMPACT REVISION"],
            rows: vec![vec![
                self.0.hash.to_string(),
                self.0.hash_revision.to_string(),
                self.0.compact_revision.to_string(),
            ]],
        }
    }
}
