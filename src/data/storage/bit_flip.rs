//! Corrects a single flipped bit with the help of a CRC32C. Only a salvage does this.
//!
//! Other damage to `n` bits looks like a single flip with a probability of `n` in 2³².

/// The polynomial of CRC32C, with the lowest power in the highest bit.
const POLYNOMIAL: u32 = 0x82F6_3B78;

/// Flips the bit that makes `bytes` intact, if there is one. It can also be in a length or in the checksum.
/// The time is quadratic, so `bytes` must be short.
pub(crate) fn correct_by_trial(bytes: &mut [u8], is_intact: impl Fn(&[u8]) -> bool) {
    for bit in 0..8 * bytes.len() {
        bytes[bit / 8] ^= 1 << (bit % 8);
        if is_intact(bytes) {
            return;
        }
        bytes[bit / 8] ^= 1 << (bit % 8);
    }
}

/// Returns `bytes` with the bit flipped that explains the `syndrome`: the XOR of the expected and the actual checksum.
/// The checksummed data must end with `bytes`. The time is linear.
pub(crate) fn correct_by_syndrome(bytes: &[u8], syndrome: u32) -> Option<Vec<u8>> {
    // The effect of a bit on the checksum depends only on its distance from the end.
    let mut effect = 1;
    let bit = (0..8 * bytes.len()).rfind(|_| {
        effect = (effect >> 1) ^ ((effect & 1) * POLYNOMIAL);
        effect == syndrome
    })?;

    let mut corrected = bytes.to_vec();
    corrected[bit / 8] ^= 1 << (bit % 8);
    Some(corrected)
}

#[cfg(test)]
mod tests {
    use crc32c::crc32c;

    use super::*;

    #[test]
    fn one_flipped_bit_is_corrected_and_two_are_left_alone() {
        let intact = b"/registry/pods".to_vec();
        let syndrome = |bytes: &[u8]| crc32c(bytes) ^ crc32c(&intact);
        for first in 0..8 * intact.len() {
            for second in 0..=first {
                let mut bytes = intact.clone();
                bytes[first / 8] ^= 1 << (first % 8);
                bytes[second / 8] ^= u8::from(second < first) << (second % 8);
                let expected = (first == second).then(|| intact.clone());
                assert_eq!(correct_by_syndrome(&bytes, syndrome(&bytes)), expected);

                let expected = expected.unwrap_or(bytes.clone());
                correct_by_trial(&mut bytes, |bytes| syndrome(bytes) == 0);
                assert_eq!(bytes, expected);
            }
        }
    }
}
