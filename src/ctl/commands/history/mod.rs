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
use kv_cmdline::terminal::{Colour, Terminal};
use kv_cmdline::{Failure, Format};
use kv_text::go;
pub(crate) use log::Log;
use serde_json::{Value, json};
pub(crate) use undo::{Undo, print_undo_hint};
pub(crate) use versions::History;

use crate::context::Context;
use crate::render::{JsonStyle, Render};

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
    /// The widths of the first three columns of [`Output::rows`]. `None` before the heading is printed.
    widths: Option<[usize; 3]>,
}

/// A line of `log` or `blame`.
struct Row<'a> {
    revision: i64,
    origin: Option<&'a Origin>,
    text: String,
}

impl Output {
    async fn open(context: &mut Context, client: &Client) -> Result<Output, Failure> {
        // Reject an unsupported format before anything is changed.
        context.render(&Record(&|_| Value::Null))?;
        Ok(Output {
            terminal: Terminal::output(),
            now: history::now(),
            is_text: context.format()? == Format::Simple,
            has_origins: history::has_origins(client).await?,
            widths: None,
        })
    }

    fn note_missing_origins(&self) {
        if self.is_text && !self.has_origins {
            kv_cmdline::remark("This server is etcd, which does not record times or authors.");
        }
    }

    /// Returns a key or a name as one line. It is quoted if it has unprintable characters.
    fn name(&self, bytes: &[u8]) -> String {
        if self.terminal.is_some() && bytes.len() > MAX_SHOWN_BYTES {
            return self.name(&bytes[..MAX_SHOWN_BYTES]) + "…";
        }
        let quoted = go::quote(bytes);
        if quoted.len() == bytes.len() + 2 && bytes.trim_ascii() == bytes {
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

    /// Prints the next rows of a table. Columns only get wider, because earlier rows are already printed.
    fn rows(&mut self, last_heading: &str, rows: &[Row<'_>]) -> Result<(), Failure> {
        let cells = |row: &Row<'_>| {
            let author = row.origin.map(|origin| match origin.kind() {
                Kind::LeaseExpiry => "(expiry)".into(),
                _ => self.name(history::author(origin).as_bytes()),
            });
            let cells = [
                row.origin.and_then(|origin| self.time(origin)),
                author.filter(|author| !author.is_empty()),
            ];
            let [time, author] = cells.map(|cell| cell.unwrap_or_else(|| "-".into()));
            [row.revision.to_string(), time, author, row.text.clone()]
        };
        let mut lines = Vec::from_iter(rows.iter().map(cells));
        let has_heading = self.widths.is_none() && !rows.is_empty();
        if has_heading {
            lines.insert(
                0,
                ["REVISION", "TIME", "AUTHOR", last_heading].map(String::from),
            );
        }
        for line in &lines {
            for (width, cell) in self.widths.get_or_insert_default().iter_mut().zip(line) {
                *width = cell.chars().count().max(*width);
            }
        }
        let [left, middle, right] = self.widths.unwrap_or_default();
        let mut page = String::new();
        for (number, [revision, time, author, text]) in lines.iter().enumerate() {
            let line = if self.has_origins {
                format!("{revision:>left$}  {time:middle$}  {author:right$}  {text}")
            } else {
                format!("{revision:>left$}  {text}")
            };
            let bold = self.terminal.filter(|_| has_heading && number == 0);
            page += &(Terminal::paint(bold, Colour::Bold, &line) + "\n");
        }
        kv_cmdline::write(page.as_bytes())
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
