//! `top`: live statistics of members, changed keys and clients, updated every second.
//!
//! The data comes from [`Cluster`], which `doctor` also uses.

mod changes;
mod grids;
mod keys;
mod view;

use std::io;
use std::io::Read;
use std::time::Duration;
use std::time::Instant;

use clap::Args;
use tokio::sync::mpsc;

use self::changes::Changes;
use self::grids::clients;
use self::grids::members;
use self::keys::Key;
use self::keys::RawMode;
use self::view::List;
use self::view::View;
use crate::context::Context;
use crate::doctor::Cluster;
use crate::doctor::logged_in;
use kv_api::etcdserverpb::WatchCreateRequest;
use kv_base::text::table::Grid;
use kv_cli::failure::Failure;
use kv_cli::table;
use kv_cli::terminal::Terminal;
use kv_client::Config;
use kv_runtime::task;
use kv_runtime::task::Task;
use kv_runtime::threads;

/// Number of prefixes and clients shown in non-interactive mode, where the user cannot scroll.
const BUSIEST_ROWS: usize = 10;

/// Delay between polls while no member answers. Also the timeout for starting the watch.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// How long `top` uses an auth token before it logs in again. Tokens expire after five minutes by default.
const LOGIN_INTERVAL: Duration = Duration::from_secs(60);

/// Key presses that wait for the next redraw: more than a user types in that time. Further input stays in the terminal.
const QUEUED_KEYS: usize = 64;

/// A configuration with a token, and the time of its login.
type Login = (Config, Instant);

/// Show live statistics of all members
///
/// It updates every second from the status API and /metrics, so it also works with etcd. Press `?` for help. Without a
/// terminal, it prints the statistics once.
#[derive(Debug, Args)]
#[command(override_usage = "top [options]")]
pub struct Top {
    /// Also watch all keys, and show the prefixes with the most changes
    #[arg(long)]
    keys: bool,
}

impl Top {
    pub async fn run(self, context: &mut Context) -> Result<(), Failure> {
        let config = context.endpoints_config().await?;
        let changes = Changes::default();
        let counter = match self.keys {
            true => Some(watch(&changes, context).await?),
            false => None,
        };
        match context.terminal() {
            Some(terminal) if context.is_interactive() => {
                Top::follow(terminal, config, changes, counter, context).await
            }
            _ => {
                let cluster = Cluster::sample(&logged_in(&config).await).await;
                let terminal = context.terminal();
                let mut text = table::draw(&members(&cluster), terminal) + "\n";
                let mut others = vec![clients(&cluster)];
                others.extend(self.keys.then(|| changes.take("")));
                for mut grid in others.into_iter().filter(|grid| !grid.rows.is_empty()) {
                    grid.rows.truncate(BUSIEST_ROWS);
                    text.push_str(&format!("\n{}\n", table::draw(&grid, terminal)));
                }
                context.write(text.as_bytes())
            }
        }
    }

    /// Runs the interactive view. Redraws it every second and after each key press.
    async fn follow(
        terminal: Terminal,
        config: Config,
        changes: Changes,
        mut counter: Option<Task>,
        context: &mut Context,
    ) -> Result<(), Failure> {
        let mut view = View::default();
        let (mut cluster, mut keys) = (Cluster::default(), Grid::default());
        let _screen = Screen::open().map_err(Failure::error)?;
        let mut typed = read_keys(context.input()).map_err(Failure::error)?;
        let mut poll = Box::pin(poll(&config, None));
        loop {
            if view.list == List::Keys && counter.is_none() {
                // If no member answers, the next iteration tries again.
                let begun = tokio::time::timeout(RETRY_INTERVAL, watch(&changes, context)).await;
                counter = begun.ok().and_then(Result::ok);
            }
            let grid = match view.list {
                List::Members => members(&cluster),
                List::Keys => keys.clone(),
                List::Clients => clients(&cluster),
            };
            context.write(overwrite(&view.draw(&cluster, grid, terminal)).as_bytes())?;
            tokio::select! {
                (seen, login) = &mut poll => {
                    cluster = seen;
                    keys = changes.take(&view.prefix);
                    poll.set(self::poll(&config, login));
                }
                key = typed.recv() => {
                    if !key.is_some_and(|key| view.press(key, &cluster, &keys)) {
                        return Ok(());
                    }
                }
            }
        }
    }
}

/// Polls the cluster. This takes at least a second, so the caller needs no timer.
///
/// Also returns the login to reuse in the next poll. Returns no login if a member did not answer, because a member that
/// restarts forgets the token.
async fn poll(config: &Config, login: Option<Login>) -> (Cluster, Option<Login>) {
    let login = match login.filter(|(_, at)| at.elapsed() < LOGIN_INTERVAL) {
        Some(login) => login,
        None => (logged_in(config).await, Instant::now()),
    };
    let cluster = Cluster::sample(&login.0).await;
    if cluster.alive().next().is_none() {
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    let all_answered = cluster.nodes.iter().all(|node| node.status.is_some());
    (cluster, all_answered.then_some(login))
}

/// Counts the changes of all keys from now on, until the returned task is dropped.
async fn watch(changes: &Changes, context: &mut Context) -> Result<Task, Failure> {
    let watch = context.client_without_timeout().await?.watch();
    let all = WatchCreateRequest {
        key: vec![0],
        range_end: vec![0],
        ..Default::default()
    };
    let count = changes.clone().count(watch.create(all).await?);
    Ok(task::spawn("count changes", count))
}

/// Switches the terminal to the alternate screen and raw mode until dropped.
struct Screen {
    _raw: RawMode,
}

impl Screen {
    fn open() -> io::Result<Screen> {
        let raw = RawMode::start()?;
        // If this write fails, the next one reports the error.
        let _ = kv_cli::write(b"\x1b[?1049h\x1b[?25l");
        Ok(Screen { _raw: raw })
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        let _ = kv_cli::write(b"\x1b[?25h\x1b[?1049l");
    }
}

/// Reads key presses on a separate thread until the receiver is dropped.
fn read_keys(mut input: impl Read + Send + 'static) -> io::Result<mpsc::Receiver<Key>> {
    let (sender, receiver) = mpsc::channel(QUEUED_KEYS);
    threads::spawn("input", move || {
        while !sender.is_closed() {
            match Key::read(&mut input) {
                Ok(Some(key)) => drop(sender.blocking_send(key)),
                // No key was pressed before the read timed out.
                Ok(None) => {}
                Err(_) => return,
            }
        }
    })?;
    Ok(receiver)
}

/// Adds escape codes that overwrite the screen in place. Clearing it first would flicker.
fn overwrite(text: &str) -> String {
    let lines: Vec<String> = text.lines().map(|line| format!("{line}\x1b[K")).collect();
    format!("\x1b[H{}\x1b[J", lines.join("\r\n"))
}
