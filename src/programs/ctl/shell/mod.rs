//! `shell`: an interactive shell for client commands, with history and TAB completion.
//!
//! Each command runs as a child process, so Ctrl-C ends a command such as `watch`, but not the shell.

mod complete;

use std::ffi::OsString;
use std::fs;
use std::io::BufRead;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;
use std::process::Command;

use clap::Args;
use complete::Completer;
use kv_cmdline::modes::SavedModes;
use kv_cmdline::parse::Line;
use kv_cmdline::{Failure, parse};
use kv_context::Context;
use kv_runtime::interrupt::LastStep;
use rustix::termios::LocalModes;
use rustyline::error::ReadlineError;
use rustyline::history::FileHistory;
use rustyline::{CompletionType, Editor};

use crate::input;

const PROMPT: &str = "kv> ";

const HELP: &str = "\
Everyday commands:
  put KEY VALUE       Write a key; with --ttl=60, it expires
  get KEY             Read a key; with --prefix, all keys that start with KEY
  del KEY             Delete a key; with --prefix, all keys that start with KEY
  ls [PREFIX]         List keys
  watch KEY           Print changes until Ctrl-C
  history KEY, log    Show who changed what, and when
  undo KEY            Undo the last change of a key
  status, doctor      Show the members, or find problems
  top, du             Show the load, or what uses the space
  exit                Leave the shell

`help COMMAND` explains a command, and `--help` lists all commands.";

/// Maximum number of lines in the history file.
const HISTORY_LINES: usize = 1000;

/// Type commands at a prompt, with history and completion
///
/// Flags given here apply to every command. Without a terminal, it runs the lines of standard input.
#[derive(Debug, Args)]
#[command(override_usage = "shell")]
pub(crate) struct Shell {}

impl Shell {
    pub(crate) fn run(self, context: &mut Context, line: &Line<'_>) -> Result<(), Failure> {
        let mut commands = Commands::new(line)?;
        if !context.is_interactive() {
            return commands.run_all(context.input());
        }

        let settings = context.settings()?.clone();
        // Prompt for the password once, and pass it to every command.
        let asked = settings.globals.needs_password();
        commands.password = settings.config.password.clone().filter(|_| asked);

        let completer = Completer {
            voice: context.voice,
            root: line.path[0],
            config: settings.config,
        };

        // The editor changes the modes, and turns on bracketed paste.
        let _modes = SavedModes::turn_off(LocalModes::empty());
        let _paste = LastStep::new(|| kv_cmdline::eprint("\x1b[?2004l\n"));
        kv_runtime::signals::ignore_interrupts()?;

        let mut editor = editor(completer).map_err(|error| error.to_string())?;
        let file = history_file();
        if let Some(file) = &file {
            // Ignore errors: the history file may not exist yet.
            let _ = editor.load_history(file);
        }

        kv_cmdline::say(
            "Type commands such as get, put or watch; `help` lists more.\n\
             TAB completes commands and keys. `exit` or Ctrl-D quits.",
        );
        loop {
            let line = match editor.readline(PROMPT) {
                Ok(line) if matches!(line.trim(), "exit" | "quit") => break,
                Ok(line) => line,
                Err(ReadlineError::Interrupted) => continue,
                Err(ReadlineError::Eof) => break,
                Err(error) => return Err(Failure::error(error.to_string())),
            };
            if let Err(failure) = commands.run(&line) {
                kv_cmdline::print_error(context.voice, &failure);
            }
        }

        if let Some(file) = file {
            // Ignore errors from saving the history file: the shell works without it.
            let _ = fs::create_dir_all(file.parent().unwrap_or(&file));
            let _ = editor.append_history(&file);
        }
        Ok(())
    }
}

fn editor(completer: Completer<'_>) -> rustyline::Result<Editor<Completer<'_>, FileHistory>> {
    let config = rustyline::Config::builder()
        .completion_type(CompletionType::List)
        .auto_add_history(true)
        .max_history_size(HISTORY_LINES)?;
    let mut editor = Editor::with_config(config.build())?;
    editor.set_helper(Some(completer));
    Ok(editor)
}

/// Returns the path of the history file. The history may contain secrets, so rustyline makes the file readable only by
/// its owner.
fn history_file() -> Option<PathBuf> {
    let set = |name| {
        std::env::var_os(name)
            .filter(|value| !value.is_empty())
            .map(PathBuf::from)
    };
    let state = set("XDG_STATE_HOME").or_else(|| Some(set("HOME")?.join(".local/state")));
    Some(state?.join("kv/history"))
}

/// Runs input lines as child processes.
struct Commands {
    program: PathBuf,
    /// The flags that were given to the shell.
    flags: Vec<OsString>,
    /// The password from the prompt at startup.
    password: Option<String>,
}

impl Commands {
    fn new(line: &Line<'_>) -> Result<Commands, Failure> {
        let flags = line.flags.iter().flat_map(|(name, values)| {
            values
                .iter()
                .map(move |value| parse::long_flag(name, value))
        });
        Ok(Commands {
            program: std::env::current_exe()?,
            flags: flags.collect(),
            password: None,
        })
    }

    /// Runs a line, and returns true if the command succeeded. The command prints its own errors.
    fn run(&self, line: &str) -> Result<bool, Failure> {
        let words = input::words(line.as_bytes())?;
        let words: Vec<OsString> = words.into_iter().map(OsString::from_vec).collect();
        match &words[..] {
            [] => return Ok(true),
            [word] if word == "help" => {
                kv_cmdline::say(HELP);
                return Ok(true);
            }
            [word, ..] if word == "cd" => {
                kv_cmdline::remark(
                    "There is no current folder. To list the keys below a prefix:  ls PREFIX",
                );
                return Ok(false);
            }
            _ => {}
        }

        let mut command = Command::new(&self.program);
        if let Some(password) = &self.password {
            command.env("ETCDCTL_PASSWORD", password);
        }
        // A suggested command begins with `kv`, and has its own flags.
        match words.split_first() {
            Some((first, pasted)) if first == "kv" => command.args(pasted),
            _ => command.arg("ctl").args(&self.flags).args(&words),
        };
        Ok(command.status()?.success())
    }

    /// Runs all lines of `script`. Continues after a failed command, but then fails at the end.
    fn run_all(&self, script: impl BufRead) -> Result<(), Failure> {
        let mut succeeded = true;
        for line in script.lines() {
            let line = line.map_err(Failure::input)?;
            if matches!(line.trim(), "exit" | "quit") {
                break;
            }
            succeeded &= self.run(&line)?;
        }
        Failure::reported_if(!succeeded)
    }
}
