//! Builds a log from the objects of a backup in the way a follower replicates: every batch is
//! validated, and written at its original position.
//!
//! `plan` selects the objects to read. *Salvaging* marks the records of damaged batches as lost
//! instead of failing.
//!
//! A piece is a part of an object that is either intact or lost. The horizon of compacted batches
//! is the LSN of the checkpoint that decided which of their records were dead.
//!
//! Bounds: the objects of `read_ahead` and one more in memory, and the buffers of a log. While it
//! packs, three plain segments and one new file on disk.
//! Threads: objects are read, checked and compacted ahead of the writes. One thread packs a segment
//! while the next one is written.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::panic::resume_unwind;
use std::path::Path;
use std::thread::{self, ScopedJoinHandle};

use cairnlog_datadir::expiry_pause::{self, Expiry};
use cairnlog_datadir::lineage::{next_lineage, next_lineage_id, random};
use cairnlog_engine::answers::Epoch;
use cairnlog_engine::errors::{ChangeError, Fault, OpenError};
use cairnlog_engine::replica::{
    LeaderId, LogPosition, Promise, Replica, SegmentLengths, segment_bytes_reaching,
};
use cairnlog_engine::streams::server::ReplicaStreams;
use cairnlog_engine::{Config, Lsn, Ticket};
use cairnlog_format::batch_prefix::prefix;

use super::job::Job;
use super::pieces::{Piece, read_pieces};
use super::space::Layout;
use super::survey::Survey;
use super::{Meter, RestoreError, UNFINISHED, compacted_error, read_object, to_log_error};
use crate::BackupError;
use crate::elements::{ElementCursor, committed_prefix, disk_order};
use crate::fetch::read_ahead;
use crate::manifest::Checkpoint;
use crate::plan::Plan;

/// The maximum number of writes in flight.
const WRITES_MAX: usize = 3;
/// The target size of one write. A write may exceed it by one batch.
const WRITE_BYTES: usize = 4 << 20;

/// Opens or creates the replica that is built.
type Open<'a> = dyn Fn(Config) -> Result<Replica, OpenError> + 'a;

pub(super) struct Builder<'a> {
    job: &'a Job<'a>,
    plan: Plan<'a>,
    /// The log ends before this record.
    end_lsn: Lsn,
    /// Whether to pack all segments, and not only the compacted ones.
    packs: bool,
}

/// The result of a build.
pub(super) enum Built {
    /// The log is complete. `is_packed` tells whether segments were compressed to save space.
    Done { is_packed: bool, survey: Box<Survey> },
    /// An earlier build has left a log with another start or other gaps, which cannot be continued.
    Misfit,
}

/// The bytes to append for one piece.
struct Writes<'a> {
    /// Slices of complete batches, each about [`WRITE_BYTES`].
    chunks: Vec<&'a [u8]>,
    /// The leading records of the batch in which the restored log ends. Empty if the log ends at a
    /// batch boundary.
    shortened_batch: Vec<u8>,
    /// The newest epoch of the chunks. A lost range has that of its repair, which can be newer than
    /// any other in the restored log.
    epoch: Epoch,
}

impl<'a> Builder<'a> {
    pub(super) fn new(job: &'a Job<'a>, layout: Layout) -> Builder<'a> {
        Builder { job, plan: job.plan(), end_lsn: job.end_lsn, packs: layout > Layout::Plain }
    }

    /// Builds the log in a folder.
    pub(super) fn build(
        &self,
        folder: &Path,
        meter: &mut Meter<'_>,
    ) -> Result<Built, RestoreError> {
        std::fs::create_dir_all(folder)?;
        let lineage_id = next_lineage_id(self.job.manifest.lineage_id)?;
        let open = |mut config: Config| -> Result<Replica, OpenError> {
            config.lineage_id = Some(lineage_id);
            Ok(Replica::open(folder, config)?.0)
        };
        let built = self.build_with(&open, meter)?;
        // Only a log that is embedded in a program has a cell.
        if matches!(built, Built::Done { .. }) && self.job.manifest.cell.is_none() {
            expiry_pause::store(folder, Expiry::Paused)?;
        }
        Ok(built)
    }

    /// Builds the log in the replica that `open` returns.
    pub(super) fn build_with(
        &self,
        open: &Open<'_>,
        meter: &mut Meter<'_>,
    ) -> Result<Built, RestoreError> {
        let replica = self.open_replica(open)?;
        if !self.can_continue(&replica)? {
            return Ok(Built::Misfit);
        }
        self.install_horizon(&replica)?;
        let survey = Box::new(self.append_objects(&replica, meter)?);

        let horizon_lsn = replica.horizon_lsn();
        if replica.log().durable_lsn() < horizon_lsn {
            return Err(compacted_error(&self.job.manifest, horizon_lsn.next()));
        }
        replica.pack_compacted_segments().map_err(to_log_error)?;
        if self.packs {
            replica.pack_sealed_segments().map_err(to_log_error)?;
        }
        self.add_newest_checkpoint(&replica)?;
        // Only a log that is embedded in a program has a cell. Turn the replica back into a
        // standalone log, and restore its cell (the program's metadata).
        if let Some(cell) = &self.job.manifest.cell {
            replica.leave_replicas(next_lineage(&replica)?, cell).map_err(to_log_error)?;
        }
        let is_packed = self.packs && replica.log().archive().packed > 0;
        replica.close().map_err(to_log_error)?;
        Ok(Built::Done { is_packed, survey })
    }

    /// Whether the log is new, or one that an interrupted restore has built in the same way.
    fn can_continue(&self, replica: &Replica) -> Result<bool, RestoreError> {
        let log_end = replica.end_place();
        if log_end.lsn > self.end_lsn || replica.horizon_lsn() > self.end_lsn {
            return Err(conflicting_restore_error());
        }
        let start = self.plan.start.map_or(LogPosition::START, |start| start.at);
        if replica.log().first_lsn() > start.lsn || disk_order(log_end) < disk_order(start) {
            return Ok(false);
        }
        let next = self.plan.objects.get(self.count_objects_before(log_end));
        let Some(object) = next.filter(|_| log_end.lsn < self.end_lsn) else { return Ok(true) };
        if disk_order(object.start) == disk_order(log_end) {
            return Ok(true);
        }
        let pieces = read_pieces(self.job, object)?;
        match pieces.iter().find(|piece| disk_order(piece.end) > disk_order(log_end)) {
            Some(Piece { start, content: Some(content), .. }) => {
                Ok(offset_of(content, *start, log_end).map_err(BackupError::from)?.is_some())
            }
            _ => Ok(true),
        }
    }

    fn count_objects_before(&self, position: LogPosition) -> usize {
        self.plan.objects.partition_point(|object| disk_order(object.end) <= disk_order(position))
    }

    /// If the log gets compacted batches, installs the oldest intact checkpoint that covers them.
    /// No state can be rebuilt from such batches, so the log needs it (RESTORE-6).
    fn install_horizon(&self, replica: &Replica) -> Result<(), RestoreError> {
        let horizon_lsn = match &self.job.thinning {
            Some(thinning) if thinning.compaction.is_some() => thinning.checkpoint_lsn,
            _ => self.plan.horizon_lsn(),
        };
        // An interrupted restore may have installed one.
        if replica.horizon_lsn() >= horizon_lsn {
            return Ok(());
        }
        for checkpoint in self.plan.checkpoints.iter().filter(|one| one.lsn >= horizon_lsn.get()) {
            match self.install_checkpoint(replica, checkpoint) {
                Err(RestoreError::Damaged { name, .. }) if !self.job.was_replaced(&name)? => {}
                result => return result,
            }
        }
        Err(RestoreError::Unavailable(format!(
            "cannot restore the log: records before LSN {horizon_lsn} were compacted, and the \
             backup has no intact checkpoint from there up to LSN {}",
            self.end_lsn
        )))
    }

    /// Installs a checkpoint as if a leader had sent it.
    fn install_checkpoint(
        &self,
        replica: &Replica,
        checkpoint: &Checkpoint,
    ) -> Result<(), RestoreError> {
        let lsn = Lsn::new(checkpoint.lsn);
        let mut transfer = replica.take_transfer(lsn).map_err(to_log_error)?;
        self.write_checkpoint(checkpoint, &mut transfer)?;
        transfer.finish().map_err(to_log_error)?;
        ReplicaStreams::install_checkpoint(replica, lsn).map_err(to_log_error)
    }

    fn write_checkpoint(
        &self,
        checkpoint: &Checkpoint,
        out: &mut dyn Write,
    ) -> Result<(), RestoreError> {
        if let Some(thinning) = &self.job.thinning {
            return out.write_all(&thinning.checkpoint).map_err(to_log_error);
        }
        for part in checkpoint.part_refs() {
            out.write_all(&read_object(&self.job.store, part)?).map_err(to_log_error)?;
        }
        Ok(())
    }

    /// Adds the newest checkpoint after the horizon that the log has reached. When salvaging, an
    /// older one replaces a damaged one.
    fn add_newest_checkpoint(&self, replica: &Replica) -> Result<(), RestoreError> {
        let usable = replica.horizon_lsn().next()..=replica.log().durable_lsn();
        let newest_first = self.plan.checkpoints.iter().rev();
        for checkpoint in newest_first.filter(|one| usable.contains(&Lsn::new(one.lsn))) {
            match self.add_checkpoint(replica, checkpoint) {
                Err(RestoreError::Damaged { .. }) if self.job.salvages => {}
                result => return result,
            }
        }
        Ok(())
    }

    fn add_checkpoint(
        &self,
        replica: &Replica,
        checkpoint: &Checkpoint,
    ) -> Result<(), RestoreError> {
        // Keep an error of reading the backup apart, or the log would report it as its own.
        let mut written = Ok(());
        let saved = replica.log().checkpoint(Lsn::new(checkpoint.lsn), |out| {
            written = self.write_checkpoint(checkpoint, out);
            if written.is_ok() { Ok(()) } else { Err(io::ErrorKind::Other.into()) }
        });
        written?;
        saved.map_err(to_log_error)?;
        ReplicaStreams::switch_on_for_checkpoint(replica).map_err(to_log_error)
    }

    /// Opens the log as a follower's replica, at the start of the plan.
    fn open_replica(&self, open: &Open<'_>) -> Result<Replica, RestoreError> {
        let mut config = self.job.config.clone();
        // These limits must fit into a segment of any size. They do not apply to raw batches, so
        // tiny values are fine.
        config.record_bytes_max = 1;
        config.batch_bytes_max = 8;
        config.log_id = Some(self.job.manifest.log_id);
        // Skip error-correction files, scrubbing, preallocation and caching. The next program that
        // opens the log applies its own settings.
        config.parity = false;
        config.scrub_bytes_per_second = 0;
        config.fork_reserve_bytes = 0;
        config.prewrites_segments = false;
        config.hot_bytes_max = 0;

        let replica = open(config).map_err(to_log_error)?;
        if self.plan.epoch > replica.epoch() {
            promise(&replica, self.plan.epoch)?;
        }
        // If the backup begins after trimmed records, make the empty log start there too.
        if let Some(start) = &self.plan.start
            && replica.end_place() == LogPosition::START
        {
            replica.install_snapshot(start, Lsn::FIRST, Lsn::NONE).map_err(to_log_error)?;
        }
        Ok(replica)
    }

    /// Appends the objects that the log does not have yet.
    fn append_objects(
        &self,
        replica: &Replica,
        meter: &mut Meter<'_>,
    ) -> Result<Survey, RestoreError> {
        // Resume where an interrupted restore stopped, which may be after records marked as lost.
        let log_end = replica.end_place();
        let done_count = if log_end.lsn == self.end_lsn {
            self.plan.objects.len()
        } else {
            self.count_objects_before(log_end)
        };
        let (done, objects) = self.plan.objects.split_at(done_count);
        meter.skip(done.iter().map(|object| object.bytes).sum());
        let first = self.plan.objects.first();
        let is_new = first.is_none_or(|first| disk_order(first.start) == disk_order(log_end));
        let mut survey = if is_new { Survey::begin(self.job)? } else { Survey::default() };

        let mut tickets = VecDeque::new();
        read_ahead(objects, &|object| read_pieces(self.job, object), |contents| {
            thread::scope(|scope| {
                let mut packer = None;
                for (object, pieces) in objects.iter().zip(contents) {
                    let packs_now = self.packs && object.end.segment > object.start.segment;
                    if packs_now {
                        join(packer.take())?;
                    }
                    for piece in pieces? {
                        self.append_piece(replica, &piece, &mut tickets)?;
                        survey.add(&piece, self.end_lsn).map_err(BackupError::from)?;
                    }
                    if packs_now {
                        // A segment is sealed only after the header of the next one is durable.
                        wait_for_writes(&mut tickets, 0)?;
                        let pack = || replica.pack_sealed_segments();
                        match thread::Builder::new().spawn_scoped(scope, pack) {
                            Ok(thread) => packer = Some(thread),
                            Err(_) => pack().map_err(to_log_error)?,
                        }
                    }
                    meter.add(object.bytes);
                }
                join(packer)
            })
        })?;
        wait_for_writes(&mut tickets, 0)?;
        Ok(survey)
    }

    /// Appends what the log lacks of a piece.
    fn append_piece(
        &self,
        replica: &Replica,
        piece: &Piece,
        tickets: &mut VecDeque<Ticket>,
    ) -> Result<(), RestoreError> {
        let log_end = replica.end_place();
        if disk_order(piece.end) <= disk_order(log_end) || piece.start.lsn >= self.end_lsn {
            return Ok(());
        }
        if let Some(content) = &piece.content {
            let writes = self.split_into_writes(content, piece.start, log_end)?;
            if writes.epoch > replica.epoch() {
                promise(replica, writes.epoch)?;
            }
            return submit_writes(replica, &writes, tickets);
        }
        // If the last records are lost, the log ends early, and the caller reports them. But it
        // must reach the checkpoint that replaces its earlier records.
        if piece.end.lsn >= self.end_lsn && log_end.lsn >= self.least_end_lsn(replica) {
            return Ok(());
        }
        let segment_bytes = self.length_of_segment(piece.end.segment);
        replica.append_lost(piece.end, segment_bytes).map_err(to_log_error)
    }

    /// The LSN that the log must reach to be usable: that of the checkpoint which replaces its
    /// compacted or trimmed records. 0 if it needs none.
    fn least_end_lsn(&self, replica: &Replica) -> Lsn {
        let oldest = self.plan.checkpoints.first().filter(|_| self.plan.start.is_some());
        replica.horizon_lsn().max(oldest.map_or(Lsn::NONE, |oldest| Lsn::new(oldest.lsn)))
    }

    /// A length for a segment whose header is lost, such that all its objects fit.
    fn length_of_segment(&self, segment: u64) -> u64 {
        let last = self.plan.objects.iter().rfind(|object| object.end.segment == segment);
        let end_offset = last.map_or(0, |object| object.end.offset);
        let usual_bytes = SegmentLengths::of(&self.job.config).bytes(segment);
        segment_bytes_reaching(end_offset, usual_bytes, self.job.config.block_bytes)
            .unwrap_or(usual_bytes)
    }

    /// Splits batches into writes, leaving out what precedes `resume_at` or follows the end of
    /// the restored log.
    fn split_into_writes<'b>(
        &self,
        content: &'b [u8],
        start: LogPosition,
        resume_at: LogPosition,
    ) -> Result<Writes<'b>, RestoreError> {
        let invalid = |fault| RestoreError::from(BackupError::Batch(fault));
        let resume_offset = offset_of(content, start, resume_at).map_err(invalid)?;
        let mut chunk_start = resume_offset.ok_or_else(conflicting_restore_error)?;
        let kept = committed_prefix(content, start, self.end_lsn).map_err(invalid)?;
        let kept_end = kept.as_ref().map_or(start, |kept| kept.end);
        let (kept, rest) = content.split_at(kept.map_or(0, |kept| kept.bytes));

        // If the restored log ends inside a batch, keep only that batch's leading records.
        let mut shortened_batch = Vec::new();
        if let Some(element) = ElementCursor::new(rest, kept_end).next().map_err(invalid)?
            && kept_end.lsn < self.end_lsn
        {
            shortened_batch =
                prefix(&rest[element.range], self.end_lsn, self.job.config.block_bytes)
                    .map_err(invalid)?;
        }

        let mut chunks = Vec::new();
        let mut epoch = Epoch::NONE;
        let mut cursor = ElementCursor::new(kept, start);
        while let Some(element) = cursor.next().map_err(invalid)? {
            epoch = epoch.max(element.batch.as_ref().map_or(Epoch::NONE, |batch| batch.epoch));
            let is_full = element.range.end >= chunk_start + WRITE_BYTES;
            let is_last = element.range.end == kept.len() && kept.len() > chunk_start;
            if is_full || is_last {
                chunks.push(&kept[chunk_start..element.range.end]);
                chunk_start = element.range.end;
            }
        }
        Ok(Writes { chunks, shortened_batch, epoch })
    }
}

/// Makes the replica promise `epoch` to a made-up leader, because it accepts batches only up to the
/// epoch that it has promised.
fn promise(replica: &Replica, epoch: Epoch) -> Result<(), RestoreError> {
    let incarnation = replica.identity().incarnation;
    let leader = LeaderId { node: 1, incarnation, nonce: random()? };
    replica.promise(Promise { epoch, leader }).map_err(to_log_error)?;
    Ok(())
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
        wait_for_writes(tickets, WRITES_MAX)?;
    }
    Ok(())
}

/// Waits for the oldest writes until at most `remaining` are in flight.
fn wait_for_writes(tickets: &mut VecDeque<Ticket>, remaining: usize) -> Result<(), RestoreError> {
    while tickets.len() > remaining
        && let Some(oldest) = tickets.pop_front()
    {
        oldest.wait().map_err(to_log_error)?;
    }
    Ok(())
}

/// Waits for the thread that packs, if there is one.
fn join(packer: Option<ScopedJoinHandle<'_, Result<(), ChangeError>>>) -> Result<(), RestoreError> {
    let Some(packer) = packer else { return Ok(()) };
    packer.join().unwrap_or_else(|panic| resume_unwind(panic)).map_err(to_log_error)
}

fn conflicting_restore_error() -> RestoreError {
    let text = format!(
        "an interrupted restore to a later point left the subdirectory `{UNFINISHED}` in the \
         target directory: delete that subdirectory, and try again"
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
