//! Go-compatible parsing and formatting: quoted strings, numbers, booleans, durations and CSV.
//!
//! Crates such as `csv` and `humantime` accept other input than Go, and lack the error texts that etcd prints.

use std::time::Duration;

use unicode_properties::{GeneralCategoryGroup, UnicodeGeneralCategory};

/// Go's `strconv.ErrSyntax` and `strconv.ErrRange`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NumError {
    #[error("invalid syntax")]
    Syntax,
    #[error("value out of range")]
    Range,
}

/// Quotes bytes like Go's `%q`: printable characters are kept, and everything else is escaped.
pub fn quote(bytes: &[u8]) -> String {
    let mut out = String::with_capacity(bytes.len() + 2);
    out.push('"');
    for chunk in bytes.utf8_chunks() {
        chunk.valid().chars().for_each(|c| quote_char(c, &mut out));
        for byte in chunk.invalid() {
            push_hex_escape(*byte, &mut out);
        }
    }
    out.push('"');
    out
}

/// Like [`quote`], for text. Rust's `{:?}` is no substitute: its escapes differ, and change between releases.
pub fn quote_text(text: &str) -> String {
    quote(text.as_bytes())
}

/// Quotes a list like Go's `%q`: `["a" "b"]`.
pub fn quote_list(texts: &[String]) -> String {
    let quoted = Vec::from_iter(texts.iter().map(|text| quote_text(text)));
    format!("[{}]", quoted.join(" "))
}

fn quote_char(c: char, out: &mut String) {
    match c {
        '"' => out.push_str("\\\""),
        '\\' => out.push_str("\\\\"),
        '\x07' => out.push_str("\\a"),
        '\x08' => out.push_str("\\b"),
        '\x0c' => out.push_str("\\f"),
        '\n' => out.push_str("\\n"),
        '\r' => out.push_str("\\r"),
        '\t' => out.push_str("\\t"),
        '\x0b' => out.push_str("\\v"),
        ' '..='~' => out.push(c),
        c if c.is_ascii() => push_hex_escape(c as u8, out),
        c if is_printable(c) => out.push(c),
        c if c <= '\u{ffff}' => out.push_str(&format!("\\u{:04x}", c as u32)),
        c => out.push_str(&format!("\\U{:08x}", c as u32)),
    }
}

/// Appends a byte in the form `\x0a`.
pub fn push_hex_escape(byte: u8, out: &mut String) {
    let digit = |value: u8| char::from(b"0123456789abcdef"[usize::from(value)]);
    out.push_str("\\x");
    out.push(digit(byte >> 4));
    out.push(digit(byte & 0xf));
}

/// Like Go's `unicode.IsPrint`: letters, marks, numbers, punctuation, symbols and the ASCII space.
pub fn is_printable(c: char) -> bool {
    use GeneralCategoryGroup::{Other, Separator};
    c == ' ' || !matches!(c.general_category_group(), Separator | Other)
}

/// Parses a Go string literal, in double quotes or backquotes, at the start of `text`.
///
/// Returns its value and the remaining text.
pub fn unquote_prefix(text: &str) -> Option<(Vec<u8>, &str)> {
    if let Some(rest) = text.strip_prefix('`') {
        let end = rest.find('`')?;
        return Some((rest.as_bytes()[..end].to_vec(), &rest[end + 1..]));
    }

    let mut value = Vec::new();
    let mut rest = text.strip_prefix('"')?;
    loop {
        let c = rest.chars().next()?;
        rest = &rest[c.len_utf8()..];
        match c {
            '"' => return Some((value, rest)),
            '\\' => rest = unescape(rest, &mut value)?,
            c => value.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes()),
        }
    }
}

/// Decodes the escape sequence after a backslash into `value`. Returns the remaining text.
fn unescape<'a>(text: &'a str, value: &mut Vec<u8>) -> Option<&'a str> {
    let c = text.chars().next()?;
    let rest = &text[c.len_utf8()..];
    let simple = match c {
        'a' => 7,
        'b' => 8,
        'f' => 12,
        'n' => b'\n',
        'r' => b'\r',
        't' => b'\t',
        'v' => 11,
        '\\' | '"' => c as u8,
        'x' => {
            value.push(u8::from_str_radix(rest.get(..2)?, 16).ok()?);
            return rest.get(2..);
        }
        '0'..='7' => {
            value.push(u8::from_str_radix(text.get(..3)?, 8).ok()?);
            return text.get(3..);
        }
        'u' | 'U' => {
            let digits = if c == 'u' { 4 } else { 8 };
            let code = u32::from_str_radix(rest.get(..digits)?, 16).ok()?;
            let c = char::from_u32(code)?;
            value.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes());
            return rest.get(digits..);
        }
        _ => return None,
    };
    value.push(simple);
    Some(rest)
}

/// Parses a signed integer. With base 0, the prefix determines the base.
pub fn int(text: &str, base: u32) -> Result<i64, NumError> {
    let (negative, digits) = match text.as_bytes().first() {
        Some(b'-') => (true, &text[1..]),
        Some(b'+') => (false, &text[1..]),
        _ => (false, text),
    };

    let magnitude = uint(digits, base)?;
    let value = if negative {
        0i64.checked_sub_unsigned(magnitude)
    } else {
        i64::try_from(magnitude).ok()
    };
    value.ok_or(NumError::Range)
}

/// Parses an unsigned integer. With base 0, the prefix determines the base.
pub fn uint(text: &str, base: u32) -> Result<u64, NumError> {
    let (digits, base) = match base {
        0 => prefixed(text).ok_or(NumError::Syntax)?,
        base => (text.to_string(), base),
    };
    if digits.is_empty() || !digits.chars().all(|c| c.is_digit(base)) {
        return Err(NumError::Syntax);
    }
    u64::from_str_radix(&digits, base).map_err(|_| NumError::Range)
}

/// Parses a boolean in any spelling that Go accepts.
pub fn boolean(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Some(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Some(false),
        _ => None,
    }
}

/// Like [`int`], with the error text of `strconv.ParseInt`.
pub fn parse_int(text: &str, base: u32) -> Result<i64, String> {
    int(text, base).map_err(|error| strconv_error("ParseInt", text, error))
}

/// Like [`uint`], with the error text of `strconv.ParseUint`.
pub fn parse_uint(text: &str, base: u32) -> Result<u64, String> {
    uint(text, base).map_err(|error| strconv_error("ParseUint", text, error))
}

/// Parses a float, with the error text of `strconv.ParseFloat`.
pub fn parse_float(text: &str) -> Result<f64, String> {
    let number = text.parse();
    number.map_err(|_| strconv_error("ParseFloat", text, NumError::Syntax))
}

/// Like [`boolean`], with the error text of `strconv.ParseBool`.
pub fn parse_bool(text: &str) -> Result<bool, String> {
    boolean(text).ok_or_else(|| strconv_error("ParseBool", text, NumError::Syntax))
}

fn strconv_error(function: &str, text: &str, error: NumError) -> String {
    format!(
        "strconv.{function}: parsing {}: {error}",
        quote(text.as_bytes())
    )
}

/// Returns the digits and the base of `0x…`, `0b…`, `0o…`, `0…` or a decimal number. Allows `_` between digits.
fn prefixed(text: &str) -> Option<(String, u32)> {
    let lower = text.to_ascii_lowercase();
    let (digits, base) = match lower.as_bytes() {
        [b'0', b'x', ..] => (&lower[2..], 16),
        [b'0', b'b', ..] => (&lower[2..], 2),
        [b'0', b'o', ..] => (&lower[2..], 8),
        [b'0', _, ..] => (&lower[1..], 8),
        _ => (&lower[..], 10),
    };
    let misplaced =
        digits.ends_with('_') || digits.contains("__") || (base == 10 && digits.starts_with('_'));
    (!misplaced).then(|| (digits.replace('_', ""), base))
}

/// Formats a float like Go's `%g`: the shortest exact form, with an exponent below 0.0001 and from a million on.
pub fn format_float(number: f64) -> String {
    let scientific = format!("{number:e}");
    let (digits, exponent) = scientific.split_once('e').unwrap_or((&scientific, "0"));
    let exponent: i32 = exponent.parse().unwrap_or_default();
    match exponent {
        ..-4 => format!("{digits}e-{:02}", -exponent),
        6.. => format!("{digits}e+{exponent:02}"),
        _ => number.to_string(),
    }
}

/// Parses a duration like `time.ParseDuration`. A negative duration becomes zero.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    if let Some(nanos) = crate::parse_duration_ns(text) {
        return Ok(Duration::from_nanos(nanos.max(0) as u64));
    }

    let quoted = quote(text.as_bytes());
    let is_number = |part: &str| part.chars().all(|c| c.is_ascii_digit() || c == '.');
    let unsigned = text.trim_start_matches(['-', '+']);
    let unit = unsigned
        .split(|c: char| c.is_ascii_digit() || c == '.')
        .rfind(|part| !part.is_empty());
    let begins_with_digit = unsigned.starts_with(|c: char| c.is_ascii_digit());

    Err(match unit {
        None if begins_with_digit && is_number(unsigned) => {
            format!("time: missing unit in duration {quoted}")
        }
        Some(unit) if begins_with_digit => format!(
            "time: unknown unit {} in duration {quoted}",
            quote(unit.as_bytes())
        ),
        _ => format!("time: invalid duration {quoted}"),
    })
}

/// Formats nanoseconds like Go's `time.Duration`.
pub fn format_duration(nanos: i64) -> String {
    let sign = if nanos < 0 { "-" } else { "" };
    let length = crate::format_duration(Duration::from_nanos(nanos.unsigned_abs()));
    format!("{sign}{length}")
}

/// Splits one line of CSV. Items may be in double quotes.
pub fn split_csv(text: &str) -> Result<Vec<String>, String> {
    if text.is_empty() {
        return Ok(Vec::new());
    }

    let mut items = Vec::new();
    let mut rest = text;
    loop {
        let (item, after) = match rest.strip_prefix('"') {
            Some(quoted) => quoted_item(quoted).ok_or_else(|| csv_error(text, rest, "\""))?,
            None => {
                let end = rest.find(',').unwrap_or(rest.len());
                if rest[..end].contains('"') {
                    return Err(csv_error(text, rest, "bare \" in non-quoted-field"));
                }
                (rest[..end].to_string(), &rest[end..])
            }
        };
        items.push(item);

        match after.strip_prefix(',') {
            Some(next) => rest = next,
            None if after.is_empty() => return Ok(items),
            None => {
                return Err(csv_error(
                    text,
                    rest,
                    "extraneous or missing \" in quoted-field",
                ));
            }
        }
    }
}

/// Parses a quoted item, starting after its opening quote. `""` is an escaped quote.
fn quoted_item(text: &str) -> Option<(String, &str)> {
    let mut item = String::new();
    let mut rest = text;
    loop {
        let end = rest.find('"')?;
        item.push_str(&rest[..end]);
        rest = &rest[end + 1..];
        match rest.strip_prefix('"') {
            Some(after) => {
                item.push('"');
                rest = after;
            }
            None => return Some((item, rest)),
        }
    }
}

fn csv_error(text: &str, rest: &str, what: &str) -> String {
    let column = text.len() - rest.len() + 1;
    format!("parse error on line 1, column {column}: {what}")
}

/// Formats a lease ID like Go's `%016x`, where a minus sign counts towards the width.
pub fn lease_id(id: i64) -> String {
    if id < 0 {
        format!("-{:015x}", id.unsigned_abs())
    } else {
        format!("{id:016x}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_have_an_exponent_where_go_gives_them_one() {
        let cases = [
            (0.00042, "0.00042"),
            (0.000042, "4.2e-05"),
            (1634.5753, "1634.5753"),
            (123456.7, "123456.7"),
            (1234567.8, "1.2345678e+06"),
            (1.0, "1"),
        ];
        for (number, text) in cases {
            assert_eq!(format_float(number), text);
        }
    }

    #[test]
    fn strings_are_quoted_as_go_does() {
        let cases: &[(&[u8], &str)] = &[
            (b"foo", r#""foo""#),
            (b"a\"b\\", r#""a\"b\\""#),
            (b"\0\n\x1b\x7f", r#""\x00\n\x1b\x7f""#),
            (b"\xff\xc3", r#""\xff\xc3""#),
            (
                "ü'\u{a0}\u{200b}\u{301}".as_bytes(),
                "\"ü'\\u00a0\\u200b\u{301}\"",
            ),
            ("😀\u{e0001}".as_bytes(), "\"😀\\U000e0001\""),
        ];
        for (bytes, quoted) in cases {
            assert_eq!(quote(bytes), *quoted);
        }
    }

    #[test]
    fn literals_are_read_as_go_does() {
        type Case = (&'static str, Option<(&'static [u8], &'static str)>);
        let cases: &[Case] = &[
            (r#""a\tb" rest"#, Some((b"a\tb", " rest"))),
            (r#""\x00\377\u00fc""#, Some((b"\0\xff\xc3\xbc", ""))),
            (r"`a\n`)", Some((br"a\n", ")"))),
            (r#""open"#, None),
            (r#""\q""#, None),
            ("plain", None),
        ];
        for (text, wanted) in cases {
            let read = unquote_prefix(text);
            let read = read.as_ref().map(|(value, rest)| (&value[..], *rest));
            assert_eq!(read, *wanted, "{text}");
        }
    }

    #[test]
    fn numbers_are_read_with_go_errors() {
        assert_eq!(parse_int("-0x10", 0), Ok(-16));
        assert_eq!(parse_int("1_000", 0), Ok(1000));
        assert_eq!(parse_int("017", 0), Ok(15));
        assert_eq!(parse_int("0", 0), Ok(0));
        assert_eq!(parse_int("7fffffffffffffff", 16), Ok(i64::MAX));
        assert_eq!(parse_int("-9223372036854775808", 10), Ok(i64::MIN));
        let cases = [
            (
                parse_int("zz", 16).unwrap_err(),
                "strconv.ParseInt: parsing \"zz\": invalid syntax",
            ),
            (
                parse_int("8000000000000000", 16).unwrap_err(),
                "strconv.ParseInt: parsing \"8000000000000000\": value out of range",
            ),
            (
                parse_uint("-1", 10).unwrap_err(),
                "strconv.ParseUint: parsing \"-1\": invalid syntax",
            ),
            (
                parse_bool("x").unwrap_err(),
                "strconv.ParseBool: parsing \"x\": invalid syntax",
            ),
            (
                parse_duration("abc").unwrap_err(),
                "time: invalid duration \"abc\"",
            ),
            (
                parse_duration("1").unwrap_err(),
                "time: missing unit in duration \"1\"",
            ),
            (
                parse_duration("1x").unwrap_err(),
                "time: unknown unit \"x\" in duration \"1x\"",
            ),
        ];
        for (error, text) in cases {
            assert_eq!(error, text);
        }
    }

    #[test]
    fn lists_are_split_as_csv() {
        let cases: &[(&str, &[&str])] = &[
            ("", &[]),
            ("a,b", &["a", "b"]),
            ("a, b,", &["a", " b", ""]),
            (r#""a,b",c"#, &["a,b", "c"]),
            (r#""a""b""#, &[r#"a"b"#]),
        ];
        for (text, items) in cases {
            assert_eq!(split_csv(text).unwrap(), *items, "{text}");
        }
        assert!(split_csv("a\"b").is_err());
    }

    #[test]
    fn lease_ids_are_sixteen_characters_wide() {
        assert_eq!(lease_id(0x1234), "0000000000001234");
        assert_eq!(lease_id(-1), "-000000000000001");
        assert_eq!(lease_id(i64::MIN), "-8000000000000000");
    }
}
