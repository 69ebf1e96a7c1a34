//! Corrects an `:authority` header that is not a host and a port, before the h2 crate reads it.
//!
//! gRPC's C++ and Python clients send their list of addresses or the path of a socket, and etcd's Go client 3.5.0 sends
//! `#initially=[…]`. etcd ignores the header, but h2 resets such a call.
//!
//! The first request decides. If it needs no correction, the connection is left alone. Otherwise each header block is
//! decoded and encoded again, because it can refer to earlier ones. All other frames pass unchanged.

use std::io;

use bytes::{Buf, BufMut, BytesMut};
use http::uri::Authority;
use loona_hpack::{Decoder, Encoder};

/// No host has this name, so `--host-whitelist` treats it like any unknown one.
const REPLACEMENT: &[u8] = b"invalid";

const PREFACE_BYTES: usize = 24;
const HEAD_BYTES: usize = 9;
/// HTTP/2's defaults for the size of a frame, and of the table of earlier headers.
const FRAME_BYTES: usize = 16 << 10;
const TABLE_BYTES: usize = 4096;
/// The limit for a header block, encoded or decoded. h2 accepts 16 KiB, and decoding much more can take seconds.
const BLOCK_BYTES: usize = 20 << 10;

// The types and the flags of frames.
const HEADERS: u8 = 1;
const CONTINUATION: u8 = 9;
const END_STREAM: u8 = 0x1;
const END_HEADERS: u8 = 0x4;
const PADDED: u8 = 0x8;
const PRIORITY: u8 = 0x20;

/// Turns the bytes from a client into those for h2.
pub struct Corrector {
    input: BytesMut,
    pub output: BytesMut,
    /// This many of the next bytes pass unchanged.
    passing: usize,
    /// Whether the connection needs corrections. `None` before its first request.
    is_needed: Option<bool>,
    decoder: Decoder<'static>,
    encoder: Encoder<'static>,
}

struct Head {
    length: usize,
    kind: u8,
    flags: u8,
    stream: u32,
}

fn head(bytes: &[u8]) -> Option<Head> {
    let mut bytes = bytes.get(..HEAD_BYTES)?;
    Some(Head {
        length: bytes.get_uint(3) as usize,
        kind: bytes.get_u8(),
        flags: bytes.get_u8(),
        stream: bytes.get_u32(),
    })
}

impl Default for Corrector {
    fn default() -> Corrector {
        let mut decoder = Decoder::new();
        decoder.set_max_allowed_table_size(TABLE_BYTES);
        Corrector {
            input: BytesMut::new(),
            output: BytesMut::new(),
            passing: PREFACE_BYTES,
            is_needed: None,
            decoder,
            encoder: Encoder::new(),
        }
    }
}

impl Corrector {
    /// Returns true once all further bytes can go to h2 directly.
    pub fn is_done(&self) -> bool {
        self.is_needed == Some(false) && self.output.is_empty()
    }

    /// Takes the client's next bytes, and extends the output.
    pub fn push(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.input.extend_from_slice(bytes);
        loop {
            let passed = self.passing.min(self.input.len());
            self.output.unsplit(self.input.split_to(passed));
            self.passing -= passed;

            match head(&self.input) {
                Some(head) if head.kind != HEADERS => self.passing = HEAD_BYTES + head.length,
                Some(head) => match self.take_block(&head) {
                    Some(false) => return Ok(()),
                    Some(true) => self.is_needed = Some(true),
                    None if self.is_needed.is_none() => {
                        self.is_needed = Some(false);
                        self.passing = usize::MAX;
                    }
                    None => {
                        return Err(io::Error::new(
                            io::ErrorKind::InvalidData,
                            "invalid HTTP/2 headers",
                        ));
                    }
                },
                None => return Ok(()),
            }
        }
    }

    /// Moves the header block that begins with the frame `first` to the output. Returns false if it is incomplete.
    /// Returns `None` if it is malformed, or if it is the first one and needs no correction.
    fn take_block(&mut self, first: &Head) -> Option<bool> {
        let mut block = Vec::new();
        let mut end = 0;
        let mut flags = 0;
        while flags & END_HEADERS == 0 {
            let Some(head) = head(&self.input[end..]) else {
                return Some(false);
            };
            let start = end + HEAD_BYTES;
            let kind = if end == 0 { HEADERS } else { CONTINUATION };
            end = start + head.length;
            flags = head.flags;
            let is_expected = head.kind == kind && head.stream == first.stream;
            if end > BLOCK_BYTES || !is_expected {
                return None;
            }

            let Some(mut part) = self.input.get(start..end) else {
                return Some(false);
            };
            if kind == HEADERS {
                let padding = if flags & PADDED == 0 {
                    0
                } else {
                    part.try_get_u8().ok()?
                };
                let priority = if flags & PRIORITY == 0 { 0 } else { 5 };
                part = part.get(priority..part.len().checked_sub(padding.into())?)?;
            }
            block.extend_from_slice(part);
        }

        let block = self.correct(&block)?;
        self.input.advance(end);

        let mut rest = &block[..];
        let mut kind = HEADERS;
        let mut flags = first.flags & END_STREAM;
        while kind == HEADERS || !rest.is_empty() {
            let part = rest.split_off(..rest.len().min(FRAME_BYTES))?;
            self.output.put_uint(part.len() as u64, 3);
            self.output
                .put_slice(&[kind, flags | if rest.is_empty() { END_HEADERS } else { 0 }]);
            self.output.put_u32(first.stream);
            self.output.put_slice(part);
            kind = CONTINUATION;
            flags = 0;
        }
        Some(true)
    }

    /// Returns a header block with a valid authority. For `None`, see [`Corrector::take_block`].
    fn correct(&mut self, block: &[u8]) -> Option<Vec<u8>> {
        let mut out = Vec::new();
        let mut is_needed = self.is_needed.is_some();
        let decoded = self.decoder.decode_with_cb(block, |name, mut value| {
            if *name == *b":authority" && Authority::try_from(&*value).is_err() {
                value = REPLACEMENT.into();
                is_needed = true;
            }
            if out.len() <= BLOCK_BYTES {
                self.encoder
                    .encode_header_into((&name, &value), &mut out)
                    .expect("memory can be written");
            }
        });

        (decoded.is_ok() && is_needed && out.len() <= BLOCK_BYTES).then_some(out)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
        [
            &(payload.len() as u32).to_be_bytes()[1..],
            &[kind, flags, 0, 0, 0, 1],
            payload,
        ]
        .concat()
    }

    /// Returns the bytes of a client that sends two calls. With `is_split`, their headers have padding and two frames.
    fn calls(authority: &[u8], is_split: bool) -> Vec<u8> {
        let (mut bytes, mut encoder) = (vec![b'P'; PREFACE_BYTES], Encoder::new());
        for _ in 0..2 {
            let block = encoder.encode([(&b":authority"[..], authority), (b"token", b"secret")]);
            if is_split {
                bytes.extend(frame(
                    HEADERS,
                    PADDED | PRIORITY,
                    &[&[2; 6], &block[..1], &[0; 2]].concat(),
                ));
                bytes.extend(frame(CONTINUATION, END_HEADERS, &block[1..]));
            } else {
                bytes.extend(frame(HEADERS, END_HEADERS, &block));
            }
            bytes.extend(frame(0, END_STREAM, &[HEADERS; 30]));
        }
        bytes
    }

    #[test]
    fn only_an_invalid_authority_changes_however_the_bytes_arrive() {
        for step in 1..200 {
            for authority in ["a:1", "a:1,b:2", "#initially=[a:1]", "tmp%2Fsocket", ""] {
                let (mut corrector, sent) =
                    (Corrector::default(), calls(authority.as_bytes(), true));
                sent.chunks(step)
                    .for_each(|bytes| corrector.push(bytes).unwrap());
                let is_valid = authority == "a:1";
                assert_eq!(
                    corrector.output.split(),
                    if is_valid {
                        sent
                    } else {
                        calls(REPLACEMENT, false)
                    }
                );
                assert_eq!(corrector.is_done(), is_valid);
            }
        }
    }
}
