//! The position of a reader: decides which records the caller still gets, whatever the servers
//! send. No I/O.
//!
//! Invariants
//!  C1. Records come in order, each once, without a gap.
//!      tests `duplicates_are_left_out`, `a_gap_is_seen`
//!  C2. A server asked later waits until it has the records that were already returned.
//!      test `it_goes_on_behind`
//!  C3. At most `count` records, none at or after `to`.
//!      test `it_ends_where_it_should`
//!  C4. A reader never continues in a log without the records it returned: the last record is
//!      requested again and compared. This does not apply to records that are only durable, because
//!      those may leave the log.
//!      test `another_log_is_seen`
//!
//! Bounds: none; it holds numbers only.

use super::options::{ReadOptions, Visibility};
use crate::wire::request::{Reason, Request, WireRecord};
use crate::{Epoch, Lsn};

/// See the module documentation.
#[derive(Debug)]
pub(super) struct Cursor {
    /// What is left to read; `from` and `count` advance.
    pub(super) left: ReadOptions,
    has_given: bool,
    /// The last record returned, if it is requested again.
    last: Option<Mark>,
    is_at_end: bool,
}

/// Identifies a record: LSN, epoch and time. Epoch and LSN alone are not enough: after an operator
/// continued with one node, it may lead in an epoch that the others had too.
type Mark = (Lsn, Epoch, u64);

/// A received record cannot be the next one.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Misfit {
    /// Records before it are missing.
    Gap,
    /// A different record was returned with this LSN.
    Replaced(Lsn),
}

impl Cursor {
    pub(super) fn new(options: ReadOptions) -> Cursor {
        Cursor { left: options, has_given: false, last: None, is_at_end: false }
    }

    /// The request for the next server.
    pub(super) fn request(&self) -> Request {
        let ReadOptions { from, to, count, min_lsn, visibility, follows, .. } = self.left;
        let min_lsn = if self.has_given { min_lsn.max(from) } else { min_lsn };
        let (from, count) = match self.last {
            Some((lsn, ..)) => (Some(lsn), count.map(|count| count.saturating_add(1))),
            None => (from, count),
        };
        Request::Read { from, to, count, min_lsn, visibility: visibility.into(), follows }
    }

    /// Takes a received record. Returns `None` if the caller already has it, or needs no more
    /// records.
    pub(super) fn take(&mut self, record: WireRecord) -> Result<Option<WireRecord>, Misfit> {
        let mark = (record.lsn, record.epoch, record.time_ms);
        if let Some(next) = self.left.from {
            if record.lsn < next {
                let is_other = |last: Mark| last.0 == record.lsn && last != mark;
                let is_replaced = self.last.is_some_and(is_other);
                return if is_replaced { Err(Misfit::Replaced(record.lsn)) } else { Ok(None) };
            }
            if record.lsn > next {
                return Err(Misfit::Gap);
            }
        }
        if self.is_done() {
            return Ok(None);
        }
        self.left.from = Some(record.lsn.plus(1));
        self.left.count = self.left.count.map(|count| count.saturating_sub(1));
        self.has_given = true;
        self.last = (self.left.visibility != Visibility::Durable).then_some(mark);
        Ok(Some(record))
    }

    /// Takes the end of the records, before `lsn`. Returns false if that cannot be right.
    #[must_use]
    pub(super) fn end(&mut self, lsn: Lsn) -> bool {
        // A reader that follows ends only at `to`.
        let ends = !self.left.follows || self.left.to.is_some_and(|to| to <= lsn);
        if !ends || self.left.from.is_some_and(|next| self.has_given && lsn < next) {
            return false;
        }
        if self.left.from.is_none() {
            self.left.from = Some(lsn);
        }
        self.is_at_end = true;
        true
    }

    /// Whether the caller has all records.
    pub(super) fn is_done(&self) -> bool {
        let is_behind_to = self.left.from.zip(self.left.to).is_some_and(|(next, to)| next >= to);
        self.is_at_end || is_behind_to || self.left.count == Some(0)
    }

    /// Whether the node has trimmed the next record.
    pub(super) fn is_trimmed(&self, reason: Option<&Reason>) -> bool {
        match (reason, self.left.from) {
            (Some(Reason::OutOfRange(kept)), Some(next)) => next < kept.start,
            _ => false,
        }
    }

    /// Whether the node lacks records that another one returned, so that others should be asked.
    /// Always false for committed records: if a leader lacks those, no node has them.
    pub(super) fn is_behind(&self, reason: Option<&Reason>) -> bool {
        let may_leave = self.has_given && self.left.visibility == Visibility::Durable;
        match (reason, self.left.from) {
            (Some(Reason::OutOfRange(kept)), Some(next)) => may_leave && kept.end < next,
            _ => false,
        }
    }

    /// Whether the node may have refused only because of the last record, which was trimmed or
    /// damaged meanwhile. It is then not requested again.
    pub(super) fn leaves_out_last(&mut self, reason: Option<&Reason>) -> bool {
        let may_be_last = match (reason, self.left.from) {
            (Some(Reason::OutOfRange(kept)), Some(next)) => kept.start == next,
            (Some(Reason::Storage), _) => true,
            _ => false,
        };
        may_be_last && self.last.take().is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(lsn: u64) -> WireRecord {
        WireRecord { lsn: Lsn::new(lsn), epoch: Epoch::new(1), time_ms: 0, data: Vec::new().into() }
    }

    #[test]
    fn duplicates_are_left_out() {
        let mut cursor = Cursor::new(ReadOptions::default());
        assert_eq!(cursor.take(record(5)), Ok(Some(record(5))), "the oldest is whatever it is");
        assert_eq!(cursor.take(record(4)), Ok(None));
        assert_eq!(cursor.take(record(5)), Ok(None));
        assert_eq!(cursor.take(record(6)), Ok(Some(record(6))));
    }

    #[test]
    fn a_gap_is_seen() {
        let options = ReadOptions { from: Some(Lsn::new(3)), ..ReadOptions::default() };
        let mut cursor = Cursor::new(options);
        assert_eq!(cursor.take(record(4)), Err(Misfit::Gap));
        assert_eq!(cursor.take(record(3)), Ok(Some(record(3))));
        assert_eq!(cursor.take(record(5)), Err(Misfit::Gap));
    }

    #[test]
    fn whoever_follows_ends_where_nothing_more_is_wanted() {
        let to = Some(Lsn::new(50));
        let follows = ReadOptions { to, follows: true, ..ReadOptions::default() };
        let mut cursor = Cursor::new(follows);
        assert!(!cursor.end(Lsn::new(49)) && !cursor.is_done());
        assert!(cursor.end(Lsn::new(100)) && cursor.is_done(), "the log begins behind it");
    }

    #[test]
    fn it_goes_on_behind() {
        let options = ReadOptions { count: Some(5), ..ReadOptions::default() };
        let mut cursor = Cursor::new(options);
        let fresh = cursor.request();
        assert!(matches!(fresh, Request::Read { from: None, min_lsn: None, .. }));
        cursor.take(record(7)).expect("the first");
        let request = cursor.request();
        let Request::Read { from, count, min_lsn, .. } = request else { panic!("{request:?}") };
        assert_eq!((from, count, min_lsn), (Some(Lsn::new(7)), Some(5), Some(Lsn::new(8))));
        assert!(!cursor.is_behind(Some(&Reason::OutOfRange(Lsn::new(1)..Lsn::new(6)))));
        let trimmed = Reason::OutOfRange(Lsn::new(9)..Lsn::new(20));
        assert!(!cursor.is_behind(Some(&trimmed)) && cursor.is_trimmed(Some(&trimmed)));
        assert!(!cursor.is_trimmed(Some(&Reason::OutOfRange(Lsn::new(8)..Lsn::new(20)))));
        assert!(!cursor.end(Lsn::new(7)), "a node that has less than was given is not at the end");
        assert!(cursor.end(Lsn::new(8)) && cursor.is_done());
    }

    #[test]
    fn another_log_is_seen() {
        for (visibility, expected) in [
            (Visibility::Committed, Err(Misfit::Replaced(Lsn::new(7)))),
            (Visibility::Durable, Ok(None)),
        ] {
            let mut cursor = Cursor::new(ReadOptions { visibility, ..ReadOptions::default() });
            cursor.take(record(7)).expect("the first");
            assert_eq!(cursor.take(record(7)), Ok(None), "it comes again");
            assert_eq!(cursor.take(WireRecord { time_ms: 1, ..record(7) }), expected);
            let other = WireRecord { epoch: Epoch::new(2), ..record(7) };
            assert_eq!(cursor.take(other), expected);
            let shorter = Reason::OutOfRange(Lsn::new(1)..Lsn::new(6));
            assert_eq!(cursor.is_behind(Some(&shorter)), expected.is_ok());
        }
    }

    /// The server no longer has the last record. If the reader requested it again, it could not
    /// continue.
    #[test]
    fn a_last_record_that_is_gone_does_not_come_again() {
        let trimmed = Reason::OutOfRange(Lsn::new(8)..Lsn::new(20));
        for reason in [trimmed, Reason::Storage] {
            let mut cursor = Cursor::new(ReadOptions::default());
            cursor.take(record(7)).expect("the first");
            assert!(!cursor.leaves_out_last(Some(&Reason::Busy)));
            assert!(cursor.leaves_out_last(Some(&reason)));
            assert!(!cursor.leaves_out_last(Some(&reason)), "now it is the next one");
            let request = cursor.request();
            assert!(matches!(request, Request::Read { from, .. } if from == Some(Lsn::new(8))));
        }
    }

    #[test]
    fn it_ends_where_it_should() {
        let to = ReadOptions { to: Some(Lsn::new(2)), ..ReadOptions::default() };
        let mut cursor = Cursor::new(to);
        cursor.take(record(1)).expect("the first");
        assert!(cursor.is_done());
        assert_eq!(cursor.take(record(2)), Ok(None));
        let two = ReadOptions { count: Some(2), ..ReadOptions::default() };
        let mut cursor = Cursor::new(two);
        cursor.take(record(1)).expect("the first");
        assert!(!cursor.is_done());
        cursor.take(record(2)).expect("the second");
        assert!(cursor.is_done());
        let mut follower = Cursor::new(ReadOptions { follows: true, ..ReadOptions::default() });
        assert!(!follower.end(Lsn::new(1)) && !follower.is_done());
    }
}
