//! `kv adopt follow`: copies a running source cluster to a destination cluster (the copy), and cuts over to the
//! destination.
//!
//! The command stores nothing. Each attempt reads the state of the migration from the two clusters, so a retry after an
//! error is the same as a start after a crash. `docs/internals/tools.md` has the design.

mod compare;
mod copy;
mod follower;
mod replay;

use std::cell::Cell;
use std::os::fd::OwnedFd;
use std::time::Duration;

use clap::Args;
use futures_util::future::OptionFuture;
use kv_api::fence::{Fence, Stage};
use kv_api::kvpb::follow_request::Step;
use kv_client::Config;
use kv_cmdline::{Exit, Failure, suggestion};
use kv_context::Context;
use kv_context::side::{Result, Side, Stop};
use kv_interfaces::os_text;
use kv_net::{Dialer, tls};
use kv_output::Reporter;
use kv_runtime::{interrupt, os, signals};
use serde_json::json;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::Notify;
use tokio::time::Instant;

use self::follower::Follower;
use self::replay::Renewer;

/// The pause before the migration is tried again after an error.
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// Copy a running cluster, follow its changes, and cut over to the copy
#[derive(Debug, Args)]
#[command(override_usage = "follow --from=<endpoints> --to=<endpoints>")]
pub(crate) struct Follow {
    /// Endpoints of the cluster that clients use now
    #[arg(long, value_name = "URLS")]
    from: Vec<String>,

    /// Endpoints of the copy: an empty kv cluster, or the cluster that clients used before (default: --endpoints)
    #[arg(long, value_name = "URLS")]
    to: Vec<String>,

    /// Cut over as soon as the copy is up to date. The signal USR1 does the same later
    #[arg(long)]
    cut_over: bool,

    /// CA bundle for the copy (default: --cacert)
    #[arg(long, value_name = "FILE")]
    to_cacert: Option<String>,

    /// TLS certificate file for the copy (default: --cert)
    #[arg(long, value_name = "FILE")]
    to_cert: Option<String>,

    /// TLS key file for the copy (default: --key)
    #[arg(long, value_name = "FILE")]
    to_key: Option<String>,

    /// Use only etcd's API on the copy, even if it is kv. For tests of the return to etcd
    #[arg(long, hide = true)]
    to_etcd: bool,
}

impl Follow {
    pub(crate) async fn run(self, context: &mut Context) -> std::result::Result<(), Failure> {
        let mut cut_over_signal = signal(SignalKind::user_defined1()).map_err(Failure::error)?;
        let (from, to) = self.configs(context)?;
        interrupt::defer();
        let mut hangup = signals::hangups().map_err(Failure::error)?;

        let cut_over = Trigger::default();
        cut_over.is_set.set(self.cut_over);
        let mut migration = Migration {
            from,
            to,
            from_flags: context.connection_flags(),
            to_flags: self.flags_of_copy(context),
            to_etcd: self.to_etcd,
            timeout: context.command_timeout()?,
            reporter: context.reporter(),
            has_started: false,
            lock: None,
            renewer: None,
            unfenced: None,
            blocked: None,
            has_retired: false,
        };

        let on_signal = async {
            cut_over_signal.recv().await;
            cut_over.is_set.set(true);
            cut_over.changed.notify_one();
            std::future::pending().await
        };
        let stopped = "stopped before the end of a cut-over; run the command again to continue";
        let outcome = tokio::select! {
            outcome = migration.run(&cut_over) => outcome.map_err(Failure::error),
            outcome = on_signal => outcome,
            () = interrupt::arrived() => Err(Failure::new(Exit::Interrupted, stopped)),
            Some(_) = OptionFuture::from(hangup.as_mut().map(Signal::recv)) => {
                Err(Failure::new(Exit::Interrupted, stopped))
            }
        };

        if outcome.is_err() {
            migration.clean_up().await;
        }
        outcome.map_err(|failure| migration.with_credentials(failure))
    }

    /// Returns the flags with which a suggested command authenticates at the destination.
    fn flags_of_copy(&self, context: &Context) -> String {
        let files = [
            ("cacert", &self.to_cacert),
            ("cert", &self.to_cert),
            ("key", &self.to_key),
        ];
        let own =
            files.map(|(name, file)| suggestion::flag(name, file.as_deref().unwrap_or_default()));
        suggestion::add_flags(&own.concat(), &context.connection_flags())
    }

    /// Returns the client configurations of the source and the destination cluster. Both have the same user, because
    /// users are copied.
    fn configs(&self, context: &mut Context) -> std::result::Result<(Config, Config), Failure> {
        if self.from.is_empty() {
            return Err(Failure::args(
                "--from is missing: give the address of the cluster to copy, such as --from=https://old:2379",
            ));
        }

        let settings = context.settings()?;
        let globals = &settings.globals;
        let mut from = settings.config.clone();
        from.max_send_bytes = Some(usize::MAX);
        let mut to = from.clone();
        from.endpoints = self.from.clone();
        if !self.to.is_empty() {
            to.endpoints = self.to.clone();
        }

        let either = |own: &Option<String>, global| own.as_ref().unwrap_or(global).clone();
        let options = tls::Options {
            cert: either(&self.to_cert, &globals.cert),
            key: either(&self.to_key, &globals.key),
            trusted_ca: either(&self.to_cacert, &globals.cacert),
            skip_verify: globals.insecure_skip_tls_verify,
            ..tls::Options::default()
        };
        let (dialer, needs_tls) = Dialer::of_user(options).map_err(Failure::args)?;
        to.dialer = dialer;
        to.tls = needs_tls || !globals.insecure_transport;

        for config in [&from, &to] {
            kv_cmdline::check_endpoints(&config.endpoints)?;
            kv_cmdline::warn_of_ignored_setting(kv_cmdline::Voice::Own, config);
        }
        Ok((from, to))
    }
}

/// Whether the operator has requested the cut-over.
#[derive(Default)]
struct Trigger {
    is_set: Cell<bool>,
    changed: Notify,
}

/// The state of `kv adopt follow` that is kept when it retries after an error.
struct Migration {
    from: Config,
    to: Config,
    /// The connection flags for suggested commands.
    from_flags: String,
    to_flags: String,
    to_etcd: bool,
    /// How long a cut-over may block writes before it is cancelled.
    timeout: Duration,
    reporter: Reporter,
    /// True once both clusters have responded. Until then, errors are not retried, because the flags may be wrong.
    has_started: bool,
    lock: Option<OwnedFd>,
    renewer: Option<Renewer>,
    /// The CORRUPT alarm that was cleared on a destination etcd cluster, so that changes can be written to it. If the
    /// command fails, it raises this alarm again to block writes.
    unfenced: Option<Fence>,
    /// The fence (CORRUPT alarm) that blocks writes to the source, while the cut-over can still be cancelled.
    blocked: Option<Fence>,
    /// True once this process has begun to mark the source as replaced, or to complete a cut-over that did so.
    has_retired: bool,
}

impl Migration {
    /// Gives the commands that an error suggests the credentials for the cluster that it names.
    fn with_credentials(&self, failure: Failure) -> Failure {
        let named = &failure.connection_flags;
        let is_named = |endpoint: &String| suggestion::flag("endpoints", endpoint) == *named;
        let credentials = if self.to.endpoints.iter().any(is_named) {
            &self.to_flags
        } else {
            &self.from_flags
        };
        let flags = suggestion::add_flags(named, credentials);
        failure.with_connection_flags(flags)
    }

    /// Runs the migration, and retries after temporary errors. Returns when the destination cluster has replaced the
    /// source.
    async fn run(&mut self, cut_over: &Trigger) -> Result<()> {
        let mut reported = None;
        loop {
            match self.attempt(cut_over).await {
                Err(Stop::Retry(reason)) if self.has_started => {
                    if reason.message != reported {
                        kv_cmdline::remark(format_args!("{}; retrying", reason.text()));
                    }
                    reported = reason.message;
                }
                outcome => return outcome,
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    async fn attempt(&mut self, cut_over: &Trigger) -> Result<()> {
        let source = Side::connect(&self.from).await?;
        if self.lock.is_none() {
            self.lock = Some(lock(&source)?);
        }
        let retired = check_source(&source, self.reporter).await?;

        let mut target = Side::connect(&self.to).await?;
        if !self.to_etcd {
            target.identify_copy().await?;
        }

        // Retry at once if a connection is lost. Otherwise a call with a long timeout would wait for the failed member,
        // although other members run.
        tokio::select! {
            outcome = self.migrate(&source, &target, &retired, cut_over) => outcome,
            lost = source.lost() => Err(lost),
            lost = target.lost() => Err(lost),
        }
    }

    async fn migrate(
        &mut self,
        source: &Side,
        target: &Side,
        retired: &[Fence],
        cut_over: &Trigger,
    ) -> Result<()> {
        if source.is_same_cluster(target).await? {
            return Err(Stop::fatal(format!(
                "{source} and {target} are the same cluster; check --from and --to"
            )));
        }

        let is_kv = !self.to_etcd && target.is_kv().await?;
        let fences = target.fences().await?;
        self.has_started = true;
        let following = Fence::new(Stage::Following, source.id);
        let mut follower =
            Follower::new(source.clone(), target.clone(), is_kv, self.reporter).await?;

        if !retired.is_empty() {
            let is_ours = retired == [Fence::new(Stage::Retired, target.copy_id)];
            if is_ours && fences == [following] {
                self.has_retired = true;
                self.begin(&follower, &fences).await?;
                self.finish(&mut follower).await?;
            } else if !is_ours || !fences.is_empty() || follower.is_behind().await? {
                let disarm =
                    format!("env -u ETCDCTL_ENDPOINTS etcdctl alarm disarm --endpoints={source}");
                let disarm = suggestion::add_flags(&disarm, &self.from_flags);
                return Err(Stop::fatal(format!(
                    "{source} was replaced in an earlier cut-over, and its data may be outdated. If no other cluster \
                     accepts its clients, put it back into service:  {disarm}"
                )));
            }
            say(
                self.reporter,
                format_args!("The cut-over is complete. Move the clients to {target}."),
            );
            return Ok(());
        }

        // Only a kv cluster that is new or already follows this source may receive a snapshot. kv itself checks that a
        // new cluster is empty.
        let may_copy = is_kv && (fences.is_empty() || fences == [following]);
        if !may_copy {
            follower.check_common_history().await?;
        }
        self.begin(&follower, &fences).await?;
        if may_copy {
            follower.copy_if_needed().await?;
        }

        follower.follow_until(cut_over).await?;
        self.cut_over(&mut follower).await
    }

    /// Prepares the destination cluster to receive the changes of the source cluster.
    async fn begin(&mut self, follower: &Follower, fences: &[Fence]) -> Result<()> {
        if follower.is_kv {
            return follower.step(Step::Begin(true)).await;
        }

        let source = &follower.source;
        let target = &follower.target;
        let renewer = match &mut self.renewer {
            Some(renewer) => renewer,
            none => none.insert(Renewer::start(&self.to)),
        };
        renewer.wait(target, &self.to_flags).await;

        self.unfenced = Some(Fence::new(Stage::Following, source.id));
        for fence in fences {
            target.clear(*fence).await?;
        }
        Ok(())
    }

    async fn cut_over(&mut self, follower: &mut Follower) -> Result<()> {
        let source = follower.source.clone();
        let target = follower.target.clone();

        say(self.reporter, format_args!("Blocking writes to {source}."));
        let start = Instant::now();
        let blocked = Fence::new(Stage::Blocked, target.copy_id);
        self.blocked = Some(blocked);
        let drained = tokio::time::timeout(self.timeout, async {
            source.raise(blocked).await?;
            follower.drain().await
        });
        let late = |_| Stop::fatal("it took longer than --command-timeout");
        if let Err(reason) = drained.await.map_err(late).flatten() {
            let reason = Failure::from(reason).context("the cut-over is cancelled");
            return Err(Stop::Fatal(reason));
        }

        // The request that marks the source as replaced may be applied even if it fails. So from here on, an error does
        // not unblock the source.
        self.blocked = None;
        self.has_retired = true;
        source
            .raise(Fence::new(Stage::Retired, target.copy_id))
            .await?;
        self.finish(follower).await?;

        say(
            self.reporter,
            format_args!(
                "Cut over at revision {} in {} ms. Move the clients to {target}.",
                follower.revision(),
                start.elapsed().as_millis()
            ),
        );
        Ok(())
    }

    /// Lets the destination cluster accept writes, after the source was marked as replaced. The destination's leases
    /// restart with their full TTL.
    async fn finish(&mut self, follower: &mut Follower) -> Result<()> {
        follower.drain_retired().await?;
        match self.renewer.as_mut().filter(|_| !follower.is_kv) {
            Some(renewer) => renewer.wait(&follower.target, &self.to_flags).await,
            None => follower.step(Step::Open(true)).await?,
        }
        Ok(())
    }

    /// After a failure, allows writes to the source cluster and blocks writes to the destination, as far as that is
    /// safe. Opens new connections, because a member may have failed.
    async fn clean_up(&self) {
        if let Some(fence) = self.blocked {
            let cleared = async {
                let source = Side::connect(&self.from).await?;
                source.clear(fence).await?;
                source.fences().await
            };
            kv_cmdline::remark(match cleared.await {
                Ok(left) if left.is_empty() => "The source accepts writes again.".into(),
                Ok(_) => "Another cut-over has blocked the source.".into(),
                Err(reason) => format!(
                    "Writes may still be blocked: {reason}. Run the command again to unblock them."
                ),
            });
        }

        if let Some(fence) = self.unfenced {
            let fences = async { Side::connect(&self.from).await?.fences().await };
            let fences = fences.await.unwrap_or_default();
            let raised = async {
                let target = Side::connect(&self.to).await?;
                if !self.has_retired && fences.contains(&Fence::new(Stage::Retired, target.copy_id))
                {
                    return Ok("Another process has cut over to the copy, so it stays open.");
                }
                target.raise(fence).await?;
                Ok::<_, Stop>("The copy rejects writes again.")
            };
            kv_cmdline::remark(match raised.await {
                Ok(text) => text.into(),
                Err(reason) => format!(
                    "The copy may still accept writes: {reason}. Keep clients away from it."
                ),
            });
        }
    }
}

/// Returns the fences (CORRUPT alarms) that mark the source as replaced. If there are none, unblocks a source that an
/// interrupted cut-over has left blocked.
async fn check_source(source: &Side, reporter: Reporter) -> Result<Vec<Fence>> {
    let fences = source.fences().await?;
    let of = |stage| {
        fences
            .iter()
            .copied()
            .filter(move |fence| fence.stage == stage)
    };
    if of(Stage::Following).next().is_some() {
        return Err(Stop::fatal(format!(
            "{source} is itself a copy that follows another cluster; check the order of --from and --to"
        )));
    }

    let retired: Vec<Fence> = of(Stage::Retired).collect();
    for fence in of(Stage::Blocked).filter(|_| retired.is_empty()) {
        source.clear(fence).await?;
        say(
            reporter,
            format_args!("A cut-over was interrupted. {source} accepts writes again."),
        );
    }
    Ok(retired)
}

/// Prints a line of progress. Unlike [`kv_cmdline::say`], it does not exit on a write error, because the command may still
/// have to block or unblock a cluster.
fn say(reporter: Reporter, text: impl std::fmt::Display) {
    reporter
        .result(&text, json!({ "message": text.to_string() }))
        .ok();
}

/// Takes a lock, so that only one command on this machine follows this source.
fn lock(source: &Side) -> Result<OwnedFd> {
    os::lock_name(&format!("kv-adopt-follow-{:x}", source.id)).map_err(|error| {
        Stop::fatal(match error.kind() {
            std::io::ErrorKind::WouldBlock => format!(
                "another process on this machine follows {source}; to cut over, send it the signal USR1, or stop it first"
            ),
            _ => format!("cannot create a lock: {}", os_text(&error)),
        })
    })
}
