//! Hashes and verifies passwords on dedicated threads.
//!
//! A bcrypt check takes about 50 ms of CPU time. The threads have a low priority and a bounded queue. A valid password
//! is cached as a digest with a per-process key, so a user that logs in often costs one check.
//!
//! The check for an unknown user takes as long as that for a known one. No address can occupy all threads, unless there
//! is only one, so a client that tries many passwords does not lock out other addresses. The connections of
//! one address take turns.

use std::collections::HashMap;
use std::num::NonZero;
use std::sync::mpsc::SyncSender;
use std::sync::{Arc, OnceLock, mpsc};
use std::thread;

use aws_lc_rs::digest;
use kv_api::error::{ApiError, Detailed, Error, Unlisted};
use kv_net::memory::Account;
use kv_net::{ClientKey, Permits};
use kv_runtime::blocking::SimScheduler;
use kv_state::auth::Secret;
use parking_lot::Mutex;
use tokio::sync::oneshot;

/// bcrypt ignores the bytes of a password beyond this length.
const MAX_PASSWORD_BYTES: usize = 72;

/// Maximum number of valid passwords in the cache.
const MAX_CACHED: usize = 1 << 16;

/// The niceness of the password threads: other threads have priority, but logins do not starve.
const NICENESS: i32 = 5;

type Job = Box<dyn FnOnce() + Send>;

pub(crate) struct Passwords {
    cost: u32,
    /// The job queue of the bcrypt threads. The threads start when the first password is hashed or checked.
    queue: OnceLock<SyncSender<Job>>,
    known: Arc<ValidPasswords>,
    /// Permits to check or hash a password. Jobs must not fill `queue`: a rejected guess would not wait for bcrypt.
    checks: Permits,
}

/// The cache of valid passwords.
#[derive(Default)]
struct ValidPasswords {
    key: OnceLock<[u8; 32]>,
    /// The valid password for each bcrypt hash. The bcrypt threads add them, and each login looks its password up here.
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

    /// Returns true if the password is cached as valid. After a wrong guess, the caller also needs a permit for bcrypt.
    /// Otherwise a client could cancel all logins that do not succeed at once, and guess without waiting for bcrypt.
    fn has(&self, password: &str, secret: &Secret, has_permit: bool) -> bool {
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
        has_permit || !cached.is_guessed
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
        Passwords {
            cost,
            queue: OnceLock::new(),
            known: Arc::default(),
            checks: Permits::with_share(all_checks(), checks_per_address(threads())),
        }
    }

    /// Hashes a password in the format of Go's bcrypt.
    pub(crate) async fn hash(&self, client: &Account, password: String) -> Result<String, Error> {
        if password.len() > MAX_PASSWORD_BYTES {
            return Err(Unlisted::PasswordTooLong.into());
        }
        let (permit, cost) = (self.checks.acquire(client).await, self.cost);
        let hash = move || {
            let _permit = permit;
            bcrypt::hash_with_result(password, cost)
        };
        let hashed = self.run(hash).await?;
        let hashed = hashed.map_err(|error| Detailed::HashFailed {
            reason: error.to_string(),
        })?;
        Ok(hashed.format_for_version(bcrypt::Version::TwoA))
    }

    /// Returns true if `password` matches `secret`.
    pub(crate) async fn check(
        &self,
        client: &Account,
        password: String,
        secret: Secret,
    ) -> Result<bool, Error> {
        let password = significant(password);
        if self.known.has(&password, &secret, false) {
            return Ok(true);
        }
        let permit = self.checks.acquire(client).await;
        // Another login may have verified the same password meanwhile.
        if self.known.has(&password, &secret, true) {
            return Ok(true);
        }
        let (known, cost) = (self.known.clone(), self.cost);
        self.run(move || {
            // Move the permit for a password check into the job, because the job keeps running if the login is
            // cancelled.
            let _permit = permit;
            known.check(&password, &secret, cost)
        })
        .await
    }

    async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Error> {
        if SimScheduler::current().is_some() {
            return Ok(work());
        }
        let (done, answer) = oneshot::channel();
        let job = move || {
            // Compute it even for a cancelled login. Its guess was compared with the cache, and must cost as much as any.
            done.send(work()).ok();
        };
        let queue = self.queue.get_or_init(start);
        match queue.try_send(Box::new(job)) {
            Ok(()) => answer.await.map_err(|_| ApiError::Stopped.into()),
            Err(_) => Err(ApiError::TooManyRequests.into()),
        }
    }
}

impl ValidPasswords {
    fn check(&self, password: &str, secret: &Secret, cost: u32) -> bool {
        let hash = str::from_utf8(&secret.hash).unwrap_or_default();
        let Ok(right) = bcrypt::verify(password, hash) else {
            // Take the usual time even without a valid hash. Otherwise failed logins could flood the log.
            std::hint::black_box(bcrypt::hash(password, cost)).ok();
            return false;
        };
        let right = right && secret.is_real;
        if right {
            self.keep(password, secret);
        }
        if let Some(cached) = self.cached.lock().get_mut(&secret.hash) {
            cached.is_guessed = false;
        }
        right
    }
}

/// Cuts off the end of a long password, which bcrypt ignores. Old releases of etcd let users set such passwords.
pub(crate) fn significant(password: String) -> String {
    password[..password.ceil_char_boundary(MAX_PASSWORD_BYTES)].into()
}

/// How many threads check passwords: half as many as there are processors.
fn threads() -> usize {
    let processors = thread::available_parallelism().map_or(1, NonZero::get);
    processors.div_ceil(2)
}

/// Returns how many passwords from one address are checked at once: one less than the number of
/// threads, but at least 1. The limit is high because all clients behind a proxy or a load balancer share one address.
fn checks_per_address(threads: usize) -> usize {
    threads.saturating_sub(1).max(1)
}

/// Every address can have its checks in the queue. So a cached password waits only for the guesses of its own group of
/// addresses.
fn all_checks() -> usize {
    ClientKey::GROUPS * checks_per_address(threads())
}

fn start() -> SyncSender<Job> {
    let (queue, jobs) = mpsc::sync_channel::<Job>(all_checks());
    let jobs = Arc::new(Mutex::new(jobs));
    for _ in 0..threads() {
        let jobs = jobs.clone();
        let work = move || {
            // On Linux this affects only the calling thread. If it fails, the thread runs with normal priority.
            rustix::process::setpriority_process(None, NICENESS).ok();
            loop {
                let next = jobs.lock().recv();
                let Ok(job) = next else {
                    return;
                };
                job();
            }
        };
        kv_runtime::threads::spawn("passwords", work).ok();
    }
    queue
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
    use futures_util::FutureExt;

    use super::*;

    async fn check(passwords: &Passwords, password: &str, secret: Secret) -> bool {
        let client = Account::default();
        let checked = passwords.check(&client, password.into(), secret);
        checked.await.expect("an answer")
    }

    async fn secret(passwords: &Passwords, password: &str) -> Secret {
        let hash = passwords
            .hash(&Account::default(), password.into())
            .await
            .expect("a hash");
        Secret {
            hash: hash.into_bytes(),
            is_real: true,
            ..Secret::default()
        }
    }

    #[test]
    fn an_address_leaves_one_thread_to_the_others() {
        let cases = [(1, 1), (2, 1), (3, 2), (8, 7)];
        for (threads, checks) in cases {
            assert_eq!(checks_per_address(threads), checks, "{threads} threads");
        }
    }

    #[test]
    fn flood_of_guesses_delays_another_connection_by_one_check() {
        let passwords = Passwords::new(4);
        let (queue, jobs) = mpsc::sync_channel(all_checks());
        passwords.queue.get_or_init(|| queue);
        let secret = Secret {
            is_real: true,
            ..Secret::default()
        };
        passwords.known.keep("secret", &secret);
        let (busy, other) = (Account::default(), Account::default());
        let guess =
            |number: u32| Box::pin(passwords.check(&busy, number.to_string(), secret.clone()));
        let mut guesses: Vec<_> = (0..10_000).map(guess).collect();
        for guess in &mut guesses {
            assert!(guess.as_mut().now_or_never().is_none());
        }
        let mut login = Box::pin(passwords.check(&other, "secret".into(), secret.clone()));
        assert!(login.as_mut().now_or_never().is_none(), "may be a guess");
        jobs.try_recv().expect("a job")();
        assert!(matches!(login.now_or_never(), Some(Ok(true))));
    }

    #[test]
    fn new_passwords_do_not_fill_the_queue_of_logins() {
        let passwords = Passwords::new(4);
        let (queue, jobs) = mpsc::sync_channel(all_checks());
        passwords.queue.get_or_init(|| queue);
        let client = Account::default();
        for _ in 0..2 * all_checks() {
            assert!(
                passwords
                    .hash(&client, "new".into())
                    .now_or_never()
                    .is_none()
            );
        }
        assert_eq!(jobs.try_iter().count(), checks_per_address(threads()));
    }

    #[tokio::test]
    async fn a_cancelled_login_keeps_its_permit_until_its_job_ends() {
        let passwords = Passwords::new(4);
        let (queue, jobs) = mpsc::sync_channel(1);
        passwords.queue.get_or_init(|| queue);
        let free = || passwords.checks.available_permits();
        let (all, client) = (free(), Account::default());
        let login = passwords.check(&client, String::new(), Secret::default());
        assert!(login.now_or_never().is_none());
        assert_eq!(free(), all - 1);
        jobs.try_recv().expect("a job")();
        assert_eq!(free(), all);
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
            .hash(&Account::default(), long + "p")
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

    /// A hash of cost 10 takes about 50 ms, and a busy machine only makes it slower.
    #[tokio::test]
    async fn login_without_a_stored_hash_still_runs_bcrypt() {
        let (passwords, start) = (Passwords::new(10), std::time::Instant::now());
        assert!(!check(&passwords, "guess", Secret::default()).await);
        assert!(start.elapsed().as_millis() >= 5);
    }

    #[test]
    fn guesses_from_other_addresses_do_not_delay_a_cached_password() {
        let passwords = Passwords::new(4);
        let (queue, _jobs) = mpsc::sync_channel(all_checks());
        passwords.queue.get_or_init(|| queue);
        let secret = Secret {
            is_real: true,
            ..Secret::default()
        };
        passwords.known.keep("secret", &secret);
        let remote =
            |host: usize| kv_net::Remote::new(format!("10.0.{}.{}:1", host / 256, host % 256));
        for host in 1..ClientKey::GROUPS {
            let guessing = remote(host);
            for _ in 0..checks_per_address(threads()) {
                let guess = passwords.check(&guessing.memory, "wrong".into(), secret.clone());
                assert!(guess.now_or_never().is_none());
            }
        }
        let user = remote(0);
        let login = passwords.check(&user.memory, "secret".into(), secret);
        assert!(matches!(login.now_or_never(), Some(Ok(true))));
    }
}
