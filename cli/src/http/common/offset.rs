//! Positions in streams, as clients see them.

use std::fmt;

use cairnlog_replication::{ClientError, Lsn, NodeStreams, StreamInfo};

/// Digits of each number.
const DIGITS: usize = 16;
/// The second number has the lineage in front of so many of the LSN's last digits.
const LSN_UNIT: u64 = 100_000_000;

/// The number of the next record, and a mark of the record before it. As texts, later ones are
/// greater.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::http) struct Offset {
    pub(in crate::http) sequence: u64,
    /// The lineage of the log, and the LSN that the record has there. 0 if there is no record.
    mark: u64,
}

/// Where a read begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::http) enum Start {
    /// The oldest record.
    Beginning,
    /// Behind the newest record.
    Now,
    At(Offset),
}

impl Offset {
    pub(in crate::http) fn new(lineage: u32, sequence: u64, last_lsn: Lsn) -> Offset {
        let mark = match last_lsn {
            Lsn::NONE => 0,
            lsn => u64::from(lineage) * LSN_UNIT + lsn.get() % LSN_UNIT,
        };
        Offset { sequence, mark }
    }

    /// Before the record with this number, whatever is before it.
    pub(in crate::http) fn at(sequence: u64) -> Offset {
        Offset { sequence, mark: 0 }
    }

    /// The end of a stream.
    pub(in crate::http) fn end_of(streams: &NodeStreams, info: &StreamInfo) -> Offset {
        Offset::new(streams.lineage(info.log), info.sequences.end, info.last_lsn)
    }

    /// The same place, as this server tells it. `None` if the stream no longer has the record
    /// before it.
    pub(in crate::http) async fn find(
        self,
        streams: &NodeStreams,
        info: &StreamInfo,
    ) -> Result<Option<Offset>, ClientError> {
        if self.sequence > info.sequences.end {
            return Ok(None);
        }
        let Some(last_lsn) = streams.lsn_before(info, self.sequence).await? else {
            // That record is removed. Was it one of this stream, and not of an older one with its
            // name?
            let at = info.last_lsn.get() % LSN_UNIT + LSN_UNIT - self.mark % LSN_UNIT;
            let is_it = at % LSN_UNIT < info.last_lsn.since(info.id).max(1);
            return Ok((is_it || info.branch.is_some()).then_some(self));
        };
        let found = Offset::new(streams.lineage(info.log), self.sequence, last_lsn);
        let lineage = u32::try_from(self.mark / LSN_UNIT).unwrap_or_default();
        // Some programs add 1 to get behind an offset, for example the server of
        // `y-durable-streams`.
        let is_it =
            matches!((self.mark % LSN_UNIT).checked_sub(found.mark % LSN_UNIT), Some(0 | 1));
        Ok((is_it && streams.has_kept(info.log, lineage, last_lsn)).then_some(found))
    }

    fn parse(text: &str) -> Option<Offset> {
        let (sequence, mark) = text.split_once('_')?;
        let number = |digits: &str| {
            let is_number = digits.len() == DIGITS && digits.bytes().all(|b| b.is_ascii_digit());
            is_number.then(|| digits.parse().ok()).flatten()
        };
        Some(Offset { sequence: number(sequence)?, mark: number(mark)? })
    }
}

impl fmt::Display for Offset {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:0DIGITS$}_{:0DIGITS$}", self.sequence, self.mark)
    }
}

impl Start {
    pub(in crate::http) fn parse(text: &str) -> Option<Start> {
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
