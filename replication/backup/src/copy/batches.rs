//! Copies the committed batches of a log into objects.
//!
//! The end of the log is copied every few seconds, which creates small objects. A new object
//! absorbs the preceding objects that are no larger than itself (see [`count_objects_to_merge`]).
//! So each byte is uploaded a few times, but a segment ends up with few objects.
//!
//! Invariants
//!  ABSORB-1. A new object starts where the objects that it absorbs start, and ends after them. So
//!      it has all their records, and none of their names. Asserted in [`assert_absorbs`].
//!
//! Bounds: memory holds the objects being uploaded, plus two more. An object exceeds
//! [`OBJECT_BYTES`] by at most one batch.
//! Threads: each object is hashed and written by a thread of its own.

use std::collections::VecDeque;
use std::panic::resume_unwind;
use std::sync::Arc;
use std::sync::mpsc::channel;
use std::thread::{self, ScopedJoinHandle};
use std::time::{Duration, Instant};

use cairnlog_datadir::wall_clock::now_ms;
use cairnlog_engine::Lsn;
use cairnlog_engine::answers::EpochEntry;
use cairnlog_engine::disk::set_thread_nice;
use cairnlog_engine::replica::LogPosition;

use super::{Compression, Copier, OBJECT_BYTES, Progress, Saving};
use crate::BackupError;
use crate::elements::{committed_prefix, disk_order};
use crate::free_space::has_space_for_uploads;
use crate::manifest::{Object, SEGMENTS};
use crate::source::{Source, SourceError, SourceState};
use crate::store::StoreError;

/// A long copy saves the manifest this often, so that little is lost if it is interrupted.
const SAVE_INTERVAL: Duration = Duration::from_secs(5);

/// The information about a new object that goes into the manifest.
struct ObjectMetadata {
    /// The digest and the tag are empty until the object is written.
    object: Object,
    /// The epochs that start in the object.
    epochs: Vec<EpochEntry>,
    /// The number of objects at the end of the span that this object replaces.
    replaced_count: usize,
    /// Whether a repair has marked records in the object as lost.
    has_lost: bool,
    /// Whether the log of its batches may be compacted.
    may_be_compacted: bool,
    /// Whether one of its batches has format level 10.
    has_level_10: bool,
    /// The greatest horizon of its batches; 0 if none is compacted.
    horizon_lsn: Lsn,
    /// The length of its bundles, whose records are compressed already.
    bundle_bytes: u64,
}

impl ObjectMetadata {
    /// How to store the object, in a backup with this setting.
    fn compression(&self, setting: Compression) -> Compression {
        if self.horizon_lsn > Lsn::NONE {
            // Compacted batches are mostly padding.
            Compression::On
        } else if self.bundle_bytes > self.object.bytes / 4 * 3 {
            // As in a segment of bundles, less than a quarter is not worth the time.
            Compression::Off
        } else {
            setting
        }
    }
}

/// Committed batches of one segment that were read from the log.
struct ObjectToUpload {
    new: ObjectMetadata,
    content: Vec<u8>,
}

/// An object that is being written.
struct Upload<'scope> {
    new: ObjectMetadata,
    thread: ScopedJoinHandle<'scope, Result<Uploaded, StoreError>>,
}

struct Uploaded {
    /// The object with its digest.
    object: Object,
    time: Duration,
}

impl Copier {
    /// Copies the committed batches after the end of the backup, and returns the number of bytes
    /// copied.
    pub(super) fn copy_batches(
        &mut self,
        source: &mut dyn Source,
        state: &SourceState,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<u64, BackupError> {
        let store = Arc::clone(&self.store);
        let uploader = Arc::clone(&self.uploader);
        let start = self.manifest().end_place().unwrap_or_default();
        let mut next = self.read_first_object(source, start, state.commit_lsn)?;

        let (name_sender, names) = channel();
        let result = thread::scope(|scope| {
            let mut copied_bytes = 0;
            let mut uploads = VecDeque::new();
            while let Some(ObjectToUpload { mut new, content }) = next {
                new.object.owner_tag = self.manifest().owner_tag();
                if new.has_level_10 && !self.manifest().has_level_10 {
                    self.finish_uploads(&mut uploads, 0)?;
                    self.raise_format()?;
                }
                self.take_upload_slot(&mut uploads)?;
                if new.may_be_compacted {
                    uploader.keep_reserve();
                }
                let end = new.object.end;
                // A thread cannot raise its priority again, so each upload gets its own.
                let is_only_object = copied_bytes == 0 && end.lsn >= state.commit_lsn;
                let nice = self.unhurried_nice.filter(|_| is_only_object);
                copied_bytes += new.object.bytes;
                progress(estimate_progress(copied_bytes, start.lsn, end.lsn, state.commit_lsn));

                let object = new.object.clone();
                let horizon_lsn = new.horizon_lsn;
                let compression = new.compression(self.compression);
                let (store, uploader, name_sender) = (&store, &uploader, &name_sender);
                let thread = thread::Builder::new().spawn_scoped(scope, move || {
                    if let Some(nice) = nice {
                        set_thread_nice(nice);
                    }
                    let object = object.with_content(&content, horizon_lsn);
                    name_sender.send(object.name()).expect("the receiver outlives the threads");
                    let stored = compression.apply(content);
                    let start = Instant::now();
                    uploader.upload(&**store, &object.name(), stored)?;
                    Ok(Uploaded { object, time: start.elapsed() })
                });
                let thread = thread.map_err(|error| {
                    StoreError::new("write", SEGMENTS, format!("cannot start a thread: {error}"))
                })?;
                uploads.push_back(Upload { new, thread });
                // The next object is read while the others are written.
                next = read_object(source, end, state.commit_lsn)?;
            }
            self.finish_uploads(&mut uploads, 0)?;
            Ok(copied_bytes)
        });
        self.upload_limit.release_all();
        self.uploaded.extend(names.try_iter());
        result
    }

    /// Waits for the oldest uploads until another one may start.
    fn take_upload_slot(&mut self, uploads: &mut VecDeque<Upload<'_>>) -> Result<(), BackupError> {
        if !uploads.is_empty() && !has_space_for_uploads(&*self.store, uploads.len() + 1) {
            self.finish_uploads(uploads, 0)?;
        }
        while !self.upload_limit.try_start() {
            // UPLOADSLOT-1: at least one upload is running.
            self.finish_uploads(uploads, uploads.len() - 1)?;
        }
        Ok(())
    }

    /// Waits for the oldest uploads until at most `remaining` are left, and adds their objects to
    /// the manifest, in order.
    fn finish_uploads(
        &mut self,
        uploads: &mut VecDeque<Upload<'_>>,
        remaining: usize,
    ) -> Result<(), BackupError> {
        while uploads.len() > remaining
            && let Some(Upload { mut new, thread }) = uploads.pop_front()
        {
            let result = thread.join().unwrap_or_else(|panic| resume_unwind(panic));
            let Uploaded { object, time } =
                result.inspect_err(|_| self.upload_limit.handle_failure())?;
            self.upload_limit.handle_success(time);
            new.object = object;
            self.add_object(new);
            let is_due = self.saved_at.is_none_or(|saved_at| saved_at.elapsed() > SAVE_INTERVAL);
            if is_due && self.saving == Saving::AsDue {
                self.save()?;
            }
        }
        Ok(())
    }

    /// Reads the first object after `end`, the end of the backup. If the new object absorbs earlier
    /// objects (see [`count_objects_to_merge`]), it is reread from the start of the first absorbed
    /// object.
    fn read_first_object(
        &mut self,
        source: &mut dyn Source,
        end: LogPosition,
        commit_lsn: Lsn,
    ) -> Result<Option<ObjectToUpload>, BackupError> {
        let Some(batches) = read_object(source, end, commit_lsn)? else { return Ok(None) };
        let owner_tag = self.manifest().owner_tag();
        let span = self.manifest().spans.last().expect("`prepare_span` ensures a span");
        let object = &batches.new.object;
        let own_objects = span.newest_objects_of(owner_tag);
        let replaced_count = count_objects_to_merge(own_objects, object.end.segment, object.bytes);
        if replaced_count > 0 {
            let start = span.objects[span.objects.len() - replaced_count].start;
            // The log may have deleted, compacted or lost some of these records since. In that
            // case, do not merge: the backup must keep its existing objects (invariant COPY-3 in
            // the parent module). A source may also return fewer bytes than it has (ABSORB-1).
            if let Ok(Some(mut merged)) = read_object(source, start, commit_lsn)
                && !merged.new.has_lost
                && merged.new.horizon_lsn == Lsn::NONE
                && disk_order(merged.new.object.end) > disk_order(end)
            {
                merged.new.replaced_count = replaced_count;
                return Ok(Some(merged));
            }
        }
        Ok(Some(batches))
    }

    /// Adds an uploaded object to the manifest, and schedules the objects that it replaces for
    /// deletion.
    fn add_object(&mut self, new: ObjectMetadata) {
        let now_ms = now_ms();
        let manifest = self.manifest();
        let span = manifest.spans.last_mut().expect("`prepare_span` ensures a span");
        let absorbed = span.objects.split_off(span.objects.len() - new.replaced_count);
        assert_absorbs(&new.object, &absorbed);
        for replaced in absorbed {
            manifest.removed.push((replaced.name(), now_ms));
        }

        // The span already has the epochs that start in the replaced objects.
        let newest_epoch = span.epochs.last().map(|entry| entry.epoch);
        for entry in new.epochs {
            if newest_epoch.is_none_or(|newest| entry.epoch > newest) {
                span.epochs.push(entry);
            }
        }
        span.objects.push(new.object);
    }
}

/// Stops the removal of objects whose records `new` lacks.
fn assert_absorbs(new: &Object, absorbed: &[Object]) {
    let (Some(first), Some(last)) = (absorbed.first(), absorbed.last()) else { return };
    assert_eq!(new.start, first.start, "ABSORB-1: the new object has another start");
    assert!(disk_order(new.end) > disk_order(last.end), "ABSORB-1: the new object ends too early");
}

/// Reads the committed batches of one segment after `start`; `None` if there are none.
fn read_object(
    source: &mut dyn Source,
    start: LogPosition,
    commit_lsn: Lsn,
) -> Result<Option<ObjectToUpload>, BackupError> {
    let Some(mut content) = source.read(start, OBJECT_BYTES)? else {
        return Err(SourceError::Moved.into());
    };
    let Some(committed) = committed_prefix(&content, start, commit_lsn)? else { return Ok(None) };
    content.truncate(committed.bytes);

    let object = Object {
        start,
        end: committed.end,
        last_ms: committed.last_ms,
        bytes: content.len() as u64,
        digest: String::new(),
        owner_tag: 0,
    };
    let new = ObjectMetadata {
        object,
        epochs: committed.epochs,
        replaced_count: 0,
        has_lost: committed.has_lost,
        may_be_compacted: committed.may_be_compacted,
        has_level_10: committed.has_level_10,
        horizon_lsn: committed.horizon_lsn,
        bundle_bytes: committed.bundle_bytes as u64,
    };
    Ok(Some(ObjectToUpload { new, content }))
}

/// Returns how many trailing objects a new object absorbs. The new object contains their content,
/// followed by `bytes` bytes of new batches from the same segment. As a result, object sizes
/// decrease within a segment. A compacted object stays, or its dead records could return.
fn count_objects_to_merge(objects: &[Object], segment: u64, mut bytes: u64) -> usize {
    let mut count = 0;
    for object in objects.iter().rev() {
        if object.end.segment != segment
            || object.is_compacted()
            || object.bytes > bytes
            || object.bytes + bytes > OBJECT_BYTES as u64
        {
            break;
        }
        bytes += object.bytes;
        count += 1;
    }
    count
}

/// Estimates the total size of the copy by extrapolating from the records copied so far.
fn estimate_progress(done_bytes: u64, start: Lsn, current: Lsn, end: Lsn) -> Progress {
    let done_records = current.since(start).max(1);
    let total_records = end.since(start).max(1);
    let total = u128::from(done_bytes) * u128::from(total_records) / u128::from(done_records);
    let total_bytes = u64::try_from(total).unwrap_or(u64::MAX).max(done_bytes);
    Progress { done_bytes, total_bytes }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::manifest::tests::manifest;

    /// The end of a slow log is copied again and again.
    #[test]
    fn a_segment_has_few_objects() {
        let mut span = manifest(&[]).spans.remove(0);
        let mut written = 0;
        let step = 4096;
        for round in 1..=10_000 {
            let end = manifest(&[(1, round * step, round)]).spans[0].objects[0].end;
            let count = count_objects_to_merge(&span.objects, 1, step);
            let old = span.objects.split_off(span.objects.len() - count);
            let bytes = step + old.iter().map(|object| object.bytes).sum::<u64>();
            written += bytes;
            let start = old.first().map_or(span.end_place(), |old| old.start);
            span.objects.push(Object {
                start,
                end,
                last_ms: 0,
                bytes,
                digest: String::new(),
                owner_tag: 0,
            });
            assert!(span.objects.len() <= 16, "{round}: {}", span.objects.len());
        }
        assert!(
            written < 16 * 10_000 * step,
            "each byte was written {} times",
            written / 10_000 / step
        );
        assert_eq!(
            count_objects_to_merge(&span.objects, 2, 1 << 20),
            0,
            "an object is of one segment"
        );
    }

    fn three_objects() -> Vec<Object> {
        manifest(&[(1, 8192, 3), (1, 16384, 6), (1, 24576, 9)]).spans.remove(0).objects
    }

    #[test]
    fn a_longer_object_absorbs_earlier_ones() {
        let objects = three_objects();
        assert_absorbs(&Object { end: objects[2].end, ..objects[0].clone() }, &objects[..2]);
    }

    #[test]
    #[should_panic(expected = "ABSORB-1: the new object has another start")]
    fn an_object_that_starts_too_late_absorbs_nothing() {
        let objects = three_objects();
        assert_absorbs(&objects[2], &objects[..2]);
    }

    #[test]
    #[should_panic(expected = "ABSORB-1: the new object ends too early")]
    fn an_object_does_not_absorb_itself() {
        let objects = three_objects();
        assert_absorbs(&objects[0], &objects[..1]);
    }
}
