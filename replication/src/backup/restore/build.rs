//! Builds a log from the objects of a backup, like that of a follower: every batch is checked, and
//! put at its old place.
//!
//! Bounds: two objects in memory, and the buffers of a log.

use std::collections::VecDeque;
use std::io;
use std::path::Path;
use std::sync::mpsc::sync_channel;

use cairnlog_engine::format::batch_prefix::prefix;
use cairnlog_engine::format::segment::SegmentHeader;
use cairnlog_engine::format::version::Fault;
use cairnlog_engine::{Config, LeaderId, LogPosition, Lsn, NewLineage, Promise, Replica, Ticket};

use super::{RestoreError, UNFINISHED, log_failed, read, read_manifest};
use crate::backup::manifest::{Checkpoint, Manifest, Object};
use crate::backup::pieces::{Walk, committed};
use crate::backup::plan::Plan;
use crate::backup::store::Store;
use crate::backup::{BackupError, Progress};
use crate::lineage::random;

/// Pieces that are being written.
const WRITES_MAX: usize = 3;
/// Length of the pieces, and at most one batch more.
const PIECE_BYTES: usize = 4 << 20;

pub(super) struct Builder<'a> {
    pub(super) store: &'a dyn Store,
    pub(super) manifest: &'a Manifest,
    pub(super) plan: &'a Plan<'a>,
    /// The log ends before this record.
    pub(super) end_lsn: Lsn,
    /// Whether to go on after a damaged object.
    pub(super) salvages: bool,
}

/// The log, and the lengths of its parts.
struct Opened {
    replica: Replica,
    block_bytes: u32,
    segment_bytes: u64,
}

impl Builder<'_> {
    /// Builds the log in a folder.
    pub(super) fn build(
        &self,
        folder: &Path,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<(), RestoreError> {
        let opened = self.open(folder)?;
        self.feed(&opened, progress)?;
        let replica = opened.replica;
        for checkpoint in self.plan.checkpoints.iter().rev() {
            match self.add_checkpoint(&replica, checkpoint) {
                Err(_) if self.salvages => {}
                done => {
                    done?;
                    break;
                }
            }
        }
        if let Some(cell) = &self.manifest.cell {
            let new = NewLineage { lineage_id: random()?, incarnation: random()? };
            replica.leave_replicas(new, cell).map_err(log_failed)?;
        }
        replica.close().map_err(log_failed)
    }

    fn get(&self, object: &Object) -> Result<Vec<u8>, RestoreError> {
        read(self.store, &object.name(), (object.bytes, &object.digest))
    }

    /// Whether to go on without this damaged object. A copier may have replaced it meanwhile; then
    /// the restore starts again.
    fn is_lost(&self, object: &Object) -> bool {
        let is_named = |now: Manifest| now.all().any(|(name, ..)| name == object.name());
        self.salvages && read_manifest(self.store).map_or(true, is_named)
    }

    fn add_checkpoint(&self, replica: &Replica, from: &Checkpoint) -> Result<(), RestoreError> {
        let lsn = Lsn::new(from.lsn);
        if lsn > replica.log().durable_lsn() {
            // The records before it are lost.
            return Ok(());
        }
        let saved = replica.log().checkpoint(lsn, |out| {
            for (name, (bytes, digest)) in from.names().zip(&from.parts) {
                let part = read(self.store, &name, (*bytes, digest)).map_err(io::Error::other)?;
                out.write_all(&part)?;
            }
            Ok(())
        });
        saved.map_err(log_failed)
    }

    /// The lengths of blocks and segments, as the first header of a segment has them.
    fn lengths(&self) -> Result<(u32, u64), RestoreError> {
        for object in self.plan.objects {
            let content = match self.get(object) {
                Err(RestoreError::Damaged { .. }) if self.salvages => continue,
                content => content?,
            };
            // Only the first object of a segment has its header.
            match SegmentHeader::decode(&content) {
                Err(Fault::Magic) if self.salvages => {}
                header => {
                    let header = header.map_err(BackupError::from)?;
                    return Ok((header.block_bytes, header.segment_bytes));
                }
            }
        }
        let Config { block_bytes, segment_bytes, .. } = Config::default();
        Ok((block_bytes, segment_bytes))
    }

    /// Opens the log as that of a follower, at the start of the plan.
    fn open(&self, folder: &Path) -> Result<Opened, RestoreError> {
        let (block_bytes, segment_bytes) = self.lengths()?;
        let mut config = Config::default();
        config.segment_bytes = segment_bytes;
        config.block_bytes = block_bytes;
        // These must fit into a segment. They limit only appends of records, of which there are
        // none here.
        config.record_bytes_max = 1;
        config.batch_bytes_max = 8;
        config.log_id = Some(self.manifest.log_id);
        // The next program that opens the log writes parity, and reserves what it wants.
        config.parity = false;
        config.scrub_bytes_per_second = 0;
        config.fork_reserve_bytes = 0;
        config.prewrites_segments = false;
        config.hot_bytes_max = 0;
        let (replica, _) = Replica::open(folder, config).map_err(log_failed)?;
        if self.plan.epoch > replica.epoch() {
            let incarnation = replica.identity().incarnation;
            let leader = LeaderId { node: 1, incarnation, nonce: random()? };
            let promise = Promise { epoch: self.plan.epoch, leader };
            replica.promise(promise).map_err(log_failed)?;
        }
        if let Some(start) = &self.plan.start
            && replica.end_place() == LogPosition::START
        {
            replica.install_snapshot(start, Lsn::FIRST, Lsn::NONE).map_err(log_failed)?;
        }
        Ok(Opened { replica, block_bytes, segment_bytes })
    }

    /// Appends the objects from the end of the log on. Reads the next one while one is written.
    fn feed(
        &self,
        opened: &Opened,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<(), RestoreError> {
        let replica = &opened.replica;
        let objects = self.plan.objects;
        let end_lsn = self.end_lsn;
        // Also behind records that are marked as lost.
        let at = replica.end_place();
        if at.lsn >= end_lsn {
            return if at.lsn == end_lsn { Ok(()) } else { Err(another()) };
        }
        let is_before = |o: &Object| (o.end.segment, o.end.offset) <= (at.segment, at.offset);
        let first = objects.partition_point(is_before);
        let total_bytes = objects.iter().map(|object| object.bytes).sum();
        let mut done_bytes = objects[..first].iter().map(|object| object.bytes).sum();
        let mut tickets = VecDeque::new();
        let mut begin = Some(at);
        std::thread::scope(|scope| {
            let (sender, contents) = sync_channel(0);
            scope.spawn(move || {
                let mut left = objects[first..].iter();
                // The receiver is gone after an error.
                while left.next().is_some_and(|o| sender.send((o, self.get(o))).is_ok()) {}
            });
            for (object, content) in contents {
                let at = begin.take();
                match content {
                    Err(RestoreError::Damaged { .. }) if self.is_lost(object) => {
                        if object.end.lsn >= end_lsn {
                            break;
                        }
                        let passed = replica.append_lost(object.end, opened.segment_bytes);
                        passed.map_err(log_failed)?;
                    }
                    content => {
                        let content = content?;
                        let (whole, split) =
                            self.pieces(&content, object, at, opened.block_bytes)?;
                        for piece in whole.into_iter().chain((!split.is_empty()).then_some(&*split))
                        {
                            tickets.push_back(replica.submit_raw(piece).map_err(log_failed)?);
                            while tickets.len() > WRITES_MAX {
                                let written = tickets.pop_front().map(Ticket::wait);
                                written.transpose().map_err(log_failed)?;
                            }
                        }
                    }
                }
                done_bytes += object.bytes;
                progress(Progress { done_bytes, total_bytes });
            }
            Ok::<_, RestoreError>(())
        })?;
        tickets.into_iter().try_for_each(|ticket| ticket.wait().map(drop).map_err(log_failed))
    }

    /// The whole batches of an object behind the position `from` and before the end of the log, and
    /// the start of the one that the end splits.
    fn pieces<'b>(
        &self,
        content: &'b [u8],
        object: &Object,
        from: Option<LogPosition>,
        block_bytes: u32,
    ) -> Result<(Vec<&'b [u8]>, Vec<u8>), RestoreError> {
        let invalid = |fault| RestoreError::from(BackupError::Batch(fault));
        let mut begin = match from {
            Some(at) => {
                offset_of(content, object.start, at).map_err(invalid)?.ok_or_else(another)?
            }
            None => 0,
        };
        let whole = committed(content, object.start, self.end_lsn).map_err(invalid)?;
        let (end, at) = whole.map_or((0, object.start), |whole| (whole.bytes, whole.end));
        let split = Walk::new(&content[end..], at).next().map_err(invalid)?;
        let split = match split.filter(|_| at.lsn < self.end_lsn) {
            Some(step) => prefix(&content[end..][step.range], self.end_lsn, block_bytes),
            None => Ok(Vec::new()),
        };
        let mut pieces = Vec::new();
        let mut walk = Walk::new(&content[..end], object.start);
        while let Some(step) = walk.next().map_err(invalid)? {
            if step.range.end >= begin + PIECE_BYTES || step.range.end == end && end > begin {
                pieces.push(&content[begin..step.range.end]);
                begin = step.range.end;
            }
        }
        Ok((pieces, split.map_err(invalid)?))
    }
}

fn another() -> RestoreError {
    let text = format!("the folder `{UNFINISHED}` holds another restore: delete it first");
    RestoreError::Unavailable(text)
}

/// Where a position is in the bytes of an object.
fn offset_of(content: &[u8], start: LogPosition, at: LogPosition) -> Result<Option<usize>, Fault> {
    let is_at = |place: LogPosition| (place.segment, place.offset) == (at.segment, at.offset);
    if is_at(start) {
        return Ok(Some(0));
    }
    let mut walk = Walk::new(content, start);
    while let Some(step) = walk.next()? {
        if is_at(step.end) {
            return Ok(Some(step.range.end));
        }
    }
    Ok(None)
}
