//! Offsets: positions in a stream, as clients see them.
//!
//! An offset is two numbers of 16 digits, joined by `_`. The first is the sequence number of the
//! next record. The second is a fingerprint of the record before it, by which the server notices an
//! offset from a deleted stream of the same name, or from before a restore. Later offsets of a
//! stream sort after earlier ones, also as text.

use std::fmt;

use cairnlog_replication::frontend::{Chunk, NodeStreams};
use cairnlog_replication::{ClientError, Lsn, StreamInfo};

/// The digits of each of the two numbers.
const DIGITS: usize = 16;
/// A fingerprint has the last 8 decimal digits of an LSN, preceded by the lineage of the log.
const LSN_MODULUS: u64 = 100_000_000;

/// The position before a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Offset {
    sequence: u64,
    /// Identifies the previous record. 0 if there is none.
    fingerprint: u64,
}

impl Offset {
    /// The position before the record `sequence`. The previous record has `previous_lsn` in this
    /// `lineage` of the log, or does not exist if that is [`Lsn::NONE`].
    pub(super) fn new(lineage: u32, sequence: u64, previous_lsn: Lsn) -> Offset {
        if previous_lsn == Lsn::NONE {
            return Offset::first(sequence);
        }
        let fingerprint = u64::from(lineage) * LSN_MODULUS + previous_lsn.get() % LSN_MODULUS;
        Offset { sequence, fingerprint }
    }

    /// The position before the record `sequence`, where no record precedes it.
    pub(super) fn first(sequence: u64) -> Offset {
        Offset { sequence, fingerprint: 0 }
    }

    /// The end of a stream.
    pub(super) fn end_of(streams: &NodeStreams, info: &StreamInfo) -> Offset {
        Offset::new(streams.lineage(info.log), info.sequences.end, info.last_lsn)
    }

    /// The position after the records of a chunk. `None` if the chunk has none.
    pub(super) fn after(chunk: &Chunk) -> Option<Offset> {
        let last = chunk.last_record?;
        Some(Offset::new(last.lineage, chunk.next_sequence, last.lsn))
    }

    /// Looks up the position before the record `sequence`. Returns the end of the stream if the LSN
    /// of the previous record is not known.
    pub(super) async fn before_or_end(
        streams: &NodeStreams,
        info: &StreamInfo,
        sequence: u64,
    ) -> Result<Offset, ClientError> {
        match streams.lsn_before(info, sequence).await? {
            Some(lsn) => Ok(Offset::new(streams.lineage(info.log), sequence, lsn)),
            None => Ok(Offset::end_of(streams, info)),
        }
    }

    /// The number of the record after this position.
    pub(super) fn sequence(self) -> u64 {
        self.sequence
    }

    /// Checks an offset from a client against the stream. Returns the same position as this server
    /// writes it, or `None` if the stream has another record before it, or none.
    pub(super) async fn verify(
        self,
        streams: &NodeStreams,
        info: &StreamInfo,
    ) -> Result<Option<Offset>, ClientError> {
        if self.sequence > info.sequences.end {
            return Ok(None);
        }
        let Some(previous_lsn) = streams.lsn_before(info, self.sequence).await? else {
            // The previous record was removed, so only its plausibility can be checked. The
            // inherited records of a fork are older than the fork itself.
            let is_plausible = self.is_within_lifetime_of(info) || info.branch.is_some();
            return Ok(is_plausible.then_some(self));
        };

        let actual = Offset::new(streams.lineage(info.log), self.sequence, previous_lsn);
        // Some programs add 1 to an offset to get past it, for example the server of
        // `y-durable-streams`.
        let is_same_lsn = matches!(self.lsn_digits().checked_sub(actual.lsn_digits()), Some(0 | 1));
        let is_valid = is_same_lsn && streams.has_kept(info.log, self.lineage(), previous_lsn);
        Ok(is_valid.then_some(actual))
    }

    /// Whether the fingerprint can be that of a record between the creation of the stream and its
    /// last record, and so not of an older stream with the same name.
    fn is_within_lifetime_of(self, info: &StreamInfo) -> bool {
        let last_digits = info.last_lsn.get() % LSN_MODULUS;
        let lsns_before_last = (last_digits + LSN_MODULUS - self.lsn_digits()) % LSN_MODULUS;
        let lifetime_lsns = info.last_lsn.since(info.id).max(1);
        lsns_before_last < lifetime_lsns
    }

    fn lsn_digits(self) -> u64 {
        self.fingerprint % LSN_MODULUS
    }

    fn lineage(self) -> u32 {
        u32::try_from(self.fingerprint / LSN_MODULUS).unwrap_or_default()
    }

    fn parse(text: &str) -> Option<Offset> {
        let (sequence, fingerprint) = text.split_once('_')?;
        Some(Offset { sequence: parse_digits(sequence)?, fingerprint: parse_digits(fingerprint)? })
    }
}

fn parse_digits(text: &str) -> Option<u64> {
    if text.len() != DIGITS || !text.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    text.parse().ok()
}

impl fmt::Display for Offset {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:0DIGITS$}_{:0DIGITS$}", self.sequence, self.fingerprint)
    }
}

/// Where a client wants a read or a fork to begin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Start {
    /// At the oldest record.
    Beginning,
    /// After the newest record.
    Now,
    At(Offset),
}

impl Start {
    pub(super) fn parse(text: &str) -> Option<Start> {
        match text {
            "-1" => Some(Start::Beginning),
            "now" => Some(Start::Now),
            _ => Offset::parse(text).map(Start::At),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_offsets_are_greater_texts() {
        let text = |sequence, lsn| {
            let offset = Offset::new(u32::MAX >> 6, sequence, Lsn::new(lsn));
            assert_eq!(Start::parse(&offset.to_string()), Some(Start::At(offset)));
            offset.to_string()
        };
        assert_eq!(text(0, 0), "0000000000000000_0000000000000000");
        assert_eq!(text(12, 5_000_000_345), "0000000000000012_6710886300000345");
        assert!(text(9, 99) < text(10, 100) && text(10, 100) < text(100, 101));
    }

    #[test]
    fn other_texts_are_none() {
        let long = format!("{}_{}", "1".repeat(17), "1".repeat(16));
        for text in
            ["", "0", "0,1", "0 1", "-2", "NOW", "1_2", "+000000000000001_0000000000000001", &long]
        {
            assert_eq!(Start::parse(text), None, "{text}");
        }
    }
}
