//! Counts the markers that end transactions. They take offsets, but are no records of a topic. The
//! table of streams does not know their number, so the count reads the partitions.
//!
//! Bounds: one request reads about [`READ_BYTES_MAX`], and nothing unless the log has transactions.

use std::ops::{ControlFlow, Range};

use cairnlog_replication::{ClientError, Command};
use cairnlog_server::frontend::{NodeStreams, ReadCursor, RecordView, StreamUse};

use super::PartitionDescription;

const READ_BYTES_MAX: u64 = 32 << 20;
/// A record costs as much time as this many bytes of its body.
const RECORD_COST_BYTES: u64 = 64;
/// The same for a partition.
const PARTITION_COST_BYTES: u64 = 16 << 10;

/// Counts the markers for one request, within its budget of `READ_BYTES_MAX`.
pub(super) struct MarkerCounter<'a> {
    streams: &'a NodeStreams,
    remaining_bytes: u64,
}

impl<'a> MarkerCounter<'a> {
    pub(super) fn new(streams: &'a NodeStreams) -> MarkerCounter<'a> {
        MarkerCounter { streams, remaining_bytes: READ_BYTES_MAX }
    }

    /// Adds the markers to the `removed_records` of the partitions of one topic. False if some may
    /// be left, because the topic is too large, or cannot be read.
    pub(super) async fn leave_out(&mut self, partitions: &mut [PartitionDescription]) -> bool {
        if !self.streams.may_have_transactions() {
            return true;
        }
        let cost = partitions.iter().map(cost_of).fold(0, u64::saturating_add);
        let Some(remaining) = self.remaining_bytes.checked_sub(cost) else { return false };
        self.remaining_bytes = remaining;
        for partition in partitions.iter_mut().filter(|one| one.kept_records() > 0) {
            match self.count(&partition.stream, partition.first..partition.next).await {
                Ok(markers) => partition.removed_records += markers,
                Err(_) => return false,
            }
        }
        true
    }

    async fn count(&self, stream: &str, offsets: Range<u64>) -> Result<u64, ClientError> {
        let info = self.streams.look(stream, StreamUse::Look).await?;
        let add = |markers: &mut u64, record: RecordView<'_>| {
            *markers += u64::from(matches!(record.envelope.command(), Some(Command::Trim(0))));
            ControlFlow::Continue(())
        };
        let mut cursor = ReadCursor::at(offsets.start);
        cursor.end_before(offsets.end);
        let mut markers = 0;
        while cursor.next_sequence() < offsets.end {
            let (total, progress) =
                self.streams.read_records(&info, &mut cursor, markers, add).await?;
            markers = total;
            if progress.last_lsn.is_none() {
                break;
            }
        }
        Ok(markers)
    }
}

fn cost_of(partition: &PartitionDescription) -> u64 {
    match partition.kept_records() {
        0 => 0,
        records => (records.saturating_mul(RECORD_COST_BYTES))
            .saturating_add(partition.bytes)
            .saturating_add(PARTITION_COST_BYTES),
    }
}
