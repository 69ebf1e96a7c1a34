//! An input is a token, or the header and the claims of one that gets a valid signature. A zero byte separates those two.

#![no_main]

// The module is private to the server. This way it stays so, and the rest of the server is not built.
#[allow(dead_code)]
#[path = "../../../src/programs/server/logins"]
mod logins {
    pub(crate) mod jwt;
    mod signing;
}

use std::sync::LazyLock;

use aws_lc_rs::hmac;
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use kv_state::auth::Who;
use serde_json::Value;

use self::logins::jwt::Jwt;

kv_fuzz::target!(read, seeds());

const SECRET: &[u8] = b"a secret";
const NOW: i64 = 2_000_000_000;

static JWT: LazyLock<Jwt> = LazyLock::new(|| {
    std::fs::write("secret", SECRET).unwrap();
    Jwt::open(&[("sign-method", "HS256"), ("priv-key", "secret")].into()).unwrap()
});
static ISSUED: LazyLock<String> = LazyLock::new(|| JWT.sign("alice", 7, NOW * 1000).unwrap());

fn seeds() -> Vec<Vec<u8>> {
    // One mutation turns `crit_` into `crit`, which the server rejects.
    let head = r#"{"alg":"HS256","typ":"JWT","crit_":["exp"]}"#;
    let claims = [
        r#"{"username":"alice","revision":7}"#,
        r#"{"exp":2000000001,"nbf":2000000000,"revision":7,"username":"zo\u00eb"}"#,
        r#"{"aud":["a",{"b":null}],"exp":2.1e9,"revision":1.8e19,"username":"\ud83d\ude00"}"#,
    ];
    let unsigned = claims.map(|claims| format!("{head}\0{claims}").into_bytes());
    [&unsigned[..], &[ISSUED.clone().into_bytes()]].concat()
}

fn read(input: &[u8]) -> Option<()> {
    match input.iter().position(|byte| *byte == 0) {
        Some(at) => read_signed(&input[..at], &input[at + 1..]),
        None => read_unsigned(str::from_utf8(input).ok()?),
    }
}

/// Without the key, a client can change no byte of a token.
fn read_unsigned(token: &str) -> Option<()> {
    JWT.bearer(token, NOW * 1000)?;
    assert_eq!(token, *ISSUED);
    Some(())
}

/// An accepted token has the server's algorithm, is valid now, and names the user in its claims.
fn read_signed(head: &[u8], claims: &[u8]) -> Option<()> {
    let encode = |part: &[u8]| BASE64_URL_SAFE_NO_PAD.encode(part);
    let text = format!("{}.{}", encode(head), encode(claims));
    let signature = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, SECRET), text.as_bytes());
    let token = format!("{text}.{}", encode(signature.as_ref()));

    let [who, cached] = [(); 2].map(|()| JWT.bearer(&token, NOW * 1000));
    assert_eq!(who, cached);
    let Who::User(user) = who? else {
        panic!("a token names a user");
    };

    // The server does not validate the strings and numbers of fields that it skips, so these calls can fail.
    let head: Value = serde_json::from_slice(head).ok()?;
    let claims: Value = serde_json::from_slice(claims).ok()?;
    let time = |name| claims.get(name).map(|time| time.as_f64().unwrap());
    assert_eq!(head["alg"], "HS256");
    assert!(head["crit"].is_null());
    assert_eq!(claims["username"], user.name);
    assert_eq!(claims["revision"].as_f64().unwrap() as u64, user.revision);
    assert!(time("exp").is_none_or(|end| end > NOW as f64));
    assert!(time("nbf").is_none_or(|begin| begin <= NOW as f64));
    Some(())
}
