//! Selects between output that matches etcd byte for byte and the native output of `kv`.
//!
//! Invoked as `etcd`, `etcdctl`, `etcdutl` or `benchmark`, the program must work with scripts written for that tool.
//! Invoked as `kv …`, it has the same exit codes and the same output in pipes, but its own messages for humans.

use std::ffi::OsString;
use std::path::Path;

use clap::{Arg, Command};

/// The help heading of flags and commands that etcd's tools do not have.
pub const OWN: &str = "Commands not in etcdctl";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Voice {
    Etcd,
    Own,
}

impl Voice {
    /// Selects etcd's or kv's output style by the program name in the first argument.
    pub fn of(args: &[OsString]) -> Voice {
        let called = args.first().and_then(|path| Path::new(path).file_name());
        match called.and_then(|name| name.to_str()) {
            Some("etcd" | "etcdctl" | "etcdutl" | "benchmark") => Voice::Etcd,
            _ => Voice::Own,
        }
    }

    /// Returns the output style of this process. Only the functions that print use it, to wrap and escape text. All
    /// other code gets the voice from its caller.
    pub(super) fn current() -> Voice {
        Voice::of(&Vec::from_iter(std::env::args_os().take(1)))
    }

    /// Returns the name to show for a program: `own` when running as `kv`, and otherwise etcd's name `program`.
    pub fn name(self, program: Command, own: &'static str) -> Command {
        match self {
            Voice::Etcd => program,
            Voice::Own => program.name(own),
        }
    }

    /// Returns the output style of a command, from the name that [`Voice::name`] gave it.
    pub fn of_program(root: &Command) -> Voice {
        if root.get_name().starts_with("kv ") {
            Voice::Own
        } else {
            Voice::Etcd
        }
    }

    pub fn has_flag(self, flag: &Arg) -> bool {
        self == Voice::Own || flag.get_help_heading() != Some(OWN)
    }

    /// Returns the commands below `parent` that the help lists.
    pub(crate) fn commands(self, parent: &Command) -> impl Iterator<Item = &Command> {
        let all = parent.get_subcommands();
        all.filter(move |command| !command.is_hide_set() && self.has_command(command))
    }

    pub fn has_command(self, command: &Command) -> bool {
        self == Voice::Own || command.get_next_help_heading() != Some(OWN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_executable_name_selects_the_voice() {
        let cases = [
            ("/usr/bin/etcdctl", Voice::Etcd),
            ("etcd", Voice::Etcd),
            ("./kv", Voice::Own),
            ("/opt/etcd/kv-0.1", Voice::Own),
        ];
        for (name, voice) in cases {
            assert_eq!(Voice::of(&[name.into()]), voice, "{name}");
        }
    }
}
