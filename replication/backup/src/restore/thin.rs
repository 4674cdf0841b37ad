//! Leaves the dead records out of a restore, as the source does on its disk. The backup keeps them
//! for longer, so that earlier points can be restored.
//!
//! The newest checkpoint of a server's backup can be an hour old. So the records after it are
//! replayed, and the restored log gets a new checkpoint at its end. By that checkpoint, the dead
//! segments at the start of the log are skipped. The others are compacted if compaction is on.
//!
//! Invariants, with their tests in tests/backup_compaction/tight.rs
//!  THIN-1. Only records go that are dead at the restored point, and that no consumer of the whole
//!      log has yet to read. Test: `a_tight_restore_to_an_earlier_point_has_what_lived_then`.
//!  THIN-2. A log without compaction gets no gaps, so the programs that could open the source can
//!      open it. Test: `without_compaction_only_the_dead_start_is_left_out`.
//!
//! Bounds: the tables of streams and producers, their checkpoint, and the live records.

use cairnlog_datadir::producers::{self, Limits, ProducerTable};
use cairnlog_engine::Lsn;
use cairnlog_engine::errors::Fault;
use cairnlog_engine::replica::LogPosition;
use cairnlog_engine::streams::server::{LivingStreams, ReplayedTable};
use cairnlog_format::batch::BatchHeader;
use cairnlog_format::stream_runs::has_plain_record;

use super::job::{Compaction, Job, Thinning};
use super::{Meter, RestoreError, read_object};
use crate::BackupError;
use crate::compact::{Filter, summarize};
use crate::elements::ElementCursor;
use crate::fetch::read_ahead;
use crate::manifest::{Checkpoint, Object};

/// An object is compacted only if it shrinks by at least 1/10, like a segment on a full disk.
const GAIN_DIVISOR: u64 = 10;

/// The content of a checkpoint.
struct State {
    lsn: Lsn,
    content: Vec<u8>,
}

/// The tables of a server, on their way through the records after a checkpoint.
struct Tables {
    streams: ReplayedTable,
    producers: ProducerTable,
    /// The segment that the replay has reached, and the first LSN that it has seen there.
    segment: u64,
    segment_lsn: Lsn,
    /// Whether a batch was applied only in part. The server reports why.
    has_failed: bool,
}

impl Job<'_> {
    /// Makes the job leave out dead records, if the log has any that may go.
    pub(super) fn thin(&mut self, meter: &mut Meter<'_>) -> Result<(), RestoreError> {
        // The swap has to find the ends of the backup's objects in a log with cold records.
        if self.lacks_checkpoint || self.has_cold_records || self.plan().objects.is_empty() {
            return Ok(());
        }
        let Some(State { lsn, content }) = self.newest_state(meter)? else { return Ok(()) };
        // The checkpoint of an embedder may have any content.
        let Ok(Some(live)) = LivingStreams::read(&mut &content[..]) else { return Ok(()) };
        let objects = self.plan().objects;
        let start_lsn = objects[0].start.lsn;
        let needed_lsn = LivingStreams::first_needed_lsn(&mut &content[..], start_lsn)?.min(lsn);
        if live.records.horizon_lsn() != lsn || lsn < self.plan().horizon_lsn() {
            return Ok(());
        }

        let first = &objects[self.count_dead_objects(needed_lsn, meter)?];
        let compacted_lsn = lsn.min(live.consumed_lsn);
        let next_segment = objects.iter().rfind(|object| {
            object.end.segment > object.start.segment && object.start.lsn <= compacted_lsn
        });
        let last_segment = next_segment.map_or(0, |next| next.start.segment);
        let compacts = live.is_compaction_on && last_segment >= first.end.segment;
        if !compacts && first.end.segment == objects[0].end.segment {
            return Ok(());
        }

        let first = first.clone();
        let checkpoint = Checkpoint {
            lsn: lsn.get(),
            time_ms: 0,
            first_lsn: first.start.lsn.get(),
            parts: Vec::new(),
            owner_tag: 0,
            is_tiered: self.manifest.is_tiered(),
        };
        for span in self.manifest.spans.iter_mut().filter(|span| span.objects.contains(&first)) {
            span.checkpoints = vec![checkpoint.clone()];
        }
        let compaction = compacts.then_some(Compaction { live: live.records, last_segment });
        self.thinning = Some(Thinning { checkpoint_lsn: lsn, checkpoint: content, compaction });
        Ok(())
    }

    /// The content of an intact object as it is restored.
    pub(super) fn without_dead_records(
        &self,
        object: &Object,
        content: Vec<u8>,
    ) -> Result<Vec<u8>, BackupError> {
        let compaction = self.thinning.as_ref().and_then(|thinning| thinning.compaction.as_ref());
        let Some(Compaction { live, .. }) =
            compaction.filter(|compaction| object.end.segment <= compaction.last_segment)
        else {
            return Ok(content);
        };
        let filter = Filter { live, block_bytes: self.config.block_bytes };
        let filtered = filter.apply(&content, object.start)?.content;
        let old_bytes = payload_bytes(&content, object.start)?;
        if payload_bytes(&filtered, object.start)? >= old_bytes - old_bytes / GAIN_DIVISOR {
            return Ok(content);
        }
        // The new batches have fresh checksums, which would hide a bit that flipped in memory.
        if summarize(&filtered, object.start, live)? != summarize(&content, object.start, live)? {
            return Err(Fault::Digest.into());
        }
        Ok(filtered)
    }

    /// The newest checkpoint that the restored log can have. `None` if there is none.
    fn newest_state(&self, meter: &mut Meter<'_>) -> Result<Option<State>, RestoreError> {
        let mut stored = None;
        if let Some(checkpoint) = self.plan().checkpoints.last() {
            let mut content = Vec::new();
            for part in checkpoint.part_refs() {
                content.extend(read_object(&self.store, part)?);
            }
            stored = Some(State { lsn: Lsn::new(checkpoint.lsn), content });
        }
        // Only a server's state is known to follow from the records.
        if self.manifest.cell.is_some() {
            return Ok(stored);
        }
        let Some(mut tables) = Tables::load(stored.as_ref(), self.end_lsn) else {
            return Ok(stored);
        };

        let objects = self.plan().objects;
        let first_lsn = tables.streams.end_lsn().min(tables.producers.end_lsn());
        let objects = &objects[objects.partition_point(|object| object.end.lsn <= first_lsn)..];
        self.scan(objects, meter, &mut |batch, bytes| tables.add(batch, bytes, self.end_lsn))?;
        let lsn = tables.streams.end_lsn();
        let is_usable = !tables.has_failed && tables.producers.end_lsn() == lsn;
        if !is_usable || lsn > self.end_lsn || lsn == first_lsn {
            return Ok(stored);
        }
        let mut content = tables.streams.into_saved(tables.segment_lsn);
        content.extend(producers::encode(&tables.producers));
        Ok(Some(State { lsn, content }))
    }

    /// The number of objects at the start of the plan that have only operations, and records of
    /// streams below `needed_lsn`. The last object always stays.
    fn count_dead_objects(
        &self,
        needed_lsn: Lsn,
        meter: &mut Meter<'_>,
    ) -> Result<usize, RestoreError> {
        let objects = self.plan().objects;
        let unneeded_count = objects.partition_point(|object| object.end.lsn <= needed_lsn);
        let unneeded = &objects[..unneeded_count.min(objects.len() - 1)];
        self.scan(unneeded, meter, &mut |batch, bytes| {
            batch.is_lost_range() || !has_plain_record(batch, bytes)
        })
    }

    /// Passes the batches of objects to `visit`, until that returns false or an object is damaged.
    /// Returns the number of objects that it has finished.
    fn scan(
        &self,
        objects: &[Object],
        meter: &mut Meter<'_>,
        visit: &mut dyn FnMut(&BatchHeader, &[u8]) -> bool,
    ) -> Result<usize, RestoreError> {
        let read = |object: &Object| read_object(&self.store, object.to_ref());
        read_ahead(objects, &read, |contents| {
            for (index, (object, content)) in objects.iter().zip(contents).enumerate() {
                let content = match content {
                    Err(RestoreError::Damaged { name, .. }) if !self.was_replaced(&name)? => {
                        return Ok(index);
                    }
                    content => content?,
                };
                let mut cursor = ElementCursor::new(&content, object.start);
                while let Some(element) = cursor.next().map_err(BackupError::from)? {
                    if element.batch.is_some_and(|batch| !visit(&batch, &content[element.range])) {
                        return Ok(index);
                    }
                }
                meter.add(0);
            }
            Ok(objects.len())
        })
    }
}

impl Tables {
    /// The tables in a checkpoint, or those before the first record. `None` if they are unreadable.
    fn load(stored: Option<&State>, end_lsn: Lsn) -> Option<Tables> {
        let Some(State { lsn, content }) = stored else {
            return Some(Tables {
                streams: ReplayedTable::from_first_record(end_lsn),
                producers: ProducerTable::new(Limits::default(), Lsn::FIRST),
                segment: 0,
                segment_lsn: Lsn::FIRST,
                has_failed: false,
            });
        };
        let streams = ReplayedTable::from_checkpoint(&mut &content[..], *lsn, end_lsn).ok()?;
        let producer_bytes = producers::read_table_bytes(&content[..]).ok()?;
        let producers = producers::decode(&producer_bytes, Limits::default()).ok()?;
        let covers_checkpoint = streams.end_lsn().min(producers.end_lsn()) >= *lsn;
        let tables =
            Tables { streams, producers, segment: 0, segment_lsn: *lsn, has_failed: false };
        covers_checkpoint.then_some(tables)
    }

    /// Applies the next batch. Returns false if the replay ends before it.
    fn add(&mut self, batch: &BatchHeader, bytes: &[u8], end_lsn: Lsn) -> bool {
        if batch.end_lsn() > end_lsn {
            return false;
        }
        if self.streams.add(batch, bytes).is_err() {
            self.has_failed = true;
            return false;
        }
        if batch.is_lost_range() {
            self.producers.advance(batch.end_lsn());
        } else if batch.end_lsn() > self.producers.end_lsn() {
            producers::apply_batch(&mut self.producers, batch, bytes);
        }
        if batch.segment != self.segment {
            self.segment = batch.segment;
            self.segment_lsn = batch.base_lsn;
        }
        true
    }
}

/// The size of the batches in the content of an object, without headers and padding.
fn payload_bytes(content: &[u8], start: LogPosition) -> Result<u64, Fault> {
    let mut bytes = 0;
    let mut cursor = ElementCursor::new(content, start);
    while let Some(element) = cursor.next()? {
        bytes += element.batch.map_or(0, |batch| u64::from(batch.payload_bytes));
    }
    Ok(bytes)
}
