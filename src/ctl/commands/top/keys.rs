//! Reads key presses from a terminal.

use std::io;
use std::io::Read;

use rustix::termios;
use rustix::termios::OptionalActions;
use rustix::termios::SpecialCodeIndex;
use rustix::termios::Termios;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Key {
    Letter(char),
    Enter,
    Backspace,
    Left,
    Up,
    Down,
    Home,
    /// Ctrl-C.
    Interrupt,
    /// Ctrl-D.
    EndOfInput,
    Escape,
    Unknown,
}

impl Key {
    /// Reads the next key. Returns `None` if the terminal's read timeout expires first.
    pub fn read(input: &mut impl Read) -> io::Result<Option<Key>> {
        let Some(first) = byte(input)? else {
            return Ok(None);
        };
        Ok(Some(match first {
            b'\r' | b'\n' => Key::Enter,
            0x7f | 0x08 => Key::Backspace,
            0x03 => Key::Interrupt,
            0x04 => Key::EndOfInput,
            0x1b => Key::escape(input)?,
            0x00..=0x1f => Key::Unknown,
            first => Key::letter(first, input)?,
        }))
    }

    /// Reads the rest of an escape sequence. The Escape key sends the first byte alone.
    fn escape(input: &mut impl Read) -> io::Result<Key> {
        match byte(input)? {
            Some(b'[' | b'O') => {}
            Some(_) => return Ok(Key::Unknown),
            None => return Ok(Key::Escape),
        }
        loop {
            return Ok(match byte(input)? {
                Some(b'0'..=b'9' | b';') => continue,
                Some(b'A') => Key::Up,
                Some(b'B') => Key::Down,
                Some(b'D') => Key::Left,
                Some(b'H') => Key::Home,
                _ => Key::Unknown,
            });
        }
    }

    /// Reads the rest of a UTF-8 character.
    fn letter(first: u8, input: &mut impl Read) -> io::Result<Key> {
        let mut bytes = vec![first];
        for _ in 1..first.leading_ones() {
            bytes.extend(byte(input)?);
        }
        let text = String::from_utf8(bytes).unwrap_or_default();
        Ok(text.chars().next().map_or(Key::Unknown, Key::Letter))
    }
}

fn byte(input: &mut impl Read) -> io::Result<Option<u8>> {
    let mut byte = [0];
    Ok((input.read(&mut byte)? > 0).then_some(byte[0]))
}

/// Switches the terminal to raw mode until dropped. A read then returns after each key press, or after 100 ms without
/// input.
pub struct RawMode {
    saved: Termios,
}

impl RawMode {
    pub fn start() -> io::Result<RawMode> {
        let saved = termios::tcgetattr(io::stdin())?;
        let mut raw = saved.clone();
        raw.make_raw();
        // Keep the terminal's output modes, so that a newline still returns to the first column.
        raw.output_modes = saved.output_modes;
        raw.special_codes[SpecialCodeIndex::VMIN] = 0;
        raw.special_codes[SpecialCodeIndex::VTIME] = 1;
        termios::tcsetattr(io::stdin(), OptionalActions::Drain, &raw)?;
        Ok(RawMode { saved })
    }
}

impl Drop for RawMode {
    fn drop(&mut self) {
        // Ignore errors: the terminal may be gone.
        let _ = termios::tcsetattr(io::stdin(), OptionalActions::Drain, &self.saved);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_read_from_their_bytes() {
        let cases = [
            ("\r", Key::Enter),
            ("\x1b", Key::Escape),
            ("\x1b[A", Key::Up),
            ("\x1b[1;5D", Key::Left),
            ("\x1b[3~", Key::Unknown),
            ("q", Key::Letter('q')),
            ("€", Key::Letter('€')),
        ];
        for (bytes, key) in cases {
            let mut input = bytes.as_bytes();
            assert_eq!(Key::read(&mut input).expect("a key"), Some(key));
            assert!(input.is_empty(), "{bytes:?}");
        }
    }
}
