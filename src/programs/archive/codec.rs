//! Compresses and encrypts objects.
//!
//! An object is a zstd stream. With a key, that stream is encrypted with AES-256-GCM:
//!
//! ```text
//! salt (32) | chunk | chunk | ... | last chunk
//! chunk = ciphertext (64 KiB; the last chunk is shorter, and may be empty) | tag (16)
//! ```
//!
//! Each object has its own key, which HKDF derives from the random salt. So the nonce can be the chunk's number and a
//! mark for the last chunk. The object's name is authenticated too. A renamed, shortened or reordered object therefore
//! fails to decrypt.
//!
//! A crate for encrypted streams, such as `age`, would add a second crypto library.

use std::io::{self, BufRead, Read, Write};
use std::path::Path;

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use aws_lc_rs::{digest, hkdf, hmac, rand};
use kv_interfaces::Reason;
use kv_text::hex;
use zeroize::Zeroizing;

use super::{Error, Result};

const KEY_BYTES: usize = 32;
const SALT_BYTES: usize = 32;
const CHUNK_BYTES: usize = 64 << 10;
const TAG_BYTES: usize = 16;

/// The fastest regular level, because the archiver may share its processors with a member.
const ZSTD_LEVEL: i32 = 1;

/// The keys of `--key-file`, the newest first. Empty without that flag.
#[derive(Default)]
pub(super) struct Keys(Vec<Key>);

impl Keys {
    pub(super) fn read(path: &Path) -> Result<Keys> {
        let invalid = |reason: Reason| {
            let reason = reason.context(format!("cannot use the key file {}", path.display()));
            let advice = "; each line must be a key from:  openssl rand -hex 32";
            Error::Local(reason.map(|text| text + advice))
        };

        let text = std::fs::read_to_string(path).map_err(|error| invalid(Reason::os(&error)))?;
        let keys: Option<Vec<Key>> = Zeroizing::new(text)
            .split_whitespace()
            .map(Key::parse)
            .collect();
        let keys = keys.filter(|keys| !keys.is_empty());
        keys.map(Keys)
            .ok_or_else(|| invalid("expected 64 hexadecimal digits".into()))
    }

    /// The key for new chains.
    pub(super) fn newest(&self) -> Option<Key> {
        self.0.first().cloned()
    }

    /// Returns the key with the ID that `chain` names.
    pub(super) fn find(&self, chain: &str, id: Option<&str>) -> Result<Option<Key>> {
        let key = self.0.iter().find(|key| Some(&key.id()[..]) == id);
        match (id, key) {
            (_, Some(key)) => Ok(Some(key.clone())),
            (None, _) if self.0.is_empty() => Ok(None),
            // A forged chain must not pass as authenticated.
            (None, _) => Err(Error::Failed(format!(
                "the chain {chain} is not encrypted; if you expect that, leave out --key-file"
            ))),
            (Some(id), None) => Err(Error::Failed(format!(
                "the chain {chain} is encrypted with another key (ID {id}); pass a --key-file that has this key"
            ))),
        }
    }
}

#[derive(Clone)]
pub(super) struct Key(Zeroizing<Vec<u8>>);

impl Key {
    fn parse(text: &str) -> Option<Key> {
        let digit = |digit: u8| char::from(digit).to_digit(16);
        let (pairs, []) = text.as_bytes().as_chunks() else {
            return None;
        };
        let bytes = pairs
            .iter()
            .map(|&[high, low]| Some((digit(high)? * 16 + digit(low)?) as u8));
        let bytes = Zeroizing::new(bytes.collect::<Option<Vec<u8>>>()?);
        (bytes.len() == KEY_BYTES).then_some(Key(bytes))
    }

    /// Names the key without revealing it.
    pub(super) fn id(&self) -> String {
        let key = hmac::Key::new(hmac::HMAC_SHA256, &self.0);
        hex(&hmac::sign(&key, b"kv archive key ID").as_ref()[..8])
    }
}

/// Encrypts or decrypts the chunks of one object, in order.
struct Cipher {
    key: LessSafeKey,
    chunks: u64,
}

impl Cipher {
    fn new(key: &Key, salt: &[u8]) -> Cipher {
        let secret = hkdf::Salt::new(hkdf::HKDF_SHA256, salt).extract(&key.0);
        let derived = secret.expand(&[b"kv archive object"], &AES_256_GCM);
        let key = LessSafeKey::new(UnboundKey::from(derived.expect("a key is short enough")));
        Cipher { key, chunks: 0 }
    }

    fn next_nonce(&mut self, is_last: bool) -> Nonce {
        let mut nonce = [0; NONCE_LEN];
        nonce[..8].copy_from_slice(&self.chunks.to_be_bytes());
        nonce[NONCE_LEN - 1] = is_last.into();
        self.chunks += 1;
        Nonce::assume_unique_for_key(nonce)
    }
}

/// Compresses `plain`, encrypts it if there is a key, and writes the object `name` to `out`.
pub(super) fn pack(
    key: Option<&Key>,
    name: &str,
    plain: impl Read,
    out: &mut impl Write,
) -> io::Result<()> {
    let mut compressed = zstd::stream::read::Encoder::new(plain, ZSTD_LEVEL)?;
    let Some(key) = key else {
        return io::copy(&mut compressed, out).map(drop);
    };

    let mut salt = [0; SALT_BYTES];
    rand::fill(&mut salt).map_err(io::Error::other)?;
    out.write_all(&salt)?;

    let mut cipher = Cipher::new(key, &salt);
    let mut chunk = Vec::new();
    loop {
        let is_last = read_chunk(&mut compressed, CHUNK_BYTES, &mut chunk)?;
        let nonce = cipher.next_nonce(is_last);
        let sealed = cipher
            .key
            .seal_in_place_append_tag(nonce, Aad::from(name), &mut chunk);
        sealed.map_err(io::Error::other)?;
        out.write_all(&chunk)?;
        if is_last {
            return Ok(());
        }
    }
}

/// Reverses [`pack`]. After an error, `out` may have a part of the data.
pub(super) fn unpack(
    key: Option<&Key>,
    name: &str,
    mut packed: impl BufRead,
    out: &mut impl Write,
) -> Result<()> {
    let Some(key) = key else {
        return Ok(zstd::stream::copy_decode(packed, out)?);
    };

    let mut chunk = Vec::new();
    let mut out = zstd::stream::write::Decoder::new(out)?;
    read_chunk(&mut packed, SALT_BYTES, &mut chunk)?;
    let mut cipher = Cipher::new(key, &chunk);

    loop {
        let is_last = read_chunk(&mut packed, CHUNK_BYTES + TAG_BYTES, &mut chunk)?;
        let nonce = cipher.next_nonce(is_last);
        let opened = cipher.key.open_in_place(nonce, Aad::from(name), &mut chunk);
        out.write_all(opened.map_err(|_| Error::damaged(name, "it cannot be decrypted"))?)?;
        if is_last {
            return Ok(out.flush()?);
        }
    }
}

/// Replaces `chunk` with the next `bytes` of the input. Returns true if the input has fewer.
fn read_chunk(input: &mut impl Read, bytes: usize, chunk: &mut Vec<u8>) -> io::Result<bool> {
    chunk.clear();
    Ok(input.take(bytes as u64).read_to_end(chunk)? < bytes)
}

/// Returns the SHA-256 of `input`, in hexadecimal.
pub(super) fn sha256(mut input: impl Read) -> io::Result<String> {
    let mut hash = digest::Context::new(&digest::SHA256);
    let mut chunk = Vec::new();
    let mut is_last = false;
    while !is_last {
        is_last = read_chunk(&mut input, CHUNK_BYTES, &mut chunk)?;
        hash.update(&chunk);
    }
    Ok(hex(hash.finish().as_ref()))
}

/// Returns a checksum that also changes if the object is renamed.
pub(super) fn checksum(name: &str, bytes: &[u8]) -> String {
    sha256(name.as_bytes().chain(bytes)).expect("memory can be read")
}
