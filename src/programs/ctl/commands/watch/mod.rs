//! `watch`: prints changes as they happen, and runs a command for each if one is given.

mod interactive;
mod printer;

use std::ffi::OsString;

use clap::Args;
use kv_api::etcdserverpb::WatchCreateRequest;
use kv_client::prefix_end;
use kv_cmdline::{Exit, Failure, parse};
use kv_context::Context;
use kv_text::go;

use self::printer::Printer;

/// Print changes of keys as they happen
///
/// It runs until Ctrl-C, and does not print the current values. A command after -- runs for each change, with
/// ETCD_WATCH_KEY, ETCD_WATCH_VALUE, ETCD_WATCH_EVENT_TYPE and ETCD_WATCH_REVISION in its environment.
#[derive(Clone, Debug, Args)]
#[command(
    override_usage = "watch [options] [key or prefix] [range_end] [--] [exec-command arg1 arg2 ...]"
)]
pub(crate) struct Watch {
    /// The key range, and after `--` the command. They are one list, because clap does not see where `--` was.
    words: Vec<OsString>,

    /// Read lines such as `watch KEY` and `progress` from standard input
    #[arg(long, short)]
    interactive: bool,

    /// Watch all keys that begin with the key
    #[arg(long)]
    prefix: bool,

    /// Begin with the past changes from this revision on; 0 means only new ones
    #[arg(long, value_name = "REVISION", default_value = "0")]
    rev: i64,

    /// Also print the value before each change
    #[arg(long)]
    prev_kv: bool,

    /// Print the current revision while nothing changes, by default every 10 minutes
    #[arg(long)]
    progress_notify: bool,
}

/// Key and range end from the environment.
#[derive(Clone, Debug, Default)]
struct Variables {
    key: String,
    range_end: String,
}

impl Watch {
    pub(crate) async fn run(self, context: &mut Context) -> Result<(), Failure> {
        let range = &self.words[..context.dash.unwrap_or(self.words.len())];
        parse::limit_words(context.voice, "kv ctl watch", range, 0..=2)?;

        let variables = Variables {
            key: context.variable("ETCDCTL_WATCH_KEY").to_string(),
            range_end: context.variable("ETCDCTL_WATCH_RANGE_END").to_string(),
        };
        if variables.key.is_empty() && !variables.range_end.is_empty() {
            return Err(Failure::args(format!(
                "ETCDCTL_WATCH_KEY is empty but got ETCDCTL_WATCH_RANGE_END={}",
                go::quote(variables.range_end.as_bytes())
            )));
        }

        if self.interactive {
            return interactive::run(variables, context).await;
        }

        let (words, command) = self.words(context.dash, &variables)?;
        let request = self.request(words).map_err(Failure::args)?;
        let stream = context
            .client_without_timeout()
            .await?
            .with_required_leader()
            .watch();

        let printer = Printer::new(&request, context)?;
        let watcher = stream.start(request)?;
        printer.follow(watcher, command).await?;
        Err(Failure::new(
            Exit::Interrupted,
            "watch is canceled by the server",
        ))
    }

    /// Splits the arguments into the key range to watch and the command to run for each event.
    fn words(
        &self,
        dash: Option<usize>,
        variables: &Variables,
    ) -> Result<(Vec<OsString>, Vec<OsString>), Failure> {
        let mut words = self.words.clone();
        let command = dash.map(|dash| words.split_off(dash)).unwrap_or_default();
        if dash.is_some() && command.is_empty() {
            return Err(Failure::args(
                "bad number of arguments (found separator --, but no commands)",
            ));
        }
        let has_key = !variables.key.is_empty() || !words.is_empty();
        if !has_key && command.is_empty() {
            return Err(Failure::args(BAD_NUMBER));
        }

        if !variables.key.is_empty() {
            if !words.is_empty() {
                return Err(Failure::args(
                    "bad number of arguments (found conflicting environment key)",
                ));
            }
            let given = [&variables.key, &variables.range_end].into_iter();
            words = given
                .filter(|word| !word.is_empty())
                .map(OsString::from)
                .collect();
        }
        Ok((words, command))
    }

    fn request(&self, words: Vec<OsString>) -> Result<WatchCreateRequest, &'static str> {
        let (key, range_end) = match &parse::bytes(words)[..] {
            [] => return Err(BAD_NUMBER),
            [_, _] if self.prefix => {
                return Err("`range_end` and `--prefix` are mutually exclusive");
            }
            [key, end] => (key.clone(), end.clone()),
            [key, ..] if self.prefix && key.is_empty() => (vec![0], vec![0]),
            [key, ..] if self.prefix => (key.clone(), prefix_end(key)),
            [key, ..] => (key.clone(), Vec::new()),
        };

        Ok(WatchCreateRequest {
            key,
            range_end,
            start_revision: self.rev,
            prev_kv: self.prev_kv,
            progress_notify: self.progress_notify,
            ..Default::default()
        })
    }
}

const BAD_NUMBER: &str = "bad number of arguments";
