//! Offsets: positions in a stream, as clients of the Durable Streams protocol see them.
//!
//! An offset is two 16-digit numbers, joined by `_`. The first is the sequence number of the next
//! record. The second is a fingerprint of the previous record, which lets the server detect an
//! offset from a deleted stream of the same name, or from before a restore. Offsets of one stream
//! sort in order, also when compared as strings.
//!
//! A rollback, a restore or a return to a disk snapshot may put different records at the same LSNs.
//! So the fingerprint includes the [writer](HistoryPosition::writer) of the previous record.
//!
//! A failover also replaces records, but only uncommitted ones. So the
//! offset of an append that is not committed has `-EPOCH-LSN` after its first number. It sorts just
//! before the offset that readers get for the same position, so a reader reaches it.

use std::fmt;

use cairnlog_replication::{ClientError, Epoch, Lsn, StreamInfo};
use cairnlog_server::frontend::{Chunk, HistoryPosition, NodeStreams};

use crate::common::{HttpError, stable};

/// The number of digits in each half of an offset.
const DIGITS: usize = 16;
/// A fingerprint consists of the writer, followed by the last 8 decimal digits of an LSN.
const LSN_MODULUS: u64 = 100_000_000;

/// The position before a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Offset {
    sequence: u64,
    /// Identifies the previous record. 0 if there is none.
    fingerprint: u64,
    uncommitted: Option<UncommittedAppend>,
}

/// An append that was acknowledged before it was committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct UncommittedAppend {
    /// The epoch of the leader that has acknowledged it.
    epoch: Epoch,
    /// An LSN after its records.
    next_lsn: Lsn,
}

impl Offset {
    /// The position before the record `sequence`. `previous_lsn` is the LSN of the previous record,
    /// which has this `writer`, or [`Lsn::NONE`] if there is no previous record.
    pub(super) fn new(writer: u32, sequence: u64, previous_lsn: Lsn) -> Offset {
        if previous_lsn == Lsn::NONE {
            return Offset::first(sequence);
        }
        let fingerprint = u64::from(writer) * LSN_MODULUS + previous_lsn.get() % LSN_MODULUS;
        Offset { sequence, fingerprint, uncommitted: None }
    }

    /// Like [`Offset::new`], in the current history of a log.
    fn in_log(streams: &NodeStreams, log: u32, sequence: u64, previous_lsn: Lsn) -> Offset {
        let writer = streams.position_before(log, previous_lsn.next()).writer;
        Offset::new(writer, sequence, previous_lsn)
    }

    /// The position before record `sequence`, without a fingerprint. Used if there is no previous
    /// record, or its LSN is unknown.
    pub(super) fn first(sequence: u64) -> Offset {
        Offset { sequence, fingerprint: 0, uncommitted: None }
    }

    /// The same position, valid only while the log has what the leader of `epoch` had before
    /// `next_lsn`.
    pub(super) fn uncommitted(self, epoch: Epoch, next_lsn: Lsn) -> Offset {
        Offset { uncommitted: Some(UncommittedAppend { epoch, next_lsn }), ..self }
    }

    /// The end of a stream.
    pub(super) fn end_of(streams: &NodeStreams, info: &StreamInfo) -> Offset {
        Offset::in_log(streams, info.log, info.sequences.end, info.last_lsn)
    }

    /// The offset at which a read ends: before the first record in an open transaction if
    /// `is_stable`, and otherwise at the end of the stream.
    pub(super) async fn end_of_read(
        streams: &NodeStreams,
        info: &StreamInfo,
        is_stable: bool,
    ) -> Result<Offset, HttpError> {
        if !is_stable || info.stable_sequence.is_none() {
            return Ok(Offset::end_of(streams, info));
        }
        let end = stable::end(streams, info).await?;
        Ok(match end.last_record {
            Some(last) => Offset::in_log(streams, info.log, end.sequence, last.lsn),
            None => Offset::first(info.sequences.start),
        })
    }

    /// Whether this is the end of a stream. Any writer that had the last record is accepted,
    /// because versions up to 0.1.3 put the newest lineage into their offsets.
    pub(super) fn is_end_of(self, streams: &NodeStreams, info: &StreamInfo) -> bool {
        self.sequence == info.sequences.end
            && self.lsns_before_last(info) == 0
            && streams.has_kept(info.log, self.writer(), info.last_lsn)
    }

    /// The position after the records of a chunk. `None` if the chunk has none.
    pub(super) fn after(chunk: &Chunk) -> Option<Offset> {
        let last = chunk.last_record?;
        Some(Offset::new(last.writer, chunk.next_sequence, last.lsn))
    }

    /// Looks up the position before the record `sequence`. Returns the end of the stream if the LSN
    /// of the previous record is not known.
    pub(super) async fn before_or_end(
        streams: &NodeStreams,
        info: &StreamInfo,
        sequence: u64,
    ) -> Result<Offset, ClientError> {
        match streams.lsn_before(info, sequence).await? {
            Some(lsn) => Ok(Offset::in_log(streams, info.log, sequence, lsn)),
            None => Ok(Offset::end_of(streams, info)),
        }
    }

    /// The sequence number of the record after this position.
    pub(super) fn sequence(self) -> u64 {
        self.sequence
    }

    /// Checks an offset from a client against the stream. Returns the offset in its canonical form,
    /// or `None` if the offset is past the end or its fingerprint does not match the previous
    /// record. Fails with 503 while that record waits for its commit.
    pub(super) async fn verify(
        self,
        streams: &NodeStreams,
        info: &StreamInfo,
    ) -> Result<Option<Offset>, HttpError> {
        if let Some(UncommittedAppend { epoch, next_lsn }) = self.uncommitted {
            if streams.resume_offset_if_lost(info, epoch, next_lsn).await?.is_some() {
                return Ok(None);
            }
            streams.learn_history(info.log, next_lsn).await?;
            // A stream with a later id was created after the append.
            let is_same_stream = info.id < next_lsn
                && streams.has_kept(info.log, self.writer(), Lsn::new(next_lsn.get() - 1));
            if self.sequence > info.sequences.end && is_same_stream {
                let message = "the append before this offset is not committed yet: try again";
                return Err(HttpError::retry_later(message));
            }
        }
        Ok(Offset { uncommitted: None, ..self }.verify_committed(streams, info).await?)
    }

    /// The part of `verify` that compares the sequence number and the fingerprint with the stream.
    async fn verify_committed(
        self,
        streams: &NodeStreams,
        info: &StreamInfo,
    ) -> Result<Option<Offset>, ClientError> {
        if self.sequence > info.sequences.end {
            return Ok(None);
        }
        let Some(previous_lsn) = streams.available_lsn_before(info, self.sequence).await? else {
            // A restored stream can begin above 0, without a previous record.
            let is_start = self == Offset::first(info.sequences.start);
            return Ok((is_start || self.is_plausible(streams, info).await?).then_some(self));
        };

        let actual = Offset::in_log(streams, info.log, self.sequence, previous_lsn);
        // A difference of 1 is tolerated, because some programs add 1 to an offset to get past it,
        // for example the server of `y-durable-streams`.
        let is_same_lsn = matches!(self.lsn_digits().checked_sub(actual.lsn_digits()), Some(0 | 1));
        // The record must have survived every change of the history since.
        let is_valid = is_same_lsn && streams.has_kept(info.log, self.writer(), previous_lsn);
        Ok(is_valid.then_some(actual))
    }

    /// Where a client with this offset resumes, if the log has lost the record before it. `None` if
    /// the offset belongs to the history of the log.
    pub(super) async fn resume_at(
        self,
        streams: &NodeStreams,
        info: &StreamInfo,
    ) -> Result<Option<Offset>, ClientError> {
        // Of all LSNs with these digits, take the nearest to the stream's last record.
        let lsns_before = self.lsns_before_last(info);
        let previous_lsn = match info.last_lsn.get().checked_sub(lsns_before) {
            Some(lsn) if lsns_before < LSN_MODULUS / 2 => Lsn::new(lsn),
            _ => info.last_lsn.plus(LSN_MODULUS - lsns_before),
        };
        let position = HistoryPosition { writer: self.writer(), next_lsn: previous_lsn.next() };
        let in_history = streams.resume_offset(info, position).await?;
        let in_epoch = match self.uncommitted {
            Some(append) => {
                streams.resume_offset_if_lost(info, append.epoch, append.next_lsn).await?
            }
            None => None,
        };
        let Some(sequence) = in_history.into_iter().chain(in_epoch).min() else { return Ok(None) };

        let sequence = sequence.min(self.sequence).min(info.sequences.end);
        Ok(Some(match streams.lsn_before(info, sequence).await? {
            Some(lsn) if sequence >= info.sequences.start => {
                Offset::in_log(streams, info.log, sequence, lsn)
            }
            _ => Offset::first(info.sequences.start),
        }))
    }

    /// A weaker check, for when this node cannot look up the LSN of the previous record: the
    /// fingerprint must fit an LSN in the stream's lifetime that the log has not lost. A fork skips
    /// the test of the lifetime, because the records that it inherits are older than the fork.
    async fn is_plausible(
        self,
        streams: &NodeStreams,
        info: &StreamInfo,
    ) -> Result<bool, ClientError> {
        if !self.is_within_lifetime_of(info) && info.branch.is_none() {
            return Ok(false);
        }
        let latest_lsn = Lsn::new(info.last_lsn.get().saturating_sub(self.lsns_before_last(info)));
        if streams.has_kept(info.log, self.writer(), latest_lsn) {
            return Ok(true);
        }
        if latest_lsn.get() <= LSN_MODULUS {
            return Ok(false);
        }
        // The digits also fit earlier LSNs, so ask at which offset the writer's kept records end.
        let position = HistoryPosition { writer: self.writer(), next_lsn: latest_lsn.next() };
        let kept_end = streams.resume_offset(info, position).await?;
        Ok(kept_end.is_none_or(|kept_end| self.sequence <= kept_end))
    }

    /// How many LSNs the record before this offset precedes the stream's last record, modulo
    /// `LSN_MODULUS`: the fingerprint contains only the last digits of an LSN.
    fn lsns_before_last(self, info: &StreamInfo) -> u64 {
        let last_digits = info.last_lsn.get() % LSN_MODULUS;
        (last_digits + LSN_MODULUS - self.lsn_digits()) % LSN_MODULUS
    }

    /// Whether the fingerprint could refer to an LSN between the stream's creation and its last
    /// record. If not, the offset is from another stream, such as an older stream with the same
    /// name.
    fn is_within_lifetime_of(self, info: &StreamInfo) -> bool {
        // The id of a stream is the LSN of its creation. `max(1)` always accepts `last_lsn` itself.
        let lifetime_lsns = info.last_lsn.since(info.id).max(1);
        self.lsns_before_last(info) < lifetime_lsns
    }

    fn lsn_digits(self) -> u64 {
        self.fingerprint % LSN_MODULUS
    }

    fn writer(self) -> u32 {
        u32::try_from(self.fingerprint / LSN_MODULUS).unwrap_or_default()
    }

    pub(super) fn parse(text: &str) -> Option<Offset> {
        let (position, fingerprint) = text.split_once('_')?;
        let (sequence, uncommitted) = match position.split_once('-') {
            Some((sequence, append)) => (sequence, Some(UncommittedAppend::parse(append)?)),
            None => (position, None),
        };
        let sequence = parse_digits(sequence)?;
        Some(Offset { sequence, fingerprint: parse_digits(fingerprint)?, uncommitted })
    }
}

impl UncommittedAppend {
    fn parse(text: &str) -> Option<UncommittedAppend> {
        let (epoch, next_lsn) = text.split_once('-')?;
        let epoch = Epoch::new(epoch.parse().ok()?);
        let append = UncommittedAppend { epoch, next_lsn: Lsn::new(next_lsn.parse().ok()?) };
        // An offset has only one spelling.
        (append.to_string() == text).then_some(append)
    }
}

impl fmt::Display for UncommittedAppend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.epoch.get(), self.next_lsn.get())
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
        write!(f, "{:0DIGITS$}", self.sequence)?;
        if let Some(append) = self.uncommitted {
            write!(f, "-{append}")?;
        }
        write!(f, "_{:0DIGITS$}", self.fingerprint)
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
    fn an_uncommitted_offset_sorts_before_its_committed_form() {
        let committed = Offset::new(7, 12, Lsn::new(345));
        let uncommitted = committed.uncommitted(Epoch::new(2), Lsn::new(346));
        let text = uncommitted.to_string();
        assert_eq!(text, "0000000000000012-2-346_0000000700000345");
        assert_eq!(Offset::parse(&text), Some(uncommitted));
        assert!(Offset::new(9, 11, Lsn::new(344)).to_string() < text);
        assert!(text < committed.to_string());
        for other in ["-02-346", "-+2-346", "-2", "-2-", "-2-346-1"] {
            assert_eq!(Offset::parse(&text.replace("-2-346", other)), None, "{other}");
        }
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
