//! Copies what a backup lacks of a log.
//!
//! Only committed batches are copied, so no change of leader makes a copy wrong. Objects are
//! written before the manifest names them. So a copy that stops at any point leaves a whole backup,
//! and the next one, from any node, continues it.
//!
//! The newest objects of a segment are small, because the end of the log is copied every few
//! seconds. A new one takes the place of those before it that are not longer ([`merge`]), so each
//! byte is copied a few times, and a segment has few objects.
//!
//! Invariants
//!  Y1. A backup never holds batches of two logs or lineages: the manifest is replaced only if it
//!      has not changed, and only by a log that contains its end.
//!      test `another_log_is_refused` in tests/backup.rs
//!  Y2. Objects that a stored manifest named are deleted [`REMOVED_MS`] after a newer one stopped
//!      naming them, if the store allows it.
//!      test `a_store_that_forbids_deletion_gets_no_endless_list` in tests/backup.rs
//!  Y3. A backup keeps records that the log has lost since.
//!      test `a_backup_keeps_what_the_log_has_lost` there
//!
//! Bounds: the objects that are being written and two more, each at most [`OBJECT_BYTES`] and one
//! batch.

use std::collections::VecDeque;
use std::io::Read;
use std::panic::resume_unwind;
use std::sync::Arc;
use std::thread::ScopedJoinHandle;
use std::time::{Duration, Instant};

use cairnlog_engine::format::packed::pack_object;
use cairnlog_engine::{EpochEntry, LogPosition, Lsn};

use super::BackupError;
use super::manifest::{
    Checkpoint, FORMAT, MANIFEST, MANIFEST_COPY, Manifest, Object, Span, digest,
};
use super::pieces::{Committed, committed};
use super::source::{Source, SourceCheckpoint, SourceError, SourceStart, SourceState};
use super::store::{Store, StoreError, Version};
use crate::events::now_ms;

/// Length of a full object.
pub(super) const OBJECT_BYTES: usize = 8 << 20;
/// A long copy saves the manifest this often, so that little is lost if it is interrupted.
const SAVE_INTERVAL: Duration = Duration::from_secs(5);
/// The pause between two copies is at least this many times as long as saving the manifest takes.
const SAVE_SHARE: u32 = 10;
/// An unchanged manifest is saved this often, so that its time shows that the backup is alive.
const ALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// The copy of the manifest is written this often.
const SPARE_INTERVAL: Duration = Duration::from_secs(60);
/// Objects are kept for this long after the manifest stopped naming them.
pub(super) const REMOVED_MS: u64 = 600_000;
/// After this time they stay for good, because the store refuses to delete them.
const REFUSED_MS: u64 = 1_200_000;
/// A checkpoint is copied when the last copied one is this old, or when the log has grown this much
/// since.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(3600);
const CHECKPOINT_BYTES: u64 = 1 << 30;
/// Another copier may have replaced the manifest this often while one call runs.
const ATTEMPTS_MAX: usize = 5;

/// The progress of a copy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// Bytes that were copied or read.
    pub done_bytes: u64,
    /// Estimate of all bytes to copy.
    pub total_bytes: u64,
}

/// What a backup has after a copy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Copied {
    /// It has the records below this LSN.
    pub end_lsn: Lsn,
    /// Time of its newest record, in milliseconds since 1970; 0 without records.
    pub last_ms: u64,
    /// It has every record that is dated before this time, in milliseconds since 1970.
    pub complete_ms: u64,
    /// Bytes of the log that this copy has added.
    pub bytes: u64,
    /// The segment that it needs next from the log.
    pub next_segment: u64,
}

impl Copied {
    fn of(manifest: &Manifest) -> Copied {
        let last = manifest.spans.iter().rev().find_map(|span| span.objects.last());
        let end = manifest.end_place().unwrap_or_default();
        Copied {
            end_lsn: end.lsn,
            last_ms: last.map_or(0, |last| last.last_ms),
            complete_ms: manifest.complete_ms,
            bytes: 0,
            next_segment: end.segment.max(1),
        }
    }
}

/// Copies a log to a store.
#[derive(Debug)]
pub struct Copier {
    store: Arc<dyn Store>,
    /// Most objects that are written at the same time.
    writes_max: usize,
    /// Whether it compresses objects.
    packs: bool,
    /// That of the manifest.
    format: u32,
    /// The manifest as it was last read or written.
    held: Option<(Manifest, Option<Version>)>,
    saved: Option<Instant>,
    /// How long that took.
    save_time: Duration,
    /// When the copy of the manifest was written.
    spared: Option<Instant>,
    /// There is or was a backup at this address, so none is begun.
    has_backup: bool,
    /// The store did not delete an object.
    is_refused: bool,
    notes: Vec<String>,
}

impl Copier {
    /// A copier for a store.
    #[must_use]
    pub fn new(store: Arc<dyn Store>) -> Copier {
        Copier {
            store,
            writes_max: 1,
            packs: false,
            format: 1,
            held: None,
            saved: None,
            save_time: Duration::ZERO,
            spared: None,
            has_backup: false,
            is_refused: false,
            notes: Vec::new(),
        }
    }

    /// Tells that there has been a backup at this address. It is continued, and never begun again.
    pub fn expect_backup(&mut self) {
        self.has_backup = true;
    }

    /// Whether there is or was a backup at this address, as far as this copier knows.
    #[must_use]
    pub fn has_backup(&self) -> bool {
        self.has_backup
    }

    /// What an operator should know although nothing has failed, since the last call.
    pub fn take_notes(&mut self) -> Vec<String> {
        std::mem::take(&mut self.notes)
    }

    /// Writes up to this many objects at the same time, each of which needs 8 MiB of memory and
    /// more. Default: 1.
    #[must_use]
    pub fn with_writes_max(self, writes_max: usize) -> Copier {
        Copier { writes_max: writes_max.max(1), ..self }
    }

    /// Compresses new objects. Older versions can then not use the backup any more. Default: false.
    #[must_use]
    pub fn with_packing(self, packs: bool) -> Copier {
        Copier { packs, format: if packs { FORMAT } else { self.format }, ..self }
    }

    /// Copies everything that is committed and missing in the backup. With `with_checkpoint` also
    /// the newest checkpoint, however old the last copied one is.
    ///
    /// # Errors
    /// [`BackupError`]. What was copied before the error is not copied again.
    pub fn copy(
        &mut self,
        source: &mut dyn Source,
        with_checkpoint: bool,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<Copied, BackupError> {
        let mut last = BackupError::Busy;
        for _ in 0..ATTEMPTS_MAX {
            let copied = self.copy_once(source, with_checkpoint, progress);
            if !matches!(copied, Ok(Some(_))) {
                // Another copier may have moved on, and errors may come from an outdated manifest.
                self.held = None;
            }
            last = match copied {
                Ok(Some(copied)) => return Ok(copied),
                Ok(None) => BackupError::Busy,
                // Retention may have deleted what was being read. The next attempt finds that.
                Err(error @ BackupError::Source(SourceError::Read(_) | SourceError::Moved)) => {
                    error
                }
                Err(error) => return Err(error),
            };
        }
        Err(last)
    }

    /// The pause before the next copy. Of a large backup the manifest is long, and saving it must
    /// not take most of the time.
    #[must_use]
    pub fn pause(&self, interval: Duration) -> Duration {
        interval.max(SAVE_SHARE * self.save_time)
    }

    /// Reads what the backup has of this log, without copying.
    ///
    /// # Errors
    /// [`BackupError::Missing`] if there is no backup yet, and others if it is of another log.
    pub fn look(&mut self, source: &mut dyn Source) -> Result<Copied, BackupError> {
        self.held = None;
        self.load(&source.state()?)?;
        match self.held.take() {
            Some((manifest, Some(_))) => Ok(Copied::of(&manifest)),
            _ => Err(BackupError::Missing),
        }
    }

    /// Returns `None` if another copier has replaced the manifest.
    fn copy_once(
        &mut self,
        source: &mut dyn Source,
        with_checkpoint: bool,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<Option<Copied>, BackupError> {
        let mut state = source.state()?;
        let before = self.load(&state)?.clone();
        // Now, because every entry of the list is in a stored manifest: no copier needs these
        // objects any more.
        self.delete_removed(now_ms());
        let checkpoint = if with_checkpoint || self.is_checkpoint_due() {
            let newest = source.checkpoint()?;
            // Its records are committed by now, and are copied before it.
            state = source.state()?;
            newest
        } else {
            None
        };
        let mut copied_bytes = 0;
        if self.find_start(source, &state)? {
            let Some(bytes) = self.copy_log(source, &state, progress)? else { return Ok(None) };
            copied_bytes = bytes;
            if let Some(checkpoint) = checkpoint {
                self.copy_checkpoint(checkpoint, &state)?;
            }
            let last_ms = Copied::of(self.manifest()).last_ms;
            // An earlier time may be wrong, if a clock was.
            let complete_ms = state.complete_ms.unwrap_or(before.complete_ms);
            self.manifest().complete_ms = complete_ms.max(last_ms);
        }
        let is_alive = self.saved.is_some_and(|saved| saved.elapsed() < ALIVE_INTERVAL);
        let manifest = self.manifest();
        let is_same = Manifest { complete_ms: before.complete_ms, ..manifest.clone() } == before;
        if !(is_same && is_alive) {
            if !self.save()? {
                return Ok(None);
            }
            let is_recent = |at: Instant| at.elapsed() < SPARE_INTERVAL;
            if with_checkpoint || !self.spared.is_some_and(is_recent) {
                // The copy only helps if the manifest is damaged one day, so an error does not
                // matter now.
                let format = self.format;
                let copy = self.manifest().encode_as(format);
                let _ = self.store.put(MANIFEST_COPY, copy);
                self.spared = Some(Instant::now());
            }
        }
        Ok(Some(Copied { bytes: copied_bytes, ..Copied::of(self.manifest()) }))
    }

    fn manifest(&mut self) -> &mut Manifest {
        &mut self.held.as_mut().expect("`load` has set it").0
    }

    /// Reads the manifest, or begins one if there never was any. Refuses that of another log.
    fn load(&mut self, state: &SourceState) -> Result<&Manifest, BackupError> {
        if self.held.is_none() {
            let found = self.store.get(MANIFEST)?;
            let found = found.map(|(bytes, version)| {
                let (manifest, format) = Manifest::decode_with_format(&bytes)?;
                self.format = self.format.max(format);
                Ok::<_, BackupError>((manifest, Some(version)))
            });
            if found.is_none() && (self.has_backup || self.store.head(MANIFEST_COPY)?.is_some()) {
                return Err(BackupError::Gone);
            }
            let new = || (Manifest::new(state.log_id, state.lineage_id), None);
            self.held = Some(found.transpose()?.unwrap_or_else(new));
        }
        let manifest = self.manifest();
        if manifest.log_id != state.log_id {
            return Err(BackupError::AnotherLog(manifest.log_id));
        }
        if manifest.lineage_id != state.lineage_id {
            return Err(BackupError::AnotherLineage);
        }
        manifest.cell.clone_from(&state.cell);
        self.has_backup |= matches!(self.held, Some((_, Some(_))));
        Ok(self.manifest())
    }

    /// Makes sure that the log continues the backup, or begins a new span. Returns false if this
    /// log ends before the backup.
    fn find_start(
        &mut self,
        source: &mut dyn Source,
        state: &SourceState,
    ) -> Result<bool, BackupError> {
        let start = match state.start {
            SourceStart::First => None,
            SourceStart::Trimmed(start) => Some(start),
            SourceStart::Unknown => return Err(BackupError::UnknownStart),
        };
        let manifest = self.manifest();
        if let Some(end) = manifest.end_place() {
            if source.read(end, 1)?.is_some() {
                return Ok(true);
            }
            // A follower may not have these records yet. No other log has.
            if end.lsn > state.end_lsn && state.cell.is_none() && state.complete_ms.is_none() {
                return Ok(false);
            }
            let place = |at: LogPosition| (at.segment, at.offset);
            if start.is_none_or(|start| place(start.at) <= place(end)) {
                return Err(BackupError::Diverged(end.lsn));
            }
            // The log has deleted the next records.
        }
        manifest.spans.push(Span::new(start));
        Ok(true)
    }

    /// Copies the committed batches behind the backup. Returns their bytes, or `None` if another
    /// copier has replaced the manifest.
    fn copy_log(
        &mut self,
        source: &mut dyn Source,
        state: &SourceState,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<Option<u64>, BackupError> {
        let store = Arc::clone(&self.store);
        let packs = self.packs;
        let start = self.manifest().end_place().unwrap_or_default();
        let mut bytes = 0;
        let (mut begin, mut replaced, mut next) = self.first_object(source, start, state)?;
        std::thread::scope(|scope| {
            type Writing<'s> =
                (Object, Vec<EpochEntry>, ScopedJoinHandle<'s, Result<String, StoreError>>);
            let mut writing: VecDeque<Writing<'_>> = VecDeque::new();
            loop {
                // At the end, all of them are finished.
                while writing.len() >= if next.is_some() { self.writes_max } else { 1 } {
                    let Some((object, epochs, written)) = writing.pop_front() else { break };
                    let digest = written.join().unwrap_or_else(|panic| resume_unwind(panic))?;
                    let object = Object { digest, ..object };
                    self.add(object, epochs, std::mem::take(&mut replaced));
                    if self.saved.is_none_or(|saved| saved.elapsed() > SAVE_INTERVAL)
                        && !self.save()?
                    {
                        return Ok(None);
                    }
                }
                let Some((found, content)) = next.take() else { return Ok(Some(bytes)) };
                bytes += content.len() as u64;
                progress(estimate(bytes, start.lsn, found.end.lsn, state.commit_lsn));
                let object = Object {
                    start: begin,
                    end: found.end,
                    last_ms: found.last_ms,
                    bytes: content.len() as u64,
                    digest: String::new(),
                };
                begin = found.end;
                let name = object.name();
                let store = &store;
                let written = scope.spawn(move || {
                    let digest = digest(&content);
                    store.put(&name, stored(content, packs)).map(|()| digest)
                });
                writing.push_back((object, found.epochs, written));
                // Read the next object while others are written.
                next = read_object(source, begin, state.commit_lsn)?;
            }
        })
    }

    /// The first new object behind `at`: where it begins, how many earlier ones it replaces (see
    /// [`merge`]), and its content.
    fn first_object(
        &mut self,
        source: &mut dyn Source,
        at: LogPosition,
        state: &SourceState,
    ) -> Result<(LogPosition, usize, Option<Found>), BackupError> {
        let Some(new) = read_object(source, at, state.commit_lsn)? else {
            return Ok((at, 0, None));
        };
        let span = self.manifest().spans.last().expect("`find_start` has added one");
        let count = merge(&span.objects, new.0.end.segment, new.0.bytes as u64);
        if count > 0 {
            let begin = span.objects[span.objects.len() - count].start;
            // The log may have deleted or lost some of this since. The backup must keep what it
            // has.
            if let Ok(Some(merged)) = read_object(source, begin, state.commit_lsn)
                && !merged.0.has_lost
            {
                return Ok((begin, count, Some(merged)));
            }
        }
        Ok((at, 0, Some(new)))
    }

    fn add(&mut self, object: Object, epochs: Vec<EpochEntry>, replaced: usize) {
        let now_ms = now_ms();
        let manifest = self.manifest();
        let span = manifest.spans.last_mut().expect("`find_start` has added one");
        let old = span.objects.split_off(span.objects.len() - replaced);
        manifest.removed.extend(old.iter().map(|old| (old.name(), now_ms)));
        let newest = span.epochs.last().map(|started| started.epoch);
        span.epochs.extend(epochs.into_iter().filter(|started| Some(started.epoch) > newest));
        span.objects.push(object);
    }

    /// Whether the newest copied checkpoint is old, or far behind the end of the backup.
    fn is_checkpoint_due(&mut self) -> bool {
        let Some(span) = self.manifest().spans.last() else { return true };
        let Some(last) = span.checkpoints.last() else { return true };
        let age_ms = now_ms().saturating_sub(last.time_ms);
        let grown = span.objects.iter().rev().take_while(|object| object.end.lsn.get() > last.lsn);
        Duration::from_millis(age_ms) > CHECKPOINT_INTERVAL
            || grown.map(|object| object.bytes).sum::<u64>() > CHECKPOINT_BYTES
    }

    /// Copies a checkpoint, if it is newer than the last one and the backup has its records.
    fn copy_checkpoint(
        &mut self,
        mut found: SourceCheckpoint,
        state: &SourceState,
    ) -> Result<(), BackupError> {
        let span = self.manifest().spans.last().expect("`find_start` has added one");
        // A checkpoint that has replaced another one at the same LSN has a later time.
        let is_newer =
            |last: &Checkpoint| (found.lsn.get(), found.time_ms) > (last.lsn, last.time_ms);
        if !span.checkpoints.last().is_none_or(is_newer) || found.lsn > span.end_place().lsn {
            return Ok(());
        }
        let mut checkpoint = Checkpoint {
            lsn: found.lsn.get(),
            time_ms: found.time_ms,
            first_lsn: state.first_lsn.get(),
            parts: Vec::new(),
        };
        loop {
            let mut content = Vec::new();
            let part = (&mut found.content).take(OBJECT_BYTES as u64).read_to_end(&mut content);
            part.map_err(|error| BackupError::Checkpoint(error.to_string()))?;
            if content.is_empty() && !checkpoint.parts.is_empty() {
                break;
            }
            checkpoint.parts.push((content.len() as u64, digest(&content)));
            let name = checkpoint.names().last().expect("a part was added");
            self.store.put(&name, stored(content, self.packs))?;
        }
        let manifest = self.manifest();
        let span = manifest.spans.last_mut().expect("as above");
        if let Some(replaced) = span.checkpoints.pop_if(|last| last.lsn == checkpoint.lsn) {
            let removed_ms = now_ms();
            manifest.removed.extend(replaced.names().map(|name| (name, removed_ms)));
            // Parts with the same content have the same name.
            let names: Vec<String> = checkpoint.names().collect();
            manifest.removed.retain(|(name, _)| !names.contains(name));
        }
        span.checkpoints.push(checkpoint);
        Ok(())
    }

    /// Deletes objects that have not been needed for a while. After an error, the others wait for
    /// the next time.
    fn delete_removed(&mut self, now_ms: u64) {
        let store = Arc::clone(&self.store);
        let mut refused = None;
        self.manifest().removed.retain(|(name, at_ms)| {
            let age_ms = now_ms.saturating_sub(*at_ms);
            if age_ms > REMOVED_MS && refused.is_none() {
                refused = store.delete(name).err();
                return refused.is_some() && age_ms <= REFUSED_MS;
            }
            age_ms <= REFUSED_MS
        });
        let was_refused = std::mem::replace(&mut self.is_refused, refused.is_some());
        if let Some(error) = refused.filter(|_| !was_refused) {
            self.notes
                .push(format!("objects that the backup does not need any more stay: {error}"));
        }
    }

    /// Stores the manifest. Returns false if another copier has replaced it meanwhile.
    fn save(&mut self) -> Result<bool, BackupError> {
        let (manifest, version) = self.held.as_mut().expect("`load` has set it");
        let begun = Instant::now();
        let saved =
            self.store.replace(MANIFEST, manifest.encode_as(self.format), version.as_ref())?;
        self.save_time = begun.elapsed();
        let is_saved = saved.is_some();
        if is_saved && version.is_none() {
            self.notes.push("there was no backup at this address, so a new one begins".to_owned());
        }
        *version = saved;
        self.has_backup = true;
        self.saved = Some(Instant::now());
        Ok(is_saved)
    }
}

/// An object as the store gets it. Some content would not get shorter.
fn stored(content: Vec<u8>, packs: bool) -> Vec<u8> {
    let packed = if packs { pack_object(&content).ok() } else { None };
    packed.filter(|packed| packed.len() < content.len()).unwrap_or(content)
}

/// Committed batches of one segment, and their bytes.
type Found = (Committed, Vec<u8>);

/// Reads the committed batches behind a position, of one segment; `None` if there are none.
fn read_object(
    source: &mut dyn Source,
    from: LogPosition,
    commit_lsn: Lsn,
) -> Result<Option<Found>, BackupError> {
    let Some(mut bytes) = source.read(from, OBJECT_BYTES)? else {
        return Err(SourceError::Moved.into());
    };
    let Some(found) = committed(&bytes, from, commit_lsn)? else { return Ok(None) };
    bytes.truncate(found.bytes);
    Ok(Some((found, bytes)))
}

/// The number of objects at the end of a span whose place a new object takes, with their content
/// and `bytes` of new batches in the same segment. Their lengths at least halve from one to the
/// next.
fn merge(objects: &[Object], segment: u64, mut bytes: u64) -> usize {
    let mut count = 0;
    for object in objects.iter().rev() {
        if object.end.segment != segment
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

/// Estimates the bytes of all records from those of the first ones.
fn estimate(done_bytes: u64, start: Lsn, at: Lsn, end: Lsn) -> Progress {
    let done = at.since(start).max(1);
    let all = end.since(start).max(1);
    let total = u128::from(done_bytes) * u128::from(all) / u128::from(done);
    let total_bytes = u64::try_from(total).unwrap_or(u64::MAX).max(done_bytes);
    Progress { done_bytes, total_bytes }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::manifest::tests::manifest;

    /// The end of a slow log is copied again and again.
    #[test]
    fn a_segment_has_few_objects() {
        let mut span = manifest(&[]).spans.remove(0);
        let mut written = 0;
        let step = 4096;
        for round in 1..=10_000 {
            let end = manifest(&[(1, round * step, round)]).spans[0].objects[0].end;
            let count = merge(&span.objects, 1, step);
            let old = span.objects.split_off(span.objects.len() - count);
            let bytes = step + old.iter().map(|object| object.bytes).sum::<u64>();
            written += bytes;
            let start = old.first().map_or(span.end_place(), |old| old.start);
            span.objects.push(Object { start, end, last_ms: 0, bytes, digest: String::new() });
            assert!(span.objects.len() <= 16, "{round}: {}", span.objects.len());
        }
        assert!(
            written < 16 * 10_000 * step,
            "each byte was written {} times",
            written / 10_000 / step
        );
        assert_eq!(merge(&span.objects, 2, 1 << 20), 0, "an object is of one segment");
    }
}
