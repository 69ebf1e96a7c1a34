//! Prints the responses of a watch, and runs the user's command for each event.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;

use kv_api::error::ApiError;
use kv_api::etcdserverpb::{WatchCreateRequest, WatchResponse};
use kv_api::mvccpb::Event;
use kv_cmdline::Column::{Name, Number, Text};
use kv_cmdline::{Exit, Failure, Format, Table};
use kv_context::Context;
use kv_output::{JsonStyle, Page, Render, RenderOptions, Reporter, TableStyle, render};
use kv_text::go;
use prost::Message;
use serde_json::{Value, json};

use crate::child::{exit_text, not_started};

/// The initial widths of the table's columns, because later events are not known yet. They fit 80 columns.
const RESERVED_WIDTHS: [(&str, usize); 3] = [("EVENT", "DELETE".len()), ("KEY", 24), ("VALUE", 16)];

/// Prints watch responses in the `--write-out` format.
#[derive(Clone, Copy)]
pub(crate) struct Printer {
    format: Format,
    render_options: RenderOptions,
    reporter: Reporter,
    /// True if the table has a column for the previous value.
    prev_kv: bool,
}

impl Printer {
    pub(crate) fn new(
        request: &WatchCreateRequest,
        context: &mut Context,
    ) -> Result<Printer, Failure> {
        Ok(Printer {
            format: context.format()?,
            render_options: context.render_options()?,
            reporter: context.reporter(),
            prev_kv: request.prev_kv,
        })
    }

    /// Prints responses until the watch ends.
    pub(crate) async fn follow(
        self,
        mut watcher: kv_client::Watcher,
        command: Vec<OsString>,
    ) -> Result<(), Failure> {
        let mut table = self.empty_table();
        while let Some(response) = watcher.next().await {
            let (response, reason) = match response {
                Ok(response) => {
                    let reason = response.canceled.then(|| cancel_reason_of(&response));
                    (response, reason)
                }
                Err(error) => (WatchResponse::default(), Some(error.to_string())),
            };
            if let Some(reason) = &reason {
                kv_cmdline::remark(format_args!("watch was canceled ({reason})"));
            }

            // If a watch is rejected at creation, etcd's client discards everything but the reason.
            let response = if response.created && response.canceled {
                WatchResponse::default()
            } else {
                response
            };
            let revision = response.header.unwrap_or_default().revision;
            let is_progress = reason.is_none() && response.events.is_empty() && revision != 0;
            if is_progress {
                self.reporter.note(format!("progress notify: {revision}"))?;
            }

            let shown = Shown {
                canceled: reason.is_some(),
                response,
            };
            self.print(&shown, &mut table)?;
            if !command.is_empty() {
                for event in &shown.response.events {
                    run(&command, event, revision).await?;
                }
            }

            if reason.is_some() {
                return Ok(());
            }
        }
        Ok(())
    }

    fn empty_table(self) -> Table {
        let mut columns = vec![
            Number("REVISION"),
            Name("EVENT"),
            Name("KEY"),
            Text("VALUE"),
        ];
        if self.prev_kv {
            columns.push(Text("PREVIOUS"));
        }

        let mut table = Table::new(&columns);
        for (heading, width) in RESERVED_WIDTHS {
            table.reserve(heading, width);
        }
        table
    }

    fn print(self, shown: &Shown, table: &mut Table) -> Result<(), Failure> {
        let Some(style) = TableStyle::new(self.format, self.render_options) else {
            return kv_cmdline::write(&render(shown, self.format, self.render_options)?);
        };

        for event in &shown.response.events {
            let kv = event.kv.clone().unwrap_or_default();
            table.number(kv.mod_revision);
            table.text(event.r#type().as_str_name());
            style.add_bytes(table, &kv.key);
            style.add_value(table, &kv.value);
            if self.prev_kv {
                style.add_value(table, &event.prev_kv.clone().unwrap_or_default().value);
            }
        }
        style.print(table)
    }
}

/// Returns the reason why the server cancelled a watch.
fn cancel_reason_of(response: &WatchResponse) -> String {
    if response.compact_revision != 0 {
        return ApiError::Compacted.to_string();
    }
    match response.cancel_reason.as_str() {
        "" => ApiError::FutureRev.to_string(),
        reason => reason.to_string(),
    }
}

/// Runs the user's command, and passes the event in environment variables.
async fn run(command: &[OsString], event: &Event, revision: i64) -> Result<(), Failure> {
    let kv = event.kv.clone().unwrap_or_default();
    let child = tokio::process::Command::new(&command[0])
        .args(&command[1..])
        .env("ETCD_WATCH_REVISION", revision.to_string())
        .env(
            "ETCD_WATCH_EVENT_TYPE",
            go::quote(event.r#type().as_str_name().as_bytes()),
        )
        .env("ETCD_WATCH_KEY", go::quote(&kv.key))
        .env("ETCD_WATCH_VALUE", go::quote(&kv.value))
        .stdin(std::process::Stdio::null())
        .status()
        .await;

    let problem = match child {
        Ok(status) if status.success() => return Ok(()),
        Ok(status) => exit_text(status),
        Err(error) => not_started(&command[0], &error).text,
    };
    let words = command.iter().map(|word| go::quote(word.as_bytes()));
    let words: Vec<String> = words.collect();
    kv_cmdline::remark(format_args!(
        "command [{}] error ({problem})",
        words.join(" ")
    ));
    Err(Failure::reported(Exit::Error))
}

/// A watch response to print. `canceled` is also true if the stream failed.
struct Shown {
    response: WatchResponse,
    canceled: bool,
}

impl Render for Shown {
    fn simple(&self, page: &mut Page) {
        for event in &self.response.events {
            page.line(event.r#type().as_str_name());
            event.prev_kv.iter().for_each(|kv| page.key_value(kv));
            page.key_value(&event.kv.clone().unwrap_or_default());
        }
    }

    fn fields(&self, page: &mut Page) {
        page.header(&self.response.header);
        for event in &self.response.events {
            page.field("Type", event.r#type().as_str_name());
            event.prev_kv.iter().for_each(|kv| page.pair("Prev", kv));
            page.pair("", &event.kv.clone().unwrap_or_default());
        }
    }

    fn json(&self, style: JsonStyle) -> Value {
        let header = self.response.header.unwrap_or_default();
        json!({
            "Header": style.message("ResponseHeader", &header),
            "Events": style.message("WatchResponse", &self.response)["events"],
            "CompactRevision": self.response.compact_revision,
            "Canceled": self.canceled,
            "Created": false,
            "CancelReason": self.response.cancel_reason,
        })
    }

    fn protobuf(&self) -> Vec<u8> {
        let response = WatchResponse {
            watch_id: 0,
            created: false,
            canceled: self.canceled,
            ..self.response.clone()
        };
        response.encode_to_vec()
    }
}
