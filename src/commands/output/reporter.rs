//! The output of commands that report in sentences, and have no response of the API to print.

use std::fmt::Display;

use kv_cmdline::{Failure, Format, Voice};
use serde_json::Value;

use crate::render::encode;

/// Prints text, or JSON if `--write-out` asks for it. Then standard output gets nothing else.
///
/// etcd's programs ignore the format for such output, so under their names it is always text.
#[derive(Clone, Copy, Default)]
pub struct Reporter {
    /// `None` for text.
    json_format: Option<Format>,
}

impl Reporter {
    pub fn new(voice: Voice, write_out: &str) -> Reporter {
        let format = Format::parse(write_out, voice).ok();
        let json_format = format.filter(|format| voice == Voice::Own && format.is_json());
        Reporter { json_format }
    }

    pub fn is_json(self) -> bool {
        self.json_format.is_some()
    }

    /// Prints a result: either `text` and a newline, or `json`.
    pub fn result(self, text: impl Display, json: Value) -> Result<(), Failure> {
        if self.is_json() {
            self.json(json)
        } else {
            self.note(text)
        }
    }

    /// Prints a result that has no text. In YAML, each result is a document.
    pub fn json(self, json: Value) -> Result<(), Failure> {
        let Some(format) = self.json_format else {
            return Ok(());
        };
        let separator = if format == Format::Yaml { "---\n" } else { "" };
        kv_cmdline::write(format!("{separator}{}", encode(&json, format)).as_bytes())
    }

    /// Prints a line for people. Beside JSON, it goes to standard error.
    pub fn note(self, text: impl Display) -> Result<(), Failure> {
        if self.is_json() {
            kv_cmdline::remark(text);
            return Ok(());
        }
        kv_cmdline::write(format!("{text}\n").as_bytes())
    }

    pub fn ask_password(self, prompt: &str) -> Result<String, Failure> {
        if self.is_json() {
            kv_cmdline::ask_password_on_stderr(prompt)
        } else {
            kv_cmdline::ask_password(prompt)
        }
    }
}
