//! Finds out, during a pass that reads a segment anyway, what compaction and the dropping of dead
//! segments need to know about it. They then need not read the segment again. Performs no I/O.
//!
//! No checkpoint is at hand, so all records of streams count as alive, and all operations as dead.
//!
//! Bounds: those of `watched`.

use super::batch::{BatchHeader, HEADER_BYTES};
use super::bytes::{to_u64, to_usize};
use super::entries::stored_lengths;
use super::living::LiveRange;
use super::stream_runs::{StreamRun, has_plain_record, stream_runs};
use super::version::Fault;
use super::watched::{RecordSampler, WatchedRecords};

/// What a pass has found in a segment.
#[derive(Debug, Default)]
pub struct Survey {
    /// Whether each record belongs to a stream, or is an operation on streams.
    pub has_only_streams: bool,
    /// While these records live, less than a quarter of the file can go. `None` if more can go
    /// already, or the segment is compacted.
    pub watched: Option<WatchedRecords>,
}

/// Is given all batches of a segment, in order.
#[derive(Debug, Default)]
pub struct Surveyor {
    sampler: RecordSampler,
    has_plain_record: bool,
    is_compacted: bool,
    /// The length of the batches without their padding.
    used_bytes: u64,
    /// The part of `used_bytes` that operations take.
    operation_bytes: u64,
}

impl Surveyor {
    /// Adds the next batch, which must be intact.
    ///
    /// # Errors
    /// The lengths of the records do not add up.
    pub fn add(&mut self, header: &BatchHeader, batch: &[u8]) -> Result<(), Fault> {
        self.is_compacted |= header.is_compacted();
        if header.record_count == 0 {
            return Ok(());
        }
        self.has_plain_record = self.has_plain_record || has_plain_record(header, batch);
        let used_bytes = HEADER_BYTES + to_usize(header.payload_bytes.into());
        self.used_bytes += to_u64(used_bytes);
        let runs = stream_runs(header, batch);
        if runs.is_empty() || self.is_compacted {
            return Ok(());
        }

        // Each record also counts with its share of the header, the lengths and the runs.
        let lengths = stored_lengths(header, batch)?;
        let share_bytes = used_bytes.saturating_sub(lengths.iter().sum()) / lengths.len().max(1);
        for run in runs {
            let first = to_usize(run.first_record.into());
            let count = to_usize(run.record_count.into());
            let records = lengths.get(first..first + count).ok_or(Fault::Body)?;
            let bytes = to_u64(records.iter().sum::<usize>() + count * share_bytes);
            match StreamRun::of(&run) {
                Some(StreamRun::Records { stream_id, first_sequence }) if count > 0 => {
                    let end_sequence = first_sequence.saturating_add(to_u64(count));
                    let range = LiveRange { stream_id, first_sequence, end_sequence };
                    self.sampler.add_range(range, bytes);
                }
                Some(StreamRun::Operations) => self.operation_bytes += bytes,
                _ => {}
            }
        }
        Ok(())
    }

    /// The survey of a packed file, in which padding takes no space.
    #[must_use]
    pub fn finish_packed(self) -> Survey {
        let used_bytes = self.used_bytes;
        self.finish_plain(used_bytes)
    }

    /// The survey of a plain file of this length. Compaction would free its padding too.
    #[must_use]
    pub fn finish_plain(self, file_bytes: u64) -> Survey {
        let kept_bytes = self.used_bytes.saturating_sub(self.operation_bytes);
        let is_mostly_kept = !self.is_compacted && kept_bytes > file_bytes / 4 * 3;
        Survey {
            has_only_streams: !self.has_plain_record,
            watched: is_mostly_kept.then(|| self.sampler.finish()),
        }
    }
}
