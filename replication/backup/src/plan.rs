//! Decides which objects a restore reads, and which objects pruning may delete. Pure: no I/O.
//!
//! A span is a part of the log that the backup has without gaps. A cut removes the oldest part of a
//! backup. The horizon of a compacted object is the LSN of the checkpoint that decided which of its
//! records were dead.
//!
//! Only the backup of an embedded log has a `cell`, the program's metadata. That distinguishes it
//! from the backup of a server.
//!
//! Invariants
//!  RESTOREPLAN-1. A plan has all records from its start to its end, and a checkpoint of the log's
//!      state if records before its start are missing.
//!      Test: `a_plan_needs_a_checkpoint_of_a_trimmed_log`.
//!  RESTOREPLAN-2. A plan has a checkpoint at or after the horizon of each of its objects, because
//!      the state cannot be rebuilt from a compacted object.
//!      Test: `a_point_before_the_horizon_is_refused` in tests/backup_compaction.rs.
//!  BACKUPCUT-1. A cut keeps a contiguous suffix of its span, up to the same end.
//!  BACKUPCUT-2. A cut keeps its checkpoint, and the newest one.
//!  BACKUPCUT-3. A cut keeps the records from [`Cut::first_lsn`] on, and all records after its
//!      checkpoint. All three are asserted in `Span::assert_cut`.

use std::ops::Range;

use cairnlog_engine::Lsn;
use cairnlog_engine::answers::{Epoch, EpochEntry};
use cairnlog_engine::replica::{LogPosition, LogStart};

use super::BackupError;
use super::manifest::{Checkpoint, Manifest, Object, Span};

/// The possible end LSNs of a restored log: from `start` up to and *including* `end`.
pub type Restorable = Range<Lsn>;

/// What a restore reads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Plan<'a> {
    /// Where the restored log starts. `None` if it starts with the very first record.
    pub(super) start: Option<LogStart>,
    /// The objects to read.
    pub(super) objects: &'a [Object],
    /// The checkpoints within the restored range, oldest first.
    pub(super) checkpoints: &'a [Checkpoint],
    /// The newest epoch in the objects.
    pub(super) epoch: Epoch,
}

impl Plan<'_> {
    /// The greatest horizon of the objects; 0 if none is compacted.
    pub(super) fn horizon_lsn(&self) -> Lsn {
        self.objects.iter().map(Object::horizon_lsn).max().unwrap_or(Lsn::NONE)
    }
}

/// Where a prune or an erasure cuts off the oldest part of a backup.
#[derive(Clone, Debug)]
pub(super) struct Cut {
    /// The oldest checkpoint that stays.
    pub(super) checkpoint: Checkpoint,
    /// The oldest record that stays. `None` if nothing is cut off.
    pub(super) first_lsn: Option<Lsn>,
}

/// The ends of a span, with which the result of a cut is compared. It is unrelated to the outline
/// of a manifest, `crate::Outline`.
#[derive(Clone, Copy)]
struct Outline {
    start_lsn: Lsn,
    end: LogPosition,
    newest_checkpoint_lsn: Option<u64>,
}

impl Span {
    /// Finds the entry of an epoch that starts in this span, or that was current at its start.
    fn epoch_entry(&self, epoch: Epoch) -> Option<EpochEntry> {
        let before = self.start.iter().map(|start| &start.started);
        before.chain(&self.epochs).find(|entry| entry.epoch == epoch).copied()
    }

    /// Where a log would start if the object at `index` were its first. `index` must be greater
    /// than 0. `None` if no log can start there.
    fn start_at(&self, index: usize) -> Option<LogStart> {
        let object = &self.objects[index];
        // A log starts with the header of a segment.
        let begins_segment = object.end.segment > object.start.segment;
        // A manifest that is loaded only in part may lack the previous object, whose time is
        // needed.
        if !begins_segment || self.objects[index - 1].end != object.start {
            return None;
        }
        let started = self.epoch_entry(object.start.epoch)?;
        Some(LogStart { at: object.start, time_ms: self.objects[index - 1].last_ms, started })
    }

    /// The index of the last object at which a log can start and still contain `lsn`. Falls back to
    /// 0, because a log can always start at the first object.
    pub(super) fn start_index_for(&self, lsn: Lsn) -> usize {
        let end = self.objects.partition_point(|object| object.start.lsn <= lsn);
        (1..end).rev().find(|index| self.start_at(*index).is_some()).unwrap_or(0)
    }

    /// Removes the checkpoints before `checkpoint_index`, and the objects that are not needed to
    /// restore the records from `first_lsn` on.
    fn trim_before(&mut self, checkpoint_index: usize, first_lsn: Lsn) {
        let first = self.start_index_for(first_lsn);
        self.checkpoints.drain(..checkpoint_index);
        if first == 0 {
            return;
        }

        let start = self.start_at(first).expect("`start_index_for` returns a valid start");
        self.start = Some(start);
        self.objects.drain(..first);
        self.epochs.retain(|entry| entry.epoch > start.at.epoch);
        for checkpoint in &mut self.checkpoints {
            checkpoint.first_lsn = checkpoint.first_lsn.max(start.at.lsn.get());
        }
    }

    fn outline(&self) -> Outline {
        Outline {
            start_lsn: self.start_place().lsn,
            end: self.end_place(),
            newest_checkpoint_lsn: self.checkpoints.last().map(|newest| newest.lsn),
        }
    }

    /// Stops a cut that has removed too much from this span, before any object is deleted. Of the
    /// stored entries, this assumes only what decoding checks (MANIFEST-1).
    fn assert_cut(&self, before: Outline, checkpoint_lsn: Lsn, first_lsn: Lsn) {
        let after = self.outline();
        assert!(
            self.objects.first().is_none_or(|first| first.start == self.start_place()),
            "BACKUPCUT-1: the first object does not continue the start of the span"
        );
        assert_eq!(after.end, before.end, "BACKUPCUT-1: the end of the span has moved");
        assert_eq!(
            self.checkpoints.first().map(|oldest| Lsn::new(oldest.lsn)),
            Some(checkpoint_lsn),
            "BACKUPCUT-2: the checkpoint of the cut is not the oldest one"
        );
        assert_eq!(
            after.newest_checkpoint_lsn, before.newest_checkpoint_lsn,
            "BACKUPCUT-2: the newest checkpoint was removed"
        );
        // The span may have started after the needed records even before the cut.
        let start_lsn_max = first_lsn.min(checkpoint_lsn).max(before.start_lsn);
        assert!(after.start_lsn <= start_lsn_max, "BACKUPCUT-3: a restore needs removed records");
    }
}

impl Manifest {
    /// The newest range of end LSNs to which a log can be restored from this span. `None` if the
    /// span needs a checkpoint and has none.
    #[must_use]
    pub fn restorable(&self, span: &Span) -> Option<Restorable> {
        self.restorable_ranges(span).pop()
    }

    /// All such ranges, oldest first. A compacted object ends a range, and the first checkpoint at
    /// or after its horizon begins the next one (RESTOREPLAN-2).
    #[must_use]
    pub fn restorable_ranges(&self, span: &Span) -> Vec<Restorable> {
        let mut ranges = Vec::new();
        let Some(mut start_lsn) = self.least_end_lsn(span) else { return ranges };
        for object in span.objects.iter().filter(|object| object.is_compacted()) {
            // A log without any record is not worth restoring.
            if object.start.lsn >= start_lsn && object.start.lsn > span.start_place().lsn {
                ranges.push(start_lsn..object.start.lsn);
            }
            let mut lsns = span.checkpoints.iter().map(|checkpoint| Lsn::new(checkpoint.lsn));
            let Some(lsn) = lsns.find(|lsn| *lsn >= object.horizon_lsn()) else { return ranges };
            start_lsn = start_lsn.max(lsn);
        }
        ranges.push(start_lsn..span.end_place().lsn);
        ranges
    }

    /// The least end LSN of a restore from this span, if none of its objects were compacted.
    fn least_end_lsn(&self, span: &Span) -> Option<Lsn> {
        let is_server = self.cell.is_none();
        let start_lsn = match (span.start, span.checkpoints.first()) {
            (None, _) => Lsn::FIRST,
            (Some(_), Some(checkpoint)) => Lsn::new(checkpoint.lsn),
            // The span starts after trimmed records. Without a checkpoint, the state of their
            // idempotent producers would be lost.
            (Some(_), None) if is_server => return None,
            // An embedder that never wrote a checkpoint does not need one to be restored.
            (Some(start), None) => start.at.lsn,
        };
        Some(start_lsn)
    }

    /// Plans the restore of a log that ends before `end_lsn`. `None` if the backup cannot be
    /// restored to that LSN.
    pub(super) fn plan(&self, end_lsn: Lsn) -> Option<Plan<'_>> {
        let span = self.spans.iter().rfind(|span| {
            self.restorable_ranges(span)
                .iter()
                .any(|ends| (ends.start..=ends.end).contains(&end_lsn))
        })?;
        let usable_count =
            span.checkpoints.partition_point(|checkpoint| checkpoint.lsn <= end_lsn.get());
        let checkpoints = &span.checkpoints[..usable_count];

        // Start the restored log where the original log started when the newest usable checkpoint
        // was copied.
        let first = match checkpoints.last() {
            Some(newest) => span.start_index_for(Lsn::new(newest.first_lsn)),
            None => 0,
        };
        let end = span.objects.partition_point(|object| object.start.lsn < end_lsn);
        let objects = span.objects.get(first..end.max(first))?;
        let start =
            if first == 0 || objects.is_empty() { span.start } else { Some(span.start_at(first)?) };

        let start_epoch = start.map_or(Epoch::NONE, |start| start.at.epoch);
        let end_epoch = objects.last().map_or(Epoch::NONE, |last| last.end.epoch);
        let start_lsn = start.map_or(Lsn::FIRST, |start| start.at.lsn);
        let too_old_count =
            checkpoints.partition_point(|checkpoint| checkpoint.lsn < start_lsn.get());
        Some(Plan {
            start,
            objects,
            checkpoints: &checkpoints[too_old_count..],
            epoch: start_epoch.max(end_epoch),
        })
    }

    /// The cut that keeps what is needed to restore to the newest `count` checkpoints or later, and
    /// to any time from `kept_ms` on. `None` if the backup has no checkpoint. In a tiered backup,
    /// the caller replaces [`Cut::first_lsn`] by the end of the dead front.
    pub(super) fn cut_for(&self, kept_ms: Option<u64>, count: usize) -> Option<Cut> {
        let checkpoints: Vec<_> = self.spans.iter().flat_map(|span| &span.checkpoints).collect();
        let mut oldest_kept = checkpoints.len().saturating_sub(count);
        if let Some(kept_ms) = kept_ms {
            let by_time = checkpoints.iter().rposition(|checkpoint| checkpoint.time_ms <= kept_ms);
            oldest_kept = oldest_kept.min(by_time.unwrap_or(0));
        }
        let checkpoint = (*checkpoints.get(oldest_kept)?).clone();

        // A restore needs all records that the log retained at that checkpoint. Decoding does not
        // check that the stored `first_lsn` precedes the checkpoint.
        let first_lsn = checkpoint.first_lsn.min(checkpoint.lsn);
        // If the first checkpoint is kept, keep everything before it too: the backup may reach back
        // to the start of the log.
        Some(Cut { checkpoint, first_lsn: (oldest_kept > 0).then_some(Lsn::new(first_lsn)) })
    }

    /// Removes what precedes a cut, and the forks that need it. Fails if another process has
    /// removed or changed its checkpoint.
    pub(super) fn cut(&mut self, cut: &Cut) -> Result<(), BackupError> {
        let found = self.spans.iter().enumerate().find_map(|(span_index, span)| {
            let index = span.checkpoints.iter().position(|known| *known == cut.checkpoint)?;
            Some((span_index, index))
        });
        let (span_index, index) = found.ok_or(BackupError::Busy)?;
        self.forks.retain(|fork| !cut.passes(fork));
        if let Some(first_lsn) = cut.first_lsn {
            self.spans.drain(..span_index);
            let span = &mut self.spans[0];
            let before = span.outline();
            span.trim_before(index, first_lsn);
            span.assert_cut(before, Lsn::new(cut.checkpoint.lsn), first_lsn);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use cairnlog_format::batch::EpochStart;

    use super::super::manifest::tests::{manifest, position};
    use super::*;

    fn checkpoint(lsn: u64, first_lsn: u64) -> Checkpoint {
        let parts = vec![(1, "0".repeat(32))];
        Checkpoint { lsn, time_ms: 1000 * lsn, first_lsn, parts, owner_tag: 0, is_tiered: false }
    }

    fn sample() -> Manifest {
        let ends = [(1, 8192, 5), (1, 16384, 10), (2, 8192, 15), (3, 8192, 20), (3, 16384, 25)];
        let mut sample = manifest(&ends);
        let start = EpochStart { lineage_id: 8, incarnation: 3, nonce: 4 };
        let started = EpochEntry::new(Epoch::new(1), Lsn::FIRST, (1, 4096), start);
        sample.spans[0].epochs.push(started);
        sample.spans[0].checkpoints =
            vec![checkpoint(7, 1), checkpoint(17, 12), checkpoint(22, 15)];
        sample
    }

    /// Applies the cut of a prune, and returns the number of objects that it removes.
    fn prune(manifest: &mut Manifest, kept_ms: Option<u64>, count: usize) -> usize {
        let before = manifest.all().count();
        manifest.cut(&manifest.cut_for(kept_ms, count).unwrap()).unwrap();
        before - manifest.all().count()
    }

    #[test]
    fn a_plan_has_what_the_log_had() {
        let sample = sample();
        let plan = |lsn| sample.plan(Lsn::new(lsn)).unwrap();
        let objects = &sample.spans[0].objects;
        assert!(plan(1).objects.is_empty() && plan(1).checkpoints.is_empty());
        assert!(plan(6).objects == &objects[..2] && plan(6).checkpoints.is_empty());
        assert_eq!(plan(10).objects, &objects[..2]);
        let late = plan(21);
        assert_eq!((late.objects, late.checkpoints.last().unwrap().lsn), (&objects[2..5], 17));
        assert_eq!(late.start.unwrap().at, position(1, 16384, 10));
        assert_eq!(plan(25).objects, &objects[3..5]);
        assert_eq!(sample.plan(Lsn::new(26)), None);
    }

    #[test]
    fn a_plan_needs_a_checkpoint_of_a_trimmed_log() {
        let mut sample = sample();
        // Two objects and a checkpoint.
        assert_eq!(prune(&mut sample, None, 2), 3);
        let span = &sample.spans[0];
        assert_eq!(sample.restorable(span), Some(Lsn::new(17)..Lsn::new(25)));
        assert_eq!(span.start.unwrap().at, position(1, 16384, 10));
        assert_eq!(sample.plan(Lsn::new(16)), None);
        assert_eq!(sample.plan(Lsn::new(17)).unwrap().objects.len(), 2);
        assert_eq!(Manifest::decode(&sample.encode()), Ok(sample.clone()));
        // Of a server, not of an embedder.
        sample.cell = None;
        sample.spans[0].checkpoints.clear();
        assert_eq!(sample.restorable(&sample.spans[0]), None);
        assert_eq!(sample.plan(Lsn::new(25)), None);
    }

    #[test]
    fn pruning_keeps_what_is_asked_for() {
        for (kept_ms, count, kept) in [
            (Some(0), 1, 5),
            (Some(16_999), 1, 5),
            (Some(17_000), 1, 3),
            (None, 3, 5),
            (None, 2, 3),
            (None, 1, 2),
        ] {
            let mut sample = sample();
            prune(&mut sample, kept_ms, count);
            assert_eq!(sample.spans[0].objects.len(), kept, "{kept_ms:?} {count}");
        }
        // An old span is removed completely.
        let mut sample = sample();
        sample.spans.insert(0, manifest(&[(1, 12288, 3)]).spans.remove(0));
        assert_eq!(prune(&mut sample, None, 2), 4);
        assert_eq!(sample.spans.len(), 1);
    }

    #[test]
    fn a_wrong_first_lsn_costs_no_record_after_the_checkpoint() {
        let mut sample = sample();
        sample.spans[0].checkpoints = vec![checkpoint(7, 1), checkpoint(12, 24)];
        prune(&mut sample, Some(12_000), 1);
        assert_eq!(sample.spans[0].start_place().lsn, Lsn::new(10));
    }

    /// Cuts the sample at its second checkpoint, lets `fault` change the result, and checks it.
    fn assert_cut_with(fault: impl FnOnce(&mut Span)) {
        let mut span = sample().spans.remove(0);
        let before = span.outline();
        span.trim_before(1, Lsn::new(12));
        fault(&mut span);
        span.assert_cut(before, Lsn::new(17), Lsn::new(12));
    }

    #[test]
    fn a_correct_cut_is_accepted() {
        assert_cut_with(|_| ());
    }

    #[test]
    #[should_panic(expected = "BACKUPCUT-1: the first object")]
    fn a_cut_that_leaves_a_gap_is_stopped() {
        assert_cut_with(|span| _ = span.objects.remove(0));
    }

    #[test]
    #[should_panic(expected = "BACKUPCUT-1: the end")]
    fn a_cut_of_the_newest_object_is_stopped() {
        assert_cut_with(|span| _ = span.objects.pop());
    }

    #[test]
    #[should_panic(expected = "BACKUPCUT-2: the checkpoint of the cut")]
    fn a_cut_of_its_own_checkpoint_is_stopped() {
        assert_cut_with(|span| _ = span.checkpoints.remove(0));
    }

    #[test]
    #[should_panic(expected = "BACKUPCUT-2: the newest checkpoint")]
    fn a_cut_of_the_newest_checkpoint_is_stopped() {
        assert_cut_with(|span| _ = span.checkpoints.pop());
    }

    #[test]
    #[should_panic(expected = "BACKUPCUT-3")]
    fn a_cut_of_needed_records_is_stopped() {
        assert_cut_with(|span| span.trim_before(0, Lsn::new(17)));
    }
}
