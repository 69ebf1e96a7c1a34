//! `lock`: holds a named lock until a signal arrives, or while a command runs.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::ffi::OsStringExt;
use std::time::Duration;

use clap::Args;
use tokio::signal::unix::Signal;
use tokio::signal::unix::SignalKind;
use tokio::signal::unix::signal;

use crate::cli::failure::Exit;
use crate::cli::failure::Failure;
use crate::cli::progress;
use crate::client::Error;
use crate::client::QueueEntry;
use crate::client::Session;
use crate::etcdctl::child::exit_text;
use crate::etcdctl::child::not_started;
use crate::etcdctl::context::Context;
use crate::proto::etcdserverpb::RangeResponse;

/// Acquires a named lock
#[derive(Debug, Args)]
#[command(override_usage = "lock <lockname> [exec-command arg1 arg2 ...]")]
pub struct Lock {
    #[arg(value_name = "lockname")]
    words: Vec<OsString>,

    /// timeout for session
    #[arg(long, value_name = "int", default_value = "10")]
    ttl: i64,
}

impl Lock {
    pub async fn run(self, context: &mut Context) -> Result<(), Failure> {
        let [name, command @ ..] = &self.words[..] else {
            return Err(Failure::args(
                "lock takes a lock name argument and an optional command to execute",
            ));
        };
        let client = context.client_without_timeout().await?;
        let mut stop = StopSignals::new()?;
        // 60 seconds is the default session TTL of etcd's client.
        let ttl = if self.ttl > 0 { self.ttl as u64 } else { 60 };
        let ttl = Duration::from_secs(ttl);
        let session = stop.unless(Session::open(&client, ttl)).await?;
        let waiting = format!("waiting for the lock {}", name.to_string_lossy());
        let bar = progress::time(context.voice, waiting);
        let acquired = stop.acquire(session, name.as_bytes(), b"").await;
        bar.finish_and_clear();
        let (mut session, turn, own) = acquired?;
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
            run(command, &turn, taken).await
        };
        let left = turn.leave().await;
        session.close().await;
        outcome?;
        Ok(left?)
    }
}

/// Runs the user's command while the lock is held. `taken` is the revision at which the lock was acquired.
async fn run(command: &[OsString], turn: &QueueEntry, taken: i64) -> Result<(), Failure> {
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
    let status = child
        .args(&command[1..])
        .stdin(std::process::Stdio::null())
        .status()
        .await
        .map_err(|error| Failure::error(not_started(&command[0], &error)))?;
    match status.code() {
        Some(0) => Ok(()),
        Some(code) => Err(Failure::new(Exit::Child(code as u8), exit_text(status))),
        // Go reports -1 for a child killed by a signal, which the shell sees as 255.
        None => Err(Failure::new(Exit::Child(255), exit_text(status))),
    }
}

/// Listens for SIGINT and SIGTERM, which end a long-running command.
pub struct StopSignals {
    interrupt: Signal,
    terminate: Signal,
}

impl StopSignals {
    pub fn new() -> Result<StopSignals, Failure> {
        Ok(StopSignals {
            interrupt: signal(SignalKind::interrupt()).map_err(Failure::error)?,
            terminate: signal(SignalKind::terminate()).map_err(Failure::error)?,
        })
    }

    /// Waits for a signal.
    pub async fn wait(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
        }
    }

    /// Runs `work`, and cancels it if a signal arrives.
    pub async fn unless<T>(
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
    pub async fn acquire(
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
