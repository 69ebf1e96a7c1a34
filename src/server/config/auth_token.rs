//! Parses `--auth-token`: the type of the tokens, followed by options in the form `,name=value`.

use std::collections::HashMap;
use std::time::Duration;

use kv_base::text::go;

const BAD_OPTIONS: &str = "auth: invalid auth options";

const DEFAULT_JWT_TTL: Duration = Duration::from_secs(300);

#[derive(Clone, Debug)]
pub(crate) enum AuthToken {
    Off,
    Simple,
    Jwt(JwtOptions),
}

#[derive(Clone, Debug)]
pub(crate) struct JwtOptions {
    pub(crate) sign_method: String,
    /// The paths of the key files. Empty if not given.
    pub(crate) private_key: String,
    pub(crate) public_key: String,
    /// The lifetime of a token. An error is reported only after the key files have been read.
    pub(crate) ttl: Result<Duration, String>,
}

impl AuthToken {
    pub(crate) fn parse(text: &str) -> Result<AuthToken, String> {
        let mut words = text.split(',');
        let kind = words.next().unwrap_or_default();
        let mut options = HashMap::new();
        for word in words {
            let (name, value) = word.split_once('=').ok_or(BAD_OPTIONS)?;
            if value.contains('=') || options.insert(name, value).is_some() {
                return Err(BAD_OPTIONS.into());
            }
        }
        let option = |name: &'static str| options.get(name).copied().unwrap_or_default();
        match kind {
            "" => Ok(AuthToken::Off),
            "simple" => Ok(AuthToken::Simple),
            "jwt" => Ok(AuthToken::Jwt(JwtOptions {
                sign_method: option("sign-method").to_string(),
                private_key: option("priv-key").to_string(),
                public_key: option("pub-key").to_string(),
                ttl: match option("ttl") {
                    "" => Ok(DEFAULT_JWT_TTL),
                    ttl => go::parse_duration(ttl),
                },
            })),
            _ => Err(BAD_OPTIONS.into()),
        }
    }
}
