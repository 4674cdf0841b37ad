//! The log sequence number of a record.
//!
//! Units: an [`Lsn`] counts records; the first is 1, and 0 means none. Ranges are half-open.

use std::fmt;
use std::ops::Range;

use serde::{Deserialize, Serialize};

/// The log sequence number of a record: 1, 2, 3 ... without gaps.
///
/// As the end of a range (`end_lsn`, `durable_lsn`, `commit_lsn`) it is the first LSN after the
/// range.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
pub struct Lsn(u64);

/// A half-open range of LSNs.
pub type LsnRange = Range<Lsn>;

impl Lsn {
    /// No record.
    pub const NONE: Lsn = Lsn(0);
    /// The first record of every log.
    pub const FIRST: Lsn = Lsn(1);
    /// Greater than every LSN of a log.
    pub const MAX: Lsn = Lsn(u64::MAX);

    /// The LSN with this number.
    #[must_use]
    #[inline]
    pub const fn new(ordinal: u64) -> Lsn {
        Lsn(ordinal)
    }

    /// The number.
    #[must_use]
    #[inline]
    pub const fn get(self) -> u64 {
        self.0
    }

    /// This LSN advanced by `records`. Saturates at [`Lsn::MAX`].
    #[must_use]
    #[inline]
    pub const fn plus(self, records: u64) -> Lsn {
        Lsn(self.0.saturating_add(records))
    }

    /// The next LSN.
    #[must_use]
    #[inline]
    pub const fn next(self) -> Lsn {
        self.plus(1)
    }

    /// Number of records in `earlier..self`; 0 if `earlier` is not earlier.
    #[must_use]
    #[inline]
    pub const fn since(self, earlier: Lsn) -> u64 {
        self.0.saturating_sub(earlier.0)
    }
}

impl fmt::Display for Lsn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl From<u64> for Lsn {
    fn from(ordinal: u64) -> Lsn {
        Lsn(ordinal)
    }
}

impl From<Lsn> for u64 {
    fn from(lsn: Lsn) -> u64 {
        lsn.0
    }
}
