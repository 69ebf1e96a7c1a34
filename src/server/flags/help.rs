//! The output of `--help`.

use std::fmt::Write;

use kv_cmdline::examples;

use super::FLAGS;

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

/// The end of the help of `kv server`. A terminal shows the end, so the most common flags come last.
const COMMON: &str = "\
Getting started:
  --port PORT         Serve clients on localhost:PORT, and other members on the next port. It is short for the four \
--listen and --advertise URLs.
  --config-file FILE  Read all settings from a YAML or JSON file, and ignore other flags and variables. Durations are \
integer nanoseconds.
  --version           Print the version.
";

/// Returns the output of `kv server --help`.
pub(crate) fn own_help() -> String {
    let (flags, examples) = (help(), examples::section("kv server"));
    kv_cmdline::help::present(&format!(
        "Run a member of a cluster, or a single server\n\nUsage:\n  kv server [flags]\n\n{flags}{COMMON}{examples}"
    ))
}

/// Returns the list of flags for `--help`.
pub(crate) fn help() -> String {
    let mut out = String::new();
    let shown = Vec::from_iter(FLAGS.iter().filter(|flag| !flag.is_hidden()));
    for group in shown.chunk_by(|a, b| a.group == b.group) {
        let _ = writeln!(out, "{}:", group[0].group);
        for flag in group {
            let default = match flag.name {
                "data-dir" => "${name}.etcd",
                _ => flag.default,
            };
            let _ = writeln!(out, "  --{} '{default}'\n    {}", flag.name, flag.help);
        }
        out.push('\n');
    }
    out
}
