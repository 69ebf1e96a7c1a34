//! Authentication: passwords, and the tokens that identify users afterwards.

mod jwt;
pub(crate) mod passwords;
mod signing;

use std::sync::Arc;

use kv_state::auth::tokens;

use self::jwt::Jwt;
use self::passwords::{Passwords, random};
use super::config::{AuthToken, Config};

/// The kind of tokens that this member issues and accepts.
pub(super) enum Tokens {
    /// No tokens are issued, so every login fails.
    Off,
    Simple,
    Signed(Arc<Jwt>),
}

/// The authentication settings and caches of a member.
pub(crate) struct Logins {
    pub(super) tokens: Tokens,
    pub(crate) passwords: Passwords,
}

impl Logins {
    /// Reads the key files of `--auth-token`. Fails if the flag is invalid.
    pub(crate) fn open(config: &Config) -> Result<Logins, String> {
        let tokens = match AuthToken::parse(&config.auth_token)? {
            AuthToken::Off => Tokens::Off,
            AuthToken::Simple => Tokens::Simple,
            AuthToken::Jwt(options) => Tokens::Signed(Arc::new(Jwt::open(options)?)),
        };
        Ok(Logins {
            tokens,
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
        let good = bytes.into_iter().filter(|byte| *byte < 208);
        let drawn = good.map(|byte| char::from(ALPHABET[usize::from(byte % 52)]));
        letters.extend(drawn.take(tokens::LETTERS - letters.len()));
    }
    letters
}
