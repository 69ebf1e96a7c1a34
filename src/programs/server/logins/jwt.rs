//! JSON web tokens: a user name and an auth revision with a signature.
//!
//! The keys are read once, at startup. The header of a token never selects the algorithm or the key. Verified tokens
//! are cached, because verifying a signature costs more than most requests.
//!
//! The crate `jsonwebtoken` lacks ES512, which etcd accepts.

use std::collections::HashMap;
use std::fs;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use kv_api::error::{Error, Unlisted};
use kv_interfaces::Reason;
use kv_overload::{Account, convert};
use kv_state::auth::{AuthInfo, Who};
use kv_text::go;
use parking_lot::Mutex;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Deserializer};
use serde_json::json;
use zeroize::Zeroizing;

use super::signing::Keys;

const DEFAULT_TTL: Duration = Duration::from_secs(300);

/// Maximum number of cached tokens. The limit on request headers bounds the size of each token.
const MAX_CACHED: usize = 4096;

pub(crate) struct Jwt {
    keys: Keys,
    ttl: Duration,
    /// The cache of tokens with a valid signature, and their claims.
    seen: Mutex<HashMap<String, Claims>>,
}

#[derive(Deserialize)]
struct Head {
    alg: String,
    /// The JWT header field for extensions that a verifier must support. kv supports none, so it rejects a token with
    /// this field.
    crit: Option<IgnoredAny>,
}

#[derive(Clone, Debug, Deserialize)]
struct Claims {
    username: String,
    /// The auth revision. It is an integer, but JSON has only one type of number.
    revision: f64,
    #[serde(default, deserialize_with = "seconds")]
    exp: Option<f64>,
    #[serde(default, deserialize_with = "seconds")]
    nbf: Option<f64>,
}

/// Parses a time claim of a token. Rejects `null`: if the claim is present, it must be a number.
fn seconds<'a, D: Deserializer<'a>>(from: D) -> Result<Option<f64>, D::Error> {
    f64::deserialize(from).map(Some)
}

impl Claims {
    fn is_over(&self, now: f64) -> bool {
        self.exp.is_some_and(|end| end.floor() <= now)
    }

    fn has_begun(&self, now: f64) -> bool {
        self.nbf.is_none_or(|begin| begin <= now)
    }
}

fn encode(value: &serde_json::Value) -> String {
    BASE64_URL_SAFE_NO_PAD.encode(value.to_string())
}

fn decode<T: DeserializeOwned>(part: &str) -> Option<T> {
    let text = BASE64_URL_SAFE_NO_PAD.decode(part).ok()?;
    // serde would also fill the fields of a struct from an array.
    let is_object = text.trim_ascii_start().starts_with(b"{");
    serde_json::from_slice(&text).ok().filter(|_| is_object)
}

impl Jwt {
    /// Reads the key files.
    pub(crate) fn open(options: &HashMap<&str, &str>) -> Result<Jwt, Reason> {
        let option = |name: &str| options.get(name).copied().unwrap_or_default();
        let read = |name: &str| match option(name) {
            "" => Ok(Vec::new()),
            path => fs::read(path)
                .map_err(|error| Reason::from(error).context(format!("{name} {path}"))),
        };

        // The contents of the key files are wiped when dropped.
        let private = Zeroizing::new(read("priv-key")?);
        let public = Zeroizing::new(read("pub-key")?);
        let ttl = match option("ttl") {
            "" => DEFAULT_TTL,
            ttl => go::parse_duration(ttl)?,
        };
        Ok(Jwt::new(option("sign-method"), &private, &public, ttl)?)
    }

    fn new(method: &str, private: &[u8], public: &[u8], ttl: Duration) -> Result<Jwt, String> {
        let keys = Keys::read(method, private, public)?;
        let probe = keys.sign(b"probe");
        if probe.is_some_and(|signature| !keys.verify(b"probe", &signature)) {
            return Err("auth: public and private keys don't match".into());
        }

        Ok(Jwt {
            keys,
            ttl,
            seen: Mutex::default(),
        })
    }

    /// Runs `work`, which creates or verifies a signature, on a blocking thread.
    pub(crate) async fn run<T: Send + 'static>(
        self: &Arc<Jwt>,
        client: &Arc<Account>,
        work: impl FnOnce(&Jwt) -> T + Send + 'static,
    ) -> T {
        let jwt = self.clone();
        convert(client, true, move || work(&jwt)).await
    }

    /// Creates a token for a user at an auth revision.
    pub(crate) fn sign(&self, name: &str, revision: u64, wall_ms: i64) -> Result<String, Error> {
        let end = wall_ms / 1000 + self.ttl.as_secs() as i64;
        let claims = json!({ "exp": end, "revision": revision, "username": name });
        self.seal(&claims)
            .ok_or_else(|| Unlisted::VerifyOnlyKey.into())
    }

    fn seal(&self, claims: &serde_json::Value) -> Option<String> {
        let head = json!({ "alg": self.keys.method, "typ": "JWT" });
        let text = format!("{}.{}", encode(&head), encode(claims));
        let signature = BASE64_URL_SAFE_NO_PAD.encode(self.keys.sign(text.as_bytes())?);
        Some(format!("{text}.{signature}"))
    }

    fn read(&self, token: &str) -> Option<Claims> {
        let (text, signature) = token.rsplit_once('.')?;
        let (head, claims) = text.split_once('.')?;
        let head: Head = decode(head)?;
        let signature = BASE64_URL_SAFE_NO_PAD.decode(signature).ok()?;

        let is_authentic = head.alg == self.keys.method
            && head.crit.is_none()
            && self.keys.verify(text.as_bytes(), &signature);
        let claims: Claims = is_authentic.then(|| decode(claims))??;
        // The token's auth revision must fit into u64. A negative one becomes 0, which is valid for no user.
        (claims.revision < u64::MAX as f64).then_some(claims)
    }

    /// Returns true if the token is cached, so that [`Jwt::bearer`] need not verify its signature.
    pub(crate) fn has_seen(&self, token: &str) -> bool {
        self.seen.lock().contains_key(token)
    }

    /// Returns the user of a valid token.
    pub(crate) fn bearer(&self, token: &str, wall_ms: i64) -> Option<Who> {
        let now = (wall_ms / 1000) as f64;
        let known = self.seen.lock().get(token).cloned();
        let claims = match known {
            Some(claims) => claims,
            None => {
                let claims = self.read(token)?;
                let mut seen = self.seen.lock();
                if seen.len() >= MAX_CACHED {
                    seen.clear();
                }
                seen.insert(token.to_string(), claims.clone());
                claims
            }
        };

        if claims.is_over(now) {
            self.seen.lock().remove(token);
            return None;
        }

        let begun = claims.has_begun(now);
        let who = Who::User(AuthInfo {
            name: claims.username,
            revision: claims.revision as u64,
            signed: true,
        });
        begun.then_some(who)
    }
}

#[cfg(test)]
mod tests {
    use kv_runtime::testing::seed::test_seed;
    use serde_json::Value;

    use super::super::signing;
    use super::*;

    const TTL: Duration = Duration::from_secs(300);

    const NOW_MS: i64 = 4_000_000_000_000;
    const NOW: i64 = NOW_MS / 1000;

    fn jwt(method: &str, private: &str, public: &str) -> Result<Jwt, String> {
        Jwt::new(method, private.as_bytes(), public.as_bytes(), TTL)
    }

    fn signed(name: &str, revision: u64) -> Option<Who> {
        Some(Who::User(AuthInfo {
            name: name.into(),
            revision,
            signed: true,
        }))
    }

    #[test]
    fn a_token_identifies_its_user_until_it_expires() {
        for (method, private, public) in signing::tests::pairs() {
            let jwt = jwt(method, &private, &public).expect("good keys");
            let token = jwt.sign("u", 7, NOW_MS).expect("a token");
            for _ in 0..2 {
                assert_eq!(jwt.bearer(&token, NOW_MS), signed("u", 7), "{method}");
            }
            let last = NOW_MS + 299_999;
            assert_eq!(jwt.bearer(&token, last), signed("u", 7), "{method}");
            assert_eq!(jwt.bearer(&token, last + 1), None, "{method}");
            let (text, signature) = token.rsplit_once('.').expect("three parts");
            assert_eq!(jwt.bearer(&format!("{text}."), NOW_MS), None);
            let other = jwt.sign("root", 7, NOW_MS).expect("a token");
            let (other, _) = other.rsplit_once('.').expect("three parts");
            assert_eq!(jwt.bearer(&format!("{other}.{signature}"), NOW_MS), None);
        }
    }

    #[test]
    fn missing_or_mismatched_keys_are_rejected() {
        let key = || rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key");
        let (one, other) = (key(), key());
        let (private, public) = (one.serialize_pem(), other.public_key_pem());
        let refused = jwt("ES256", &private, &public).err();
        assert_eq!(
            refused.as_deref(),
            Some("auth: public and private keys don't match")
        );
        for method in ["ES256", "HS256"] {
            let refused = jwt(method, "", "").err();
            assert_eq!(refused.as_deref(), Some("auth: missing key data"));
        }
        for method in ["", "none", "rs256", "ES521"] {
            let refused = jwt(method, &private, "").err();
            let text = "auth: invalid auth signature method";
            assert_eq!(refused.as_deref(), Some(text), "{method}");
        }
        let only = jwt("ES256", "", &public).expect("a public key is enough to verify");
        let refused = only.sign("u", 1, NOW_MS).expect_err("no private key");
        let text = "auth: token signing attempted with verify-only key";
        assert_eq!(refused.to_string(), text);
    }

    /// The signatures are valid, so only the claims can be wrong.
    #[test]
    fn invalid_claims_are_rejected() {
        let jwt = jwt("HS256", "a secret", "").expect("a good key");
        let who = |name: &str, value: Value| {
            let mut claims = json!({ "username": "u", "revision": 7, "exp": NOW + 60 });
            claims[name] = value;
            let token = jwt.seal(&claims).expect("a token");
            jwt.bearer(&token, NOW_MS)
        };
        for (name, value, expected) in [
            ("exp", json!(NOW + 1), signed("u", 7)),
            ("exp", json!(1e300), signed("u", 7)),
            ("nbf", json!(NOW), signed("u", 7)),
            ("iat", json!(NOW + 60), signed("u", 7)),
            ("aud", json!("somebody"), signed("u", 7)),
            ("revision", json!(-1), signed("u", 0)),
            ("username", json!("root\0"), signed("root\0", 7)),
        ] {
            assert_eq!(who(name, value.clone()), expected, "{name} {value}");
        }
        for (name, value) in [
            ("exp", json!(NOW)),
            ("exp", json!(NOW - 1)),
            ("exp", json!(0)),
            ("exp", json!("never")),
            ("exp", Value::Null),
            ("nbf", json!(NOW + 1)),
            ("nbf", json!([])),
            ("username", Value::Null),
            ("username", json!(5)),
            ("username", json!(["root"])),
            ("revision", Value::Null),
            ("revision", json!("7")),
            ("revision", json!(u64::MAX)),
            ("revision", json!(1e300)),
        ] {
            assert_eq!(who(name, value.clone()), None, "{name} {value}");
        }
        let raw = |claims: &str| {
            let head = encode(&json!({ "alg": "HS256" }));
            let text = format!("{head}.{}", BASE64_URL_SAFE_NO_PAD.encode(claims));
            let signature = jwt.keys.sign(text.as_bytes()).expect("a signature");
            let signature = BASE64_URL_SAFE_NO_PAD.encode(signature);
            jwt.bearer(&format!("{text}.{signature}"), NOW_MS)
        };
        let good = r#"{"username":"u","revision":7}"#;
        assert_eq!(raw(good), signed("u", 7), "`exp` is optional");
        for claims in [
            "",
            "{}",
            "[]",
            r#"["u",7]"#,
            r#"{"username":"u","revision":1e400}"#,
            r#"{"username":"u","username":"root","revision":7}"#,
            r#"{"username":"u","revision":7}x"#,
            &format!("{}{good}", "[".repeat(100_000)),
        ] {
            assert_eq!(raw(claims), None, "{}", &claims[..claims.len().min(99)]);
        }
    }

    #[test]
    fn the_header_of_a_token_cannot_select_the_algorithm_or_key() {
        let pairs = signing::tests::pairs();
        let find = |name: &str| pairs.iter().find(|pair| pair.0 == name).expect("a method");
        let (_, private, public) = find("RS256");
        let ours = jwt("RS256", private, public).expect("good keys");
        let claims = json!({ "username": "root", "revision": 7 });
        let forge = |head: Value, keys: Option<&Keys>| {
            let text = format!("{}.{}", encode(&head), encode(&claims));
            let signature = keys.and_then(|keys| keys.sign(text.as_bytes()));
            let signature = BASE64_URL_SAFE_NO_PAD.encode(signature.unwrap_or_default());
            ours.bearer(&format!("{text}.{signature}"), NOW_MS)
        };
        let keys = |name: &str, private: &str| {
            Keys::read(name, private.as_bytes(), b"").expect("good keys")
        };
        let right = keys("RS256", private);
        assert_eq!(
            forge(json!({ "alg": "RS256" }), Some(&right)),
            signed("root", 7)
        );
        // The public key is not secret, so it must not work as an HMAC key.
        let public_as_secret = keys("HS256", public);
        let other = rcgen::KeyPair::generate_for(&rcgen::PKCS_RSA_SHA256).expect("a key");
        let other = keys("RS256", &other.serialize_pem());
        let attacks = [
            (json!({ "alg": "none" }), None),
            (json!({ "alg": "None" }), None),
            (json!({ "alg": "" }), None),
            (json!({ "alg": "RS256" }), None),
            (json!({}), Some(&right)),
            (json!({ "alg": ["RS256"] }), Some(&right)),
            (json!({ "alg": "HS256" }), Some(&public_as_secret)),
            (json!({ "alg": "RS256" }), Some(&public_as_secret)),
            (json!(["RS256", null]), Some(&right)),
            (json!({ "alg": "RS512" }), Some(&right)),
            (json!({ "alg": "PS256" }), Some(&right)),
            (json!({ "alg": "RS256", "crit": ["exp"] }), Some(&right)),
            (
                json!({ "alg": "RS256", "jwk": { "kty": "RSA" } }),
                Some(&other),
            ),
            (
                json!({ "alg": "RS256", "jku": "https://localhost/" }),
                Some(&other),
            ),
            (
                json!({ "alg": "RS256", "kid": "../../dev/null" }),
                Some(&other),
            ),
        ];
        for (head, keys) in attacks {
            assert_eq!(forge(head.clone(), keys), None, "{head}");
        }
    }

    /// Every modified token is rejected, and none causes a panic.
    #[test]
    fn modified_tokens_are_rejected() {
        let mut random = fastrand::Rng::with_seed(test_seed());
        for (method, private, public) in signing::tests::pairs() {
            let jwt = jwt(method, &private, &public).expect("good keys");
            let token = jwt.sign("u", 7, NOW_MS).expect("a token");
            for _ in 0..1000 {
                let mut bytes = token.clone().into_bytes();
                let at = random.usize(..bytes.len());
                match random.u32(..5) {
                    0 => bytes[at] ^= 1 << random.u32(..8),
                    1 => bytes[at] = b"AZaz09-_.=+/ "[random.usize(..13)],
                    2 => bytes.truncate(at),
                    3 => bytes.insert(at, b"Aa.="[random.usize(..4)]),
                    _ => drop(bytes.drain(at..=random.usize(at..bytes.len()))),
                }
                let changed = String::from_utf8_lossy(&bytes);
                if changed != token {
                    assert_eq!(jwt.bearer(&changed, NOW_MS), None, "{method} {changed}");
                }
            }
            assert_eq!(jwt.bearer(&token, NOW_MS), signed("u", 7));
        }
    }
}
