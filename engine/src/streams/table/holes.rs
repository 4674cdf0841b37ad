//! Keeps the holes of each stream in the table: the sequence numbers whose records were removed by
//! key, or aborted. Also keeps how far compaction by key (the cleaner) has come in the stream.
//!
//! The cleaner works in passes over one stream, and logs the sequence numbers to remove in `remove`
//! operations. A tombstone is a record that deletes its key.
//!
//! Invariants
//!  REMOVE-1. A `remove` changes only the stream with its id, and only that stream's own records
//!     before the newest one. Test: `a_remove_is_clipped`.
//!  REMOVE-2. A `remove` never changes the first sequence number, because a reader before that
//!     number has lost records. Test: `a_remove_releases_the_front_of_the_log_but_no_offset`.
//!  REMOVE-3. All holes lie within the sequence numbers of their stream.
//!     Test: `a_trim_drops_holes_and_divides_by_kept_records`.

use std::ops::{AddAssign, SubAssign};

use serde::{Deserialize, Serialize};

use super::undo::Undo;
use super::{Holes, Stream, StreamTable};
use crate::Lsn;
use crate::streams::operation::options::KeyOptions;
use crate::streams::operation::remove::{Dating, Remove};

/// The state of a stream that has ever had holes or the option `keys`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Cleaning {
    /// See [`Stream::key_revision`].
    revision: Lsn,
    /// The LSN of the last abort.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    aborted: Option<Lsn>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    cleaned: Option<PassPoint>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    dated: Option<PassPoint>,
    /// In a checkpoint they follow the JSON, whose length is limited.
    #[serde(skip)]
    pub(super) holes: Holes,
}

impl Cleaning {
    fn forget_passes(&mut self) {
        self.cleaned = None;
        self.dated = None;
    }
}

/// A sequence number that a pass of the cleaner has reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct PassPoint {
    pub(crate) sequence: u64,
    /// The LSN of the last `remove` of that pass.
    pub(crate) lsn: Lsn,
}

/// Which records of a stream are removed, as of some LSN.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Removed {
    pub(crate) holes: Holes,
    /// `holes` says nothing about earlier records, because a trim drops their holes.
    pub(crate) first_sequence: u64,
    pub(crate) first_lsn: Lsn,
    pub(crate) revision: Lsn,
}

/// The encoded length of some holes, as it counts for each of the log's two limits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct HoleBytes {
    /// For the limit of the cleaner and of restored copies.
    removed: u64,
    /// For the limit of transactions (`append::hole_limit`).
    aborted: u64,
}

impl AddAssign for HoleBytes {
    fn add_assign(&mut self, other: HoleBytes) {
        self.removed += other.removed;
        self.aborted += other.aborted;
    }
}

impl SubAssign for HoleBytes {
    fn sub_assign(&mut self, other: HoleBytes) {
        self.removed -= other.removed;
        self.aborted -= other.aborted;
    }
}

impl Stream {
    fn cleaning(&self) -> Option<&Cleaning> {
        self.extras.as_ref()?.cleaning.as_deref()
    }

    pub(super) fn cleaning_mut(&mut self) -> Option<&mut Cleaning> {
        self.extras.as_mut()?.cleaning.as_deref_mut()
    }

    /// The sequence numbers whose records were removed by key or aborted. They may be uncommitted.
    pub(crate) fn holes(&self) -> &Holes {
        self.cleaning().map_or(Holes::none(), |cleaning| &cleaning.holes)
    }

    /// The number of records that are neither trimmed nor in a hole.
    pub(crate) fn kept_records(&self) -> u64 {
        self.next_sequence.saturating_sub(self.first_sequence).saturating_sub(self.holes().count())
    }

    /// The LSN of the last operation that has added holes, changed the option `keys`, or changed
    /// [`Stream::cleaned`]. 0 if there was none.
    pub(crate) fn revision(&self) -> Lsn {
        self.key_revision().max(self.abort_lsn().unwrap_or(Lsn::NONE))
    }

    /// Like [`Stream::revision`], without aborts. They change nothing before the stable end, so
    /// they must not cancel the work of the cleaner and of retention.
    pub(crate) fn key_revision(&self) -> Lsn {
        self.cleaning().map_or(Lsn::NONE, |cleaning| cleaning.revision)
    }

    /// The LSN of the last abort that had records in this stream.
    pub(crate) fn abort_lsn(&self) -> Option<Lsn> {
        self.cleaning()?.aborted
    }

    /// Holes do not record their cause, so those of a stream with keys and aborts count twice. A
    /// stream with only aborts is exempt from the cleaner's limit, which is much lower.
    pub(super) fn limited_hole_bytes(&self) -> HoleBytes {
        let bytes = self.holes().encoded_bytes();
        let has_aborts = self.abort_lsn().is_some();
        let is_exempt = has_aborts && self.options().keys.is_none();
        HoleBytes {
            removed: if is_exempt { 0 } else { bytes },
            aborted: if has_aborts { bytes } else { 0 },
        }
    }

    /// This stream's part of [`StreamTable::abort_hole_bytes`].
    pub(in crate::streams) fn abort_hole_bytes(&self) -> u64 {
        let open = self.shares().iter().map(|(_, share)| share.ranges.encoded_bytes());
        self.limited_hole_bytes().aborted + open.sum::<u64>()
    }

    /// Adds the holes of the abort at `lsn`. The caller ensures REMOVE-3.
    pub(super) fn add_aborted(&mut self, lsn: Lsn, holes: &Holes) {
        let cleaning = self.revise(self.key_revision());
        cleaning.aborted = Some(lsn);
        cleaning.holes = cleaning.holes.union(holes);
    }

    /// How far the cleaner has come: no two kept records before this point have the same key. A
    /// trim may have passed it.
    pub(crate) fn cleaned(&self) -> Option<PassPoint> {
        self.cleaning()?.cleaned
    }

    /// The timer of tombstones. Those before this point have been the only records of their keys
    /// since its LSN, and may be removed once that LSN is `tombstone_seconds` old.
    pub(crate) fn dated(&self) -> Option<PassPoint> {
        self.cleaning()?.dated
    }

    /// Makes `lsn` the revision, and returns the state for the operation at that LSN to change.
    pub(super) fn revise(&mut self, lsn: Lsn) -> &mut Cleaning {
        let cleaning = self.extras.get_or_insert_default().cleaning.get_or_insert_default();
        cleaning.revision = lsn;
        cleaning
    }

    /// Call this before the operation at `lsn` changes the option `keys` to `new`.
    pub(super) fn revise_keys(&mut self, lsn: Lsn, new: Option<KeyOptions>) {
        let old_lag_seconds = self.options().keys.map_or(0, |keys| keys.lag_seconds);
        let cleaning = self.revise(lsn);
        if new.is_some_and(|keys| keys.lag_seconds > old_lag_seconds) {
            // Tombstones that earlier passes have dated may be within the longer lag.
            cleaning.forget_passes();
        }
    }

    /// Adds holes with the operation at `lsn`. The caller ensures REMOVE-3.
    fn add_holes(&mut self, lsn: Lsn, holes: &Holes) {
        let cleaning = self.revise(lsn);
        cleaning.holes = cleaning.holes.union(holes);
    }

    /// Gives a clone the holes that the stream had before its uncommitted operations.
    pub(in crate::streams) fn return_to(&mut self, removed: &Removed) {
        self.first_lsn = self.first_lsn.min(removed.first_lsn);
        let cleaning = self.revise(removed.revision);
        cleaning.aborted = None;
        cleaning.holes = removed.holes.clone();
        self.drop_trimmed_holes();
    }

    /// Drops the holes outside the stream's sequence numbers (REMOVE-3).
    pub(super) fn drop_trimmed_holes(&mut self) {
        let sequences = self.sequences();
        if let Some(cleaning) = self.cleaning_mut() {
            cleaning.holes = cleaning.holes.within(&sequences);
        }
    }

    /// Turns the ranges of a `remove` into holes, clipped as REMOVE-1 demands, and stores how far
    /// its pass has come.
    fn remove(&mut self, lsn: Lsn, remove: &Remove) {
        let first_own = self.inherited().map_or(0, |inherited| inherited.branch.next_sequence);
        let newest = self.next_sequence.saturating_sub(1);
        let old_count = self.holes().count();
        self.add_holes(lsn, &remove.ranges.within(&(self.first_sequence.max(first_own)..newest)));
        self.subtract_removed_bytes(&remove.ranges, remove.bytes, self.holes().count() - old_count);
        if let Some(extras) = &mut self.extras
            && let Some(bytes_max) = extras.settings.retain_bytes
        {
            extras.size_samples.thin_out(bytes_max);
        }

        let end = self.next_sequence;
        let point = remove.cleaned.map(|cleaned| PassPoint { sequence: cleaned.min(end), lsn });
        let cleaning = self.revise(lsn);
        cleaning.cleaned = point.or(cleaning.cleaned);
        match remove.dated {
            Some(Dating::Set) => cleaning.dated = point,
            Some(Dating::Clear) => cleaning.dated = None,
            None => {}
        }
    }

    /// Copies the size samples of `other`, if it may have had a `remove`, so that a comparison of
    /// the two streams ignores them. Older versions do not thin them out, so they may differ.
    pub(super) fn take_thinned_samples_of(&mut self, other: &Stream) {
        if other.cleaning().is_some()
            && let Some(extras) = &mut self.extras
            && let Some(others) = &other.extras
        {
            extras.size_samples.clone_from(&others.size_samples);
        }
    }

    /// Accounts for an operation that has just removed this many `records` of `ranges`, which
    /// had `bytes` together.
    pub(super) fn subtract_removed_bytes(&mut self, ranges: &Holes, bytes: u64, records: u64) {
        let share = |bytes: u64, part: u64, whole: u64| {
            let share = (u128::from(bytes) * u128::from(part)).checked_div(whole.into());
            share.and_then(|share| u64::try_from(share).ok()).unwrap_or(bytes)
        };
        // A trim during the pass has already subtracted some of the records.
        let removed_bytes = share(bytes, records, ranges.count());
        self.bytes = self.bytes.checked_sub(removed_bytes).unwrap_or_else(|| {
            // An earlier trim has estimated too few bytes.
            share(self.bytes, self.kept_records(), self.kept_records() + records)
        });
    }
}

impl StreamTable {
    /// The encoded length of the holes that count for the cleaner's limit.
    pub(in crate::streams) fn hole_bytes(&self) -> u64 {
        self.hole_bytes.removed
    }

    /// The encoded length of the holes of all streams that had an abort, and of the ranges of open
    /// transactions. An abort adds no more to the former than it takes from the latter.
    pub(in crate::streams) fn abort_hole_bytes(&self) -> u64 {
        self.hole_bytes.aborted + self.transactions.range_bytes
    }

    /// What the records below `lsn` have removed from the stream with this id. `None` if they have
    /// deleted it.
    pub(in crate::streams) fn removed_before(&self, id: Lsn, lsn: Lsn) -> Option<Removed> {
        let index = self.streams.binary_search_by_key(&id, |stream| stream.id).ok()?;
        let mut stream = &self.streams[index];
        let mut is_deleted = stream.is_deleted;
        if stream.revision().max(self.removal_lsn) >= lsn {
            for entry in self.undo_log.iter().rev().take_while(|entry| entry.lsn >= lsn) {
                match &entry.undo {
                    Undo::Changed { before, .. } if before.id == id => stream = before.as_ref(),
                    Undo::Deleted { slot, .. } if *slot as usize == index => is_deleted = false,
                    _ => {}
                }
            }
        }
        (!is_deleted && !stream.is_left_to_branches()).then(|| Removed {
            holes: stream.holes().clone(),
            first_sequence: stream.first_sequence,
            first_lsn: stream.first_lsn,
            revision: stream.revision(),
        })
    }

    pub(super) fn apply_remove(&mut self, lsn: Lsn, remove: &Remove) {
        if !self.find(&remove.stream).is_ok_and(|stream| stream.id == remove.id) {
            return;
        }
        // A loss may include an earlier `remove` of the pass, whose records are then still kept.
        let first_lsn = remove.first_lsn.filter(|_| self.metadata.lost.is_none());
        self.change_stream(lsn, &remove.stream, |stream| {
            stream.remove(lsn, remove);
            if let Some(first_lsn) = first_lsn {
                stream.first_lsn = stream.first_lsn.max(first_lsn.min(stream.last_lsn));
            }
        });
    }

    /// Makes the next pass of each stream begin at its start, because a `remove` may be lost.
    pub(super) fn forget_passes(&mut self, lsn: Lsn) {
        for slot in 0..self.next_slot() {
            let stream = self.at(slot);
            if !stream.is_deleted && stream.cleaned().is_some() {
                let name = stream.name.clone();
                self.change_stream(lsn, &name, |stream| stream.revise(lsn).forget_passes());
            }
        }
    }
}

#[cfg(test)]
mod tests;
