//! Prints the HTTP/2 headers of client requests for debugging.

use std::sync::LazyLock;

use http::{Request, Version};

/// True with `GODEBUG=http2debug=2`, which operators and etcd's test suites use to see what clients send.
static ENABLED: LazyLock<bool> = LazyLock::new(|| {
    std::env::var("GODEBUG").is_ok_and(|settings| settings.contains("http2debug=2"))
});

/// If enabled, prints each header of an HTTP/2 request on standard error, in the format of Go's server.
pub fn show_headers<B>(request: &Request<B>) {
    if request.version() != Version::HTTP_2 || !*ENABLED {
        return;
    }

    let uri = request.uri();
    let scheme = uri.scheme_str().unwrap_or_default();
    let authority = uri.authority().map_or("", |authority| authority.as_str());
    let path = uri.path_and_query().map_or("", |path| path.as_str());
    let named = (request.headers().iter())
        .map(|(name, value)| (name.as_str(), String::from_utf8_lossy(value.as_bytes())));
    let headers = [
        (":method", request.method().as_str().into()),
        (":scheme", scheme.into()),
        (":path", path.into()),
        (":authority", authority.into()),
    ];

    for (name, value) in headers.into_iter().chain(named) {
        let is_secret = name.ends_with("token") || name.ends_with("authorization");
        let value = if is_secret { "***" } else { &value };
        super::remark(format_args!(
            "http2: decoded hpack field header field {name:?} = {value:?}"
        ));
    }
}
