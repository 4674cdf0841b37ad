//! Computes a segment's digest, which is independent of how its records are divided into batches.
//!
//! Layout: FORMAT.md, "Digest and parity".
//!
//! The hash is BLAKE3. It detects records that have changed even though their checksums are valid.
//! A bundle counts as one record with its stored bytes, which are the same on every replica.

use super::batch::{BatchHeader, ProducerRun, producer_runs};
use super::entries::Entries;
use super::stream_runs::{StreamRun, stream_runs};
use super::table::Digest;
use super::version::Fault;

/// Computes the digest over the records of a segment, added in order.
#[derive(Debug)]
pub struct DigestWriter {
    hasher: blake3::Hasher,
    /// Bytes that are not hashed yet. They are buffered because BLAKE3 is several times faster on
    /// long inputs.
    buffer: Vec<u8>,
}

/// The buffer is hashed as soon as it reaches this size.
const BUFFER_BYTES: usize = 128 << 10;

impl Default for DigestWriter {
    fn default() -> DigestWriter {
        DigestWriter::new()
    }
}

impl DigestWriter {
    /// Starts the digest of a segment.
    pub fn new() -> DigestWriter {
        DigestWriter { hasher: blake3::Hasher::new(), buffer: Vec::new() }
    }

    /// Adds an intact batch. Batches without records are skipped.
    pub fn add(&mut self, header: &BatchHeader, batch: &[u8]) -> Result<(), Fault> {
        if header.record_count == 0 {
            return Ok(());
        }
        let mut producers = RunsByRecord::new(producer_runs(header, batch));
        let mut runs = stream_runs(header, batch);
        runs.retain(|run| matches!(StreamRun::of(run), Some(StreamRun::Records { .. })));
        let mut streams = RunsByRecord::new(runs);
        let mut entries = Entries::new(header);
        while let Some(entry) = entries.next_in(batch)? {
            let index = entry.first_record;
            // Zeros stand for a record without a producer.
            let (producer_id, sequence) = producers.advance_to(index).unwrap_or((0, 0));
            for part in [
                &header.base_lsn.plus(u64::from(index)).get().to_le_bytes()[..],
                &header.epoch.get().to_le_bytes(),
                &header.time_ms.to_le_bytes(),
                &producer_id.to_le_bytes(),
                &sequence.to_le_bytes(),
                &batch[entry.bytes],
            ] {
                self.buffer.extend_from_slice(part);
            }
            if let Some((stream_id, sequence)) = streams.advance_to(index) {
                self.buffer.extend_from_slice(&stream_id.to_le_bytes());
                self.buffer.extend_from_slice(&sequence.to_le_bytes());
            }
            if self.buffer.len() >= BUFFER_BYTES {
                self.hasher.update(&self.buffer);
                self.buffer.clear();
            }
        }
        Ok(())
    }

    /// The digest of the batches that were added.
    pub fn finish(mut self) -> Digest {
        self.hasher.update(&self.buffer);
        *self.hasher.finalize().as_bytes()
    }
}

/// Finds the run of each record of a batch, in the order of the records.
struct RunsByRecord {
    /// The runs that have not ended yet, in reverse order, so that the current run is at the end.
    /// They do not overlap.
    remaining: Vec<ProducerRun>,
}

impl RunsByRecord {
    fn new(mut runs: Vec<ProducerRun>) -> RunsByRecord {
        runs.reverse();
        RunsByRecord { remaining: runs }
    }

    /// Advances to the record `index`, and returns its producer or stream id and its sequence
    /// number. Returns `None` if no run covers the record. `index` must not decrease between calls.
    fn advance_to(&mut self, index: u32) -> Option<(u128, u64)> {
        // Drop the runs that end before this record.
        while self.remaining.pop_if(|run| run.first_record + run.record_count <= index).is_some() {}
        let run = self.remaining.last().filter(|run| run.first_record <= index)?;
        let sequence = u64::from(index - run.first_record);
        // The sequence number comes from disk, so an overflow must not panic.
        Some((run.producer_id, run.first_sequence.wrapping_add(sequence)))
    }
}
