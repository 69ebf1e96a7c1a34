//! The v2 commands `watch` and `exec-watch`.

use std::collections::VecDeque;

use kv_cmdline::Failure;
use kv_interfaces::os_text;
use kv_text::go;
use tokio::process::Command;

use super::client::{Client, HttpRequest};
use super::keys::Answer;
use super::line::Line;
use super::{SERVER_ERROR, bad_args, fail, keys};

/// Runs until the watch ends or the user presses Ctrl-C, which counts as success.
pub(crate) async fn run(line: &Line) -> Result<(), Failure> {
    let client = Client::connect(line).await?;
    let watch = async {
        match line.command {
            "watch" => watch(line, &client).await,
            _ => execute(line, &client).await,
        }
    };

    // After a prompt for a password, SIGINT would otherwise also end the process at once.
    kv_runtime::signals::ignore_interrupts()?;
    tokio::select! {
        done = watch => done,
        _ = tokio::signal::ctrl_c() => Ok(()),
    }
}

/// Reads the changes of a key in order, by long polling.
struct Changes<'a> {
    client: &'a Client,
    path: String,
    next: u64,
}

impl<'a> Changes<'a> {
    fn new(line: &Line, client: &'a Client, key: &str) -> Result<Changes<'a>, Failure> {
        let after = match line.get("after-index") {
            None => 0,
            Some(text) => text.parse::<u64>().map_err(|_| {
                let text = format!(
                    "invalid value {} for flag -after-index",
                    go::quote_text(text)
                );
                fail(text)
            })?,
        };
        let recursive = line.is_on("recursive");
        Ok(Changes {
            client,
            path: format!("{}?wait=true&recursive={recursive}", keys::path(key)),
            next: if after == 0 { 0 } else { after + 1 },
        })
    }

    async fn next(&mut self) -> Result<Answer, Failure> {
        loop {
            let ask = HttpRequest::get(format!("{}&waitIndex={}", self.path, self.next));
            let reply = self.client.wait(ask).await;
            let reply = reply.map_err(|error| error.end(SERVER_ERROR))?;
            if reply.body.is_empty() {
                // The server ended the long poll without an event. It may have had one, so never skip an index.
                if self.next == 0 {
                    self.next = reply.index + 1;
                }
                continue;
            }

            let answer = Answer::of(&reply).map_err(|error| bad_args(&error.to_string()))?;
            self.next = answer.node.modified_index + 1;
            return Ok(answer);
        }
    }
}

async fn watch(line: &Line, client: &Client) -> Result<(), Failure> {
    let mut changes = Changes::new(line, client, keys::key(line)?)?;
    loop {
        let change = changes.next().await?;
        if change.node.dir {
            continue;
        }

        if line.is_on("recursive") {
            let text = format!("[{}] {}\n", change.action, change.node.key);
            kv_cmdline::write(text.as_bytes())?;
        }
        change.print(keys::format(line))?;
        if !line.is_on("forever") {
            return Ok(());
        }
    }
}

async fn execute(line: &Line, client: &Client) -> Result<(), Failure> {
    let mut words = VecDeque::from(line.args.clone());
    let (Some(key), Some(program)) = (words.pop_front(), words.pop_front()) else {
        return Err(bad_args("key and command to exec required"));
    };

    let mut changes = Changes::new(line, client, &key)?;
    loop {
        let change = changes.next().await?;
        if change.node.dir {
            kv_cmdline::remark(format_args!("Ignored dir {} change", change.node.key));
            continue;
        }

        let mut command = Command::new(&program);
        command
            .args(&words)
            .env("ETCD_WATCH_ACTION", &change.action)
            .env("ETCD_WATCH_KEY", &change.node.key)
            .env("ETCD_WATCH_VALUE", &change.node.value)
            .env(
                "ETCD_WATCH_MODIFIED_INDEX",
                change.node.modified_index.to_string(),
            );

        // Wait for each command, so that its output and effects follow the order of the changes.
        let ended = command.status().await;
        ended.map_err(|error| {
            fail(format!(
                "exec: {}: {}",
                go::quote_text(&program),
                os_text(&error)
            ))
        })?;
    }
}
