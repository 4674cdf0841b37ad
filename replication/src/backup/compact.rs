//! Compacts a backup: replaces old objects by objects that have only their living records.
//!
//! The oldest checkpoint that the backup keeps decides which records a [`Round`] removes. Its LSN
//! becomes the horizon of the new objects. `check` verifies that checkpoint, `history` decides
//! which objects a prune reads, `object` rewrites one of them, and `unlisted` deletes what no
//! manifest lists.
//!
//! Invariants, with their tests in tests/backup_compaction.rs
//!  COMPACT-1. A round verifies its checkpoint before it removes any record or earlier checkpoint.
//!      Test: `a_wrong_checkpoint_removes_nothing`.
//!  COMPACT-2. A round adds an object to the manifest only while the object's horizon is the LSN of
//!      the oldest checkpoint. So a name with an earlier horizon is never listed again, and
//!      its object can be deleted.
//!      Test: `an_overtaken_prune_lists_no_deleted_object`.
//!  COMPACT-3. Only segments that end at or before the checkpoint are compacted, as in a log. A
//!      copier never changes the objects of such a segment. Asserted in [`replace_object`].
//!  COMPACT-4. A round first applies its [`Cut`], and then reads the objects that the manifest
//!      lists. Before the cut, a prune with an earlier checkpoint can still replace objects, and
//!      keep records that this round must remove.
//!      Test: `an_erasure_follows_a_prune_that_overtakes_it`.
//!  COMPACT-5. A new object has the range of the object that it replaces, so the manifest stays
//!      contiguous. Asserted in [`replace_object`].
//!
//! Bounds: the living records of one checkpoint, a second table of streams while that is checked,
//! the manifest, and a few copies of one object.
//! Crash: leaves a backup that has each object in its old or its new form. The next round repeats
//! the rest, and deletes what is not listed.

mod check;
mod history;
mod object;
mod unlisted;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use cairnlog_engine::format::living::LivingRecords;
use cairnlog_engine::format::segment::SegmentHeader;
use cairnlog_engine::internals::LivingStreams;
use cairnlog_engine::{Config, Lsn};

use super::edit::{Edited, edit_manifest};
use super::fetch::{read_checkpoint, read_intact, read_manifest};
use super::manifest::{Checkpoint, FORMAT_COMPACTED, Manifest, ManifestError, Object, Span};
use super::plan::Cut;
use super::store::Store;
use super::{BackupError, Progress};
use history::LastRound;
use object::{Filter, Gain, Rewritten};
pub(super) use unlisted::delete_late_uploads;

/// New objects are listed this often. Each change of the manifest makes a running copier repeat its
/// last step.
const COMMIT_INTERVAL: Duration = Duration::from_secs(30);

/// Receives the progress of a round, and ends the round by returning an error.
pub(crate) type Observer<'a> = dyn FnMut(Progress) -> Result<(), BackupError> + 'a;

/// A planned round of compaction.
pub(super) struct Round<'a> {
    store: &'a dyn Store,
    cut: &'a Cut,
    living: LivingRecords,
    gain: Gain,
    /// The newest segment that the round covers; 0 for none.
    last_segment: u64,
    /// The [`Object::range_name`] of each object to read.
    ranges: BTreeSet<String>,
    last_round: LastRound,
}

/// What a round has done.
pub(super) struct Compacted {
    /// The manifest after the round, and the objects that the cut has removed.
    pub(super) edited: Edited,
    pub(super) objects: u64,
    /// By how much the stored size of these objects has shrunk.
    pub(super) freed_bytes: u64,
}

impl<'a> Round<'a> {
    /// The round of a prune. `after_cut` is the manifest without what the prune deletes. `None` if
    /// the checkpoint does not allow compaction.
    pub(super) fn routine(
        store: &'a dyn Store,
        after_cut: &Manifest,
        cut: &'a Cut,
    ) -> Result<Option<Round<'a>>, BackupError> {
        let checkpoint = &cut.checkpoint;
        let living = read_checkpoint(store, checkpoint, LivingStreams::read)?;
        let Some(living) = living.filter(|living| living.is_compaction_on) else { return Ok(None) };
        // After a restore, a consumer of the whole log must not miss a deletion.
        let end_lsn = Lsn::new(checkpoint.lsn).min(living.consumed_lsn);
        let last_round = LastRound::load(store)?;
        let span = span_of_oldest_checkpoint(after_cut, checkpoint)?;
        let last_segment = span.last_segment_before(end_lsn);
        let objects = span.objects_through(last_segment).iter();
        let due = objects.filter(|object| last_round.is_due(object, checkpoint));
        let ranges = due.map(Object::range_name).collect();
        let living = living.records;
        Ok(Some(Round { store, cut, living, gain: Gain::Third, last_segment, ranges, last_round }))
    }

    /// The round of an erasure: it removes every dead record up to the end of `last_segment`.
    pub(super) fn erasure(
        store: &'a dyn Store,
        after_cut: &Manifest,
        cut: &'a Cut,
        living: LivingRecords,
        last_segment: u64,
    ) -> Result<Round<'a>, BackupError> {
        let last_round = LastRound::load(store)?;
        let span = span_of_oldest_checkpoint(after_cut, &cut.checkpoint)?;
        // The cut may remove all those segments, and an interrupted copy may have left later ones.
        let last_segment = last_segment.max(span.start_place().segment);
        // The horizon of an object proves nothing here: a server may have compacted the segment
        // while a copier was in the middle of the object.
        let ranges = span.objects_through(last_segment).iter().map(Object::range_name).collect();
        Ok(Round { store, cut, living, gain: Gain::Any, last_segment, ranges, last_round })
    }

    pub(super) fn has_objects(&self) -> bool {
        !self.ranges.is_empty()
    }

    /// Checks the checkpoint, applies the cut, and compacts. `manifest` is the one before the cut.
    pub(super) fn run(
        self,
        manifest: &Manifest,
        observer: &mut Observer<'_>,
    ) -> Result<Compacted, BackupError> {
        let mut uploaded = Vec::new();
        let error = match self.compact(manifest, &mut uploaded, observer) {
            Ok(compacted) => return Ok(compacted),
            Err(error) => error,
        };
        // The uploaded objects may hold records that a concurrent erasure has removed. If their
        // deletion fails, the next round deletes them.
        let _ = delete_late_uploads(self.store, uploaded);
        match error {
            // Nothing is corrupt: another process has replaced or removed the object.
            BackupError::Damaged { name, .. }
                if read_manifest(self.store).is_ok_and(|current| !current.lists(&name))
                    && manifest.lists(&name) =>
            {
                Err(BackupError::Busy)
            }
            error => Err(error),
        }
    }

    /// The steps of [`Round::run`]. Adds the name of each new object to `uploaded`.
    fn compact(
        &self,
        manifest: &Manifest,
        uploaded: &mut Vec<String>,
        observer: &mut Observer<'_>,
    ) -> Result<Compacted, BackupError> {
        let Round { store, cut, .. } = *self;
        let lsn = Lsn::new(cut.checkpoint.lsn);
        if self.living.horizon_lsn() != lsn {
            return Err(BackupError::TableDiffers(lsn));
        }
        check::check_checkpoint(store, manifest, &cut.checkpoint, &self.last_round, observer)?;
        // The new format makes older programs refuse the backup before it has a compacted object.
        let edited =
            edit_manifest(store, FORMAT_COMPACTED, &|current| current.cut(cut), &mut |_| ())?;
        let block_bytes = read_block_bytes(store, &edited.manifest)?;
        let filter = Filter { living: &self.living, block_bytes };
        let listed = edited.manifest.spans.iter().flat_map(|span| &span.objects);
        let objects: Vec<_> =
            listed.filter(|object| self.ranges.contains(&object.range_name())).cloned().collect();

        let mut compacted = Compacted { edited, objects: 0, freed_bytes: 0 };
        let mut pending = BTreeMap::new();
        let mut committed_at = Instant::now();
        let total_bytes = objects.iter().map(|object| object.bytes).sum();
        let mut done_bytes = 0;
        for old in &objects {
            if let Some(new) = object::rewrite(store, old, filter, self.gain)? {
                uploaded.push(new.object.name());
                pending.insert(old.name(), new);
            }
            if committed_at.elapsed() > COMMIT_INTERVAL {
                self.commit(&std::mem::take(&mut pending), &mut compacted)?;
                committed_at = Instant::now();
            }
            done_bytes += old.bytes;
            observer(Progress { done_bytes, total_bytes })?;
        }
        self.commit(&pending, &mut compacted)?;

        unlisted::delete_unlisted(store, filter, self.last_segment)?;
        LastRound::new(&cut.checkpoint, self.last_segment).save(store)?;
        Ok(compacted)
    }

    /// Replaces old objects by new ones in the manifest, and deletes the old objects. The keys of
    /// `rewritten` are the old names.
    fn commit(
        &self,
        rewritten: &BTreeMap<String, Rewritten>,
        compacted: &mut Compacted,
    ) -> Result<(), BackupError> {
        if rewritten.is_empty() {
            return Ok(());
        }
        let replace = |manifest: &mut Manifest| {
            span_of_oldest_checkpoint(manifest, &self.cut.checkpoint)?;
            for object in manifest.spans.iter_mut().flat_map(|span| &mut span.objects) {
                if let Some(new) = rewritten.get(&object.name()) {
                    replace_object(object, &new.object, self.last_segment)?;
                }
            }
            Ok(())
        };
        let edited = edit_manifest(self.store, FORMAT_COMPACTED, &replace, &mut |_| ())?;
        compacted.edited.manifest = edited.manifest;
        compacted.objects += rewritten.len() as u64;
        compacted.freed_bytes += rewritten.values().map(|new| new.freed_bytes).sum::<u64>();
        Ok(())
    }
}

/// Lists `new` in the place of `listed`, whose name is that of the object from which it was made.
fn replace_object(listed: &mut Object, new: &Object, last_segment: u64) -> Result<(), BackupError> {
    assert!(new.end.segment <= last_segment, "COMPACT-3: the round does not cover the segment");
    assert_eq!(new.range_name(), listed.range_name(), "COMPACT-5: the range has changed");
    // A name has no LSNs, so a wrong manifest can have one name for two ranges of records.
    if new.start != listed.start || new.end != listed.end {
        return Err(ManifestError::Damaged("two different objects have the same name").into());
    }
    listed.clone_from(new);
    Ok(())
}

/// The block size of the log, from the first segment header in the backup.
fn read_block_bytes(store: &dyn Store, manifest: &Manifest) -> Result<u32, BackupError> {
    match manifest.spans.iter().find_map(|span| span.objects.first()) {
        Some(first) => Ok(SegmentHeader::decode(&read_intact(store, first.to_ref())?)?.block_bytes),
        None => Ok(Config::default().block_bytes),
    }
}

/// The first span with a checkpoint. Fails if another prune has deleted `checkpoint` (COMPACT-2).
fn span_of_oldest_checkpoint<'a>(
    manifest: &'a Manifest,
    checkpoint: &Checkpoint,
) -> Result<&'a Span, BackupError> {
    let span = manifest.spans.iter().find(|span| !span.checkpoints.is_empty());
    span.filter(|span| span.checkpoints[0].lsn == checkpoint.lsn).ok_or(BackupError::Busy)
}

impl Span {
    /// The newest complete segment that ends at or before `lsn`; 0 if there is none (COMPACT-3).
    fn last_segment_before(&self, lsn: Lsn) -> u64 {
        let begins_segment = |object: &&Object| object.end.segment > object.start.segment;
        let mut first_objects = self.objects.iter().filter(begins_segment);
        first_objects.rfind(|object| object.start.lsn <= lsn).map_or(0, |next| next.start.segment)
    }

    /// The objects of this segment and of all earlier ones.
    fn objects_through(&self, segment: u64) -> &[Object] {
        &self.objects[..self.objects.partition_point(|object| object.end.segment <= segment)]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::manifest::tests::manifest;

    /// An object of segment 1.
    fn object_until(offset: u64, lsn: u64) -> Object {
        manifest(&[(1, offset, lsn)]).spans.remove(0).objects.remove(0)
    }

    fn compacted() -> Object {
        object_until(8192, 3).with_content(b"living", Lsn::new(11))
    }

    #[test]
    fn only_an_object_with_the_same_records_is_replaced() {
        let mut listed = object_until(8192, 3);
        replace_object(&mut listed, &compacted(), 1).unwrap();
        assert_eq!(listed, compacted());

        let result = replace_object(&mut object_until(8192, 4), &compacted(), 1);
        assert!(matches!(result, Err(BackupError::Manifest(_))), "{result:?}");
    }

    #[test]
    #[should_panic(expected = "COMPACT-3")]
    fn the_compaction_of_a_later_segment_is_stopped() {
        let _ = replace_object(&mut object_until(8192, 3), &compacted(), 0);
    }

    #[test]
    #[should_panic(expected = "COMPACT-5")]
    fn a_replacement_with_another_range_is_stopped() {
        let _ = replace_object(&mut object_until(16384, 3), &compacted(), 1);
    }
}
