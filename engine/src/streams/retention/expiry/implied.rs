//! Finds the trims that the retention of the whole log has implied. That retention drops segments
//! without changing the table of streams. A tiered log looks for dropped records in its backup, so
//! its table must know which of them are deleted.
//!
//! A trim that removes no record has no effect. So a stream whose bound is merely too low gets
//! none, and the operation `tier` raises that bound.
//!
//! Bounds: copies of [`STREAMS_PER_STEP`] streams, and one operation for each stream.

use std::ops::ControlFlow;
use std::sync::Arc;

use super::due::{Basis, Decision, DueOperation, Limit};
use crate::Lsn;
use crate::streams::error::StreamError;
use crate::streams::retention::StreamRetention;
use crate::streams::shared::timeline_of;
use crate::streams::table::Stream;

const STREAMS_PER_STEP: usize = 1024;

impl StreamRetention {
    /// A trim for each committed stream that has records before `oldest_lsn`.
    pub(in crate::streams) fn implied_trims(
        &self,
        oldest_lsn: Lsn,
    ) -> Result<Vec<DueOperation>, StreamError> {
        let shared = self.log.shared();
        // This may wait for the disk, so it is done before the table is locked.
        let timeline = timeline_of(shared);
        let epoch = self.streams.lock().leader_epoch();
        self.expiry.lock().enter_timeline(&timeline);
        let started_ms = shared.disk.elapsed_ms();
        let basis = Arc::new(Basis { epoch, timeline, started_ms, ages: None });

        let mut ids = Vec::new();
        self.streams.scan(|stream| {
            let has_records = !stream.sequences().is_empty() && !stream.is_left_to_branches();
            if has_records && stream.first_lsn < oldest_lsn {
                ids.push(stream.id);
            }
            ControlFlow::Continue(())
        });
        let mut trims = Vec::new();
        for step_ids in ids.chunks(STREAMS_PER_STEP) {
            for stream in self.streams.committed_streams(step_ids) {
                if let Some(decision) = self.implied_trim(&stream, oldest_lsn)? {
                    trims.push(DueOperation { basis: Arc::clone(&basis), decision });
                }
            }
        }
        Ok(trims)
    }

    /// `None` if the stream has no record before `oldest_lsn`, although its bound is lower.
    fn implied_trim(
        &self,
        stream: &Stream,
        oldest_lsn: Lsn,
    ) -> Result<Option<Decision>, StreamError> {
        let first_kept = if stream.records_end() <= oldest_lsn {
            stream.next_sequence
        } else {
            self.streams.sequence_at(stream, oldest_lsn)?
        };
        // A reader in the hole before the first record has missed nothing (LOOKUP-2).
        let first_sequence = stream.before_hole(first_kept);
        Ok((first_sequence > stream.first_sequence).then(|| Decision::Trim {
            stream_id: stream.id,
            revision: stream.key_revision(),
            limit: Limit::OfLog,
            first_sequence,
            first_lsn: oldest_lsn,
        }))
    }
}
