//! The output of `up`: lines with a timestamp and a member name.
//!
//! Printing never blocks the caller. If the terminal does not keep up, lines are dropped.

use std::time::Duration;

use kv_cmdline::terminal;
use kv_cmdline::terminal::Terminal;
use kv_runtime::task;
use kv_runtime::task::Task;
use tokio::io::AsyncWriteExt;
use tokio::sync::mpsc;

/// Capacity of the output queue: many screens of text, so that a briefly stalled terminal does not fill it.
const QUEUED_LINES: usize = 1024;

/// How long `kv local up` waits on exit for the queued lines to be printed.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// ANSI colours for member names. Red means an error, and the bright colours are unreadable on a light background.
const COLOURS: [u8; 5] = [36, 35, 32, 34, 33];

pub(crate) struct Screen {
    lines: mpsc::Sender<String>,
    writer: Task,
    terminal: bool,
    colours: bool,
}

impl Screen {
    pub(crate) fn open() -> Screen {
        let (lines, mut queue) = mpsc::channel::<String>(QUEUED_LINES);
        let writer = task::spawn("screen", async move {
            let mut out = tokio::io::stdout();
            while let Some(line) = queue.recv().await {
                // The cluster keeps running after a write error.
                let written = out.write_all(line.as_bytes()).await;
                if let Err(error) = written.and(out.flush().await) {
                    kv_cmdline::report_unwritten(&error);
                }
            }
        });

        let terminal = Terminal::output();
        Screen {
            lines,
            writer,
            terminal: terminal.is_some(),
            colours: terminal.is_some_and(|terminal| terminal.colours),
        }
    }

    /// Prints a line about the member `name`. Its index `at` selects the colour.
    pub(crate) fn print_for(&self, at: usize, name: &str, text: &str) {
        let time = jiff::ZonedDateTime::now().strftime("%H:%M:%S%.3f");
        let margin = " ".repeat(format!("{time} {name} | ").len());
        let name = if self.colours {
            format!("\x1b[{}m{name} |\x1b[0m", COLOURS[at % COLOURS.len()])
        } else {
            format!("{name} |")
        };

        let text = match Terminal::output() {
            Some(terminal) => terminal::fit(text, terminal.width.saturating_sub(margin.len())),
            None => text.to_string(),
        };
        let text = text.trim_end().replace('\n', &format!("\n{margin}"));
        self.show(&format!("{time} {name} {text}"));
    }

    pub(crate) fn show(&self, text: &str) {
        // Return to the first column, to overwrite the `^C` that the terminal echoes for Ctrl-C.
        let margin = if self.terminal { "\r" } else { "" };
        let _ = self.lines.try_send(format!("{margin}{text}\n"));
    }

    /// Waits until all queued lines are printed, or the timeout expires.
    pub(crate) async fn close(self) {
        drop(self.lines);
        let _ = tokio::time::timeout(DRAIN_TIMEOUT, self.writer).await;
    }
}
