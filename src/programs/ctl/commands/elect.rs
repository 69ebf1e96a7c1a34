//! `elect`: campaigns in an election, or observes one.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;
use std::time::Duration;

use clap::Args;
use kv_client::{Observer, Session};
use kv_cmdline::Failure;
use kv_context::Context;

use crate::commands::lock::StopSignals;

/// Session TTL: a leader that crashes keeps its leadership for up to this long.
const TTL: Duration = Duration::from_secs(60);

/// Become the leader among clients, or watch the current leader
///
/// It waits until it leads, publishes the proposal as its value, and leads until Ctrl-C. The leader of the cluster does
/// not change.
#[derive(Debug, Args)]
#[command(override_usage = "elect <election-name> [proposal]")]
pub(crate) struct Elect {
    name: OsString,
    proposal: Option<OsString>,

    /// Print each new leader, and do not take part; omit the proposal
    #[arg(long, short)]
    listen: bool,
}

impl Elect {
    pub(crate) async fn run(self, context: &mut Context) -> Result<(), Failure> {
        match self.proposal {
            None if self.listen => observe(self.name.as_bytes(), context).await,
            None => Err(Failure::args("no proposal argument but -l not set")),
            Some(_) if self.listen => Err(Failure::args("proposal given but -l is set")),
            Some(proposal) => campaign(self.name.as_bytes(), proposal.as_bytes(), context).await,
        }
    }
}

async fn observe(name: &[u8], context: &mut Context) -> Result<(), Failure> {
    let client = context.client_without_timeout().await?;
    let mut observer = Observer::of(client.clone(), name);
    let mut stop = StopSignals::new(context.voice)?;
    loop {
        tokio::select! {
            () = stop.wait() => return Ok(()),
            leader = observer.next() => match leader {
                Ok(leader) => context.print(&leader)?,
                Err(_) => return Err(Failure::error("elect: observer lost")),
            },
        }
    }
}

async fn campaign(name: &[u8], proposal: &[u8], context: &mut Context) -> Result<(), Failure> {
    let client = context.client_without_timeout().await?;
    let mut stop = StopSignals::new(context.voice)?;
    let session = stop.unless(Session::open(&client, TTL)).await?;
    let (mut session, turn, own) = stop.acquire(session, name, proposal).await?;
    if own.kvs.is_empty() {
        return Err(Failure::error("elect: session expired"));
    }

    context.print(&own)?;
    tokio::select! {
        () = stop.wait() => {}
        () = session.lost() => return Err(Failure::error("elect: session expired")),
    }

    turn.leave().await?;
    session.close().await;
    Ok(())
}
