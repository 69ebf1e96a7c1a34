//! `top`: live statistics of members, changed keys and clients, updated every second.
//!
//! The data comes from [`Cluster`], which `doctor` also uses.

mod changes;
mod grids;
mod sheet;

use std::collections::BTreeSet;
use std::io::BufRead;
use std::time::{Duration, Instant};

use clap::Args;
use kv_client::Config;
use kv_cmdline::modes::{self, SavedModes};
use kv_cmdline::terminal::{Colour, Terminal};
use kv_cmdline::{Failure, Format, terminal};
use kv_context::Context;
use kv_doctor::{Cluster, Known, logged_in};
use kv_runtime::blocking::blocking;
use kv_runtime::interrupt;
use rustix::termios::LocalModes;

use self::changes::Changes;
use self::grids::{clients, members};
use self::sheet::Sheet;

/// Delay between polls while no member answers.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// How long `top` uses an auth token before it logs in again. Tokens expire after five minutes by default.
const LOGIN_INTERVAL: Duration = Duration::from_secs(60);

/// A configuration with a token, and the time of its login.
type Login = (Config, Instant);

/// Show live statistics of all members
///
/// It updates every second from the status API and /metrics, so it also works with etcd. Press q or Ctrl-C to stop it.
/// For each client of kv, WORK is its use of one thread, and WAITING the average number of its calls that wait.
/// Without a terminal, it prints the statistics once, with all columns: `kv top | cat`.
#[derive(Debug, Args)]
#[command(override_usage = "top [options]")]
pub(crate) struct Top {
    /// Also watch all keys, and show the prefixes with the most changes
    #[arg(long)]
    keys: bool,

    /// Watch as with --keys, but only below this prefix
    #[arg(long, value_name = "PREFIX")]
    prefix: Option<String>,

    /// Show this many prefixes and clients, busiest first; 0 means all
    #[arg(long, value_name = "N", default_value = "10")]
    limit: u64,
}

impl Top {
    pub(crate) async fn run(self, context: &mut Context) -> Result<(), Failure> {
        let config = context.endpoints_config().await?;
        let mut changes = None;
        if let Some(prefix) = self.prefix.as_deref().or(self.keys.then_some("")) {
            let client = context.client_without_timeout().await?;
            changes = Some(Changes::watch(&client, prefix).await?);
        }

        let terminal = context
            .table_style()?
            .map_or_else(Terminal::output, |style| style.terminal);
        let fits_screen = matches!(context.format()?, Format::Simple | Format::Table);
        let is_live = fits_screen && terminal.is_some() && context.is_interactive();
        if !is_live {
            let cluster = Cluster::sample(&logged_in(&config).await, None).await;
            if changes.is_none() {
                cluster.require_members()?;
            }
            if cluster.is_behind_proxy() || cluster.is_split() {
                kv_cmdline::remark(cluster.summary());
            }

            let sheets = self.sheets(&cluster, changes.as_ref());
            let json = sheets.iter().map(|sheet| (sheet.name, sheet.json()));
            return context
                .reporter()
                .result(draw(&sheets, terminal).trim_end(), json.collect());
        }

        interrupt::defer();
        let flags = context.connection_flags();
        tokio::select! {
            failed = self.refresh(&config, changes.as_ref(), &flags) => failed,
            () = quit_key(context.input()) => Ok(()),
            () = interrupt::arrived() => Ok(()),
        }
    }

    /// Redraws the screen after each poll, until the terminal is gone.
    async fn refresh(
        &self,
        config: &Config,
        changes: Option<&Changes>,
        flags: &str,
    ) -> Result<(), Failure> {
        let mut login = None;
        let mut cluster = Cluster::default();
        loop {
            (cluster, login) = poll(config, login, &cluster.known).await;
            match changes {
                Some(changes) => changes
                    .client
                    .set_endpoints(&cluster.usable_endpoints(config)),
                None => cluster.require_members()?,
            }

            // The last column stays free, because the code that clears the rest of a line would erase it.
            let terminal = Terminal::output().map(|terminal| Terminal {
                width: terminal.width - 1,
                ..terminal
            });
            let text =
                summary(&cluster, flags) + "\n" + &draw(&self.sheets(&cluster, changes), terminal);
            let text = terminal::escape_controls(&text);
            kv_cmdline::write_unescaped(overwrite(&text).as_bytes())?;
        }
    }

    /// Returns the members, and then the busiest prefixes and clients.
    fn sheets(&self, cluster: &Cluster, changes: Option<&Changes>) -> Vec<Sheet> {
        let mut sheets = Vec::from_iter((!cluster.is_behind_proxy()).then(|| members(cluster)));
        let clients = Some(clients(cluster)).filter(|sheet| !sheet.rows.is_empty());
        for mut sheet in changes.map(Changes::take).into_iter().chain(clients) {
            if self.limit > 0 {
                sheet.rows.truncate(self.limit as usize);
            }
            sheets.push(sheet);
        }
        sheets
    }
}

/// Returns when the user presses q.
async fn quit_key(input: impl BufRead + Send + 'static) {
    if !modes::is_in_background() {
        let _modes = SavedModes::turn_off(LocalModes::ICANON | LocalModes::ECHO);
        let pressed = blocking(|| input.bytes().map_while(Result::ok).any(|key| key == b'q'));
        if pressed.await {
            return;
        }
    }
    std::future::pending().await
}

fn draw(sheets: &[Sheet], terminal: Option<Terminal>) -> String {
    Vec::from_iter(sheets.iter().map(|sheet| sheet.draw(terminal))).join("\n")
}

/// Polls the cluster. This takes at least a second, so the caller needs no timer.
///
/// Also returns the login to reuse in the next poll. Returns no login if a member did not answer, because a member that
/// restarts forgets the token.
async fn poll(config: &Config, login: Option<Login>, known: &Known) -> (Cluster, Option<Login>) {
    let login = match login.filter(|(_, at)| at.elapsed() < LOGIN_INTERVAL) {
        Some(login) => login,
        None => (logged_in(config).await, Instant::now()),
    };

    let cluster = Cluster::sample(&login.0, Some(known)).await;
    if cluster.alive().next().is_none() {
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    let all_answered = cluster.nodes.iter().all(|node| node.status.is_some());
    (cluster, all_answered.then_some(login))
}

/// Returns the state of the cluster, and its alarms on a second line.
fn summary(cluster: &Cluster, connection_flags: &str) -> String {
    let terminal = Terminal::output();
    let mut state = String::new();
    terminal::escape(cluster.summary().as_bytes(), &mut state);

    let mut text = terminal::wrap(&state, terminal);
    let alarms = cluster
        .alarms
        .iter()
        .map(|raised| raised.alarm().as_str_name());
    let is_full = cluster.alive().any(|(node, _)| node.lacks_disk_space());
    let alarms = alarms.chain(is_full.then_some("A disk is full"));
    let alarms = Vec::from_iter(BTreeSet::from_iter(alarms)).join(", ");
    if !alarms.is_empty() {
        let alarm = format!("{alarms}: writes are rejected; run `kv doctor{connection_flags}`.");
        text += &(Terminal::paint(terminal, Colour::Error, &alarm) + "\n");
    }
    text
}

/// Adds escape codes that overwrite the screen in place. Clearing it first would flicker. Omits the lines that would
/// make the screen scroll.
fn overwrite(text: &str) -> String {
    let lines = text.lines().take(terminal::height() - 1);
    let lines: String = lines.map(|line| format!("{line}\x1b[K\n")).collect();
    format!("\x1b[H{lines}\x1b[J")
}
