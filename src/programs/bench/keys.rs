//! Chooses the key of each request: sequentially, uniformly at random, or with a Zipf distribution. Also names the keys.

use kv_client::prefix_end;
use kv_cmdline::{Failure, Voice};
use kv_text::quote_bytes_for_shell;

/// A prime larger than any key space. Multiplying by it spreads the popular keys over the key space.
const SCATTER: u128 = (1 << 61) - 1;

/// The number of keys in a load, and their distribution.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KeySpace {
    size: u64,
    order: Order,
}

#[derive(Clone, Copy, Debug)]
enum Order {
    Sequential,
    Random,
    Skewed(Zipf),
}

impl KeySpace {
    /// `zipf` is the exponent of the Zipf distribution; 0 means uniform.
    pub(crate) fn new(size: i64, sequential: bool, zipf: f64) -> Result<KeySpace, Failure> {
        let positive = u64::try_from(size).ok().filter(|size| *size > 0);
        let size =
            positive.ok_or_else(|| format!("expected positive --key-space-size, got ({size})"))?;
        if !zipf.is_finite() || zipf < 0.0 {
            return Err(format!("expected --zipf to be 0 or more, got ({zipf})").into());
        }

        let order = match sequential {
            true => Order::Sequential,
            false if zipf > 0.0 => Order::Skewed(Zipf::new(size, zipf)),
            false => Order::Random,
        };
        Ok(KeySpace { size, order })
    }

    pub(crate) fn size(&self) -> u64 {
        self.size
    }

    /// The key of request `n`.
    pub(crate) fn pick(&self, n: u64) -> u64 {
        match self.order {
            Order::Sequential => n % self.size,
            Order::Random => fastrand::u64(..self.size),
            Order::Skewed(zipf) => {
                let rank = u128::from(zipf.pick(fastrand::f64) - 1);
                (rank * SCATTER % u128::from(self.size)) as u64
            }
        }
    }
}

/// Draws ranks `1..=size` with a probability proportional to `rank^-exponent`.
///
/// This is rejection-inversion sampling. It maps a random area under the curve `x^-exponent` to the `x` where that area
/// ends, and rejects the draw if it falls outside the rank's own bar. It needs no table, and usually only one draw.
#[derive(Clone, Copy, Debug)]
struct Zipf {
    size: f64,
    exponent: f64,
    /// The sampler draws a random area under the curve `x^-exponent` between `first` and `last`. `first` maps to rank
    /// 1, and `last` to the highest rank.
    first: f64,
    last: f64,
}

impl Zipf {
    fn new(size: u64, exponent: f64) -> Zipf {
        let mut zipf = Zipf {
            size: size as f64,
            exponent,
            first: 0.0,
            last: 0.0,
        };
        zipf.first = zipf.area(1.5) - 1.0;
        zipf.last = zipf.area(zipf.size + 0.5);
        zipf
    }

    /// The area under the curve `x^-exponent`, from 1 to `x`.
    fn area(&self, x: f64) -> f64 {
        let power = 1.0 - self.exponent;
        if power.abs() < 1e-9 {
            x.ln()
        } else {
            (x.powf(power) - 1.0) / power
        }
    }

    /// The inverse of `area`.
    fn end(&self, area: f64) -> f64 {
        let power = 1.0 - self.exponent;
        if power.abs() < 1e-9 {
            area.exp()
        } else {
            (1.0 + area * power).max(0.0).powf(1.0 / power)
        }
    }

    fn pick(&self, mut random: impl FnMut() -> f64) -> u64 {
        loop {
            let area = self.last + random() * (self.first - self.last);
            let rank = self.end(area).round().clamp(1.0, self.size);
            if area >= self.area(rank + 0.5) - rank.powf(-self.exponent) {
                return rank as u64;
            }
        }
    }
}

/// Begins each key of `kv bench`, so that it differs from the keys of applications. A shell needs no quotes for it.
const MARK: &[u8] = b"@bench/";

/// The digits of a key's number, in byte order. With so many, the number fits into short keys too.
const DIGITS: &[u8] = b"0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";
pub(crate) const BASE: u64 = DIGITS.len() as u64;

/// Builds the keys of a load from their numbers.
///
/// `benchmark` has the binary keys of etcd's tool. A key of `kv bench` is text of the same size: [`MARK`], the number, and
/// padding, as in `@bench/07___`. If the size is too small for that, the mark is shortened, down to its first character.
pub(crate) struct KeyNames {
    voice: Voice,
    /// The text before the number.
    start: Vec<u8>,
    digits: u32,
    /// The size of a key with its prefix, in bytes.
    size: usize,
}

impl KeyNames {
    /// Names `count` keys. Each has `size` bytes after `prefix`.
    pub(crate) fn new(voice: Voice, prefix: &str, size: i64, count: u64) -> KeyNames {
        let size = usize::try_from(size).unwrap_or_default();
        let digits = count.saturating_sub(1).max(1).ilog(BASE) + 1;
        let mark_bytes = match voice {
            Voice::Own => size.saturating_sub(digits as usize).clamp(1, MARK.len()),
            Voice::Etcd => 0,
        };
        KeyNames {
            voice,
            start: [prefix.as_bytes(), &MARK[..mark_bytes]].concat(),
            digits,
            size: prefix.len() + size,
        }
    }

    pub(crate) fn key(&self, n: u64) -> Vec<u8> {
        if self.voice == Voice::Etcd {
            return [
                &self.start[..],
                &binary_key(n, self.size - self.start.len()),
            ]
            .concat();
        }

        let mut key = self.unpadded(n);
        key.resize(self.size.max(key.len()), b'_');
        key
    }

    pub(crate) fn has_short_mark(&self) -> bool {
        !self.start.ends_with(MARK)
    }

    fn unpadded(&self, n: u64) -> Vec<u8> {
        let places = (0..self.digits).rev();
        let digits = places.map(|place| DIGITS[(n / BASE.pow(place) % BASE) as usize]);
        self.start.iter().copied().chain(digits).collect()
    }

    /// Returns the command that deletes the keys from number `first` to `last`. A prefix could select more than these.
    pub(crate) fn deletion(&self, first: u64, last: u64) -> String {
        let key = quote_bytes_for_shell(&self.unpadded(first));
        let end = quote_bytes_for_shell(&prefix_end(&self.unpadded(last)));
        let dashes = if self.start[0] == b'-' { " --" } else { "" };
        format!("kv del{dashes} {key} {end}")
    }
}

/// Builds key number `n` like etcd's tool: a varint, padded with zero bytes to `size`.
fn binary_key(n: u64, size: usize) -> Vec<u8> {
    let mut key = Vec::with_capacity(size.max(10));
    let mut rest = n << 1;
    while rest >= 0x80 {
        key.push(rest as u8 | 0x80);
        rest >>= 7;
    }
    key.push(rest as u8);
    key.resize(size.max(key.len()), 0);
    key
}

pub(crate) fn random_bytes(len: i64) -> Vec<u8> {
    seeded_bytes(len, fastrand::u64(..))
}

/// Returns incompressible bytes that depend only on `seed`.
pub(crate) fn seeded_bytes(len: i64, seed: u64) -> Vec<u8> {
    let mut bytes = vec![0; usize::try_from(len).unwrap_or_default()];
    fastrand::Rng::with_seed(seed).fill(&mut bytes);
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_varints_padded_with_zeros() {
        let cases: [(u64, usize, &[u8]); 4] = [
            (0, 4, &[0, 0, 0, 0]),
            (1, 4, &[2, 0, 0, 0]),
            (64, 4, &[0x80, 1, 0, 0]),
            (100_000, 2, &[0xc0, 0x9a, 0x0c]),
        ];
        for (n, size, expected) in cases {
            assert_eq!(binary_key(n, size), expected, "{n}");
        }
    }

    #[test]
    fn text_keys_are_distinct_and_have_their_size() {
        for (size, count) in [(2, 62), (3, 63), (4, 10_000), (8, 1), (8, 3844), (40, 3845)] {
            let names = KeyNames::new(Voice::Own, "a/", size, count);
            let keys = Vec::from_iter((0..count).map(|n| names.key(n)));
            assert!(keys.is_sorted_by(|a, b| a < b), "{size} {count}");
            assert!(keys.iter().all(|key| key.len() as i64 == 2 + size));
            assert!(keys.concat().iter().all(u8::is_ascii_graphic));
        }
    }

    #[test]
    fn ranks_follow_the_law_of_zipf() {
        const DRAWS: usize = 200_000;
        for exponent in [0.5, 0.99, 1.0, 1.5] {
            let zipf = Zipf::new(100, exponent);
            let mut random = fastrand::Rng::with_seed(7);
            let mut counts = [0usize; 101];
            for _ in 0..DRAWS {
                counts[zipf.pick(|| random.f64()) as usize] += 1;
            }
            let weight = |rank: usize| (rank as f64).powf(-exponent);
            let all: f64 = (1..=100).map(weight).sum();
            for rank in [1, 2, 3, 10, 100] {
                let (share, wanted) = (counts[rank] as f64 / DRAWS as f64, weight(rank) / all);
                // The measured share of a rank may differ from its probability by four standard deviations.
                let slack = 4.0 * (wanted / DRAWS as f64).sqrt();
                assert!(
                    (share - wanted).abs() < slack,
                    "{exponent}: rank {rank} has {share}, not {wanted}"
                );
            }
        }
    }

    #[test]
    fn scattering_maps_ranks_to_distinct_keys() {
        let seen: std::collections::BTreeSet<u128> =
            (0..1000u128).map(|rank| rank * SCATTER % 1000).collect();
        assert_eq!(seen.len(), 1000);
    }
}
