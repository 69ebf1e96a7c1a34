//! Parses parameters like Go's `ParseForm`: first from the body, then from the query.
//!
//! `form_urlencoded` accepts invalid escapes and semicolons, which Go rejects.

use http::{Method, header};
use kv_state::v2::{Code, V2Error};
use kv_text::go;

use super::BufferedRequest;

/// Go's limit on the number of parameters in a query or a body.
const MAX_PARAMETERS: usize = 10_000;

/// The names and values of a request's parameters, in order.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Form(Vec<(String, String)>);

/// Returns true if the query of a read has `quorum=true`. etcd's client sends `quorum=false` with all other reads.
pub(crate) fn asks_for_quorum(query: &str) -> bool {
    Form::parse(b"", query).is_ok_and(|form| form.bool("quorum").unwrap_or(false))
}

impl Form {
    /// Reads the parameters from the query, and from the body if it is a form.
    pub(crate) fn read(request: &BufferedRequest) -> Result<Form, V2Error> {
        let invalid = |reason: String| V2Error::of_request(Code::InvalidForm, reason);
        let body = if has_form(request) {
            request.body().as_deref()
        } else {
            Some(&[][..])
        };
        let body = body.ok_or_else(|| invalid("http: POST too large".into()))?;
        Form::parse(body, request.uri().query().unwrap_or_default()).map_err(invalid)
    }

    fn parse(body: &[u8], query: &str) -> Result<Form, String> {
        let mut form = Form::default();
        form.add(&String::from_utf8_lossy(body))?;
        form.add(query)?;
        Ok(form)
    }

    fn add(&mut self, text: &str) -> Result<(), String> {
        if text.matches('&').count() >= MAX_PARAMETERS {
            return Err("number of URL query parameters exceeded limit".into());
        }

        for pair in text.split('&').filter(|pair| !pair.is_empty()) {
            if pair.contains(';') {
                return Err("invalid semicolon separator in query".into());
            }
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            self.0.push((decode(name, true)?, decode(value, true)?));
        }
        Ok(())
    }

    /// The first value of a parameter.
    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        let found = self.0.iter().find(|(key, _)| key == name);
        found.map(|(_, value)| value.as_str())
    }

    pub(crate) fn text(&self, name: &str) -> &str {
        self.get(name).unwrap_or_default()
    }

    /// Parses a boolean parameter. It is false if absent.
    pub(crate) fn bool(&self, name: &str) -> Result<bool, V2Error> {
        let Some(value) = self.get(name) else {
            return Ok(false);
        };

        // etcd's error message quotes all parameter names except `prevExist` and `refresh`.
        let shown = match name {
            "prevExist" | "refresh" => name.to_string(),
            name => go::quote_text(name),
        };
        let refuse =
            || V2Error::of_request(Code::InvalidField, format!("invalid value for {shown}"));
        go::boolean(value).ok_or_else(refuse)
    }

    /// Parses a numeric parameter. It is 0 if absent.
    pub(crate) fn number(&self, name: &str, code: Code) -> Result<u64, V2Error> {
        let Some(value) = self.get(name) else {
            return Ok(0);
        };
        let refuse =
            |_| V2Error::of_request(code, format!("invalid value for {}", go::quote_text(name)));
        go::uint(value, 10).map_err(refuse)
    }
}

/// Returns the content type without its parameters.
pub(crate) fn media_type(request: &BufferedRequest) -> &str {
    let kind = request.headers().get(header::CONTENT_TYPE);
    let kind = kind.and_then(|kind| kind.to_str().ok()).unwrap_or_default();
    kind.split(';').next().unwrap_or_default().trim()
}

/// Returns true if the body has parameters: the request is a POST or PUT with a form content type.
fn has_form(request: &BufferedRequest) -> bool {
    let takes_form = matches!(*request.method(), Method::POST | Method::PUT);
    takes_form && media_type(request).eq_ignore_ascii_case("application/x-www-form-urlencoded")
}

/// Decodes percent escapes. With `plus`, also decodes `+` as a space.
pub(crate) fn decode(text: &str, plus: bool) -> Result<String, String> {
    let mut decoded = Vec::with_capacity(text.len());
    let mut rest = text.as_bytes();
    while let [first, after @ ..] = rest {
        rest = after;
        match first {
            b'+' if plus => decoded.push(b' '),
            b'%' => {
                let digits = after
                    .get(..2)
                    .filter(|pair| pair.iter().all(u8::is_ascii_hexdigit));
                let byte = digits
                    .and_then(|digits| std::str::from_utf8(digits).ok())
                    .and_then(|digits| u8::from_str_radix(digits, 16).ok());
                let Some(byte) = byte else {
                    let shown = String::from_utf8_lossy(&after[..after.len().min(2)]);
                    return Err(format!(
                        "invalid URL escape {}",
                        go::quote_text(&format!("%{shown}"))
                    ));
                };

                decoded.push(byte);
                rest = &after[2..];
            }
            byte => decoded.push(*byte),
        }
    }

    let text = String::from_utf8(decoded);
    Ok(text.unwrap_or_else(|invalid| String::from_utf8_lossy(invalid.as_bytes()).into_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parameters_are_read_as_go_reads_them() {
        let mut form = Form::default();
        form.add("value=a%20b%2Bc+d&dir&dir=true&&x=%C3%BC=1")
            .expect("a form");
        assert_eq!(form.text("value"), "a b+c d");
        assert_eq!((form.get("dir"), form.get("x")), (Some(""), Some("ü=1")));
        let cases = [
            ("a=%zz", r#"invalid URL escape "%zz""#),
            ("a=%4", r#"invalid URL escape "%4""#),
            ("a=1;b=2", "invalid semicolon separator in query"),
        ];
        for (text, reason) in cases {
            assert_eq!(Form::default().add(text), Err(reason.into()), "{text}");
        }
    }

    #[test]
    fn parameter_limit_matches_go() {
        let many = "a".to_string() + &"&a".repeat(MAX_PARAMETERS - 1);
        assert_eq!(Form::default().add(&many), Ok(()));
        assert!(Form::default().add(&(many + "&a")).is_err());
    }

    #[test]
    fn invalid_value_error_names_the_parameter() {
        let mut form = Form::default();
        form.add("dir=&refresh=2&ttl=-1&wait=T").expect("a form");
        let cause = |refusal: V2Error| refusal.cause;
        let cases = [
            (
                form.bool("dir").map_err(cause),
                Err(r#"invalid value for "dir""#),
            ),
            (
                form.bool("refresh").map_err(cause),
                Err("invalid value for refresh"),
            ),
            (form.bool("wait").map_err(cause), Ok(true)),
            (form.bool("absent").map_err(cause), Ok(false)),
        ];
        for (got, want) in cases {
            assert_eq!(got, want.map_err(str::to_string));
        }
        assert!(form.number("ttl", Code::TtlNotNumber).is_err());
    }
}
