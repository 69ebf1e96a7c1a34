//! Simple tokens: random strings that identify an authenticated user.
//!
//! A token is replicated through the log, so it is valid on all members. Tokens are kept only in memory. Each member
//! expires a token independently, when the token has not been used on that member for its TTL.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kv_interfaces::Uptime;

/// The number of random letters in a token. A dot and a log index follow them.
pub const LETTERS: usize = 16;

/// The default time after its last use at which a token expires.
const TTL: Duration = Duration::from_secs(300);

/// The maximum number of tokens in memory; they take about 200 MB. Beyond that, old tokens are dropped, and their
/// clients authenticate again. A client that logs in for every request would otherwise fill the memory.
const MAX_TOKENS: usize = 1 << 20;

/// One token may exist for this many bytes of the memory limit. They then take about a tenth of it.
const LIMIT_PER_TOKEN: usize = 2 << 10;

/// One user may have an eighth of all tokens. A client that logs in for every request then loses its old tokens, and
/// does not displace those of other users.
const USER_SHARE: usize = 8;

/// How many old tokens are checked for expiry when a token is added. More than one, so that expired tokens cannot pile
/// up.
const SWEPT_PER_TOKEN: usize = 4;

pub(crate) struct Tokens {
    ttl: Duration,
    tokens: HashMap<Arc<str>, Token>,
    /// All tokens, in the order in which they are checked for expiry.
    queue: VecDeque<Arc<str>>,
    /// The number of tokens of each user that has any.
    counts: HashMap<Arc<str>, usize>,
    limit: usize,
}

pub(crate) struct Token {
    /// All tokens of a user share its name, which can be long.
    pub(crate) user: Arc<str>,
    /// The auth revision at which the token was created.
    pub(crate) revision: u64,
    /// When the token expires, in milliseconds of this member's uptime.
    deadline: AtomicU64,
}

fn millis(time: Uptime) -> u64 {
    time.0.as_millis() as u64
}

impl Tokens {
    pub(crate) fn new(ttl: Duration) -> Tokens {
        Tokens {
            ttl: if ttl.is_zero() { TTL } else { ttl },
            tokens: HashMap::new(),
            queue: VecDeque::new(),
            counts: HashMap::new(),
            limit: MAX_TOKENS,
        }
    }

    /// Lowers the number of tokens to what a process with this memory limit can keep.
    pub(crate) fn fit_into(&mut self, memory_limit: usize) {
        self.limit = MAX_TOKENS.min(memory_limit / LIMIT_PER_TOKEN);
    }

    pub(crate) fn add(&mut self, text: &str, user: &str, revision: u64, now: Uptime) {
        self.sweep(now);

        let text: Arc<str> = text.into();
        let known = self.counts.get_key_value(user);
        let user = known.map_or_else(|| user.into(), |(name, _)| name.clone());
        let token = Token {
            user: user.clone(),
            revision,
            deadline: AtomicU64::new(millis(now + self.ttl)),
        };
        *self.counts.entry(user).or_default() += 1;
        self.queue.push_back(text.clone());
        self.tokens.insert(text, token);

        debug_assert!(
            self.tokens.len() <= self.queue.len(),
            "every token is queued for expiry"
        );
        debug_assert!(
            self.queue.len() <= self.limit + 1,
            "only the newest token may exceed the limit"
        );
    }

    fn sweep(&mut self, now: Uptime) {
        for _ in 0..SWEPT_PER_TOKEN.min(self.queue.len()) {
            let Some(text) = self.queue.pop_front() else {
                return;
            };
            let lives = |token: &Token| {
                token.deadline.load(Ordering::Relaxed) > millis(now)
                    && self.counts.get(&token.user) < Some(&(self.limit / USER_SHARE))
            };
            if self.queue.len() < self.limit && self.tokens.get(&text).is_some_and(lives) {
                self.queue.push_back(text);
            } else if let Some(token) = self.tokens.remove(&text)
                && let Some(count) = self.counts.remove(&token.user)
                && count > 1
            {
                self.counts.insert(token.user, count - 1);
            }
        }
    }

    /// Returns a token unless it has expired, and extends its lifetime.
    pub(crate) fn find(&self, text: &str, now: Uptime) -> Option<&Token> {
        let token = self.tokens.get(text)?;
        if token.deadline.load(Ordering::Relaxed) <= millis(now) {
            return None;
        }

        let later = millis(now + self.ttl);
        token.deadline.fetch_max(later, Ordering::Relaxed);
        Some(token)
    }

    pub(crate) fn clear(&mut self) {
        self.tokens.clear();
        self.queue.clear();
        self.counts.clear();
    }
}

/// Returns the log index that a token contains. The next entry after that index creates the token. Returns `None` if
/// `text` is not a simple token.
pub fn index(text: &str) -> Option<u64> {
    let (letters, index) = text.split_once('.')?;
    let has_letters =
        letters.len() == LETTERS && letters.bytes().all(|letter| letter.is_ascii_alphabetic());
    let has_digits = index.bytes().all(|digit| digit.is_ascii_digit());
    index.parse().ok().filter(|_| has_letters && has_digits)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Uptime {
        Uptime(Duration::from_secs(seconds))
    }

    #[test]
    fn a_token_lives_as_long_as_it_is_used() {
        let mut tokens = Tokens::new(Duration::from_secs(10));
        tokens.add("used", "u", 1, at(0));
        tokens.add("idle", "u", 1, at(0));
        for now in [9, 18, 27] {
            assert!(tokens.find("used", at(now)).is_some(), "{now}");
        }
        assert!(tokens.find("idle", at(10)).is_none());
        assert!(tokens.find("used", at(37)).is_none());
    }

    #[test]
    fn expired_tokens_are_freed() {
        let mut tokens = Tokens::new(Duration::from_secs(10));
        for now in 0..1000 {
            tokens.add(&now.to_string(), "u", 1, at(now));
        }
        assert!(tokens.tokens.len() < 20);
        assert_eq!(tokens.tokens.len(), tokens.queue.len());

        tokens.limit = 50;
        for number in 1000..2000 {
            tokens.add(&number.to_string(), &number.to_string(), 1, at(1000));
        }
        assert!(tokens.tokens.len() <= 51);
        assert!(tokens.find("1999", at(1000)).is_some());
    }

    #[test]
    fn a_user_with_many_logins_loses_only_its_own_tokens() {
        let mut tokens = Tokens::new(TTL);
        tokens.fit_into(16 << 20);
        tokens.add("other", "v", 1, at(0));
        for number in 0..10_000 {
            tokens.add(&number.to_string(), "u", 1, at(0));
        }
        assert!(tokens.tokens.len() <= 1025);
        assert!(tokens.find("other", at(0)).is_some());
    }

    #[test]
    fn a_token_is_sixteen_letters_and_an_index() {
        let cases = [
            ("abcdefghijklmnOP.17", Some(17)),
            ("abcdefghijklmnOP.18446744073709551615", Some(u64::MAX)),
            ("abcdefghijklmnOP.18446744073709551616", None),
            ("abcdefghijklmnOP.+17", None),
            ("abcdefghijklmnOP.", None),
            ("abcdefghijklmnOP.1.1", None),
            ("abcdefghijklmnO1.1", None),
            ("abcdefghijklmnO.1", None),
            ("abcdefghijklmnOP", None),
            ("", None),
        ];
        for (text, expected) in cases {
            assert_eq!(index(text), expected, "{text}");
        }
    }
}
