//! `lock`: holds a named lock until a signal arrives, or while a command runs.

use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::time::Duration;

use clap::Args;
use kv_api::etcdserverpb::RangeResponse;
use kv_client::{Error, QueueEntry, Session};
use kv_cmdline::{Exit, Failure, Voice, progress};
use kv_context::Context;
use kv_runtime::interrupt::{self, LastStep};
use kv_runtime::os;
use kv_runtime::signals::Signals;
use rustix::process;
use rustix::process::Pid;
use tokio::process::Child;

use crate::child::{exit_text, not_started};

/// The time that a command has between SIGTERM and SIGKILL. It is short, because another client may hold the lock.
const GRACE: Duration = Duration::from_secs(2);

/// Wait for a lock, and hold it while a command runs
///
/// Without a command, it holds the lock until Ctrl-C. Write -- before a command that has flags. A lock excludes only
/// other clients of the same lock, and protects no key from writes.
#[derive(Debug, Args)]
#[command(override_usage = "lock <lockname> [exec-command arg1 arg2 ...]")]
pub(crate) struct Lock {
    name: OsString,
    command: Vec<OsString>,

    /// Release the lock this long after its holder has crashed or lost the connection
    #[arg(long, value_name = "SECONDS", default_value = "10")]
    ttl: i64,
}

impl Lock {
    pub(crate) async fn run(self, context: &mut Context) -> Result<(), Failure> {
        let name = &self.name;
        let command = &self.command;
        let client = context.client_without_timeout().await?;
        let mut stop = StopSignals::new(context.voice)?;
        // 60 seconds is the default session TTL of etcd's client.
        let ttl = if self.ttl > 0 { self.ttl as u64 } else { 60 };
        let ttl = Duration::from_secs(ttl);
        let session = stop.unless(Session::open(&client, ttl)).await?;

        let waiting = format!("waiting for the lock {}", name.to_string_lossy());
        let bar = progress::time(context.voice, waiting);
        let (mut session, turn, own) = stop.acquire(session, name.as_bytes(), b"").await?;
        bar.finish_and_clear();
        if own.kvs.is_empty() {
            return Err(Failure::error("mutex: session is expired"));
        }

        let outcome = if command.is_empty() {
            context.print(&own)?;
            tokio::select! {
                () = stop.wait() => Ok(()),
                () = session.lost() => return Err(Failure::error("session expired")),
            }
        } else {
            let taken = own.header.map_or(turn.revision(), |header| header.revision);
            match start(command, &turn, taken) {
                Ok(mut child) => tokio::select! {
                    outcome = wait(&mut child) => outcome,
                    () = session.lost(), if context.voice == Voice::Own => {
                        end(child).await;
                        return Err(Failure::error(
                            "the lock is lost, so the command was ended: the lease was revoked, or could not be \
                             renewed in time; check the cluster with `kv doctor`, or raise --ttl",
                        ));
                    }
                },
                Err(failure) => Err(failure),
            }
        };

        let left = turn.leave().await;
        session.close().await;
        outcome?;
        Ok(left?)
    }
}

/// Starts the user's command. `taken` is the revision at which the lock was acquired.
fn start(command: &[OsString], turn: &QueueEntry, taken: i64) -> Result<Child, Failure> {
    let key = OsString::from_vec(turn.key().to_vec());
    let mut child = tokio::process::Command::new(&command[0]);
    // Pass the lock's key and revision to the command, unless these environment variables are already set.
    for (name, value) in [
        ("ETCD_LOCK_KEY", key),
        ("ETCD_LOCK_REV", taken.to_string().into()),
    ] {
        if std::env::var_os(name).is_none() {
            child.env(name, value);
        }
    }

    child
        .args(&command[1..])
        .stdin(std::process::Stdio::null())
        .spawn()
        .map_err(|error| Failure::error(not_started(&command[0], &error)))
}

async fn wait(child: &mut Child) -> Result<(), Failure> {
    // If a second signal ends this process, the command must not continue without the lock.
    let family = family_of(child);
    let _kill = LastStep::new(move || signal_all(&mut family.clone(), process::Signal::KILL));

    let status = child.wait().await?;
    match status.code() {
        Some(0) => Ok(()),
        Some(code) => Err(Failure::new(Exit::Child(code as u8), exit_text(status))),
        // Go reports -1 for a child killed by a signal, which the shell sees as 255.
        None => Err(Failure::new(Exit::Child(255), exit_text(status))),
    }
}

/// Ends a command and its descendants, such as the current step of a script.
async fn end(mut child: Child) {
    let mut family = family_of(&child);
    for signal in [process::Signal::TERM, process::Signal::KILL] {
        signal_all(&mut family, signal);
        let _ = tokio::time::timeout(GRACE, child.wait()).await;
    }
}

fn family_of(child: &Child) -> Vec<Pid> {
    Vec::from_iter(child.id().and_then(|id| Pid::from_raw(id as i32)))
}

fn signal_all(family: &mut Vec<Pid>, signal: process::Signal) {
    add_descendants(family);
    for id in family {
        // The process may have ended already.
        let _ = process::kill_process(*id, signal);
    }
}

/// A process group would not need this, but would cut the command off from Ctrl-C and from the terminal's input.
fn add_descendants(family: &mut Vec<Pid>) {
    let mut others = os::processes();
    others.retain(|process| !family.contains(&process.id));

    while let Some(at) = others
        .iter()
        .position(|process| family.contains(&process.parent))
    {
        family.push(others.swap_remove(at).id);
    }
}

/// Listens for SIGINT and SIGTERM, which end a long-running command.
pub(crate) struct StopSignals(Signals);

impl StopSignals {
    pub(crate) fn new(voice: Voice) -> Result<StopSignals, Failure> {
        let signals = Signals::new()?;
        // etcdctl ignores a second signal.
        if voice == Voice::Own {
            interrupt::defer();
        }
        Ok(StopSignals(signals))
    }

    /// Waits for a signal.
    pub(crate) async fn wait(&mut self) {
        self.0.next().await;
    }

    /// Runs `work`, and cancels it if a signal arrives.
    pub(crate) async fn unless<T>(
        &mut self,
        work: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        tokio::select! {
            () = self.wait() => Err(Error::Canceled),
            outcome = work => outcome,
        }
    }

    /// Joins the wait queue of the lock or election `name`, and waits until this client is first. Also returns the
    /// client's key at that moment. If the wait fails or a signal arrives, deletes the key and closes the session.
    pub(crate) async fn acquire(
        &mut self,
        session: Session,
        name: &[u8],
        value: &[u8],
    ) -> Result<(Session, QueueEntry, RangeResponse), Error> {
        let mut turn = QueueEntry::queue(&session, name, value).await?;
        match self.unless(turn.wait_until_first()).await {
            Ok(own) => Ok((session, turn, own)),
            Err(error) => {
                let _ = turn.leave().await;
                session.close().await;
                Err(error)
            }
        }
    }
}
