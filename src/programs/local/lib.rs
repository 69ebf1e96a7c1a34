//! `kv local`: runs a cluster on this machine, for learning, testing and trying out failures.
//!
//! `up` starts the members and supervises them. The other commands reach it through a socket in the cluster directory.
//! Each member is an ordinary `kv server` process with an ordinary data directory.

mod control;
mod home;
mod log_line;
mod process;
mod screen;
mod status;
mod up;

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, CommandFactory, Parser, Subcommand, ValueHint};
use control::{Action, MemberState, Request, State};
use kv_cmdline::{Failure, Voice, driver, help, suggestion};
use tokio::time::Instant;

pub use self::process::exit_with_up;

/// The default of `--dir`.
pub const DEFAULT_DIR: &str = "local.etcd";

/// How long to wait for a member to start or stop, or for a leader to be elected.
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Run a cluster on this machine, for learning and for tests
#[derive(Parser)]
#[command(name = "local", bin_name = "kv local", disable_help_subcommand = true)]
pub(crate) struct Local {
    /// Directory for the cluster's data, logs and control socket
    #[arg(long, global = true, value_name = "DIR", default_value = DEFAULT_DIR, value_hint = ValueHint::DirPath)]
    dir: PathBuf,

    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Start all members, and show their log until you press Ctrl-C
    Up(up::Up),
    /// Show the state of each member
    Status(status::Status),
    /// Start stopped members with their existing data
    Start(Names),
    /// Stop members with a clean shutdown
    Stop(Names),
    /// Kill members immediately, like a crash
    Kill(Names),
}

#[derive(Args)]
struct Names {
    /// Names of members, or `leader`
    #[arg(required = true, value_name = "NAME")]
    names: Vec<String>,
}

/// Returns the clap definitions, for help, completion and the manual page.
pub fn command() -> clap::Command {
    Local::command()
}

/// Returns the member names of the cluster in `dir`.
pub fn names(dir: &Path) -> Vec<String> {
    let members = home::known(dir).unwrap_or_default().into_iter();
    members.map(|member| member.name).collect()
}

/// Runs the program. `args` are the arguments after its name.
pub fn main(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    let named = std::iter::once(OsString::from("local")).chain(args);
    let local: Local = match help::parse_own(named) {
        Ok(local) => local,
        Err(code) => return code,
    };
    let flag = dir_flag(&local.dir);
    let with_dir = |text: String| {
        let text = text.replace("local status`", &format!("local status{flag}`"));
        text.replace("local up`", &format!("local up{flag}`"))
    };

    let outcome = driver::block_on(local.run());
    kv_cmdline::end(Voice::Own, outcome.map_err(|failure| failure.map(with_dir)))
}

/// Returns the flag with which a suggested command selects the cluster in `dir`, after a space.
fn dir_flag(dir: &Path) -> String {
    if dir == Path::new(DEFAULT_DIR) {
        String::new()
    } else {
        suggestion::flag("dir", &dir.to_string_lossy())
    }
}

impl Local {
    async fn run(self) -> Result<(), Failure> {
        match self.command {
            Command::Up(up) => up.run(&self.dir).await,
            Command::Status(status) => status.run(&self.dir).await,
            Command::Start(names) => names.order(&self.dir, Action::Start).await,
            Command::Stop(names) => names.order(&self.dir, Action::Stop).await,
            Command::Kill(names) => names.order(&self.dir, Action::Kill).await,
        }
    }
}

impl Names {
    /// Applies `action` to all named members, then waits for each.
    async fn order(self, dir: &Path, action: Action) -> Result<(), Failure> {
        let mut names = self.names;
        if let Some(name) = names.iter_mut().find(|name| *name == "leader") {
            *name = leader(dir).await?;
        }

        for name in &names {
            control::ask(dir, &Request(Some((action, name.clone())))).await?;
        }
        for name in &names {
            kv_cmdline::say(format_args!(
                "{name}: {}",
                outcome(dir, name, action).await?
            ));
        }
        Ok(())
    }
}

/// Returns the name of the leader. Waits if an election is in progress.
async fn leader(dir: &Path) -> Result<String, Failure> {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        let states = control::ask(dir, &Request(None)).await?;
        let reports = status::reports(states).await;
        let leader = reports.iter().find(|report| report.role == Some("leader"));
        match leader {
            Some(report) => return Ok(report.name.clone()),
            None if Instant::now() > deadline => {
                return Err(
                    "the cluster has no leader; `kv local status` shows which members run".into(),
                );
            }
            None => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
}

/// Waits until `action` has taken effect on a member, and returns its state as text.
async fn outcome(dir: &Path, name: &str, action: Action) -> Result<String, Failure> {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        let states = control::ask(dir, &Request(None)).await?;
        let running = states.iter().filter(|s| s.pid.is_some()).count();
        let all = states.len();
        let needed = all / 2 + 1;
        let Some(MemberState { state, pid, .. }) =
            states.into_iter().find(|s| s.member.name == name)
        else {
            return Err(
                format!("unknown member {name}; `kv local status` lists the members").into(),
            );
        };

        match (action, state) {
            (Action::Start, State::Starting) if running < needed => {
                return Ok(format!(
                    "waiting for other members: {running} of {all} are running, a quorum needs {needed}"
                ));
            }
            (Action::Start, State::Starting) => {}
            (Action::Start, State::Running) => return Ok(state.name().into()),
            (Action::Start, _) => {
                return Err(
                    format!("{name} did not start: it is {}; see its log", state.name()).into(),
                );
            }
            (Action::Stop | Action::Kill, _) if pid.is_none() => return Ok(state.name().into()),
            (Action::Stop | Action::Kill, _) => {}
        }

        if Instant::now() > deadline {
            return Err(format!("{name} is still {}", state.name()).into());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
