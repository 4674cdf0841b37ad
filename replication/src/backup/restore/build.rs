//! Builds a log from the objects of a backup in the way a follower replicates: every batch is
//! validated, and written at its original position.
//!
//! `plan` selects the objects to read. *Salvaging* marks the records of damaged objects as lost
//! instead of failing.
//!
//! Bounds: two objects in memory, and the buffers of a log.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::ops::Range;
use std::path::Path;
use std::sync::mpsc::sync_channel;

use cairnlog_engine::errors::OpenError;
use cairnlog_engine::format::batch_prefix::prefix;
use cairnlog_engine::format::segment::SegmentHeader;
use cairnlog_engine::format::version::Fault;
use cairnlog_engine::internals::{ReplicaStreams, SegmentLengths, segment_bytes_reaching};
use cairnlog_engine::replica::{LeaderId, LogPosition, NewLineage, Promise, Replica};
use cairnlog_engine::{Config, Lsn, Ticket};

use super::{RestoreError, RestoreOptions, UNFINISHED, compacted_error, read_object, to_log_error};
use crate::backup::elements::{ElementCursor, committed_prefix, disk_order};
use crate::backup::fetch::read_manifest;
use crate::backup::manifest::{Checkpoint, Manifest, Object};
use crate::backup::plan::Plan;
use crate::backup::store::Store;
use crate::backup::{BackupError, Progress};
use crate::lineage::random;

/// The maximum number of writes in flight.
const WRITES_MAX: usize = 3;
/// The target size of one write. A write may exceed it by one batch.
const WRITE_BYTES: usize = 4 << 20;

/// Opens or creates the replica that is built.
type Open<'a> = dyn Fn(Config) -> Result<Replica, OpenError> + 'a;

pub(super) struct Builder<'a> {
    store: &'a dyn Store,
    manifest: &'a Manifest,
    plan: Plan<'a>,
    /// The log ends before this record.
    end_lsn: Lsn,
    /// Whether to continue after a damaged object.
    salvages: bool,
}

/// The bytes to append for one object.
struct Writes<'a> {
    /// Slices of complete batches, each about [`WRITE_BYTES`].
    chunks: Vec<&'a [u8]>,
    /// The leading records of the batch in which the restored log ends. Empty if the log ends at a
    /// batch boundary.
    shortened_batch: Vec<u8>,
}

/// The log that is being built, with its block size and segment size.
struct OpenLog {
    replica: Replica,
    block_bytes: u32,
    segment_bytes: u64,
}

impl<'a> Builder<'a> {
    /// Fails if the backup cannot restore a log that ends before `end_lsn`.
    pub(super) fn new(
        store: &'a dyn Store,
        manifest: &'a Manifest,
        end_lsn: Lsn,
        options: RestoreOptions,
    ) -> Result<Builder<'a>, RestoreError> {
        let plan = manifest.plan(end_lsn).ok_or_else(|| unavailable_error(manifest, end_lsn))?;
        Ok(Builder { store, manifest, plan, end_lsn, salvages: options.salvages })
    }

    /// Builds the log in a folder.
    pub(super) fn build(
        &self,
        folder: &Path,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<(), RestoreError> {
        std::fs::create_dir_all(folder)?;
        self.build_with(&|config| Ok(Replica::open(folder, config)?.0), progress)
    }

    /// Builds the log in the replica that `open` returns.
    pub(super) fn build_with(
        &self,
        open: &Open<'_>,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<(), RestoreError> {
        let log = self.open_replica(open)?;
        self.install_horizon(&log.replica)?;
        self.append_objects(&log, progress)?;

        // Install the newest checkpoint. When salvaging, fall back to older checkpoints until one
        // is intact.
        let replica = log.replica;
        let horizon_lsn = replica.horizon_lsn();
        if replica.log().durable_lsn() < horizon_lsn {
            return Err(compacted_error(self.manifest, horizon_lsn.next()));
        }
        replica.pack_compacted_segments().map_err(to_log_error)?;
        let newest_first = self.plan.checkpoints.iter().rev();
        for checkpoint in newest_first.take_while(|checkpoint| checkpoint.lsn > horizon_lsn.get()) {
            match self.add_checkpoint(&replica, checkpoint) {
                Ok(()) => break,
                Err(_) if self.salvages => {}
                Err(error) => return Err(error),
            }
        }
        // Only a log that is embedded in a program has a cell. Turn the replica back into a
        // standalone log, and restore its cell (the program's metadata).
        if let Some(cell) = &self.manifest.cell {
            let new = NewLineage { lineage_id: random()?, incarnation: random()? };
            replica.leave_replicas(new, cell).map_err(to_log_error)?;
        }
        replica.close().map_err(to_log_error)
    }

    /// If the plan has compacted objects, makes the oldest checkpoint that covers them the horizon
    /// of the log (RESTORE-6). When salvaging, a later checkpoint replaces a damaged one.
    fn install_horizon(&self, replica: &Replica) -> Result<(), RestoreError> {
        let horizon_lsn = self.plan.horizon_lsn();
        // An interrupted restore may have installed one.
        if replica.horizon_lsn() > self.end_lsn {
            return Err(conflicting_restore_error());
        }
        if replica.horizon_lsn() >= horizon_lsn {
            return Ok(());
        }
        for checkpoint in self.plan.checkpoints.iter().filter(|one| one.lsn >= horizon_lsn.get()) {
            match self.install_checkpoint(replica, checkpoint) {
                Err(RestoreError::Damaged { .. }) if self.salvages => {}
                result => return result,
            }
        }
        Err(RestoreError::Unavailable(format!(
            "cannot restore the log: records before LSN {horizon_lsn} were compacted, and the \
             backup has no intact checkpoint from there up to LSN {}",
            self.end_lsn
        )))
    }

    fn install_checkpoint(
        &self,
        replica: &Replica,
        checkpoint: &Checkpoint,
    ) -> Result<(), RestoreError> {
        let lsn = Lsn::new(checkpoint.lsn);
        let mut transfer = replica.take_transfer(lsn).map_err(to_log_error)?;
        for part in checkpoint.part_refs() {
            transfer.write_all(&read_object(self.store, part)?).map_err(to_log_error)?;
        }
        transfer.finish().map_err(to_log_error)?;
        ReplicaStreams::install_checkpoint(replica, lsn).map_err(to_log_error)
    }

    fn download(&self, object: &Object) -> Result<Vec<u8>, RestoreError> {
        read_object(self.store, object.to_ref())
    }

    /// Whether to mark this damaged object as lost and continue. If the manifest no longer lists
    /// the object, a copier has replaced it, and the restore is retried instead.
    fn should_mark_lost(&self, object: &Object) -> bool {
        if !self.salvages {
            return false;
        }
        match read_manifest(self.store) {
            Ok(current) => current.lists(&object.name()),
            Err(_) => true,
        }
    }

    fn add_checkpoint(
        &self,
        replica: &Replica,
        checkpoint: &Checkpoint,
    ) -> Result<(), RestoreError> {
        let lsn = Lsn::new(checkpoint.lsn);
        if lsn > replica.log().durable_lsn() {
            // Records that the checkpoint covers are lost, so it cannot be used.
            return Ok(());
        }
        let saved = replica.log().checkpoint(lsn, |out| {
            for part in checkpoint.part_refs() {
                out.write_all(&read_object(self.store, part).map_err(io::Error::other)?)?;
            }
            Ok(())
        });
        saved.map_err(to_log_error)?;
        ReplicaStreams::raise_level_for_checkpoint(replica).map_err(to_log_error)
    }

    /// Returns the block size and the segment size, from the first segment header in the backup.
    fn read_block_and_segment_bytes(&self) -> Result<(u32, u64), RestoreError> {
        for object in self.plan.objects {
            let content = match self.download(object) {
                Err(RestoreError::Damaged { .. }) if self.salvages => continue,
                content => content?,
            };
            // Only the first object in a segment contains the segment header. When salvaging, that
            // object may have been skipped, so keep looking.
            match SegmentHeader::decode(&content) {
                Err(Fault::Magic) if self.salvages => {}
                header => {
                    let header = header.map_err(BackupError::from)?;
                    return Ok((header.block_bytes, header.segment_bytes));
                }
            }
        }
        // The backup contains no readable segment header, so use the defaults.
        let Config { block_bytes, segment_bytes, .. } = Config::default();
        Ok((block_bytes, segment_bytes))
    }

    /// Opens the log as a follower's replica, at the start of the plan.
    fn open_replica(&self, open: &Open<'_>) -> Result<OpenLog, RestoreError> {
        let (block_bytes, segment_bytes) = self.read_block_and_segment_bytes()?;
        let mut config = Config::default();
        // The log adopts the length of each segment in the backup, and the setting only lets it
        // prepare the right file in advance. A backup of a new log begins with a short segment.
        if segment_bytes != SegmentLengths::of(&config).bytes(1) {
            config.segment_bytes = segment_bytes;
        }
        config.block_bytes = block_bytes;
        // These limits must fit into a segment of any size. They do not apply to raw batches, so
        // tiny values are fine.
        config.record_bytes_max = 1;
        config.batch_bytes_max = 8;
        config.log_id = Some(self.manifest.log_id);
        // Skip error-correction files, scrubbing, preallocation and caching. The next program that
        // opens the log applies its own settings.
        config.parity = false;
        config.scrub_bytes_per_second = 0;
        config.fork_reserve_bytes = 0;
        config.prewrites_segments = false;
        config.hot_bytes_max = 0;

        let replica = open(config).map_err(to_log_error)?;
        // A replica accepts batches only up to the epoch that it has promised.
        if self.plan.epoch > replica.epoch() {
            let incarnation = replica.identity().incarnation;
            let leader = LeaderId { node: 1, incarnation, nonce: random()? };
            let promise = Promise { epoch: self.plan.epoch, leader };
            replica.promise(promise).map_err(to_log_error)?;
        }
        // If the backup begins after trimmed records, make the empty log start there too.
        if let Some(start) = &self.plan.start
            && replica.end_place() == LogPosition::START
        {
            replica.install_snapshot(start, Lsn::FIRST, Lsn::NONE).map_err(to_log_error)?;
        }
        Ok(OpenLog { replica, block_bytes, segment_bytes })
    }

    /// Appends the objects that the log does not have yet. A second thread fetches the next object
    /// while the current one is written.
    fn append_objects(
        &self,
        log: &OpenLog,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<(), RestoreError> {
        // Resume where an interrupted restore stopped, which may be after records marked as lost.
        let log_end = log.replica.end_place();
        if log_end.lsn >= self.end_lsn {
            return if log_end.lsn == self.end_lsn {
                Ok(())
            } else {
                Err(conflicting_restore_error())
            };
        }
        let objects = self.plan.objects;
        let first = objects.partition_point(|object| disk_order(object.end) <= disk_order(log_end));
        let total_bytes = objects.iter().map(|object| object.bytes).sum();
        let mut done_bytes = objects[..first].iter().map(|object| object.bytes).sum();

        let mut tickets = VecDeque::new();
        std::thread::scope(|scope| {
            let (sender, contents) = sync_channel(0);
            scope.spawn(move || {
                for object in &objects[first..] {
                    // Sending fails if the writing thread has stopped early.
                    if sender.send((object, self.download(object))).is_err() {
                        break;
                    }
                }
            });

            for (index, (object, content)) in contents.into_iter().enumerate() {
                match content {
                    Ok(content) => {
                        // After an interrupted restore, the log may already contain part of the
                        // first object.
                        let resume_at = (index == 0).then_some(log_end);
                        let writes =
                            self.split_into_writes(&content, object, resume_at, log.block_bytes)?;
                        submit_writes(&log.replica, &writes, &mut tickets)?;
                    }
                    Err(RestoreError::Damaged { .. }) if self.should_mark_lost(object) => {
                        // The last object is damaged. The log then ends early, and the caller
                        // reports the missing records as lost. But it must reach its horizon.
                        if object.end.lsn >= self.end_lsn
                            && object.start.lsn >= log.replica.horizon_lsn()
                        {
                            break;
                        }
                        let segment_bytes = self.length_of_segment(object.end.segment, log);
                        log.replica.append_lost(object.end, segment_bytes).map_err(to_log_error)?;
                    }
                    Err(error) => return Err(error),
                }
                done_bytes += object.bytes;
                progress(Progress { done_bytes, total_bytes });
            }
            Ok(())
        })?;

        for ticket in tickets {
            ticket.wait().map_err(to_log_error)?;
        }
        Ok(())
    }

    /// A length for a segment whose header is lost, such that all its objects fit. It may have been
    /// longer than the first segment of the backup.
    fn length_of_segment(&self, segment: u64, log: &OpenLog) -> u64 {
        let last = self.plan.objects.iter().rfind(|object| object.end.segment == segment);
        let end_offset = last.map_or(0, |object| object.end.offset);
        segment_bytes_reaching(end_offset, log.segment_bytes, log.block_bytes)
            .unwrap_or(log.segment_bytes)
    }

    /// Splits an object into writes, leaving out what precedes `resume_at` or follows the end of
    /// the restored log.
    fn split_into_writes<'b>(
        &self,
        content: &'b [u8],
        object: &Object,
        resume_at: Option<LogPosition>,
        block_bytes: u32,
    ) -> Result<Writes<'b>, RestoreError> {
        let invalid = |fault| RestoreError::from(BackupError::Batch(fault));
        let mut chunk_start = match resume_at {
            Some(position) => offset_of(content, object.start, position)
                .map_err(invalid)?
                .ok_or_else(conflicting_restore_error)?,
            None => 0,
        };
        let kept = committed_prefix(content, object.start, self.end_lsn).map_err(invalid)?;
        let kept_end = kept.as_ref().map_or(object.start, |kept| kept.end);
        let (kept, rest) = content.split_at(kept.map_or(0, |kept| kept.bytes));

        // If the restored log ends inside a batch, keep only that batch's leading records.
        let mut shortened_batch = Vec::new();
        if let Some(element) = ElementCursor::new(rest, kept_end).next().map_err(invalid)?
            && kept_end.lsn < self.end_lsn
        {
            shortened_batch =
                prefix(&rest[element.range], self.end_lsn, block_bytes).map_err(invalid)?;
        }

        let mut chunks = Vec::new();
        let mut cursor = ElementCursor::new(kept, object.start);
        while let Some(element) = cursor.next().map_err(invalid)? {
            let is_full = element.range.end >= chunk_start + WRITE_BYTES;
            let is_last = element.range.end == kept.len() && kept.len() > chunk_start;
            if is_full || is_last {
                chunks.push(&kept[chunk_start..element.range.end]);
                chunk_start = element.range.end;
            }
        }
        Ok(Writes { chunks, shortened_batch })
    }
}

/// Submits the writes, and waits for the oldest ones while more than [`WRITES_MAX`] are in flight.
fn submit_writes(
    replica: &Replica,
    writes: &Writes<'_>,
    tickets: &mut VecDeque<Ticket>,
) -> Result<(), RestoreError> {
    let shortened_batch =
        (!writes.shortened_batch.is_empty()).then_some(&writes.shortened_batch[..]);
    for bytes in writes.chunks.iter().copied().chain(shortened_batch) {
        tickets.push_back(replica.submit_raw(bytes).map_err(to_log_error)?);
        while tickets.len() > WRITES_MAX
            && let Some(oldest) = tickets.pop_front()
        {
            oldest.wait().map_err(to_log_error)?;
        }
    }
    Ok(())
}

fn unavailable_error(manifest: &Manifest, end_lsn: Lsn) -> RestoreError {
    let span = manifest.spans.iter().find(|span| end_lsn <= span.end_place().lsn);
    let objects = span.into_iter().flat_map(|span| &span.objects);
    let read_objects = objects.take_while(|object| object.start.lsn < end_lsn);
    if let Some(horizon_lsn) = read_objects.map(Object::horizon_lsn).max()
        && horizon_lsn > Lsn::NONE
    {
        return compacted_error(manifest, horizon_lsn);
    }
    let ranges = manifest.spans.iter().flat_map(|span| manifest.restorable_ranges(span));
    let ranges = ranges.map(|Range { start, end }| format!("{start} to {end}"));
    let ranges = ranges.collect::<Vec<_>>().join(", and ");
    let possible = if ranges.is_empty() {
        "the backup contains neither the log's first records nor a checkpoint that replaces them"
            .to_owned()
    } else {
        format!("the possible end LSNs are {ranges}")
    };
    RestoreError::Unavailable(format!(
        "cannot restore the log up to LSN {end_lsn} from this backup: {possible}"
    ))
}

fn conflicting_restore_error() -> RestoreError {
    let text = format!(
        "an interrupted restore to a later point, or from before a prune, left the subdirectory \
         `{UNFINISHED}` in the target directory: delete that subdirectory, and try again"
    );
    RestoreError::Unavailable(text)
}

/// Returns the byte offset of log position `at` in an object that begins at `start`. `None` if the
/// object does not contain that position.
fn offset_of(content: &[u8], start: LogPosition, at: LogPosition) -> Result<Option<usize>, Fault> {
    let is_at = |position: LogPosition| disk_order(position) == disk_order(at);
    if is_at(start) {
        return Ok(Some(0));
    }
    let mut cursor = ElementCursor::new(content, start);
    while let Some(element) = cursor.next()? {
        if is_at(element.end) {
            return Ok(Some(element.range.end));
        }
    }
    Ok(None)
}
