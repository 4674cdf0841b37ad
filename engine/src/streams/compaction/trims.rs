//! Finds the trims that complete an erasure which has left dead records in bundles.
//!
//! A batch must not grow, and in rare cases a bundle compresses worse without a record. It then
//! stays as it is. It goes once all its records are dead, so each stream that still has one of them
//! has to be trimmed: the stream that it was appended to, and the branches that inherit from it.
//!
//! Invariants, with their tests in tests/horizon/bundles.rs
//!  TRIMS-1. Such an erasure removes all else, but never counts as done.
//!      Test: `an_erasure_that_does_not_fit_names_the_trims_that_complete_it`.
//!  TRIMS-2. A process does not repeat it. Each attempt would read all segments again, and end the
//!      undo window of later deletions. Test: `an_erasure_that_does_not_fit_is_not_repeated`.

use std::collections::BTreeMap;
use std::io::{self, BufReader, Read};

use super::Compactor;
use super::live::LivingStreams;
use crate::Lsn;
use crate::checkpoint::CheckpointReader;
use crate::format::checkpoint::Kind;
use crate::format::living::LiveRange;
use crate::streams::table::{Stream, StreamTable};

/// The most streams that are named. After their trims, the next erasure names further ones.
const TRIMS_MAX: usize = 100;

/// Bundles, by the id of the stream that they were appended to.
type BundlesByStream = BTreeMap<Lsn, Vec<LiveRange>>;

impl LivingStreams {
    /// The streams in the content of a checkpoint that have records of these bundles, each with the
    /// offset before which it has to be trimmed to lose them.
    ///
    /// # Errors
    /// As for [`LivingStreams::read`].
    pub fn trims_for(
        input: &mut dyn Read,
        bundles: &[LiveRange],
    ) -> io::Result<BTreeMap<String, u64>> {
        let mut by_stream = BundlesByStream::new();
        for bundle in bundles {
            by_stream.entry(bundle.stream_id).or_default().push(*bundle);
        }
        let mut trims = BTreeMap::new();
        StreamTable::read_with(input, |_, stream| {
            if trims.len() < TRIMS_MAX
                && !stream.is_left_to_branches()
                && let Some(offset) = end_in_bundles(&stream, &by_stream)
            {
                trims.insert(stream.name.to_string(), offset);
            }
            Ok(())
        })?;
        Ok(trims)
    }
}

impl Compactor {
    /// [`LivingStreams::trims_for`] with the checkpoint at `lsn`.
    pub(super) fn trims_at(
        &self,
        lsn: Lsn,
        bundles: &[LiveRange],
    ) -> io::Result<BTreeMap<String, u64>> {
        let shared = &*self.shared;
        let reader = CheckpointReader::open(&*shared.disk, Kind::State, lsn, shared.log_id)?;
        LivingStreams::trims_for(&mut BufReader::new(reader), bundles)
    }
}

/// The offset after the last record that a stream has in these bundles; `None` if it has none.
fn end_in_bundles(stream: &Stream, bundles: &BundlesByStream) -> Option<u64> {
    let mut last_end = None;
    let mut first_sequence = stream.first_sequence;
    for extent in stream.extents() {
        for bundle in bundles.get(&extent.stream_id).into_iter().flatten() {
            let end = bundle.end_sequence.min(extent.end_sequence);
            if bundle.first_sequence.max(first_sequence) < end {
                last_end = last_end.max(Some(end));
            }
        }
        first_sequence = first_sequence.max(extent.end_sequence);
    }
    last_end
}
