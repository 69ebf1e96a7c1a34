//! Log outputs, and sampling of repeated messages.
//!
//! `tracing-journald` sends each field separately, but etcd sends the whole line as the journal's `MESSAGE`.

use std::fs::{File, OpenOptions};
use std::io;
use std::io::Write;
use std::os::unix::net::UnixDatagram;
use std::path::Path;

use super::Level;
use super::line::{Format, Line, stamp};
use super::rotation::{Rotating, Rotation};

const JOURNAL: &str = "/run/systemd/journal/socket";

pub(crate) enum Output {
    Stderr,
    Stdout,
    File(File),
    Rotating(Rotating),
    Journal(UnixDatagram),
}

/// Renders the lines of the log.
pub(crate) struct Sink {
    pub(crate) format: Format,
    pub(crate) repeats: Repeats,
}

/// A line as it is written.
pub(crate) struct Rendered {
    pub(crate) text: String,
    priority: u8,
    package: String,
}

pub(crate) fn open(name: &str, rotation: Option<Rotation>) -> io::Result<Output> {
    Ok(match name {
        "default" | "stderr" => Output::Stderr,
        "stdout" => Output::Stdout,
        "systemd/journal" => Output::Journal(journal()?),
        path => match rotation {
            Some(rotation) => Output::Rotating(Rotating::open(Path::new(path), rotation)?),
            None => Output::File(OpenOptions::new().create(true).append(true).open(path)?),
        },
    })
}

fn journal() -> io::Result<UnixDatagram> {
    let socket = UnixDatagram::unbound()?;
    socket
        .connect(JOURNAL)
        .map_err(|error| io::Error::other(format!("can't find journal ({error})")))?;
    Ok(socket)
}

impl Sink {
    /// Returns `None` if sampling omits the line.
    pub(crate) fn render(&mut self, line: &Line) -> Option<Rendered> {
        let now = jiff::ZonedDateTime::now();
        let second = now.timestamp().as_second();
        (line.level >= Level::Fatal || self.repeats.admit(second, line)).then(|| Rendered {
            text: line.render(self.format, &stamp(&now)),
            priority: line.level.priority(),
            package: line.caller.split('/').next().unwrap_or_default().into(),
        })
    }
}

impl Output {
    pub(crate) fn write(&mut self, line: &Rendered) -> io::Result<()> {
        let text = line.text.as_bytes();
        match self {
            Output::Stderr => io::stderr().write_all(text),
            Output::Stdout => io::stdout()
                .write_all(text)
                .and_then(|()| io::stdout().flush()),
            Output::File(file) => file.write_all(text),
            Output::Rotating(file) => file.write(text),
            Output::Journal(socket) => send_to_journal(socket, line),
        }
    }
}

/// Sends a line as one datagram. Falls back to standard error if that fails.
fn send_to_journal(socket: &UnixDatagram, line: &Rendered) -> io::Result<()> {
    let Rendered {
        text,
        priority,
        package,
    } = line;
    let program = std::env::args().next().unwrap_or_default();
    let program = program.rsplit('/').next().unwrap_or_default();
    let datagram = format!(
        "PRIORITY={priority}\nSYSLOG_IDENTIFIER={program}\nPACKAGE={package}\nMESSAGE={text}"
    );

    socket
        .send(datagram.as_bytes())
        .map(|_| ())
        .or_else(|_| io::stderr().write_all(text.as_bytes()))
}

/// Counts each message within the current second, for sampling.
///
/// The table has a fixed size. Messages whose hashes collide share a counter.
pub(crate) struct Repeats {
    slots: Vec<(i64, u32)>,
}

impl Default for Repeats {
    fn default() -> Repeats {
        Repeats {
            slots: vec![(0, 0); Repeats::SLOTS],
        }
    }
}

impl Repeats {
    /// Sampling parameters, as in etcd's logger: each second, write the first 100 repetitions of a message, then every
    /// 100th.
    const SLOTS: usize = 4096;
    const FIRST: u32 = 100;
    const THEN_EVERY: u32 = 100;

    fn admit(&mut self, second: i64, line: &Line) -> bool {
        let text = [&[line.level as u8], line.fields.message.as_bytes()].concat();
        let (seen, count) = &mut self.slots[crc32c::crc32c(&text) as usize % Repeats::SLOTS];
        if *seen != second {
            *seen = second;
            *count = 0;
        }
        *count += 1;
        *count <= Repeats::FIRST || (*count - Repeats::FIRST).is_multiple_of(Repeats::THEN_EVERY)
    }
}

#[cfg(test)]
mod tests {
    use super::super::line::tests::line;
    use super::*;

    #[test]
    fn a_repeated_message_is_sampled_within_a_second() {
        let mut repeats = Repeats::default();
        let admitted = |repeats: &mut Repeats, second| {
            (0..350)
                .filter(|_| repeats.admit(second, &line("")))
                .count()
        };
        assert_eq!(admitted(&mut repeats, 1), 102);
        assert_eq!(admitted(&mut repeats, 2), 102);
    }
}
