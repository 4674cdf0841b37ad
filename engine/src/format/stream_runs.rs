//! What a batch states about its records besides their producers: streams, operations on streams,
//! and appends.
//!
//! Stored as runs, like those of producers, under ids that no producer can have. Layout: FORMAT.md,
//! "Streams".

use super::batch::{BatchHeader, ProducerRun, runs};
use crate::{Lsn, LsnRange};

/// The upper halves of the reserved ids.
const RECORDS: u64 = u64::from_le_bytes(*b"CLstream");
const OPERATIONS: u64 = u64::from_le_bytes(*b"CLoperat");
const APPEND: u64 = u64::from_le_bytes(*b"CLappend");
/// Never stored: the writer replaces it by `RECORDS`.
const CREATED: u64 = u64::from_le_bytes(*b"CLcreate");

/// The meaning of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum StreamRun {
    /// Records of a stream.
    Records {
        /// The stream: the LSN of the record that created it.
        stream_id: Lsn,
        /// The sequence number of the first record in the stream.
        first_sequence: u64,
    },
    /// Operations on streams. They belong to no stream.
    Operations,
    /// Records that were appended together, so that a truncation keeps all of them or none.
    Append,
}

fn id(kind: u64, low: u64) -> u128 {
    u128::from(kind) << 64 | u128::from(low)
}

fn halves(id: u128) -> (u64, u64) {
    let [high, low] = [id >> 64, id & u128::from(u64::MAX)];
    (u64::try_from(high).expect("the upper half"), u64::try_from(low).expect("the lower half"))
}

/// Whether no producer can have this id.
#[must_use]
pub fn is_reserved(producer_id: u128) -> bool {
    [RECORDS, OPERATIONS, APPEND, CREATED].contains(&halves(producer_id).0)
}

/// Whether the records of a run belong to streams or are operations on them.
pub(crate) fn is_of_streams(run: &ProducerRun) -> bool {
    is_reserved(run.producer_id)
}

const STREAM_KEY: &[u8] = br#"","stream":"#;

/// What an append does for the free space of a disk, the least helpful kind first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SpaceUse {
    /// It has records, or operations of no other kind.
    Takes,
    /// Positions of consumers in streams. They tell an operator what may be trimmed.
    Positions,
    /// Deletions, trims and settings of streams, limits of logs, and positions in the whole log.
    Frees,
}

/// The kind of the least helpful record of an append.
pub(crate) fn space_use<R: AsRef<[u8]>>(records: &[R], runs: &[ProducerRun]) -> SpaceUse {
    let operations = runs.iter().filter(|run| StreamRun::of(run) == Some(StreamRun::Operations));
    if operations.map(|run| run.record_count as usize).sum::<usize>() != records.len() {
        return SpaceUse::Takes;
    }
    let uses = records.iter().map(|record| space_use_of_operation(record.as_ref()));
    uses.min().unwrap_or(SpaceUse::Frees)
}

fn space_use_of_operation(record: &[u8]) -> SpaceUse {
    let operation = record.strip_prefix(br#"{"operation":""#).unwrap_or_default();
    let kind = operation.split(|byte| *byte == b'"').next().unwrap_or_default();
    // No text in JSON contains these bytes.
    let is_of_stream = || operation.windows(STREAM_KEY.len()).any(|part| part == STREAM_KEY);
    match kind {
        b"commit" if is_of_stream() => SpaceUse::Positions,
        b"commit" | b"delete" | b"trim" | b"set" | b"logs" => SpaceUse::Frees,
        _ => SpaceUse::Takes,
    }
}

impl StreamRun {
    /// The meaning of a run; `None` if it is one of a producer.
    #[must_use]
    pub fn of(run: &ProducerRun) -> Option<StreamRun> {
        match halves(run.producer_id) {
            (RECORDS, stream_id) => {
                let stream_id = Lsn::new(stream_id);
                let first_sequence = run.first_sequence;
                Some(StreamRun::Records { stream_id, first_sequence })
            }
            (OPERATIONS, _) => Some(StreamRun::Operations),
            (APPEND, _) => Some(StreamRun::Append),
            _ => None,
        }
    }

    /// The run for these records of an append.
    #[must_use]
    pub fn over(self, first_record: u32, record_count: u32) -> ProducerRun {
        let (producer_id, first_sequence) = match self {
            StreamRun::Records { stream_id, first_sequence } => {
                (id(RECORDS, stream_id.get()), first_sequence)
            }
            StreamRun::Operations => (id(OPERATIONS, 0), 0),
            StreamRun::Append => (id(APPEND, 0), 0),
        };
        ProducerRun { producer_id, first_sequence, first_record, record_count }
    }
}

/// The run for the first own records of a stream that the record `creator` of the same append
/// creates.
pub(crate) fn of_created(
    creator: u32,
    first_sequence: u64,
    (first_record, record_count): (u32, u32),
) -> ProducerRun {
    let producer_id = id(CREATED, creator.into());
    ProducerRun { producer_id, first_sequence, first_record, record_count }
}

/// The run as it is stored, if its append gets the LSNs from `first_lsn` on.
pub(crate) fn placed(run: ProducerRun, first_lsn: Lsn) -> ProducerRun {
    match halves(run.producer_id) {
        (CREATED, creator) => {
            ProducerRun { producer_id: id(RECORDS, first_lsn.plus(creator).get()), ..run }
        }
        _ => run,
    }
}

/// The runs of a whole batch that are not those of producers, in the order of their first records.
#[must_use]
pub fn stream_runs(header: &BatchHeader, batch: &[u8]) -> Vec<ProducerRun> {
    runs(header, batch).filter(is_of_streams).collect()
}

/// The records of a whole batch that belong to streams, and the ids of these, in the order of the
/// log.
pub(crate) fn streams_of(header: &BatchHeader, batch: &[u8]) -> Vec<(LsnRange, Lsn)> {
    let of_stream = |run: ProducerRun| match StreamRun::of(&run)? {
        StreamRun::Records { stream_id, .. } => {
            let first = header.base_lsn.plus(run.first_record.into());
            Some((first..first.plus(run.record_count.into()), stream_id))
        }
        _ => None,
    };
    runs(header, batch).filter_map(of_stream).collect()
}

/// The start of the append that a cut at this LSN would split; otherwise the LSN itself.
pub(crate) fn whole_appends(header: &BatchHeader, batch: &[u8], lsn: Lsn) -> Lsn {
    let split = runs(header, batch).find(|run| {
        let first = header.base_lsn.plus(run.first_record.into());
        StreamRun::of(run) == Some(StreamRun::Append)
            && (first.next()..first.plus(run.record_count.into())).contains(&lsn)
    });
    split.map_or(lsn, |run| header.base_lsn.plus(run.first_record.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_keep_their_meaning() {
        let stream_id = Lsn::new(77);
        for meaning in [
            StreamRun::Records { stream_id, first_sequence: 9 },
            StreamRun::Operations,
            StreamRun::Append,
        ] {
            let run = meaning.over(3, 4);
            assert_eq!((run.first_record, run.record_count), (3, 4));
            assert_eq!(StreamRun::of(&run), Some(meaning));
            assert!(is_reserved(run.producer_id));
            assert_eq!(placed(run, Lsn::new(500)), run);
        }
        let producer = ProducerRun { producer_id: 7, ..StreamRun::Append.over(0, 1) };
        assert_eq!(StreamRun::of(&producer), None);
    }

    #[test]
    fn a_new_stream_has_the_lsn_of_its_creator() {
        let run = placed(of_created(2, 7, (3, 5)), Lsn::new(100));
        let stream_id = Lsn::new(102);
        let records = StreamRun::Records { stream_id, first_sequence: 7 };
        assert_eq!(run, records.over(3, 5));
    }
}
