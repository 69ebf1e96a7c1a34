//! The output of `-h` and `--help`.

use std::fmt::Write;

use kv_cmdline::examples;

use super::{FLAGS, Flag, Support};

/// Printed on standard error for `--help` and after a syntax error.
pub(crate) const USAGE: &str = "\
Usage:

  etcd [flags]
    Run a member.

  etcd --version
    Print the version.

  etcd -h | --help
    Print this and all flags.

  etcd --config-file
    File with the settings, in YAML or JSON. With it, other flags and variables are ignored,
    and durations are integer nanoseconds.

";

/// The flags of `kv server` that have no description in [`FLAGS`].
const COMMON: &str = "\
Getting started:
  --port PORT         Serve clients on localhost:PORT, and other members on the next port. It is short for the four \
--listen and --advertise URLs.
  --config-file FILE  Read all settings from a YAML or JSON file, and ignore other flags and variables. Durations are \
integer nanoseconds.
  --version           Print the version.
";

/// The output of `kv server -h`. It fits a screen of 80 by 24 characters.
pub(crate) const SHORT_HELP: &str = "\
Run a member of a cluster, or a single server

Common flags (all: kv server --help):
  --data-dir DIR                    Store the data here (default NAME.etcd)
  --name NAME                       Name this member; unique in its cluster
  --port PORT                       Serve only this machine (default port 2379)
  --host HOST                       Serve other machines at this name or address
  --join HOSTS                      Form a cluster with these machines
  --init                            Create the cluster of --join once, and exit
  --cluster-key-file FILE           Require TLS, with a key from kv cert init
  --auto-compaction-retention TIME  Discard older history (default: off)
  --quota-backend-bytes BYTES       Limit the database (default 2 GiB)
  --memory-limit SIZE               Limit the memory, such as 2GiB
  --log-level LEVEL                 Log from debug, info, warn or error upwards
  --config-file FILE                Read settings from YAML; ignore other flags

Examples:
  kv server
  kv server --port=4000 --data-dir=second.etcd
  kv server --auto-compaction-retention=24h --memory-limit=2GiB
";

/// Returns the output of `kv server --help`.
pub(crate) fn own_help() -> String {
    let shown = FLAGS.iter().filter(|flag| !flag.is_hidden());
    let (inert, effective): (Vec<_>, Vec<_>) =
        shown.partition(|flag| flag.support == Support::Inert);

    let examples = examples::section("kv server");
    let flags = groups(&effective) + &group("Flags without effect", &inert);
    kv_cmdline::help::present(&format!(
        "Run a member of a cluster, or a single server\n\nUsage:\n  kv server [flags]\n{examples}\n{COMMON}\n{flags}\
         Use \"kv server -h\" for the most common flags."
    ))
}

/// Returns the list of flags for `etcd --help`.
pub(crate) fn help() -> String {
    groups(&Vec::from_iter(
        FLAGS.iter().filter(|flag| !flag.is_hidden()),
    ))
}

fn groups(flags: &[&Flag]) -> String {
    let groups = flags.chunk_by(|a, b| a.group == b.group);
    groups.map(|flags| group(flags[0].group, flags)).collect()
}

fn group(heading: &str, flags: &[&Flag]) -> String {
    let mut out = format!("{heading}:\n");
    for flag in flags {
        let default = match flag.name {
            "data-dir" => "${name}.etcd",
            _ => flag.default,
        };
        let _ = writeln!(out, "  --{} '{default}'\n    {}", flag.name, flag.help);
    }
    out + "\n"
}
