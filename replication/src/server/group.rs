//! Groups of appends that are written together.
//!
//! Owns [`Group`]: appends of one lane that had arrived when the server read the first of them. A
//! group needs one permit, one lock and one ticket, which are most of the cost of a short append.
//! Each append still has an answer of its own.
//!
//! Invariants
//!  U1. A group has the same effect as its appends one by one: records and producer numbers follow
//!      each other (test `only_consecutive_appends_are_grouped`).
//!  U2. A refusal concerns one append. After a refused group, each append is tried alone (test
//!      `grouped_appends_are_answered_one_by_one` in tests/producers.rs).
//!
//! Bounds: [`GROUP_BYTES_MAX`], or one longer append.

use cairnlog_engine::{Config, Lsn};

use crate::wire::request::{Ack, Request, Sequence};
use crate::wire::streams::StreamPart;

/// Maximum bytes of the records of a group. They fit in the smallest segment. Longer appends gain
/// nothing from a group.
const GROUP_BYTES_MAX: usize = 32 << 10;
/// Maximum overhead of a record, in the log and here.
const RECORD_OVERHEAD: usize = 8;

/// See the module.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Group {
    pub(super) ack: Ack,
    pub(super) expected_lsn: Option<Lsn>,
    /// The number of the first record.
    pub(super) sequence: Option<Sequence>,
    /// The records of all appends.
    pub(super) records: Vec<Vec<u8>>,
    /// An append to streams instead. It is a group of its own.
    pub(super) parts: Vec<StreamPart>,
    /// Number of records of each append.
    pub(super) counts: Vec<usize>,
    /// Size of the records with their overhead.
    pub(super) bytes: usize,
    /// Whether other appends may join: the log must not refuse this one.
    may_join: bool,
}

impl Group {
    /// A group of one append; `None` for other requests.
    pub(super) fn of(request: Request, limits: &Config) -> Option<Group> {
        let (ack, expected_lsn, sequence, records) = match request {
            Request::Append { ack, expected_lsn, sequence, records } => {
                (ack, expected_lsn, sequence, records)
            }
            Request::AppendToStreams { ack, sequence, parts } => {
                return Some(Group::to_streams(ack, sequence, parts));
            }
            _ => return None,
        };
        let is_short = |record: &Vec<u8>| record.len() <= limits.record_bytes_max;
        let may_join =
            expected_lsn.is_none() && !records.is_empty() && records.iter().all(is_short);
        Some(Group::single(ack, expected_lsn, sequence, records, may_join))
    }

    fn to_streams(ack: Ack, sequence: Option<Sequence>, parts: Vec<StreamPart>) -> Group {
        let records = parts.iter().flat_map(|part| &part.records);
        let bytes: usize = records.map(|record| record.len() + RECORD_OVERHEAD).sum();
        let described: usize = parts.iter().map(|part| part.description.len()).sum();
        let empty = Group::single(ack, None, sequence, Vec::new(), false);
        Group { bytes: bytes + described, counts: vec![1], parts, ..empty }
    }

    /// Number of records.
    pub(super) fn record_count(&self) -> usize {
        self.records.len() + self.parts.iter().map(|part| part.records.len()).sum::<usize>()
    }

    fn single(
        ack: Ack,
        expected_lsn: Option<Lsn>,
        sequence: Option<Sequence>,
        records: Vec<Vec<u8>>,
        may_join: bool,
    ) -> Group {
        let bytes = records.iter().map(|record| record.len() + RECORD_OVERHEAD).sum();
        let counts = vec![records.len()];
        Group { ack, expected_lsn, sequence, records, parts: Vec::new(), counts, bytes, may_join }
    }

    /// Adds another append, or returns it if it does not fit.
    #[must_use]
    pub(super) fn join(&mut self, other: Group, limits: &Config) -> Option<Group> {
        let bytes = self.bytes + other.bytes;
        let fits = bytes <= GROUP_BYTES_MAX.min(limits.batch_bytes_max);
        let follows = self.ack == other.ack && self.sequence_behind() == Some(other.sequence);
        if !(self.may_join && other.may_join && fits && follows) {
            return Some(other);
        }
        self.records.extend(other.records);
        self.counts.extend(other.counts);
        self.bytes = bytes;
        None
    }

    /// The sequence that the next append must have; `None` if none can follow.
    fn sequence_behind(&self) -> Option<Option<Sequence>> {
        let Some(Sequence { producer_id, first }) = self.sequence else { return Some(None) };
        let first = first.checked_add(u64::try_from(self.records.len()).ok()?)?;
        Some(Some(Sequence { producer_id, first }))
    }

    /// Splits the group into its appends.
    pub(super) fn split(self) -> Vec<Group> {
        let Group { ack, expected_lsn, mut sequence, records, counts, .. } = self;
        let mut records = records.into_iter();
        let alone = counts.into_iter().map(|count| {
            let own = sequence;
            if let Some(sequence) = &mut sequence {
                sequence.first =
                    sequence.first.saturating_add(u64::try_from(count).unwrap_or(u64::MAX));
            }
            let records = records.by_ref().take(count).collect();
            Group::single(ack, expected_lsn, own, records, false)
        });
        alone.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limits() -> Config {
        let mut limits = Config::default();
        limits.record_bytes_max = 1000;
        limits.batch_bytes_max = 1 << 20;
        limits
    }

    fn append(first: Option<u64>, lengths: &[usize]) -> Group {
        let sequence = first.map(|first| Sequence { producer_id: 7, first });
        let records = lengths.iter().map(|length| vec![1; *length]).collect();
        let request = Request::Append { ack: Ack::Quorum, expected_lsn: None, sequence, records };
        Group::of(request, &limits()).expect("an append")
    }

    /// U1.
    #[test]
    fn only_consecutive_appends_are_grouped() {
        let joins = |mut group: Group, other: Group| group.join(other, &limits()).is_none();
        assert!(joins(append(None, &[1]), append(None, &[2, 3])));
        assert!(joins(append(Some(5), &[1, 1]), append(Some(7), &[1])));
        assert!(!joins(append(Some(5), &[1, 1]), append(Some(6), &[1])), "sent again");
        assert!(!joins(append(Some(5), &[1, 1]), append(Some(8), &[1])), "a gap");
        assert!(!joins(append(Some(5), &[1]), append(None, &[1])));
        assert!(!joins(append(None, &[1]), append(Some(5), &[1])));
        assert!(!joins(append(Some(u64::MAX), &[1]), append(Some(0), &[1])), "the numbers end");
        let mut other = append(Some(6), &[1]);
        other.sequence = Some(Sequence { producer_id: 8, first: 6 });
        assert!(!joins(append(Some(5), &[1]), other), "of another producer");
        let other = Group { ack: Ack::Local, ..append(None, &[1]) };
        assert!(!joins(append(None, &[1]), other), "answered at another time");
        let ack = Ack::Quorum;
        let expected_lsn = Some(Lsn::new(3));
        let request = Request::Append { ack, expected_lsn, sequence: None, records: vec![vec![1]] };
        let other = Group::of(request, &limits()).expect("an append");
        assert!(!joins(append(None, &[1]), other), "perhaps refused");
    }

    /// U2: an append that the log would refuse stays alone.
    #[test]
    fn appends_that_may_be_refused_stay_alone() {
        let joins = |mut group: Group, other: Group| group.join(other, &limits()).is_none();
        assert!(!joins(append(None, &[1]), append(None, &[])));
        assert!(!joins(append(None, &[]), append(None, &[1])));
        assert!(!joins(append(None, &[1]), append(None, &[1001])));
        assert!(!joins(append(None, &[1001]), append(None, &[1])));
        assert!(joins(append(None, &[1]), append(None, &[1000])));
        let mut group = append(None, &[1000]);
        while group.join(append(None, &[1000]), &limits()).is_none() {}
        assert!((31 << 10..=GROUP_BYTES_MAX).contains(&group.bytes), "{}", group.bytes);
        let mut small = limits();
        small.batch_bytes_max = 1500;
        assert!(append(None, &[1000]).join(append(None, &[1000]), &small).is_some());
    }

    #[test]
    fn a_group_splits_into_its_appends() {
        let mut group = append(Some(5), &[1, 2]);
        assert_eq!(group.join(append(Some(7), &[3]), &limits()), None);
        assert_eq!(group.join(append(Some(8), &[4, 5]), &limits()), None);
        let alone = group.split();
        assert_eq!(alone.len(), 3);
        let came = [append(Some(5), &[1, 2]), append(Some(7), &[3]), append(Some(8), &[4, 5])];
        for (alone, came) in alone.into_iter().zip(came) {
            assert_eq!(alone, Group { may_join: false, ..came });
        }
    }
}
