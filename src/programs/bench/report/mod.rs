//! Prints the results of a run in the requested format.
//!
//! | | |
//! |---|---|
//! | [`etcd`] | the report of etcd's tool, byte for byte |
//! | [`terminal`] | tables and a logarithmic histogram, for a terminal |
//! | [`json`] | one line for each request type, for programs |

pub(crate) mod etcd;
pub(crate) mod json;
pub(crate) mod terminal;

use std::time::Instant;

use kv_cmdline::terminal::Terminal;
use kv_cmdline::{Failure, Voice, suggestion};

use super::cost::Member;
use super::flags::{Form, Global};
use super::recorder::{Recorder, Report};

/// The results of a load.
#[derive(Default)]
pub(crate) struct Outcome {
    pub(crate) parts: Vec<Part>,
    /// The members' resource usage.
    pub(crate) members: Vec<Member>,
    /// Text to print after the report.
    pub(crate) remarks: String,
    /// True if etcd's tool has no such load, so that its report format does not apply.
    pub(crate) is_ours: bool,
    /// The error with which the command ends after its report.
    pub(crate) failure: Option<Failure>,
}

/// The report of one request type, and the text that etcd's tool prints before and after it.
pub(crate) struct Part {
    pub(crate) name: String,
    pub(crate) report: Report,
    before: String,
    after: &'static str,
}

impl Part {
    pub(crate) fn new(name: &str, report: Report) -> Part {
        Part {
            name: name.into(),
            report,
            before: String::new(),
            after: "",
        }
    }
}

impl Outcome {
    /// Returns the report of a load that the cluster has failed before its start.
    pub(crate) fn unprepared(failure: Failure) -> Outcome {
        let start = Instant::now();
        let recorder = Recorder::new(start);
        recorder.failure(failure.text());
        Outcome {
            parts: vec![Part::new("preparation", recorder.report(start.elapsed()))],
            failure: Some(failure),
            ..Outcome::default()
        }
    }

    /// Sets the heading that etcd's report format prints before the results of each request type.
    pub(crate) fn with_headings<const PARTS: usize>(
        mut self,
        headings: [String; PARTS],
    ) -> Outcome {
        for (part, heading) in self.parts.iter_mut().zip(headings) {
            part.before = heading;
        }
        self
    }

    /// Makes etcd's report format print an empty line after the results of each request type.
    pub(crate) fn with_blank_lines(mut self) -> Outcome {
        self.parts.iter_mut().for_each(|part| part.after = "\n");
        self
    }

    /// Marks the load as one that etcd's tool does not have, and drops the results of request types that were never
    /// sent.
    pub(crate) fn own_load(mut self) -> Outcome {
        self.parts
            .retain(|part| part.report.requests() + part.report.failures() > 0);
        self.is_ours = true;
        self
    }

    /// Appends the results of a later phase. Keeps only that phase's resource usage.
    pub(crate) fn then(mut self, rest: Outcome) -> Outcome {
        self.parts.extend(rest.parts);
        self.members = rest.members;
        self.failure = self.failure.or(rest.failure);
        self.remarks.push_str(&rest.remarks);
        self
    }

    pub(crate) fn print(&self, global: &Global) -> Result<(), Failure> {
        if global.report_perfdash {
            for part in &self.parts {
                let saved = etcd::save_for_perfdash(part)?;
                match global.write_out {
                    Form::Json => kv_cmdline::remark(saved),
                    _ => kv_cmdline::say(saved),
                }
            }
        }

        let is_for_person = global.voice == Voice::Own && Terminal::output().is_some();
        if global.write_out == Form::Json {
            let lines = self
                .parts
                .iter()
                .map(|part| json::line(part, &self.members));
            lines.for_each(kv_cmdline::say);
        } else if self.is_ours || is_for_person || global.write_out == Form::Table {
            kv_cmdline::show(&format!("{}{}", terminal::text(self), self.remarks));
        } else {
            for part in &self.parts {
                let report = etcd::text(&part.report, global.precise, global.sample);
                kv_cmdline::show(&format!("{}{report}{}", part.before, part.after));
            }
            kv_cmdline::show(&self.remarks);
        }
        Ok(())
    }
}

/// Prints the command that deletes the keys of the load, if it leaves any. Beside JSON, it goes to standard error.
pub(crate) fn print_deletion(global: &Global, connection_flags: &str) {
    let Some(command) = global.deletion.get() else {
        return;
    };

    let others = if global.has_short_mark.get() {
        ", and any other keys in their range"
    } else {
        ""
    };
    let text = format!("To delete the keys of this load{others}:  {command}");
    let text = suggestion::with_flags(&text, connection_flags);
    match global.write_out {
        Form::Json => kv_cmdline::remark(text),
        _ => kv_cmdline::say(text),
    }
}
