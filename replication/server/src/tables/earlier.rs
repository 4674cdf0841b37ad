//! Takes a checkpoint of an earlier state, so that retention can drop a segment.
//!
//! Retention may need a checkpoint at the start of a segment, while the tables of streams and
//! producers have already advanced past that LSN. This rebuilds the tables as they were there.

use cairnlog_datadir::producers::{encode, replayed_table};
use cairnlog_engine::Lsn;
use cairnlog_engine::replica::{CheckpointSchedule, Job, Jobs};
use cairnlog_engine::streams::StreamError;

use super::{NodeState, Pacing};

/// When the next earlier checkpoint may be taken.
pub(crate) struct EarlierCheckpoints {
    pause_ms_min: u64,
    schedule: CheckpointSchedule,
}

impl EarlierCheckpoints {
    pub(crate) fn new(pacing: Pacing) -> EarlierCheckpoints {
        // The schedule only paces these checkpoints: no number of bytes makes one due.
        let schedule = CheckpointSchedule::by_bytes(u64::MAX, pacing.pause_factor);
        EarlierCheckpoints { pause_ms_min: pacing.retention_pause_ms, schedule }
    }

    /// Takes a checkpoint if one is needed, and returns its LSN. `ended_ms` tells the time after an
    /// attempt, whose duration decides the next pause.
    pub(crate) fn take_if_needed(
        &mut self,
        node: &NodeState<'_>,
        ended_ms: impl FnOnce() -> u64,
    ) -> Option<Lsn> {
        // The disk has no space for another segment, so freeing one is urgent.
        if node.replica.is_in_last_segment() {
            self.schedule.shorten_pause(node.now_ms);
        }
        if self.schedule.pause_ms(self.pause_ms_min, node.now_ms) > 0 {
            return None;
        }
        let log = node.replica.log();
        let needed_lsn = match node.streams {
            Some(streams) => streams.needs_earlier_checkpoint(),
            None => log.needs_earlier_checkpoint(),
        };
        let Some(lsn) = needed_lsn else {
            Jobs::of(log).finish_round(Job::RetentionCheckpoint);
            return None;
        };
        let result = take_earlier_checkpoint(node, lsn);
        if !matches!(result, Ok(false)) {
            Jobs::of(log).record_round(Job::RetentionCheckpoint, &result);
        }
        let is_taken = result.unwrap_or(false);
        // The log size is passed as 0, because this schedule is not driven by bytes.
        self.schedule.note(0, node.now_ms, ended_ms(), is_taken);
        is_taken.then_some(lsn)
    }
}

/// Rebuilds both tables as they were at an LSN, and takes a checkpoint of them. Returns false if
/// they cannot be rebuilt.
fn take_earlier_checkpoint(node: &NodeState<'_>, lsn: Lsn) -> Result<bool, StreamError> {
    let encoded_streams = match node.streams {
        Some(streams) => streams.table_at(lsn)?,
        // The table of streams is not loaded, and a checkpoint without that table would lose the
        // streams.
        None if node.has_streams() => return Ok(false),
        None => Vec::new(),
    };
    let Some(producers) = replayed_table(node.replica, lsn)? else { return Ok(false) };
    let encoded_producers = encode(&producers);
    node.replica.checkpoint_earlier(lsn, |out| {
        out.write_all(&encoded_streams)?;
        out.write_all(&encoded_producers)
    })?;
    Ok(true)
}
