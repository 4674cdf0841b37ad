//! Estimates how much an operation frees, from the table alone. A full disk accepts an operation or
//! lets it wait by that estimate.

use crate::streams::table::Stream;

/// The records that an operation removes from streams.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::streams) struct Freed {
    /// The length of the records.
    pub(in crate::streams) bytes: u64,
    records: u64,
}

impl Freed {
    pub(in crate::streams) fn by_deletion(stream: &Stream) -> Freed {
        Freed { bytes: stream.own_bytes(), records: stream.kept_records() }
    }

    pub(in crate::streams) fn by_trim(stream: &Stream, first_sequence: u64) -> Freed {
        let end = first_sequence.min(stream.next_sequence);
        if end <= stream.first_sequence {
            return Freed::default();
        }
        let trimmed = stream.first_sequence..end;
        let records = (end - trimmed.start).saturating_sub(stream.holes().count_in(&trimmed));
        let bytes = u128::from(stream.own_bytes()) * u128::from(records)
            / u128::from(stream.kept_records().max(1));
        Freed { bytes: u64::try_from(bytes).unwrap_or(u64::MAX), records }
    }

    pub(in crate::streams) fn plus(self, other: Freed) -> Freed {
        Freed {
            bytes: self.bytes.saturating_add(other.bytes),
            records: self.records.saturating_add(other.records),
        }
    }

    /// The space that the records take if each has a batch of its own.
    pub(in crate::streams) fn padded_bytes(self, block_bytes: u32) -> u64 {
        self.bytes.saturating_add(self.records.saturating_mul(block_bytes.into()))
    }
}
