//! How a batch records which streams its records belong to, which records are operations on streams
//! (such as create or delete), and which records were appended atomically.
//!
//! Streams reuse the runs that assign records to producers, with reserved ids that no producer can
//! have. Layout: FORMAT.md, "Streams".

use super::batch::{BatchHeader, ProducerRun, runs};
use super::entries::{Content, entries};
use crate::{Lsn, LsnRange};

// Tags in the upper 64 bits of a reserved id. The lower 64 bits identify the stream, if any.
const RECORDS: u64 = u64::from_le_bytes(*b"CLstream");
const OPERATIONS: u64 = u64::from_le_bytes(*b"CLoperat");
const APPEND: u64 = u64::from_le_bytes(*b"CLappend");
/// Records of a stream that the same append creates. The writer replaces this id by `RECORDS`.
const CREATED: u64 = u64::from_le_bytes(*b"CLcreate");

/// The meaning of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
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

/// The id with these upper and lower 64 bits.
fn join_id(kind: u64, low: u64) -> u128 {
    u128::from(kind) << 64 | u128::from(low)
}

/// The upper and the lower 64 bits of an id.
fn split_id(id: u128) -> (u64, u64) {
    let high = u64::try_from(id >> 64).expect("the shift leaves 64 bits");
    let low = u64::try_from(id & u128::from(u64::MAX)).expect("the mask leaves 64 bits");
    (high, low)
}

/// Whether this id is reserved for stream runs, so that producers must not use it.
#[must_use]
#[inline]
pub fn is_reserved(producer_id: u128) -> bool {
    let (kind, _) = split_id(producer_id);
    [RECORDS, OPERATIONS, APPEND, CREATED].contains(&kind)
}

/// Whether the records of a run belong to streams or are operations on them.
#[inline]
pub fn is_stream_run(run: &ProducerRun) -> bool {
    is_reserved(run.producer_id)
}

impl StreamRun {
    /// The meaning of a run; `None` if it is an ordinary producer run.
    #[must_use]
    pub fn of(run: &ProducerRun) -> Option<StreamRun> {
        match split_id(run.producer_id) {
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

    /// Builds a run with this meaning that covers `record_count` records from the index
    /// `first_record`.
    #[must_use]
    pub fn over(self, first_record: u32, record_count: u32) -> ProducerRun {
        let (producer_id, first_sequence) = match self {
            StreamRun::Records { stream_id, first_sequence } => {
                (join_id(RECORDS, stream_id.get()), first_sequence)
            }
            StreamRun::Operations => (join_id(OPERATIONS, 0), 0),
            StreamRun::Append => (join_id(APPEND, 0), 0),
        };
        ProducerRun { producer_id, first_sequence, first_record, record_count }
    }
}

/// Builds the run for records of a stream that is created in the same append. The stream's id is
/// the LSN of the creating record, which is not known yet. `creator` is the index of the creating
/// record in the append.
pub fn run_for_new_stream(
    creator: u32,
    first_sequence: u64,
    first_record: u32,
    record_count: u32,
) -> ProducerRun {
    let producer_id = join_id(CREATED, creator.into());
    ProducerRun { producer_id, first_sequence, first_record, record_count }
}

/// Resolves a `CREATED` run to the real stream id, once its append has been assigned the LSNs from
/// `first_lsn` on. Other runs are returned unchanged.
pub fn resolve_stream_id(run: ProducerRun, first_lsn: Lsn) -> ProducerRun {
    match split_id(run.producer_id) {
        (CREATED, creator) => {
            ProducerRun { producer_id: join_id(RECORDS, first_lsn.plus(creator).get()), ..run }
        }
        _ => run,
    }
}

/// The runs of an intact batch other than producer runs, ordered by their first records.
#[must_use]
#[inline]
pub fn stream_runs(header: &BatchHeader, batch: &[u8]) -> Vec<ProducerRun> {
    runs(header, batch).filter(is_stream_run).collect()
}

/// Whether a batch has a record that is neither in a stream nor an operation on streams.
#[must_use]
pub fn has_plain_record(header: &BatchHeader, batch: &[u8]) -> bool {
    let mut runs = stream_runs(header, batch);
    runs.retain(|run| StreamRun::of(run) != Some(StreamRun::Append));
    if !header.is_compacted() {
        return runs.iter().map(|run| run.record_count).sum::<u32>() < header.record_count;
    }
    // A removed record may have lost its run.
    let mut is_covered = vec![false; header.record_count as usize];
    for run in &runs {
        is_covered[run.first_record as usize..][..run.record_count as usize].fill(true);
    }
    entries(header, batch).any(|entry| {
        let Ok(entry) = entry else { return true };
        let is_stored = match entry.content {
            Content::Record(place) => !place.is_removed(),
            Content::Bundle(bundle) => bundle.head.kept_count > 0,
        };
        is_stored && !is_covered[entry.first_record as usize]
    })
}

/// What a record of the log is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecordOrigin {
    /// A record that was appended without a stream.
    Plain,
    /// An operation on streams.
    Operation,
    /// A record of the stream with this id.
    Stream(Lsn),
}

/// The ranges of records in an intact batch that are not plain, in the order of the log.
pub fn origins_of(header: &BatchHeader, batch: &[u8]) -> Vec<(LsnRange, RecordOrigin)> {
    let range_and_origin = |run: ProducerRun| {
        let origin = match StreamRun::of(&run)? {
            StreamRun::Records { stream_id, .. } => RecordOrigin::Stream(stream_id),
            StreamRun::Operations => RecordOrigin::Operation,
            StreamRun::Append => return None,
        };
        let first = header.base_lsn.plus(run.first_record.into());
        Some((first..first.plus(run.record_count.into()), origin))
    };
    runs(header, batch).filter_map(range_and_origin).collect()
}

/// Moves a truncation point back so that it splits no append: returns the start of the append that
/// a truncation at `lsn` would split, or else `lsn`.
pub fn align_to_append_start(header: &BatchHeader, batch: &[u8], lsn: Lsn) -> Lsn {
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
            assert_eq!(resolve_stream_id(run, Lsn::new(500)), run);
        }
        let producer = ProducerRun { producer_id: 7, ..StreamRun::Append.over(0, 1) };
        assert_eq!(StreamRun::of(&producer), None);
    }

    #[test]
    fn a_new_stream_has_the_lsn_of_its_creator() {
        let run = resolve_stream_id(run_for_new_stream(2, 7, 3, 5), Lsn::new(100));
        let stream_id = Lsn::new(102);
        let records = StreamRun::Records { stream_id, first_sequence: 7 };
        assert_eq!(run, records.over(3, 5));
    }
}
