//! Decides which objects a restore reads, and which ones a backup may lose. Pure: no I/O.
//!
//! Invariant P1: a plan has all records from its start to its end, and a checkpoint of the log's
//! state if records before its start are missing. test `a_plan_needs_a_checkpoint_of_a_trimmed_log`

use std::collections::BTreeSet;
use std::ops::Range;

use cairnlog_engine::{Epoch, EpochEntry, LogStart, Lsn};

use super::manifest::{Checkpoint, Manifest, Object, Span};

/// The ends that a restored log can have: each LSN from `start` up to and including `end`.
pub type Restorable = Range<Lsn>;

/// What a restore reads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Plan<'a> {
    /// Where the restored log starts; `None` with its first record.
    pub(super) start: Option<LogStart>,
    /// The objects to read.
    pub(super) objects: &'a [Object],
    /// The checkpoints between its start and its end, oldest first.
    pub(super) checkpoints: &'a [Checkpoint],
    /// The newest epoch in the objects.
    pub(super) epoch: Epoch,
}

impl Span {
    /// The ends that a restored log can have.
    fn restorable(&self, is_server: bool) -> Option<Restorable> {
        let end_lsn = self.end_place().lsn;
        let start_lsn = match (self.start, self.checkpoints.first()) {
            (None, _) => Lsn::FIRST,
            (Some(_), Some(checkpoint)) => Lsn::new(checkpoint.lsn),
            // Its producers would be unknown.
            (Some(_), None) if is_server => return None,
            // An embedder without checkpoints needs none.
            (Some(start), None) => start.at.lsn,
        };
        Some(start_lsn..end_lsn)
    }

    /// The epoch of a batch of this span, or of the batch before it.
    fn epoch_entry(&self, epoch: Epoch) -> Option<EpochEntry> {
        let before = self.start.iter().map(|start| &start.started);
        before.chain(&self.epochs).find(|started| started.epoch == epoch).copied()
    }

    /// How a log starts that begins with the object `nth`. `None` if no log can start there.
    fn start_at(&self, nth: usize) -> Option<Option<LogStart>> {
        let object = &self.objects[nth];
        if nth == 0 {
            return Some(self.start);
        }
        let at = object.start;
        let time_ms = self.objects[nth - 1].last_ms;
        // A log starts with the header of a segment.
        let started = self.epoch_entry(at.epoch).filter(|_| object.end.segment > at.segment)?;
        Some(Some(LogStart { at, time_ms, started }))
    }

    /// The last object with which a log can start that has the record `lsn`.
    fn start_before(&self, lsn: Lsn) -> usize {
        let behind = self.objects.partition_point(|object| object.start.lsn <= lsn);
        (0..behind).rev().find(|nth| self.start_at(*nth).is_some()).unwrap_or(0)
    }
}

impl Manifest {
    /// The ends that a log can have that is restored from a span. `None` if a server's log needs a
    /// checkpoint, and the span has none.
    #[must_use]
    pub fn restorable(&self, span: &Span) -> Option<Restorable> {
        span.restorable(self.cell.is_none())
    }

    /// The plan for a log that ends before `end_lsn`. `None` if the backup does not have it.
    pub(super) fn plan(&self, end_lsn: Lsn) -> Option<Plan<'_>> {
        let has = |span: &&Span| {
            self.restorable(span).is_some_and(|r| (r.start..=r.end).contains(&end_lsn))
        };
        let span = self.spans.iter().rev().find(has)?;
        let usable = span.checkpoints.partition_point(|c| Lsn::new(c.lsn) <= end_lsn);
        let checkpoints = &span.checkpoints[..usable];
        // As much as the log had when the newest checkpoint was copied.
        let first = checkpoints.last().map_or(0, |c| span.start_before(Lsn::new(c.first_lsn)));
        let end = span.objects.partition_point(|object| object.start.lsn < end_lsn);
        let objects = span.objects.get(first..end.max(first))?;
        let epoch = objects.last().map_or(Epoch::NONE, |last| last.end.epoch);
        let start = if objects.is_empty() { span.start } else { span.start_at(first)? };
        let epoch = epoch.max(start.map_or(Epoch::NONE, |start| start.at.epoch));
        let start_lsn = start.map_or(Lsn::FIRST, |start| start.at.lsn);
        let first = checkpoints.partition_point(|c| Lsn::new(c.lsn) < start_lsn);
        Some(Plan { start, objects, checkpoints: &checkpoints[first..], epoch })
    }

    /// The object with the first batch at or after a time; `None` if there is none.
    pub(super) fn object_at(&self, time_ms: u64) -> Option<&Object> {
        let mut objects = self.spans.iter().flat_map(|span| &span.objects);
        objects.find(|object| object.last_ms >= time_ms)
    }

    /// Removes what is needed neither for the newest `count` checkpoints and the records after
    /// them, nor to restore the log as it was at `kept_ms` or later. Returns the names and lengths
    /// of the removed objects.
    pub(super) fn prune(&mut self, kept_ms: Option<u64>, count: usize) -> Vec<(String, u64)> {
        let before: Vec<_> = self.all().map(|(name, bytes, _)| (name, bytes)).collect();
        let spans = self.spans.iter().enumerate();
        let checkpoints = spans.flat_map(|(span, content)| {
            content.checkpoints.iter().enumerate().map(move |(nth, c)| (span, nth, c))
        });
        let checkpoints: Vec<_> = checkpoints.collect();
        let by_count = checkpoints.len().saturating_sub(count);
        let by_time = match kept_ms {
            Some(ms) => checkpoints.iter().rposition(|(.., c)| c.time_ms <= ms).unwrap_or(0),
            None => by_count,
        };
        let oldest = by_time.min(by_count);
        // Before the first checkpoint, the log may have been copied from its start.
        if oldest > 0 {
            let (span, nth, checkpoint) = checkpoints[oldest];
            // With all records that the log had then.
            let first_lsn = if kept_ms.is_some() { checkpoint.first_lsn } else { checkpoint.lsn };
            self.spans.drain(..span);
            self.spans[0].cut_before(nth, Lsn::new(first_lsn));
        }
        let kept: BTreeSet<_> = self.all().map(|(name, ..)| name).collect();
        before.into_iter().filter(|(name, _)| !kept.contains(name)).collect()
    }
}

impl Span {
    /// Removes the checkpoints before this one, and the objects before the record `first_lsn`.
    fn cut_before(&mut self, checkpoint: usize, first_lsn: Lsn) {
        let first = self.start_before(first_lsn);
        if first == 0 {
            self.checkpoints.drain(..checkpoint);
            return;
        }
        let Some(start) = self.start_at(first) else { return };
        self.start = start;
        self.objects.drain(..first);
        self.checkpoints.drain(..checkpoint);
        let started = start.map_or(Epoch::NONE, |start| start.at.epoch);
        self.epochs.retain(|entry| entry.epoch > started);
        for checkpoint in &mut self.checkpoints {
            let first_lsn = start.map_or(Lsn::FIRST, |start| start.at.lsn).get();
            checkpoint.first_lsn = checkpoint.first_lsn.max(first_lsn);
        }
    }
}

#[cfg(test)]
mod tests {
    use cairnlog_engine::format::batch::EpochStart;

    use super::super::manifest::tests::{manifest, place};
    use super::*;

    fn checkpoint(lsn: u64, first_lsn: u64) -> Checkpoint {
        let parts = vec![(1, "0".repeat(32))];
        Checkpoint { lsn, time_ms: 1000 * lsn, first_lsn, parts }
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
        assert_eq!(late.start.unwrap().at, place(1, 16384, 10));
        assert_eq!(plan(25).objects, &objects[3..5]);
        assert_eq!(sample.plan(Lsn::new(26)), None);
    }

    #[test]
    fn a_plan_needs_a_checkpoint_of_a_trimmed_log() {
        let mut sample = sample();
        // Three objects and a checkpoint.
        assert_eq!(sample.prune(None, 2).len(), 4);
        let span = &sample.spans[0];
        assert_eq!(sample.restorable(span), Some(Lsn::new(17)..Lsn::new(25)));
        assert_eq!(span.start.unwrap().at, place(2, 8192, 15));
        assert_eq!(sample.plan(Lsn::new(16)), None);
        assert_eq!(sample.plan(Lsn::new(17)).unwrap().objects.len(), 1);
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
            (None, 1, 2),
        ] {
            let mut sample = sample();
            sample.prune(kept_ms, count);
            assert_eq!(sample.spans[0].objects.len(), kept, "{kept_ms:?} {count}");
        }
        // An old part behind a gap goes as a whole.
        let mut sample = sample();
        sample.spans.insert(0, manifest(&[(1, 12288, 3)]).spans.remove(0));
        assert_eq!(sample.prune(None, 2).len(), 5);
        assert_eq!(sample.spans.len(), 1);
    }
}
