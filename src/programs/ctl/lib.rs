//! `kv ctl` and `etcdctl`: the command line client, with the doctor and the web console.
//!
//! It uses only the network API, so it works with etcd too. Each file in `commands/` has the arguments, the logic and the
//! output of a command. A command gets a [`Context`] and uses no global state.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

mod arguments;
mod backup_source;
mod child;
mod commands;
pub mod complete;
mod done;
mod input;
mod long_call;
mod reply;
mod shell;
mod v2;

use std::ffi::OsString;
use std::process::ExitCode;

use clap::{CommandFactory, Parser, Subcommand};
use kv_cmdline::help::Group;
use kv_cmdline::{Exit, Failure, Voice, about, definition, driver, examples, parse};
use kv_context::{Context, Globals};

/// The command line.
#[derive(Debug, Parser)]
#[command(
    name = "etcdctl",
    about = "Read and write keys, and manage a cluster",
    long_about = None,
    disable_help_subcommand = true,
    subcommands = about::commands().map(|command| command.display_order(Group::Utility as usize))
)]
pub struct Ctl {
    #[command(flatten)]
    pub(crate) globals: Globals,

    #[command(subcommand)]
    command: Command,
}

/// Generates `Command`, its dispatch and `ALIASES`.
macro_rules! commands {
    ($($module:ident: $($command:ident),+ in $group:ident $([$($alias:literal = $words:literal),+])?;)*) => {
        #[derive(Debug, Subcommand)]
        enum Command {
            $($(
                #[command(display_order = Group::$group as usize, next_help_heading = Group::$group.own_heading())]
                $command(commands::$module::$command),
            )+)*
            #[command(display_order = Group::Own as usize, next_help_heading = Group::Own.own_heading())]
            Shell(shell::Shell),
        }

        impl Command {
            async fn run_async(self, context: &mut Context) -> Result<(), Failure> {
                match self {
                    $($(Command::$command(command) => command.run(context).await,)+)*
                    // Not reached for the `shell` command: `run` starts the shell outside the async runtime, because
                    // the shell blocks on input and on child processes.
                    Command::Shell(_) => Ok(()),
                }
            }
        }

        /// Each row is an alias that users know from other tools, the command that `kv` runs for it, and its group in
        /// the help.
        const ALIASES: &[(&str, &str, Group)] = &[$($($(($alias, $words, Group::$group),)+)?)*];
    };
}

// One row for each file: its module, its commands, their group in the help, and their aliases. `etcdctl` has neither
// the group `Own` nor aliases. "Did you mean" suggestions are listed in this order.
commands! {
    get: Get in KeyValue;
    put: Put in KeyValue ["set" = "put"];
    del: Del in KeyValue;
    txn: Txn in KeyValue;
    compaction: Compaction in KeyValue;
    alarm: Alarm in Maintenance;
    defrag: Defrag in Maintenance;
    endpoint: Endpoint in Maintenance ["status" = "endpoint status --cluster", "health" = "endpoint health --cluster"];
    move_leader: MoveLeader in Maintenance;
    watch: Watch in KeyValue;
    version: Version in Utility;
    lease: Lease in KeyValue ["ttl" = "lease timetolive"];
    member: Member in Maintenance;
    snapshot: Snapshot in Maintenance ["backup" = "snapshot save"];
    make_mirror: MakeMirror in Utility;
    lock: Lock in Concurrency;
    elect: Elect in Concurrency;
    auth: Auth in Authentication;
    user: User in Authentication;
    role: Role in Authentication;
    check: Check in Utility;
    downgrade: Downgrade in Maintenance;
    doctor: Doctor in Own;
    du: Du in Own;
    keys: Keys in Own ["ls" = "keys"];
    history: History, Blame, Log, Undo in Own;
    top: Top in Own;
    console: Console in Own;
    options: Options in Utility;
}

/// Runs the program; the first argument is its name.
pub fn main(args: Vec<OsString>) -> ExitCode {
    let voice = Voice::of(&args);
    kv_cmdline::end(voice, run(voice, &args))
}

/// Returns the clap definitions, named `etcdctl` or `kv ctl`.
pub fn program(voice: Voice) -> clap::Command {
    if voice == Voice::Etcd {
        return Ctl::command();
    }

    // The help lists the aliases of whole commands first, then those of subcommands.
    let mut aliases = ALIASES.to_vec();
    aliases.sort_by_key(|&(_, command, group)| (command.contains(' '), group as usize));
    let aliases = aliases
        .iter()
        .map(|(alias, command, _)| format!("\n  {alias:11}  {command}"));
    let about = format!(
        "Read and write keys, and manage a cluster of kv or etcd. The word ctl is optional.\n\nAliases:{}",
        String::from_iter(aliases)
    );
    Ctl::command().name("kv ctl").long_about(about)
}

/// Returns true if `name` is a client command, which `kv` also accepts without `ctl`.
pub fn is_command(name: &str) -> bool {
    Command::has_subcommand(name) || ALIASES.iter().any(|(alias, ..)| *alias == name)
}

/// Returns true if the global flags in `args`, or their variables, select JSON.
pub fn asks_for_json(args: &[OsString]) -> bool {
    let root = program(Voice::Own);
    let line = parse::parse(&root, args);
    line.is_ok_and(|line| Context::new(Voice::Own, &line).reporter().is_json())
}

/// Replaces an alias with its command. Under etcd's names, there are no aliases.
pub fn expand_alias(root: &clap::Command, args: &[OsString]) -> Vec<OsString> {
    let mut args = args.to_vec();
    if Voice::of_program(root) == Voice::Own
        && let Some(at) =
            parse::first_word(&args[1..], &definition::flags(&[root])).map(|at| at + 1)
        && let Some((_, command, _)) = ALIASES.iter().find(|(alias, ..)| args[at] == *alias)
    {
        args.splice(at..=at, command.split(' ').map(OsString::from));
    }
    args
}

fn run(voice: Voice, args: &[OsString]) -> Result<(), Failure> {
    if v2::is_selected(std::env::var("ETCDCTL_API").ok().as_deref())? {
        return v2::run(args);
    }

    let root = program(voice);
    let line = parse::parse(&root, &expand_alias(&root, args)).map_err(|failure| {
        let usage = v2::advice(args).unwrap_or_default() + &failure.usage;
        failure.with_usage(usage)
    })?;

    let mut outcome = run_command(voice, &line);
    if let (Voice::Own, Err(failure)) = (voice, &mut outcome)
        && failure.exit == Exit::BadArgs
        && arguments::are_missing(&line)
    {
        failure.hint = examples::hint(&definition::names(&line.path));
        failure.connection_flags = Context::new(voice, &line).connection_flags();
    }
    outcome
}

fn run_command(voice: Voice, line: &parse::Line<'_>) -> Result<(), Failure> {
    let Some(Ctl { command, .. }) = driver::read(line, arguments::check)? else {
        return Ok(());
    };
    let mut context = Context::new(voice, line);
    if let Command::Shell(shell) = command {
        return shell.run(&mut context, line);
    }

    driver::block_on(async {
        let outcome = command.run_async(&mut context).await;
        match (outcome, context.known_settings()) {
            // An error that has its own flags comes from another cluster.
            (Err(failure), settings)
                if voice == Voice::Own && failure.connection_flags.is_empty() =>
            {
                let failure = failure.with_connection_flags(context.connection_flags());
                Err(match settings {
                    Some(settings) => kv_doctor::explain(failure, settings.config.clone()).await,
                    None => failure,
                })
            }
            (outcome, _) => outcome,
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_help_names_every_command() {
        let root = program(Voice::Own);
        let help = kv_cmdline::help::help(&[&root]);
        for command in root
            .get_subcommands()
            .filter(|command| !command.is_hide_set())
        {
            let line = format!("\n  {} ", command.get_name());
            assert!(help.contains(&line), "{line}");
        }
    }
}
