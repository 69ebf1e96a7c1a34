//! Authentication: passwords, and the tokens that identify users afterwards.

mod jwt;
pub(crate) mod passwords;
mod signing;

use std::collections::HashMap;
use std::sync::Arc;

use kv_interfaces::Reason;
use kv_state::auth::tokens;

use self::jwt::Jwt;
use self::passwords::{Passwords, random};
use super::config::Config;

/// The kind of tokens that this member issues and accepts.
pub(super) enum Tokens {
    /// No tokens are issued, so every login fails.
    Off,
    Simple,
    Signed(Arc<Jwt>),
}

impl Tokens {
    /// Parses `--auth-token`: the type of the tokens, followed by options in the form `,name=value`.
    fn open(text: &str) -> Result<Tokens, Reason> {
        const BAD_OPTIONS: &str = "auth: invalid auth options";

        let mut words = text.split(',');
        let kind = words.next().unwrap_or_default();
        let mut options = HashMap::new();
        for word in words {
            let (name, value) = word.split_once('=').ok_or(BAD_OPTIONS)?;
            if value.contains('=') || options.insert(name, value).is_some() {
                return Err(BAD_OPTIONS.into());
            }
        }

        for name in options.keys() {
            let is_for_jwt = matches!(*name, "sign-method" | "pub-key" | "priv-key" | "ttl");
            if kind != "jwt" || !is_for_jwt {
                tracing::warn!("the option {name:?} of --auth-token has no effect");
            }
        }

        match kind {
            "" => Ok(Tokens::Off),
            "simple" => Ok(Tokens::Simple),
            "jwt" => Ok(Tokens::Signed(Arc::new(Jwt::open(&options)?))),
            _ => Err(BAD_OPTIONS.into()),
        }
    }
}

/// The authentication settings and caches of a member.
pub(crate) struct Logins {
    pub(super) tokens: Tokens,
    pub(crate) passwords: Passwords,
}

impl Logins {
    /// Reads the key files of `--auth-token`. Fails if the flag is invalid.
    pub(crate) fn open(config: &Config) -> Result<Logins, Reason> {
        Ok(Logins {
            tokens: Tokens::open(&config.auth_token)?,
            passwords: Passwords::new(config.bcrypt_cost),
        })
    }
}

/// Returns the random letters for a new simple token.
pub(super) fn random_letters() -> String {
    const ALPHABET: &[u8; 52] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";
    // Skip random bytes of 208 (4 * 52 letters) or more, because they would make some letters more likely than others.
    let mut letters = String::new();
    while letters.len() < tokens::LETTERS {
        let bytes: [u8; 64] = random();
        let unbiased = bytes.into_iter().filter(|byte| *byte < 208);
        let drawn = unbiased.map(|byte| char::from(ALPHABET[usize::from(byte % 52)]));
        letters.extend(drawn.take(tokens::LETTERS - letters.len()));
    }
    letters
}
