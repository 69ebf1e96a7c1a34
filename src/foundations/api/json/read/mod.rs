//! Parses JSON like etcd's gateway, directly into an encoded protobuf message in one pass.
//!
//! Field names may be in snake case or camel case. Unknown fields, unknown enum names and `null` values are skipped.
//! Numbers may be quoted, and bytes may use any base64 variant. Duplicate fields and nesting beyond [`MAX_NESTING`] are
//! errors. Error messages match those of Go's `encoding/json` and `protojson`.
//!
//! The JSON support of `prost-reflect` has other error messages, and builds a tree of values before it encodes them.

use std::borrow::Cow;

use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use base64::{Engine, alphabet};
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};

use super::wire::Draft;

/// The maximum nesting depth of JSON objects and arrays. It is enough for the most deeply nested transaction that is
/// allowed.
const MAX_NESTING: usize = 512;

/// Encodes the first JSON value of `text` as a message, after `headroom` zero bytes. Empty input is an empty message.
pub fn read(of: &MessageDescriptor, text: &[u8], headroom: usize) -> Result<Vec<u8>, String> {
    let mut reader = Reader::new(text, headroom);
    if reader.peek().is_none() {
        return Ok(reader.out.finish());
    }

    match reader.message(of) {
        Ok(()) => Ok(reader.out.finish()),
        // Go checks the syntax of the whole value first, so a syntax error takes precedence.
        Err(error) => Err(Reader::new(text, 0).skip().err().unwrap_or(error)),
    }
}

struct Reader<'a> {
    text: &'a [u8],
    at: usize,
    depth: usize,
    out: Draft,
}

enum Token<'a> {
    Null,
    Bool(bool),
    Number(&'a [u8]),
    Text(Cow<'a, [u8]>),
    /// The start of an object or array. The bracket is not consumed.
    Opening,
}

type Read<T> = Result<T, String>;

impl<'a> Reader<'a> {
    fn new(text: &'a [u8], headroom: usize) -> Reader<'a> {
        Reader {
            text,
            at: 0,
            depth: 0,
            out: Draft::with_headroom(headroom),
        }
    }

    fn message(&mut self, of: &MessageDescriptor) -> Read<()> {
        let start = self.start();
        if self.peek() != Some(b'{') {
            return Err(self.unexpected(start));
        }
        self.open()?;

        let mut fields = 0_u64;
        let mut oneofs = 0_u64;
        while self.next_item(b'}')? {
            let start = self.start();
            let name = self.name()?;
            let Some(field) = find_field(of, &name) else {
                self.skip()?;
                continue;
            };

            if !claim(&mut fields, field.path()) {
                return Err(self.token_error(start, "duplicate field", &[]));
            }
            if self.peek() == Some(b'n') {
                self.token()?;
                continue;
            }
            if let Some(oneof) = field.containing_oneof()
                && !claim(&mut oneofs, oneof.path())
            {
                let set = format!(", oneof {} is already set", oneof.full_name());
                return Err(self.token_error(start, "error parsing", &[&set]));
            }

            self.field(&field)?;
        }
        Ok(())
    }

    fn field(&mut self, field: &FieldDescriptor) -> Read<()> {
        if !field.is_list() {
            return self.value(field);
        }

        let start = self.start();
        if self.peek() != Some(b'[') {
            return Err(self.unexpected(start));
        }

        self.open()?;
        while self.next_item(b']')? {
            self.value(field)?;
        }
        Ok(())
    }

    fn value(&mut self, field: &FieldDescriptor) -> Read<()> {
        let kind = field.kind();
        if let Kind::Message(of) = &kind {
            let opened = self.out.open(field.number());
            self.message(of)?;
            self.out.close(opened);
            return Ok(());
        }

        let start = self.start();
        let token = self.token()?;
        self.scalar(field.number(), &kind, token).ok_or_else(|| {
            // Protobuf calls the type `int64` of a `.proto` file `TYPE_INT64`.
            let kind = field.field_descriptor_proto().r#type().as_str_name();
            let kind = kind.trim_start_matches("TYPE_").to_lowercase();
            let what = format!("invalid value for {kind} field {}:", field.json_name());
            self.token_error(start, &what, &[])
        })
    }

    /// Encodes a scalar value. Returns `None` if the token is not valid for the field.
    fn scalar(&mut self, field: u32, kind: &Kind, token: Token<'_>) -> Option<()> {
        let number = match (kind, token) {
            (Kind::String, Token::Text(text)) => {
                self.out.text(field, &text);
                return Some(());
            }
            (Kind::Bytes, Token::Text(text)) => return self.bytes(field, text),
            (Kind::Bool, Token::Bool(value)) => value.into(),
            (Kind::Enum(values), Token::Text(name)) => {
                match values.get_value_by_name(str::from_utf8(&name).ok()?) {
                    Some(value) => value.number() as u64,
                    None => return Some(()),
                }
            }
            (Kind::Enum(_), Token::Number(digits)) => {
                i32::try_from(parse_integer(digits)?).ok()? as u64
            }
            (kind, Token::Number(digits)) => within(kind, parse_integer(digits)?)?,
            (kind, Token::Text(digits)) if number_length(&digits) == Ok(digits.len()) => {
                within(kind, parse_integer(&digits)?)?
            }
            _ => return None,
        };

        self.out.number(field, number);
        Some(())
    }

    fn bytes(&mut self, number: u32, mut text: Cow<'_, [u8]>) -> Option<()> {
        let padded = text.len().is_multiple_of(4);
        // Remove line breaks, which Go ignores in base64. A line break can only come from an escape sequence, so
        // borrowed text has none.
        if let Cow::Owned(text) = &mut text {
            text.retain(|byte| !matches!(byte, b'\r' | b'\n'));
        }

        let digits = text.iter().rev().skip_while(|byte| **byte == b'=');
        let length = digits.count() * 3 / 4;
        let out = self.out.head(number, length);
        let end = out.len() + length;

        let url = text.iter().any(|byte| matches!(byte, b'-' | b'_'));
        BASE64[usize::from(url)][usize::from(padded)]
            .decode_vec(&*text, out)
            .ok()?;
        (out.len() == end).then_some(())
    }
}

/// The methods that parse JSON syntax.
impl<'a> Reader<'a> {
    /// Skips whitespace and returns the next byte.
    fn peek(&mut self) -> Option<u8> {
        let rest = self.text[self.at..].iter();
        let blank = |byte: &&u8| matches!(byte, b' ' | b'\t' | b'\r' | b'\n');
        self.at += rest.take_while(blank).count();
        self.text.get(self.at).copied()
    }

    /// Skips whitespace and returns the offset of the next token.
    fn start(&mut self) -> usize {
        self.peek();
        self.at
    }

    /// Enters an object or array.
    fn open(&mut self) -> Read<()> {
        self.at += 1;
        self.depth += 1;
        match self.depth {
            ..=MAX_NESTING => Ok(()),
            _ => Err("exceeded max depth".into()),
        }
    }

    /// Advances to the next item and returns true, or consumes the bracket `close` and returns false.
    fn next_item(&mut self, close: u8) -> Read<bool> {
        let first = matches!(self.last(), b'{' | b'[');
        match self.peek() {
            Some(byte) if byte == close => {
                self.at += 1;
                self.depth -= 1;
                Ok(false)
            }
            _ if first => Ok(true),
            Some(b',') => {
                self.at += 1;
                Ok(true)
            }
            _ if close == b'}' => Err(self.invalid("after object key:value pair")),
            _ => Err(self.invalid("after array element")),
        }
    }

    /// The last byte consumed. Inside an object or array, it is an opening bracket only before the first item.
    fn last(&self) -> u8 {
        self.text[self.at - 1]
    }

    fn name(&mut self) -> Read<Cow<'a, [u8]>> {
        if self.peek() != Some(b'"') {
            return Err(self.invalid("looking for beginning of object key string"));
        }
        let name = self.string()?;

        if self.peek() != Some(b':') {
            return Err(self.invalid("after object key"));
        }
        self.at += 1;
        Ok(name)
    }

    /// Skips a value, but checks its syntax.
    fn skip(&mut self) -> Read<()> {
        match self.peek() {
            Some(b'{') => {
                self.open()?;
                while self.next_item(b'}')? {
                    self.name()?;
                    self.skip()?;
                }
            }
            Some(b'[') => {
                self.open()?;
                while self.next_item(b']')? {
                    self.skip()?;
                }
            }
            _ => {
                self.token()?;
            }
        }
        Ok(())
    }

    fn token(&mut self) -> Read<Token<'a>> {
        match self.peek() {
            Some(b'"') => self.string().map(Token::Text),
            Some(b'-' | b'0'..=b'9') => self.number().map(Token::Number),
            Some(b'n') => self.word("null", Token::Null),
            Some(b't') => self.word("true", Token::Bool(true)),
            Some(b'f') => self.word("false", Token::Bool(false)),
            Some(b'{' | b'[') => Ok(Token::Opening),
            _ => Err(self.invalid("looking for beginning of value")),
        }
    }

    fn word(&mut self, word: &'static str, token: Token<'a>) -> Read<Token<'a>> {
        for expected in word.chars() {
            if self.text.get(self.at).copied().map(char::from) != Some(expected) {
                let context = format!("in literal {word} (expecting '{expected}')");
                return Err(self.invalid(&context));
            }
            self.at += 1;
        }
        Ok(token)
    }

    fn number(&mut self) -> Read<&'a [u8]> {
        let rest = &self.text[self.at..];
        match number_length(rest) {
            Ok(length) => {
                self.at += length;
                Ok(&rest[..length])
            }
            Err((length, context)) => {
                self.at += length;
                Err(self.invalid(context))
            }
        }
    }

    /// Reads a string. It is copied only if it contains escapes.
    fn string(&mut self) -> Read<Cow<'a, [u8]>> {
        self.at += 1;
        let plain = self.plain()?;
        if self.last() == b'"' {
            return Ok(Cow::Borrowed(plain));
        }

        let mut whole = plain.to_vec();
        while self.last() != b'"' {
            self.escape(&mut whole)?;
            whole.extend_from_slice(self.plain()?);
        }
        Ok(Cow::Owned(whole))
    }

    /// Reads up to the next quote or backslash, and consumes that too.
    fn plain(&mut self) -> Read<&'a [u8]> {
        let rest = &self.text[self.at..];
        let special = |byte: &u8| matches!(byte, b'"' | b'\\' | ..b' ');
        let length = rest.iter().position(special).unwrap_or(rest.len());
        self.at += length;

        match rest.get(length) {
            Some(b'"' | b'\\') => {
                self.at += 1;
                let plain = &rest[..length];
                std::str::from_utf8(plain)
                    .map_err(|_| "proto: invalid UTF-8 in string".to_string())?;
                Ok(plain)
            }
            _ => Err(self.invalid("in string literal")),
        }
    }

    /// Reads the escape sequence after a backslash.
    fn escape(&mut self, whole: &mut Vec<u8>) -> Read<()> {
        let simple = match self.text.get(self.at) {
            Some(byte @ (b'"' | b'\\' | b'/')) => *byte,
            Some(b'b') => 8,
            Some(b'f') => 12,
            Some(b'n') => b'\n',
            Some(b'r') => b'\r',
            Some(b't') => b'\t',
            Some(b'u') => {
                let read = self.unicode()?;
                whole.extend_from_slice(read.encode_utf8(&mut [0; 4]).as_bytes());
                return Ok(());
            }
            _ => return Err(self.invalid("in string escape code")),
        };

        self.at += 1;
        whole.push(simple);
        Ok(())
    }

    /// Reads `uXXXX`, or a surrogate pair of two such escapes.
    fn unicode(&mut self) -> Read<char> {
        let start = self.at - 1;
        let first = self.unit()?;
        let second = match first {
            0xd800..0xdc00 if self.text[self.at..].starts_with(b"\\u") => {
                self.at += 1;
                Some(self.unit()?)
            }
            _ => None,
        };

        let units = std::iter::once(first).chain(second);
        let mut read = char::decode_utf16(units);
        match (read.next(), read.next()) {
            (Some(Ok(read)), None) => Ok(read),
            _ => Err(self.token_error(start, "invalid escape code", &[" in string"])),
        }
    }

    fn unit(&mut self) -> Read<u16> {
        self.at += 1;
        let mut unit = 0;
        for _ in 0..4 {
            let digit = self.text.get(self.at).copied().map(char::from);
            let Some(digit) = digit.and_then(|digit| digit.to_digit(16)) else {
                return Err(self.invalid("in \\u hexadecimal character escape"));
            };
            unit = unit << 4 | digit as u16;
            self.at += 1;
        }
        Ok(unit)
    }
}

/// The methods that build error messages.
impl Reader<'_> {
    /// Builds the error for an unexpected next byte.
    fn invalid(&self, context: &str) -> String {
        match self.text.get(self.at).copied().map(char::from) {
            Some('\'') => format!(r"invalid character '\'' {context}"),
            Some('"') => format!("invalid character '\"' {context}"),
            Some(other) => {
                let quoted = kv_text::go::quote(other.to_string().as_bytes());
                format!("invalid character '{}' {context}", quoted.trim_matches('"'))
            }
            None => "unexpected EOF".into(),
        }
    }

    fn unexpected(&self, start: usize) -> String {
        let token = self.token_text(start);
        format!(
            "proto: syntax error {}: unexpected token {token}",
            self.line_and_column(start)
        )
    }

    /// Builds an error about the token at `start`.
    fn token_error(&self, start: usize, what: &str, more: &[&str]) -> String {
        let position = self.line_and_column(start);
        let token = self.token_text(start);
        format!("proto: {position}: {what} {token}{}", more.concat())
    }

    /// Returns the token at `start`, truncated if it is long.
    fn token_text(&self, start: usize) -> String {
        const MAX_BYTES: usize = 100;
        let mut token = Reader::new(self.text, 0);
        token.at = start;
        let end = match token.token() {
            Ok(Token::Opening) | Err(_) => start + 1,
            Ok(_) => token.at,
        };

        let (end, more) = match end - start {
            ..=MAX_BYTES => (end, ""),
            _ => (start + MAX_BYTES, "..."),
        };
        let text = self.text.get(start..end).unwrap_or_default();
        format!("{}{more}", String::from_utf8_lossy(text))
    }

    fn line_and_column(&self, at: usize) -> String {
        let before = &self.text[..at];
        let line = before.split(|byte| *byte == b'\n').next_back();
        let column = String::from_utf8_lossy(line.unwrap_or_default())
            .chars()
            .count();
        let lines = before.iter().filter(|byte| **byte == b'\n').count();
        format!("(line {}:{})", lines + 1, column + 1)
    }
}

/// Finds a field by its name in the `.proto` file or by its name in camel case.
fn find_field(of: &MessageDescriptor, name: &[u8]) -> Option<FieldDescriptor> {
    let name = str::from_utf8(name).ok()?;
    of.get_field_by_name(name)
        .or_else(|| of.get_field_by_json_name(name))
}

/// Marks a field or oneof as seen in the bit mask `taken`. Returns false if it was seen before. The `path` of a
/// descriptor ends with its index in the message.
fn claim(taken: &mut u64, path: &[i32]) -> bool {
    let mark = 1 << path[path.len() - 1];
    let free = *taken & mark == 0;
    *taken |= mark;
    free
}

/// Returns the length of the number at the start of `text`, or the offset and context of a syntax error.
fn number_length(text: &[u8]) -> Result<usize, (usize, &'static str)> {
    let digits = |from: usize| {
        text[from..]
            .iter()
            .take_while(|byte| byte.is_ascii_digit())
            .count()
    };

    let mut at = usize::from(text.first() == Some(&b'-'));
    at += match text.get(at) {
        Some(b'0') => 1,
        Some(b'1'..=b'9') => digits(at),
        _ => return Err((at, "in numeric literal")),
    };

    if text.get(at) == Some(&b'.') {
        at += 1;
        match digits(at) {
            0 => return Err((at, "after decimal point in numeric literal")),
            fraction => at += fraction,
        }
    }

    if matches!(text.get(at), Some(b'e' | b'E')) {
        at += 1;
        at += usize::from(matches!(text.get(at), Some(b'+' | b'-')));
        match digits(at) {
            0 => return Err((at, "in exponent of numeric literal")),
            exponent => at += exponent,
        }
    }

    Ok(at)
}

/// Parses an integer in any notation: `10`, `10.0` or `1e1`.
fn parse_integer(number: &[u8]) -> Option<i128> {
    let number = std::str::from_utf8(number).ok()?;
    let (mantissa, exponent) = number.split_once(['e', 'E']).unwrap_or((number, "0"));
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let fraction = fraction.trim_end_matches('0');
    let digits: i128 = match fraction {
        "" => whole.parse().ok()?,
        fraction => format!("{whole}{fraction}").parse().ok()?,
    };
    if digits == 0 {
        return Some(0);
    }

    let exponent: i64 = exponent.parse().ok()?;
    let shift = exponent.checked_sub(i64::try_from(fraction.len()).ok()?)?;
    let power = 10_i128.checked_pow(u32::try_from(shift.unsigned_abs()).ok()?)?;
    match shift {
        0.. => digits.checked_mul(power),
        _ => (digits % power == 0).then_some(digits / power),
    }
}

/// Returns the varint value of the number, or `None` if it does not fit the field's type.
fn within(kind: &Kind, number: i128) -> Option<u64> {
    match kind {
        Kind::Int32 => i32::try_from(number).ok().map(|number| number as u64),
        Kind::Int64 => i64::try_from(number).ok().map(|number| number as u64),
        Kind::Uint32 => u32::try_from(number).ok().map(u64::from),
        Kind::Uint64 => u64::try_from(number).ok(),
        _ => None,
    }
}

/// Base64 decoders for the standard and the URL-safe alphabet, each without and with padding.
static BASE64: [[GeneralPurpose; 2]; 2] = {
    const fn engines(alphabet: &alphabet::Alphabet) -> [GeneralPurpose; 2] {
        // As in Go, trailing bits are ignored.
        let config = GeneralPurposeConfig::new().with_decode_allow_trailing_bits(true);
        let bare = config.with_decode_padding_mode(DecodePaddingMode::RequireNone);
        [
            GeneralPurpose::new(alphabet, bare),
            GeneralPurpose::new(alphabet, config),
        ]
    }
    [engines(&alphabet::STANDARD), engines(&alphabet::URL_SAFE)]
};

#[cfg(test)]
mod tests;
