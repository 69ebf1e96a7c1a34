//! Passwords, hashed and checked where it holds nobody up.
//!
//! One check takes a processor about 50 ms, on purpose. So it is done by threads of its own, which give way to all
//! others, from a queue that is bounded. A password that was right is remembered, by a hash that means nothing outside
//! of this process, until the user has another one: whoever logs in often costs one check.
//!
//! A user who does not exist takes as long as one who does. No address can occupy all threads, unless there is only one,
//! so a client that tries many passwords does not lock out the others.

use std::collections::HashSet;
use std::hash::BuildHasher;
use std::hash::RandomState;
use std::net::Ipv6Addr;
use std::num::NonZero;
use std::sync::Arc;
use std::sync::OnceLock;
use std::sync::mpsc;
use std::sync::mpsc::SyncSender;
use std::thread;

use aws_lc_rs::digest;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::sync::oneshot;
use tonic::Code;

use crate::auth::Secret;
use crate::error::ApiError;
use crate::error::Error;
use crate::error::Unlisted;
use crate::util::turns::Turns;

/// Passwords that may wait for their turn. Most who ask do not wait that long.
const QUEUED_PASSWORDS: usize = 1024;

/// The longest password that bcrypt looks at.
const LONGEST_BYTES: usize = 72;

/// Passwords that are remembered.
const MOST_KNOWN: usize = 1 << 16;

/// The niceness of the threads: other threads go first, but logins do not starve.
const NICENESS: i32 = 5;

/// Groups of addresses, by a hash. Each has [`checks_per_group`].
const ADDRESS_GROUPS: usize = 256;

/// Passwords of a group that may always wait, whatever other groups send.
const WAITING_PER_GROUP: usize = 256;

/// Further passwords that may wait, of all groups together. After a restart, all clients behind a proxy log in at once.
/// One thread checks this many in seven minutes.
const WAITING_SHARED: usize = 8192;

type Job = Box<dyn FnOnce() + Send>;

pub struct Passwords {
    cost: u32,
    /// The threads start when there is something for them.
    queue: OnceLock<SyncSender<Job>>,
    known: Arc<Known>,
    /// For each group of addresses: permits for a check, and for waiting to be checked.
    turns: Vec<(Semaphore, Semaphore)>,
    shared: Semaphore,
    hasher: RandomState,
}

/// The passwords that were right.
#[derive(Default)]
struct Known {
    key: OnceLock<[u8; 32]>,
    /// Added to by the threads that check passwords, looked at by each login.
    digests: Mutex<HashSet<[u8; 32]>>,
}

impl Known {
    /// Of a password and what it was held against, which is another hash with every change.
    fn digest(&self, password: &str, secret: &Secret) -> [u8; 32] {
        let mut digest = digest::Context::new(&digest::SHA256);
        digest.update(self.key.get_or_init(random));
        digest.update(&(secret.hash.len() as u64).to_le_bytes());
        digest.update(&secret.hash);
        digest.update(password.as_bytes());
        let digest = digest.finish();
        digest.as_ref().try_into().expect("SHA-256 has 32 bytes")
    }

    fn has(&self, password: &str, secret: &Secret) -> bool {
        secret.is_real && self.digests.lock().contains(&self.digest(password, secret))
    }

    fn keep(&self, password: &str, secret: &Secret) {
        let mut digests = self.digests.lock();
        if digests.len() >= MOST_KNOWN {
            digests.clear();
        }
        digests.insert(self.digest(password, secret));
    }
}

impl Passwords {
    pub fn new(cost: u32) -> Passwords {
        Passwords {
            cost,
            queue: OnceLock::new(),
            known: Arc::default(),
            turns: (0..ADDRESS_GROUPS)
                .map(|_| {
                    let checks = Semaphore::new(checks_per_group(threads()));
                    (checks, Semaphore::new(WAITING_PER_GROUP))
                })
                .collect(),
            shared: Semaphore::new(WAITING_SHARED),
            hasher: RandomState::new(),
        }
    }

    /// The hash of a password, as Go writes it.
    pub async fn hash(&self, password: String) -> Result<String, Error> {
        if password.len() > LONGEST_BYTES {
            return Err(Unlisted::PasswordTooLong.into());
        }
        let cost = self.cost;
        let hashed = self
            .run(move || bcrypt::hash_with_result(password, cost))
            .await?;
        let hashed = hashed.map_err(|error| Error::other(Code::Unknown, error.to_string()))?;
        Ok(hashed.format_for_version(bcrypt::Version::TwoA))
    }

    /// Whether this is the password that `secret` is about. `from` is the address of who says so.
    pub async fn check(&self, from: &str, password: String, secret: Secret) -> Result<bool, Error> {
        // Nobody has one, and many that wait would fill the memory.
        if password.len() > LONGEST_BYTES {
            return Ok(false);
        }
        if self.known.has(&password, &secret) {
            return Ok(true);
        }
        let turn = self.hasher.hash_one(place(from)) as usize % ADDRESS_GROUPS;
        let (turn, places) = &self.turns[turn];
        let _place = places
            .try_acquire()
            .or_else(|_| self.shared.try_acquire())
            .map_err(|_| ApiError::TooManyRequests)?;
        let _turn = turn.acquire().await;
        // Somebody may have waited for the same.
        if self.known.has(&password, &secret) {
            return Ok(true);
        }
        let known = self.known.clone();
        self.run(move || known.check(&password, &secret)).await
    }

    async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Error> {
        if Turns::current().is_some() {
            return Ok(work());
        }
        let (done, answer) = oneshot::channel();
        let job = move || {
            // Whoever has given up costs nothing.
            if !done.is_closed() {
                done.send(work()).ok();
            }
        };
        let queue = self.queue.get_or_init(start);
        match queue.try_send(Box::new(job)) {
            Ok(()) => answer.await.map_err(|_| ApiError::Stopped.into()),
            Err(_) => Err(ApiError::TooManyRequests.into()),
        }
    }
}

/// Where somebody is, as far as he cannot choose: of the new kind of addresses, a house has very many.
fn place(from: &str) -> String {
    let host = from.rsplit_once(':').map_or(from, |(host, _)| host);
    match host.trim_matches(['[', ']']).parse::<Ipv6Addr>() {
        Ok(address) => format!("{:?}", &address.segments()[..4]),
        Err(_) => host.into(),
    }
}

impl Known {
    fn check(&self, password: &str, secret: &Secret) -> bool {
        let hash = str::from_utf8(&secret.hash).unwrap_or_default();
        let right = bcrypt::verify(password, hash).unwrap_or(false);
        let right = right && password.len() <= LONGEST_BYTES && secret.is_real;
        if right {
            self.keep(password, secret);
        }
        right
    }
}

/// How many threads check passwords: half as many as there are processors.
fn threads() -> usize {
    let processors = thread::available_parallelism().map_or(1, NonZero::get);
    processors.div_ceil(2)
}

/// How many passwords of a group of addresses are checked at the same time. All clients behind a proxy or a load balancer
/// have one address, so it may use all threads but one.
fn checks_per_group(threads: usize) -> usize {
    threads.saturating_sub(1).max(1)
}

fn start() -> SyncSender<Job> {
    let (queue, jobs) = mpsc::sync_channel::<Job>(QUEUED_PASSWORDS);
    let jobs = Arc::new(Mutex::new(jobs));
    for _ in 0..threads() {
        let jobs = jobs.clone();
        let work = move || {
            // Concerns this thread alone. Without it everything works, only less quietly.
            rustix::process::setpriority_process(None, NICENESS).ok();
            loop {
                let next = jobs.lock().recv();
                let Ok(job) = next else {
                    return;
                };
                job();
            }
        };
        thread::Builder::new()
            .name("passwords".into())
            .spawn(work)
            .ok();
    }
    queue
}

/// Bytes that nobody can guess.
pub fn random<const N: usize>() -> [u8; N] {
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
        let checked = passwords.check("@", password.into(), secret);
        checked.await.expect("an answer")
    }

    async fn secret(passwords: &Passwords, password: &str) -> Secret {
        let hash = passwords.hash(password.into()).await.expect("a hash");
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
            assert_eq!(checks_per_group(threads), checks, "{threads} threads");
        }
    }

    #[tokio::test]
    async fn an_address_that_fills_the_queue_does_not_lock_out_others() {
        let passwords = Passwords::new(4);
        let group = |from: &str| passwords.hasher.hash_one(place(from)) as usize % ADDRESS_GROUPS;
        let mut others = (1..).map(|host| format!("10.0.0.{host}:1"));
        let other = others.find(|it| group(it) != group("@")).expect("endless");
        // No check of this group starts, so all of them wait.
        passwords.turns[group("@")].0.forget_permits(usize::MAX);
        let login = || Box::pin(passwords.check("@", String::new(), Secret::default()));
        let mut waiting = Vec::new();
        for _ in 0..WAITING_PER_GROUP + WAITING_SHARED {
            let mut next = login();
            assert!((&mut next).now_or_never().is_none());
            waiting.push(next);
        }
        let rejected = login().await.expect_err("the queue is full");
        assert!(matches!(rejected, Error::Api(ApiError::TooManyRequests)));
        let secret = secret(&passwords, "secret").await;
        let checked = passwords.check(&other, "secret".into(), secret).await;
        assert!(checked.expect("it has its own queue"));
    }

    #[tokio::test]
    async fn only_the_right_password_is_right() {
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
            // The second time it is remembered, if it was right.
            for _ in 0..2 {
                let checked = check(&passwords, given, secret.clone()).await;
                assert_eq!(checked, right, "{own:?} {given:?}");
            }
        }
        let secret = secret(&passwords, &long).await;
        assert!(!check(&passwords, &(long.clone() + "p"), secret).await);
        let refused = passwords.hash(long + "p").await.expect_err("too long");
        assert_eq!(
            refused.to_string(),
            "bcrypt: password length exceeds 72 bytes"
        );
    }

    #[tokio::test]
    async fn a_remembered_password_is_forgotten_with_the_next_one() {
        let passwords = Passwords::new(4);
        let first = secret(&passwords, "secret").await;
        assert!(check(&passwords, "secret", first.clone()).await);
        assert!(passwords.known.has("secret", &first));
        assert!(!passwords.known.has("other", &first));
        // The same word again, and still another password.
        let next = secret(&passwords, "secret").await;
        assert!(!passwords.known.has("secret", &next));
    }

    /// It is checked all the same, so that the time does not tell who exists.
    #[tokio::test]
    async fn the_password_of_another_user_is_never_right() {
        let passwords = Passwords::new(4);
        let real = secret(&passwords, "secret").await;
        assert!(check(&passwords, "secret", real.clone()).await);
        let unreal = Secret {
            is_real: false,
            ..real
        };
        assert!(!check(&passwords, "secret", unreal).await);
    }
}
