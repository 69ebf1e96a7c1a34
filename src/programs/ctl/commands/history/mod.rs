//! `history`, `blame`, `log` and `undo`. [`kv_client::history`] does the work, and these files print it.
//!
//! Keys, values and names come from other clients, so they are always escaped, also in a pipe. JSON has the exact bytes.

mod blame;
mod difference;
mod log;
mod undo;
mod versions;

pub(crate) use blame::Blame;
use jiff::{Timestamp, ZonedDateTime};
use kv_api::kvpb::origin::Kind;
use kv_client::history::{Origin, Point};
use kv_client::{Client, history};
use kv_cmdline::Column::{Name, Number};
use kv_cmdline::terminal::Terminal;
use kv_cmdline::{Column, Failure, Format, Table};
use kv_context::Context;
use kv_output::{JsonStyle, Render, TableStyle};
use kv_text::go;
pub(crate) use log::Log;
use serde_json::{Value, json};
pub(crate) use undo::{Undo, print_undo_hint};
pub(crate) use versions::History;

/// At a terminal, keys and author names are cut off after this many bytes.
const MAX_SHOWN_BYTES: usize = 200;

/// Parses the value of a flag that takes a revision or a time. Returns `None` if the flag is not set.
pub(crate) fn point(flag: &str, text: Option<&str>) -> Result<Option<Point>, Failure> {
    let invalid = |why| Failure::args(format!("invalid --{flag}: {why}"));
    let parsed = text.map(|text| Point::parse(text, &history::now()).map_err(invalid));
    parsed.transpose()
}

/// Prints text for people, or one JSON object per record.
struct Output {
    terminal: Option<Terminal>,
    now: ZonedDateTime,
    is_text: bool,
    has_origins: bool,
    table_style: Option<TableStyle>,
}

impl Output {
    async fn open(context: &mut Context, client: &Client) -> Result<Output, Failure> {
        Ok(Output {
            terminal: Terminal::output(),
            now: history::now(),
            is_text: !context.format()?.is_json(),
            has_origins: history::has_origins(client).await?,
            table_style: context.table_style()?,
        })
    }

    fn note_missing_origins(&self) {
        if self.is_text && !self.has_origins {
            kv_cmdline::remark("This server is etcd, which does not record times or authors.");
        }
    }

    /// Returns a key or a name as one line. It is quoted if it has unprintable characters.
    fn name(&self, bytes: &[u8]) -> String {
        // A table shortens its cells by itself.
        let is_limited = self.terminal.is_some() && self.table_style.is_none();
        if is_limited && bytes.len() > MAX_SHOWN_BYTES {
            return self.name(&bytes[..MAX_SHOWN_BYTES]) + "…";
        }

        let quoted = go::quote(bytes);
        let has_escapes = quoted.len() != bytes.len() + 2;
        if !has_escapes && bytes.trim_ascii() == bytes {
            String::from_utf8_lossy(bytes).into_owned()
        } else {
            quoted
        }
    }

    /// Returns the local time of a change. At a terminal, today's date is omitted to leave more columns for the key.
    fn time(&self, origin: &Origin) -> Option<String> {
        let local = timestamp(origin)?.to_zoned_datetime(self.now.time_zone().clone());
        let is_short = self.terminal.is_some() && local.date() == self.now.date();
        Some(
            local
                .strftime(if is_short { "%T" } else { "%F %T" })
                .to_string(),
        )
    }

    /// Formats a revision number with the time and the author of its change, as far as they are known.
    fn title(&self, revision: i64, origin: Option<&Origin>) -> String {
        let mut parts = vec![format!("revision {revision}")];
        if let Some(origin) = origin {
            let mut author = history::author(origin);
            if !origin.address.is_empty() && origin.address != author {
                author += &format!(" from {}", origin.address);
            }
            parts.extend(self.time(origin));
            parts.extend((!author.is_empty()).then(|| self.name(author.as_bytes())));
        }
        parts.join(", ")
    }

    /// Returns a table that has the columns of [`Output::begin_row`], and then `others`.
    fn table(&self, others: &[Column]) -> Table {
        let mut columns = vec![Number("REVISION")];
        if self.has_origins {
            columns.extend([Name("TIME"), Name("AUTHOR")]);
        }
        columns.extend(others);
        Table::new(&columns)
    }

    fn begin_row(&self, table: &mut Table, revision: i64, origin: Option<&Origin>) {
        table.number(revision);
        if !self.has_origins {
            return;
        }

        let time = origin.and_then(|origin| self.time(origin));
        let author = origin.map(|origin| match origin.kind() {
            Kind::LeaseExpiry => "(expiry)".into(),
            _ => self.name(history::author(origin).as_bytes()),
        });
        table.text(&time.unwrap_or_default());
        table.text(&author.unwrap_or_default());
    }

    /// Prints the new rows of a table. Only `-w table` cuts them to the width of the terminal.
    fn print(&self, table: &mut Table) -> Result<(), Failure> {
        if table.is_empty() {
            return Ok(());
        }
        let unlimited = self.terminal.map(Terminal::unlimited);
        let terminal = self.table_style.map_or(unlimited, |style| style.terminal);
        kv_cmdline::write(table.draw(terminal).as_bytes())
    }
}

fn timestamp(origin: &Origin) -> Option<Timestamp> {
    let time = Timestamp::from_millisecond(origin.wall_time_ms).ok();
    time.filter(|_| origin.wall_time_ms != 0)
}

fn origin_json(origin: Option<&Origin>) -> Value {
    let Some(origin) = origin else {
        return Value::Null;
    };
    json!({
        "time": timestamp(origin).map(|time| time.to_string()),
        "user": origin.user,
        "certificate": origin.certificate,
        "address": origin.address,
        "request": origin.kind().as_str_name().to_lowercase(),
        "lease": origin.lease,
    })
}

/// One record of `--write-out` JSON or YAML output. The commands print their plain text output without this type.
struct Record<'a>(&'a dyn Fn(JsonStyle) -> Value);

impl Render for Record<'_> {
    fn formats(&self) -> &'static [Format] {
        &[Format::Simple, Format::Json]
    }

    fn json(&self, style: JsonStyle) -> Value {
        (self.0)(style)
    }
}

/// Prints one of several records. In YAML, each record is a document.
fn print_record(context: &mut Context, json: &dyn Fn(JsonStyle) -> Value) -> Result<(), Failure> {
    if context.format()? == Format::Yaml {
        context.line("---")?;
    }
    context.print(&Record(json))
}

/// Converts `--limit`, for which 0 means no limit.
fn limit(flag: u64) -> usize {
    usize::try_from(flag)
        .ok()
        .filter(|count| *count > 0)
        .unwrap_or(usize::MAX)
}
