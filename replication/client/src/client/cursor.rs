//! The position of a reader: decides which records the caller still gets, whatever the servers
//! send. No I/O.
//!
//! Invariants
//!  CLIENT-CURSOR-1. Records come in order, each once, and none is missing. Tests:
//!      `duplicates_are_left_out`, `a_gap_is_seen`.
//!  CLIENT-CURSOR-2. After a change of server, the new server waits until it has the records that
//!      were already returned. Test: `it_goes_on_behind`.
//!  CLIENT-CURSOR-3. At most `count` records are returned, and none at or after `to`. Test:
//!      `it_ends_where_it_should`.
//!  CLIENT-CURSOR-4. A reader never continues in a log that lacks the records it has returned: the
//!      last record is requested again and compared. Test: `another_log_is_seen`.
//!  CLIENT-CURSOR-5. Records that compaction has removed are skipped only on request, and counted
//!      once, although each node has gaps of its own. Test: `gaps_differ_between_nodes`.
//!
//! Bounds: none; a cursor holds no records.

use cairnlog_engine::answers::Epoch;
use cairnlog_engine::{Lsn, LsnRange};

use super::options::{ReadOptions, Visibility};
use super::record::Record;
use crate::wire::messages::LogRead;
use crate::wire::request::Reason;

/// Which records a reader has returned, and which it still has to return.
#[derive(Debug)]
pub struct Cursor {
    /// What is left to read; `from` and `count` advance.
    remaining: ReadOptions,
    has_returned_records: bool,
    /// The last record returned, if the next request includes it for comparison.
    last_record: Option<RecordIdentity>,
    is_at_end: bool,
    /// The number of removed records that were skipped.
    skipped_records: u64,
}

/// What is compared to recognize a record on another server. Epoch and LSN alone are not enough:
/// after an operator forces one node to continue alone, that node may reuse an epoch that the other
/// nodes have also used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct RecordIdentity {
    lsn: Lsn,
    epoch: Epoch,
    time_ms: u64,
}

/// Why a received record cannot be the next one.
#[derive(Debug, PartialEq, Eq)]
pub enum RecordMismatch {
    /// Records before it are missing.
    Gap,
    /// A different record was returned with this LSN.
    Replaced(Lsn),
    /// Compaction has removed the next records, and the reader does not skip them.
    Removed(LsnRange),
}

impl Cursor {
    /// A cursor at the start of this read.
    pub fn new(options: ReadOptions) -> Cursor {
        Cursor {
            remaining: options,
            has_returned_records: false,
            last_record: None,
            is_at_end: false,
            skipped_records: 0,
        }
    }

    /// `None` if the reader starts at the oldest record and has returned none yet.
    pub fn next_lsn(&self) -> Option<Lsn> {
        self.remaining.from
    }

    pub(super) fn skipped_records(&self) -> u64 {
        self.skipped_records
    }

    /// Whether the reader waits for new records at the end of the log.
    pub(super) fn follows(&self) -> bool {
        self.remaining.follows
    }

    /// The request for the next server.
    pub fn request(&self) -> LogRead {
        let ReadOptions { mut from, to, mut count, mut min_lsn, visibility, follows, .. } =
            self.remaining;
        if self.has_returned_records {
            // CLIENT-CURSOR-2. `None` compares as less than any LSN.
            min_lsn = min_lsn.max(from);
        }
        if let Some(last) = self.last_record {
            // CLIENT-CURSOR-4.
            from = Some(last.lsn);
            count = count.map(|count| count.saturating_add(1));
        }
        LogRead { from, to, count, min_lsn, visibility: visibility.into(), follows }
    }

    /// Handles a received record. Returns `None` if the caller already has it, or needs no more
    /// records.
    pub fn handle_record(&mut self, record: Record) -> Result<Option<Record>, RecordMismatch> {
        let identity =
            RecordIdentity { lsn: record.lsn, epoch: record.epoch, time_ms: record.time_ms };
        if let Some(next) = self.remaining.from {
            if record.lsn < next {
                let is_replaced =
                    self.last_record.is_some_and(|last| last.lsn == record.lsn && last != identity);
                return if is_replaced {
                    Err(RecordMismatch::Replaced(record.lsn))
                } else {
                    Ok(None)
                };
            }
            if record.lsn > next {
                return Err(RecordMismatch::Gap);
            }
        }
        if self.is_done() {
            return Ok(None);
        }

        self.remaining.from = Some(record.lsn.plus(1));
        self.remaining.count = self.remaining.count.map(|count| count.saturating_sub(1));
        self.has_returned_records = true;
        self.last_record = Some(identity);
        Ok(Some(record))
    }

    /// Handles a server's report that compaction has removed these records.
    pub(super) fn handle_removed(&mut self, removed: LsnRange) -> Result<(), RecordMismatch> {
        let next = self.remaining.from.unwrap_or(removed.start);
        if removed.start > next {
            return Err(RecordMismatch::Gap);
        }
        // The range may begin with the record that was requested again for comparison.
        if removed.end <= next || self.is_done() {
            return Ok(());
        }
        if !self.remaining.skips_removed {
            return Err(RecordMismatch::Removed(next..removed.end));
        }

        self.skipped_records += removed.end.since(next);
        self.remaining.from = Some(removed.end);
        self.has_returned_records = true;
        // Do not request the last record again. A node that has not compacted these records would
        // send them all after it, and they would use up `count`.
        self.last_record = None;
        Ok(())
    }

    /// Handles a server's report that the records end before `lsn`. Returns false, and changes
    /// nothing, if the read cannot end there.
    #[must_use]
    pub(super) fn handle_end(&mut self, lsn: Lsn) -> bool {
        // A reader that follows ends only at `to`.
        if self.remaining.follows && self.remaining.to.is_none_or(|to| lsn < to) {
            return false;
        }
        // The server is missing records that were already returned.
        if self.has_returned_records && self.remaining.from.is_some_and(|next| lsn < next) {
            return false;
        }

        self.remaining.from.get_or_insert(lsn);
        self.is_at_end = true;
        true
    }

    /// Whether all requested records have been returned.
    pub(super) fn is_done(&self) -> bool {
        let has_reached_to = match (self.remaining.from, self.remaining.to) {
            (Some(next), Some(to)) => next >= to,
            _ => false,
        };
        self.is_at_end || has_reached_to || self.remaining.count == Some(0)
    }

    /// Whether a refusal means that the node has trimmed the next record.
    pub(super) fn is_trimmed(&self, reason: Option<&Reason>) -> bool {
        match (reason, self.remaining.from) {
            (Some(Reason::OutOfRange(retained)), Some(next)) => next < retained.start,
            _ => false,
        }
    }

    /// Whether a refusal means that the node lacks records that another node returned, so that the
    /// reader should try other nodes. Always false for committed records: if the leader is missing
    /// committed records, so is every node.
    pub(super) fn is_node_lagging(&self, reason: Option<&Reason>) -> bool {
        if !self.has_returned_records || self.remaining.visibility != Visibility::Durable {
            return false;
        }
        match (reason, self.remaining.from) {
            (Some(Reason::OutOfRange(retained)), Some(next)) => retained.end < next,
            _ => false,
        }
    }

    /// Leaves the last returned record out of the next request, if that record may be the only
    /// cause of a refusal, because it has since been trimmed or corrupted. Returns whether the next
    /// request has changed.
    pub fn try_omit_last_record(&mut self, reason: Option<&Reason>) -> bool {
        let may_be_cause = match (reason, self.remaining.from) {
            (Some(Reason::OutOfRange(retained)), Some(next)) => retained.start == next,
            (Some(Reason::Storage), _) => true,
            _ => false,
        };
        if !may_be_cause {
            return false;
        }
        self.last_record.take().is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(lsn: u64) -> Record {
        let data = Vec::new().into();
        crate::wire::request::WireRecord {
            lsn: Lsn::new(lsn),
            epoch: Epoch::new(1),
            time_ms: 0,
            data,
        }
        .into()
    }

    #[test]
    fn duplicates_are_left_out() {
        let mut cursor = Cursor::new(ReadOptions::default());
        assert_eq!(
            cursor.handle_record(record(5)),
            Ok(Some(record(5))),
            "the oldest is whatever it is"
        );
        assert_eq!(cursor.handle_record(record(4)), Ok(None));
        assert_eq!(cursor.handle_record(record(5)), Ok(None));
        assert_eq!(cursor.handle_record(record(6)), Ok(Some(record(6))));
    }

    #[test]
    fn a_gap_is_seen() {
        let options = ReadOptions { from: Some(Lsn::new(3)), ..ReadOptions::default() };
        let mut cursor = Cursor::new(options);
        assert_eq!(cursor.handle_record(record(4)), Err(RecordMismatch::Gap));
        assert_eq!(cursor.handle_record(record(3)), Ok(Some(record(3))));
        assert_eq!(cursor.handle_record(record(5)), Err(RecordMismatch::Gap));
    }

    #[test]
    fn whoever_follows_ends_where_nothing_more_is_wanted() {
        let to = Some(Lsn::new(50));
        let follows = ReadOptions { to, follows: true, ..ReadOptions::default() };
        let mut cursor = Cursor::new(follows);
        assert!(!cursor.handle_end(Lsn::new(49)) && !cursor.is_done());
        assert!(cursor.handle_end(Lsn::new(100)) && cursor.is_done(), "the log begins behind it");
    }

    #[test]
    fn it_goes_on_behind() {
        let options = ReadOptions { count: Some(5), ..ReadOptions::default() };
        let mut cursor = Cursor::new(options);
        let fresh = cursor.request();
        assert!(matches!(fresh, LogRead { from: None, min_lsn: None, .. }));
        cursor.handle_record(record(7)).expect("the first");
        let request = cursor.request();
        let LogRead { from, count, min_lsn, .. } = request;
        assert_eq!((from, count, min_lsn), (Some(Lsn::new(7)), Some(5), Some(Lsn::new(8))));
        assert!(!cursor.is_node_lagging(Some(&Reason::OutOfRange(Lsn::new(1)..Lsn::new(6)))));
        let trimmed = Reason::OutOfRange(Lsn::new(9)..Lsn::new(20));
        assert!(!cursor.is_node_lagging(Some(&trimmed)) && cursor.is_trimmed(Some(&trimmed)));
        assert!(!cursor.is_trimmed(Some(&Reason::OutOfRange(Lsn::new(8)..Lsn::new(20)))));
        assert!(
            !cursor.handle_end(Lsn::new(7)),
            "a node that has less than was given is not at the end"
        );
        assert!(cursor.handle_end(Lsn::new(8)) && cursor.is_done());
    }

    #[test]
    fn another_log_is_seen() {
        let expected = Err(RecordMismatch::Replaced(Lsn::new(7)));
        for visibility in [Visibility::Committed, Visibility::Durable] {
            let mut cursor = Cursor::new(ReadOptions { visibility, ..ReadOptions::default() });
            cursor.handle_record(record(7)).expect("the first");
            assert_eq!(cursor.handle_record(record(7)), Ok(None), "it comes again");
            assert_eq!(cursor.handle_record(Record { time_ms: 1, ..record(7) }), expected);
            let other = Record { epoch: Epoch::new(2), ..record(7) };
            assert_eq!(cursor.handle_record(other), expected);
            let shorter = Reason::OutOfRange(Lsn::new(1)..Lsn::new(6));
            assert_eq!(cursor.is_node_lagging(Some(&shorter)), visibility == Visibility::Durable);
        }
    }

    /// The server no longer has the last record. If the reader requested it again, it could not
    /// continue.
    #[test]
    fn a_last_record_that_is_gone_does_not_come_again() {
        let trimmed = Reason::OutOfRange(Lsn::new(8)..Lsn::new(20));
        for reason in [trimmed, Reason::Storage] {
            let mut cursor = Cursor::new(ReadOptions::default());
            cursor.handle_record(record(7)).expect("the first");
            assert!(!cursor.try_omit_last_record(Some(&Reason::Busy)));
            assert!(cursor.try_omit_last_record(Some(&reason)));
            assert!(!cursor.try_omit_last_record(Some(&reason)), "now it is the next one");
            let request = cursor.request();
            assert!(matches!(request, LogRead { from, .. } if from == Some(Lsn::new(8))));
        }
    }

    #[test]
    fn gaps_differ_between_nodes() {
        let lsns = |start, end| Lsn::new(start)..Lsn::new(end);
        let mut strict = Cursor::new(ReadOptions::default());
        strict.handle_record(record(7)).expect("the first");
        assert_eq!(strict.handle_removed(lsns(7, 8)), Ok(()), "only the last record is gone");
        assert_eq!(strict.handle_removed(lsns(7, 12)), Err(RecordMismatch::Removed(lsns(8, 12))));
        assert_eq!(strict.next_lsn(), Some(Lsn::new(8)));

        let mut skipping =
            Cursor::new(ReadOptions::default().with_skip_removed(true).with_count(3));
        skipping.handle_record(record(7)).expect("the first");
        assert_eq!(skipping.handle_removed(lsns(9, 12)), Err(RecordMismatch::Gap));
        assert_eq!(skipping.handle_removed(lsns(7, 12)), Ok(()));
        let request = skipping.request();
        let LogRead { from, count, min_lsn, .. } = request;
        assert_eq!((from, count, min_lsn), (Some(Lsn::new(12)), Some(2), Some(Lsn::new(12))));
        assert_eq!(skipping.handle_removed(lsns(12, 14)), Ok(()));
        assert_eq!(skipping.handle_record(record(14)), Ok(Some(record(14))));
        assert_eq!(skipping.skipped_records(), 6);
    }

    #[test]
    fn it_ends_where_it_should() {
        let to = ReadOptions { to: Some(Lsn::new(2)), ..ReadOptions::default() };
        let mut cursor = Cursor::new(to);
        cursor.handle_record(record(1)).expect("the first");
        assert!(cursor.is_done());
        assert_eq!(cursor.handle_record(record(2)), Ok(None));
        let two = ReadOptions { count: Some(2), ..ReadOptions::default() };
        let mut cursor = Cursor::new(two);
        cursor.handle_record(record(1)).expect("the first");
        assert!(!cursor.is_done());
        cursor.handle_record(record(2)).expect("the second");
        assert!(cursor.is_done());
        let mut follower = Cursor::new(ReadOptions { follows: true, ..ReadOptions::default() });
        assert!(!follower.handle_end(Lsn::new(1)) && !follower.is_done());
    }
}
