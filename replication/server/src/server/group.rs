//! Groups of appends that are written together.
//!
//! A [`Group`] combines appends that arrived together on one lane. Most of the cost of a short
//! append is fixed: reserving capacity, locking the log, and tracking the acknowledgement. A group
//! pays that cost once. Each append still gets a response of its own.
//!
//! Invariants
//!  GROUP-1. A group has the same effect as its appends submitted individually: only appends with
//!      consecutive sequence numbers, or without any, are grouped. Test:
//!      `only_consecutive_appends_are_grouped`.
//!  GROUP-2. One invalid append must not fail the others. If the log refuses a group, each of its
//!      appends is retried alone. Test: `grouped_appends_get_responses_one_by_one`.
//!
//! Bounds: [`GROUP_BYTES_MAX`], or one longer append.

use cairnlog_client::wire::messages::{Request, StreamsAppend};
use cairnlog_client::wire::request::{Ack, Sequence};
use cairnlog_client::wire::streams::StreamPart;
use cairnlog_engine::{Config, Lsn};

/// Maximum total size of a group's records. A group of this size fits in a segment of the minimum
/// size. Larger appends gain nothing from grouping.
const GROUP_BYTES_MAX: usize = 32 << 10;
/// The per-record overhead that is counted in the size of a group.
const RECORD_OVERHEAD_BYTES: usize = 8;

/// Consecutive appends to the log, or a single append to streams.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Group {
    pub(super) ack: Ack,
    pub(super) expected_lsn: Option<Lsn>,
    /// The producer, and the sequence number of the first record.
    pub(super) sequence: Option<Sequence>,
    /// The records of all appends to the log.
    pub(super) records: Vec<Vec<u8>>,
    /// The parts of an append to streams. If there are any, `records` is empty.
    pub(super) parts: Vec<StreamPart>,
    /// For each append, the number of its records. An append to streams counts as one.
    pub(super) record_counts: Vec<usize>,
    /// The size of the records with their overhead.
    pub(super) bytes: usize,
    /// False for an append that the log might refuse, which must stay alone.
    is_groupable: bool,
}

impl Group {
    /// A group of one append; `None` for other requests.
    pub(super) fn of(request: Request, limits: &Config) -> Option<Group> {
        match request {
            Request::Append { ack, expected_lsn, sequence, records } => {
                let are_within_limit =
                    records.iter().all(|record| record.len() <= limits.record_bytes_max);
                let is_groupable =
                    expected_lsn.is_none() && !records.is_empty() && are_within_limit;
                Some(Group { is_groupable, ..Group::to_log(ack, expected_lsn, sequence, records) })
            }
            Request::AppendToStreams(append) | Request::TimedAppend(append) => {
                Some(Group::to_streams(append))
            }
            _ => None,
        }
    }

    /// A group of a single append to the log, with joining disabled.
    fn to_log(
        ack: Ack,
        expected_lsn: Option<Lsn>,
        sequence: Option<Sequence>,
        records: Vec<Vec<u8>>,
    ) -> Group {
        Group {
            ack,
            expected_lsn,
            sequence,
            record_counts: vec![records.len()],
            bytes: bytes_of(&records),
            records,
            parts: Vec::new(),
            is_groupable: false,
        }
    }

    fn to_streams(append: StreamsAppend) -> Group {
        let StreamsAppend { ack, sequence, parts } = append;
        Group {
            ack,
            expected_lsn: None,
            sequence,
            record_counts: vec![1],
            bytes: parts.iter().map(|part| part.description.len() + bytes_of(&part.records)).sum(),
            records: Vec::new(),
            parts,
            is_groupable: false,
        }
    }

    /// The number of records in all appends.
    pub(super) fn record_count(&self) -> usize {
        self.records.len() + self.parts.iter().map(|part| part.records.len()).sum::<usize>()
    }

    /// Adds the next append and returns `None`. If the append cannot join, returns it unchanged.
    #[must_use]
    pub(super) fn join(&mut self, next: Group, limits: &Config) -> Option<Group> {
        let bytes = self.bytes + next.bytes;
        let can_join = self.is_groupable
            && next.is_groupable
            && bytes <= GROUP_BYTES_MAX.min(limits.batch_bytes_max)
            && self.ack == next.ack
            && self.is_continued_by(next.sequence);
        if !can_join {
            return Some(next);
        }
        self.records.extend(next.records);
        self.record_counts.extend(next.record_counts);
        self.bytes = bytes;
        None
    }

    /// Whether an append has the same producer and the next sequence number, or both have none.
    fn is_continued_by(&self, next: Option<Sequence>) -> bool {
        match (self.sequence, next) {
            (None, None) => true,
            (Some(own), Some(next)) => {
                own.producer_id == next.producer_id
                    && own.first.checked_add(self.records.len() as u64) == Some(next.first)
            }
            _ => false,
        }
    }

    /// Splits the group into its appends.
    pub(super) fn split(self) -> Vec<Group> {
        let mut sequence = self.sequence;
        let mut remaining_records = self.records.into_iter();
        let mut appends = Vec::with_capacity(self.record_counts.len());
        for count in self.record_counts {
            let records = remaining_records.by_ref().take(count).collect();
            appends.push(Group::to_log(self.ack, self.expected_lsn, sequence, records));
            if let Some(sequence) = &mut sequence {
                sequence.first = sequence.first.saturating_add(count as u64);
            }
        }
        appends
    }
}

fn bytes_of(records: &[Vec<u8>]) -> usize {
    records.iter().map(|record| record.len() + RECORD_OVERHEAD_BYTES).sum()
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

    /// GROUP-1.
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

    /// GROUP-2: an append that the log would refuse stays alone.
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
            assert_eq!(alone, Group { is_groupable: false, ..came });
        }
    }
}
