//! Hashes and verifies passwords on workers of their own.
//!
//! A bcrypt check takes about 50 ms of CPU time. A valid password is cached as a digest with a per-process key, so a
//! user that logs in often costs one check. The check for an unknown user takes as long as that for a known one.

use std::collections::HashMap;
use std::num::NonZero;
use std::sync::{Arc, OnceLock};
use std::thread;

use aws_lc_rs::digest;
use kv_api::error::{Detailed, Error, Unlisted};
use kv_overload::{Account, Workers};
use kv_state::auth::Secret;
use parking_lot::Mutex;

/// bcrypt ignores the bytes of a password beyond this length.
const MAX_PASSWORD_BYTES: usize = 72;

/// The cache is emptied at this many passwords, which take about 1 MB. It would otherwise keep those of deleted users.
/// That makes no guess cheaper: only a bcrypt check brings a password back.
const MAX_CACHED: usize = 4096;

pub(crate) struct Passwords {
    cost: u32,
    known: Arc<ValidPasswords>,
    workers: Workers,
}

/// The cache of valid passwords.
#[derive(Default)]
struct ValidPasswords {
    key: OnceLock<[u8; 32]>,
    /// The valid password for each bcrypt hash. The workers add them, and each login looks its password up here.
    cached: Mutex<HashMap<Vec<u8>, Cached>>,
}

/// Passwords are stored as their digests.
#[derive(Default)]
struct Cached {
    valid: [u8; 32],
    /// The last wrong password. Repeating it does not count as a guess, because a client may have an old password.
    last_wrong: [u8; 32],
    /// True after a wrong guess, until bcrypt has checked any password for this hash.
    is_guessed: bool,
}

impl ValidPasswords {
    fn digest(&self, password: &str, secret: &Secret) -> [u8; 32] {
        let mut digest = digest::Context::new(&digest::SHA256);
        digest.update(self.key.get_or_init(random));
        digest.update(&(secret.hash.len() as u64).to_le_bytes());
        digest.update(&secret.hash);
        digest.update(password.as_bytes());
        let digest = digest.finish();
        digest.as_ref().try_into().expect("SHA-256 has 32 bytes")
    }

    /// Returns true if the password is cached as valid. After a wrong guess, only a worker gets that answer.
    /// Otherwise a client could cancel all logins that do not succeed at once, and guess without waiting for bcrypt.
    fn has(&self, password: &str, secret: &Secret, is_worker: bool) -> bool {
        let digest = self.digest(password, secret);
        let mut all = self.cached.lock();
        let Some(cached) = all.get_mut(&secret.hash).filter(|_| secret.is_real) else {
            return false;
        };

        if digest != cached.valid {
            cached.is_guessed |= digest != cached.last_wrong;
            cached.last_wrong = digest;
            return false;
        }
        is_worker || !cached.is_guessed
    }

    fn keep(&self, password: &str, secret: &Secret) {
        let valid = self.digest(password, secret);
        let mut all = self.cached.lock();
        if all.len() >= MAX_CACHED {
            all.clear();
        }
        all.entry(secret.hash.clone()).or_default().valid = valid;
    }
}

impl Passwords {
    pub(crate) fn new(cost: u32) -> Passwords {
        let processors = thread::available_parallelism().map_or(1, NonZero::get);
        Passwords {
            cost,
            known: Arc::default(),
            workers: Workers::new(processors.div_ceil(2)),
        }
    }

    /// Hashes a password in the format of Go's bcrypt.
    pub(crate) async fn hash(
        &self,
        client: &Arc<Account>,
        password: String,
    ) -> Result<String, Error> {
        if password.len() > MAX_PASSWORD_BYTES {
            return Err(Unlisted::PasswordTooLong.into());
        }

        let cost = self.cost;
        let hash = move || bcrypt::hash_with_result(password, cost);
        let hashed = self.workers.run(client, hash).await;
        let hashed = hashed.map_err(|error| Detailed::HashFailed {
            reason: error.to_string(),
        })?;
        Ok(hashed.format_for_version(bcrypt::Version::TwoA))
    }

    /// Returns true if `password` matches `secret`.
    pub(crate) async fn check(
        &self,
        client: &Arc<Account>,
        password: String,
        secret: Secret,
    ) -> bool {
        let password = significant(password);
        if self.known.has(&password, &secret, false) {
            return true;
        }

        let known = self.known.clone();
        let cost = self.cost;
        // Another login may have verified the same password while this one has waited.
        let check =
            move || known.has(&password, &secret, true) || known.check(&password, &secret, cost);
        self.workers.run(client, check).await
    }
}

impl ValidPasswords {
    fn check(&self, password: &str, secret: &Secret, cost: u32) -> bool {
        let hash = str::from_utf8(&secret.hash).unwrap_or_default();
        let Ok(is_correct) = bcrypt::verify(password, hash) else {
            // Take the usual time even without a valid hash. Otherwise failed logins could flood the log.
            std::hint::black_box(bcrypt::hash(password, cost)).ok();
            return false;
        };

        let is_correct = is_correct && secret.is_real;
        if is_correct {
            self.keep(password, secret);
        }

        if let Some(cached) = self.cached.lock().get_mut(&secret.hash) {
            cached.is_guessed = false;
        }
        is_correct
    }
}

/// Cuts off the end of a long password, which bcrypt ignores. Old releases of etcd let users set such passwords.
pub(crate) fn significant(password: String) -> String {
    password[..password.ceil_char_boundary(MAX_PASSWORD_BYTES)].into()
}

/// Cryptographically secure random bytes.
pub(crate) fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    let source = rustls::crypto::aws_lc_rs::default_provider().secure_random;
    source
        .fill(&mut bytes)
        .expect("the system has random numbers");
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn check(passwords: &Passwords, password: &str, secret: Secret) -> bool {
        let client = Arc::default();
        let checked = passwords.check(&client, password.into(), secret);
        checked.await
    }

    async fn secret(passwords: &Passwords, password: &str) -> Secret {
        let hash = passwords
            .hash(&Arc::default(), password.into())
            .await
            .expect("a hash");
        Secret {
            hash: hash.into_bytes(),
            is_real: true,
            ..Secret::default()
        }
    }

    #[tokio::test]
    async fn only_the_correct_password_is_accepted() {
        let passwords = Passwords::new(4);
        let long = "p".repeat(72);
        let cases = [
            ("secret", "secret", true),
            ("secret", "secret2", false),
            ("secret", "", false),
            ("", "", true),
            ("", "x", false),
            (&long, &long, true),
            (&long, &long[1..], false),
        ];
        for (own, given, right) in cases {
            let secret = secret(&passwords, own).await;
            // The second iteration finds a valid password in the cache.
            for _ in 0..2 {
                let checked = check(&passwords, given, secret.clone()).await;
                assert_eq!(checked, right, "{own:?} {given:?}");
            }
        }
        let secret = secret(&passwords, &long).await;
        assert!(check(&passwords, &(long.clone() + "x"), secret).await);
        let refused = passwords
            .hash(&Arc::default(), long + "p")
            .await
            .expect_err("too long");
        assert_eq!(
            refused.to_string(),
            "bcrypt: password length exceeds 72 bytes"
        );
    }

    #[tokio::test]
    async fn a_password_change_invalidates_the_cache() {
        let passwords = Passwords::new(4);
        let first = secret(&passwords, "secret").await;
        assert!(check(&passwords, "secret", first.clone()).await);
        assert!(passwords.known.has("secret", &first, true));
        assert!(!passwords.known.has("other", &first, true));
        // Setting the same password again gives another hash.
        let next = secret(&passwords, "secret").await;
        assert!(!passwords.known.has("secret", &next, true));
    }

    /// A hash is checked even for an unknown user, so that the response time does not reveal which users exist.
    #[tokio::test]
    async fn an_unknown_user_is_rejected_with_any_password() {
        let passwords = Passwords::new(4);
        let real = secret(&passwords, "secret").await;
        assert!(check(&passwords, "secret", real.clone()).await);
        let unreal = Secret {
            is_real: false,
            ..real
        };
        assert!(!check(&passwords, "secret", unreal).await);
    }

    #[tokio::test]
    async fn the_cache_does_not_speed_up_guessing() {
        let passwords = Passwords::new(4);
        let secret = secret(&passwords, "secret").await;
        let is_instant = |password| passwords.known.has(password, &secret, false);
        assert!(check(&passwords, "secret", secret.clone()).await);
        assert!(is_instant("secret"));
        assert!(!is_instant("guess") && !is_instant("secret"));
        assert!(check(&passwords, "secret", secret.clone()).await);
        assert!(!is_instant("secret"), "a valid login grants no free guess");
        assert!(!check(&passwords, "guess", secret.clone()).await);
        assert!(!is_instant("guess") && is_instant("secret"), "no new guess");
    }

    #[tokio::test]
    async fn old_passwords_are_forgotten_and_then_need_bcrypt_again() {
        let passwords = Passwords::new(4);
        let first = secret(&passwords, "secret").await;
        assert!(check(&passwords, "secret", first.clone()).await);

        let mut other = first.clone();
        for number in 0..3 * MAX_CACHED {
            other.hash = number.to_string().into();
            passwords.known.keep("secret", &other);
        }
        assert!(passwords.known.cached.lock().len() <= MAX_CACHED);

        assert!(!passwords.known.has("secret", &first, true));
        assert!(check(&passwords, "secret", first).await);
    }

    /// A hash of cost 10 takes about 50 ms, and a busy machine only makes it slower.
    #[tokio::test]
    async fn login_without_a_stored_hash_still_runs_bcrypt() {
        let (passwords, start) = (Passwords::new(10), std::time::Instant::now());
        assert!(!check(&passwords, "guess", Secret::default()).await);
        assert!(start.elapsed().as_millis() >= 5);
    }
}
