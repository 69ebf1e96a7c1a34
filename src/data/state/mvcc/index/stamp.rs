//! Packs a version of a key into 24 bytes.

use super::Version;
use crate::mvcc::Revision;

/// A key's version number has 32 low bits in a field of their own, and this many high bits in the field of the main
/// revision. Together they can count 17.6 trillion writes of one key since its creation.
const HIGH_BITS: u32 = 12;

/// The upper limit for revisions: 2.25 quadrillion, enough for a million revisions a second for 70 years.
pub const REVISION_LIMIT: i64 = 1 << (63 - HIGH_BITS);

/// A packed [`Version`]. Size matters, because the index keeps one for each superseded version.
#[derive(Clone, Copy, Debug)]
pub(super) struct Stamp {
    /// The main revision in the upper bits, and the high bits of the key's version number in the lower bits.
    main: i64,
    created: i64,
    sub: u32,
    low: u32,
}

const _: () = assert!(size_of::<Stamp>() == 24);

impl Version {
    /// Returns true if [`Stamp::new`] can pack this version.
    pub(crate) fn fits_index(&self) -> bool {
        (0..REVISION_LIMIT).contains(&self.modified.main)
            && (0..1 << (32 + HIGH_BITS)).contains(&self.version)
    }
}

impl Stamp {
    pub(super) fn new(version: Version) -> Stamp {
        let Revision { main, sub } = version.modified;
        assert!((0..REVISION_LIMIT).contains(&main), "revision {main}");
        let high = version.version >> 32;
        assert!(
            (0..1 << HIGH_BITS).contains(&high),
            "version {} of one key",
            version.version
        );

        Stamp {
            main: main << HIGH_BITS | high,
            created: version.created,
            sub,
            low: version.version as u32,
        }
    }

    #[inline]
    pub(super) fn version(&self) -> Version {
        let high = self.main & ((1 << HIGH_BITS) - 1);
        Version {
            modified: self.modified(),
            created: self.created,
            version: high << 32 | i64::from(self.low),
        }
    }

    #[inline]
    pub(super) fn modified(&self) -> Revision {
        Revision {
            main: self.main(),
            sub: self.sub,
        }
    }

    #[inline]
    pub(super) fn main(&self) -> i64 {
        self.main >> HIGH_BITS
    }

    #[inline]
    pub(super) fn created(&self) -> i64 {
        self.created
    }

    #[inline]
    pub(super) fn is_live(&self) -> bool {
        self.low != 0 || self.main & ((1 << HIGH_BITS) - 1) != 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packing_loses_nothing() {
        let cases = [
            (1, 0, 0, 0),
            (2, 1, 2, 1),
            (REVISION_LIMIT - 1, u32::MAX, REVISION_LIMIT - 1, 1 << 32),
            (1 << 40, 7, 1 << 39, (1 << 44) - 1),
        ];
        for (main, sub, created, version) in cases {
            let version = Version {
                modified: Revision { main, sub },
                created,
                version,
            };
            let stamp = Stamp::new(version);
            assert_eq!(stamp.version(), version);
            assert_eq!(stamp.main(), main);
            assert_eq!(stamp.is_live(), !version.is_tombstone());
        }
    }
}
