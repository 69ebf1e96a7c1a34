//! The output of `--help`.

use std::fmt::Write;

use super::FLAGS;
use super::table::GROUPS;

/// Printed on standard error for `--help` and after a syntax error.
pub const USAGE: &str = "\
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

/// Returns the list of flags for `--help`.
pub fn help() -> String {
    let mut out = String::new();
    for group in GROUPS {
        let _ = writeln!(out, "{group}:");
        for flag in FLAGS
            .iter()
            .filter(|flag| flag.group == *group && !flag.is_hidden())
        {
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
