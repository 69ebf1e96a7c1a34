//! `doctor`: finds problems of a cluster, with evidence and a fix for each.

use clap::Args;
use kv_cmdline::Column::{Name, State, Text};
use kv_cmdline::terminal::{Colour, Terminal};
use kv_cmdline::{Failure, Format, Table, progress, terminal};
use kv_context::Context;
use kv_doctor::{Cluster, Finding, Level};
use kv_output::{JsonStyle, Page, Render};
use serde_json::Value;

/// Find problems of the cluster, with evidence and a fix for each
///
/// It checks all members, which it finds through those in --endpoints, and changes nothing. Each member reads all of its
/// data once, to compare it with the others. The exit code is 1 if something is broken or a proxy hides the members, and
/// 0 if there are only risks and notes.
#[derive(Debug, Args)]
#[command(override_usage = "doctor")]
pub(crate) struct Doctor {
    /// Also check this archive of `kv archive run`: a directory, or s3://bucket/path
    #[arg(long, value_name = "URL")]
    archive: Option<String>,
}

impl Doctor {
    pub(crate) async fn run(self, context: &mut Context) -> Result<(), Failure> {
        let config = context.endpoints_config().await?;
        if config.endpoints.is_empty() {
            let reason = "etcdclient: no available endpoints".into();
            return Err(kv_client::Error::Setup(reason).into());
        }

        let bar = progress::time(context.voice, "checking the members".into());
        let mut cluster = Cluster::inspect(&config, None).await;
        bar.set_message("comparing their data");
        cluster.compare(&config).await;
        if let Some(url) = &self.archive {
            bar.set_message("comparing the archive");
            cluster.compare_archive(url, &config).await;
        }
        bar.finish_and_clear();

        let mut findings = kv_doctor::examine(&cluster);
        let flags = kv_doctor::flags_for_repairs(&config, context.connection_flags()).await;
        kv_doctor::add_flags(&mut findings, &flags);

        let style = context.table_style()?;
        let report = Report {
            findings,
            cluster,
            terminal: style.map_or_else(Terminal::output, |style| style.terminal),
        };
        match style {
            Some(style) if !report.findings.is_empty() => {
                context.line(report.summary() + "\n")?;
                style.print(&mut report.findings_table())?;
            }
            _ => context.print(&report)?,
        }

        let is_broken = |(_, finding): &(_, Finding)| finding.level == Level::Broken;
        Failure::reported_if(
            report.cluster.is_behind_proxy() || report.findings.iter().any(is_broken),
        )
    }
}

struct Report {
    cluster: Cluster,
    findings: Vec<(&'static str, Finding)>,
    terminal: Option<Terminal>,
}

impl Report {
    /// Wraps lines that are too long for the terminal, except commands. Indents all lines but the first.
    fn fit(&self, text: &str, indent: usize) -> String {
        let lines = text.lines().map(|line| match self.terminal {
            Some(terminal) if !line.starts_with("kv ") => {
                terminal::fit(line, terminal.width - indent)
            }
            _ => format!("{line}\n"),
        });
        let text = String::from_iter(lines);
        let below = format!("\n{}", " ".repeat(indent));
        text.trim_end().replace('\n', &below)
    }

    fn summary(&self) -> String {
        // The summary has the name of the leader, which can be any text.
        let mut summary = String::new();
        terminal::escape(self.cluster.summary().as_bytes(), &mut summary);
        self.fit(&summary, 0)
    }

    /// Returns one row for each line of text. Side by side, three columns of sentences would be too narrow to read.
    fn findings_table(&self) -> Table {
        let mut table = Table::new(&[State("LEVEL"), Name("PART"), Text("TEXT")]);
        let indent = "broken  evidence  ".len();
        let next_line = format!("\n{}", " ".repeat(indent));

        for (_, finding) in &self.findings {
            let mut level = finding.level.name();
            let parts = [
                ("problem", &finding.problem),
                ("evidence", &finding.evidence),
                ("fix", &finding.fix),
            ];
            for (mut part, text) in parts {
                for line in self.fit(text, indent).split(&next_line) {
                    table.text(level);
                    table.text(part);
                    table.text(line);
                    level = " ";
                    part = " ";
                }
            }
        }
        table
    }

    fn colour(level: Level) -> Colour {
        match level {
            Level::Broken => Colour::Error,
            Level::Risk => Colour::Warning,
            Level::Note => Colour::Faint,
        }
    }
}

impl Render for Report {
    fn formats(&self) -> &'static [Format] {
        &[Format::Simple, Format::Json]
    }

    fn simple(&self, page: &mut Page) {
        page.line(self.summary());
        if self.findings.is_empty() {
            let text = "No problems found.";
            page.line(Terminal::paint(self.terminal, Colour::Success, text));
        }

        for (_, finding) in &self.findings {
            let name = finding.level.name();
            let problem = self.fit(&finding.problem, name.len() + 2);
            let name = Terminal::paint(self.terminal, Report::colour(finding.level), name);
            page.line(format_args!("\n{name}: {problem}"));
            for (label, text) in [("evidence:", &finding.evidence), ("fix:", &finding.fix)] {
                page.line(format_args!("  {label:11}{}", self.fit(text, 13)));
            }
        }
    }

    fn json(&self, _: JsonStyle) -> Value {
        kv_doctor::to_json(&self.cluster, &self.findings)
    }
}
