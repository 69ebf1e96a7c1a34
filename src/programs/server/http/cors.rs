//! Checks of the `Host` and `Origin` headers. Without them, any web page could send requests through a visitor's
//! browser.

use http::{HeaderMap, HeaderValue, header};

pub(crate) fn without_port(host: &str) -> &str {
    match host.strip_prefix('[') {
        Some(rest) => rest.split(']').next().unwrap_or_default(),
        None => host.rsplit_once(':').map_or(host, |(name, _)| name),
    }
}

pub(crate) fn host_allowed(listed: &[String], host: &str) -> bool {
    listed.is_empty() || listed.iter().any(|name| name == "*" || name == host)
}

/// Returns true if `--cors` allows this origin.
pub(crate) fn origin_allowed(listed: &[String], origin: Option<&HeaderValue>) -> bool {
    let any = listed.is_empty() || listed.iter().any(|item| item == "*");
    any || origin.is_some_and(|origin| listed.iter().any(|item| *origin == item.as_str()))
}

/// Adds the CORS headers to a response, if the origin is allowed.
pub(crate) fn allow_origin(
    listed: &[String],
    origin: Option<&HeaderValue>,
    headers: &mut HeaderMap,
) {
    if !origin_allowed(listed, origin) {
        return;
    }

    let allowed = match origin {
        Some(origin) if !origin_allowed(listed, None) => origin.clone(),
        _ => HeaderValue::from_static("*"),
    };
    let methods = HeaderValue::from_static("POST, GET, OPTIONS, PUT, DELETE");
    let names = HeaderValue::from_static("accept, content-type, authorization");
    headers.insert(header::ACCESS_CONTROL_ALLOW_METHODS, methods);
    headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, allowed);
    headers.insert(header::ACCESS_CONTROL_ALLOW_HEADERS, names);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_are_compared_without_their_port() {
        let listed = ["a.example".to_string(), "::1".to_string()];
        let cases = [
            ("a.example", true),
            ("a.example:1234", true),
            ("[::1]:80", true),
            ("A.example", false),
            ("x.a.example", false),
            ("", false),
        ];
        for (host, allowed) in cases {
            assert_eq!(host_allowed(&listed, without_port(host)), allowed, "{host}");
        }
        assert!(host_allowed(&["*".to_string()], "anything"));
    }

    #[test]
    fn origins_are_echoed_only_if_listed() {
        let listed = ["http://a.example:80".to_string()];
        let cases = [
            ("http://a.example:80", Some("http://a.example:80")),
            ("http://b.example:80", None),
        ];
        for (origin, want) in cases {
            let mut headers = HeaderMap::new();
            let origin = HeaderValue::from_static(origin);
            allow_origin(&listed, Some(&origin), &mut headers);
            let got = headers.get(header::ACCESS_CONTROL_ALLOW_ORIGIN);
            assert_eq!(got.and_then(|value| value.to_str().ok()), want);
        }
    }
}
