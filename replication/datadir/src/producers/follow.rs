//! Rebuilds a replica's table of producers from its checkpoints and its log.
//!
//! That table recognizes retried appends. Compaction may remove what it is built from, so a replay
//! cannot begin before the horizon: the LSN of the checkpoint by which the log was compacted.
//!
//! The table is built from runs: a batch lists, for each series of records from one producer, that
//! producer's id and the first sequence number.

use std::io::{BufReader, Read};
use std::sync::Arc;

use cairnlog_engine::Lsn;
use cairnlog_engine::answers::CheckpointReader;
use cairnlog_engine::errors::{AppendError, IoFailure, ReadError};
use cairnlog_engine::replica::Replica;
use cairnlog_engine::streams::server::skip_streams;
use cairnlog_format::batch::{BatchHeader, producer_runs};
use cairnlog_format::checkpoint::{Kind, file_name};

use super::codec::decode;
use super::table::{Limits, ProducerTable, Run};
use crate::storage_error::{StorageError, is_final};

/// The maximum size of a table that is read from a checkpoint.
const TABLE_BYTES_MAX: u64 = 64 << 20;

/// The table with which a node starts: the table in its newest checkpoint, or an empty table.
pub fn initial_table(replica: &Replica) -> Result<ProducerTable, ReadError> {
    let stored = stored_table(replica)?;
    Ok(stored.unwrap_or_else(|| ProducerTable::new(Limits::default(), Lsn::FIRST)))
}

/// Fails if the log has dropped records, and has no checkpoint that covers them. Call it after
/// [`initial_table`], which finds the damaged checkpoints.
pub fn require_checkpoint(replica: &Replica) -> Result<(), ReadError> {
    if !replica.has_lost_all_checkpoints() {
        return Ok(());
    }
    let first_lsn = first_replayable_lsn(replica);
    let message = format!(
        "the records before LSN {first_lsn} are gone, and the file {} or a later one is missing",
        file_name(Kind::State, first_lsn)
    );
    Err(unreadable_table(std::io::Error::other(message)))
}

/// Advances `table` to `end_lsn` by applying the records of the log.
pub fn follow(table: &mut ProducerTable, replica: &Replica, end_lsn: Lsn) -> Result<(), ReadError> {
    let first_lsn = first_replayable_lsn(replica);
    if table.end_lsn() < first_lsn.min(end_lsn) {
        // The log lacks the next records: a snapshot was installed, or they were trimmed or
        // compacted.
        check_horizon_checkpoint(replica)?;
        *table = match stored_table(replica)? {
            Some(stored) if stored.end_lsn() >= first_lsn => stored,
            _ => ProducerTable::new(Limits::default(), first_lsn),
        };
    }
    apply_records(table, replica, end_lsn)
}

/// The LSN from which the log has every record. Before the horizon of compaction, batches may have
/// lost the runs of their producers.
fn first_replayable_lsn(replica: &Replica) -> Lsn {
    replica.log().first_lsn().max(replica.horizon_lsn())
}

/// Fails if the log is compacted, and has no checkpoint at or after its horizon. With an empty
/// table instead, a retried append could be stored twice.
fn check_horizon_checkpoint(replica: &Replica) -> Result<(), ReadError> {
    let horizon_lsn = replica.horizon_lsn();
    if horizon_lsn == Lsn::NONE || replica.horizon_checkpoint().is_some() {
        return Ok(());
    }
    let message = format!("the log is compacted, and has no checkpoint from LSN {horizon_lsn} on");
    Err(unreadable_table(std::io::Error::other(message)))
}

fn unreadable_table(error: std::io::Error) -> ReadError {
    ReadError::Io(IoFailure {
        operation: "read",
        target: "the checkpoint of the producers".to_owned(),
        source: Arc::new(error),
    })
}

/// Builds the table for a new leader: a copy of `committed`, extended to the end of the log. Blocks
/// on the disk.
///
/// `None` if the committed table is ahead of the log. A leader has all committed records, so that
/// table came from a node that reported wrong data, and idempotent appends must stay refused.
pub fn table_for_leader(
    committed: &ProducerTable,
    replica: &Replica,
) -> Result<Option<ProducerTable>, StorageError> {
    wait_for_pending_writes(replica)?;
    let mut table = committed.clone();
    follow(&mut table, replica, replica.log().durable_lsn())?;
    Ok((table.end_lsn() <= replica.log().end_lsn()).then_some(table))
}

/// Waits until the appends of earlier epochs are durable or refused.
///
/// # Errors
/// The log has failed or is closed. Refused records are not an error: they are not in the log.
pub fn wait_for_pending_writes(replica: &Replica) -> Result<(), AppendError> {
    match replica.log().sync() {
        Err(error) if is_final(&error) => Err(error),
        _ => Ok(()),
    }
}

/// Rebuilds the table as of `lsn`, which precedes the newest checkpoint. `None` without a
/// checkpoint that has a table.
///
/// If the checkpoint no longer remembers a producer's older records, the producer counts as
/// forgotten, unless the log has records of it below the LSN.
///
/// # Errors
/// The checkpoint or a segment cannot be read.
pub(crate) fn table_at(replica: &Replica, lsn: Lsn) -> Result<Option<ProducerTable>, ReadError> {
    let Some(newest) = stored_table(replica)? else { return Ok(None) };
    let mut table = newest.cut_back(replica.log().first_lsn());
    follow(&mut table, replica, lsn)?;
    Ok(Some(table))
}

/// The table in the newest checkpoint; `None` without a checkpoint that has a table of this log.
///
/// # Errors
/// The checkpoint exists, but cannot be read. Without its table, a retried append could be stored
/// twice.
pub fn stored_table(replica: &Replica) -> Result<Option<ProducerTable>, ReadError> {
    let Some(checkpoint) = replica.log().newest_checkpoint()? else { return Ok(None) };
    decode_checkpoint_table(replica, checkpoint)
}

/// Rebuilds the table as of `lsn`, by replaying the log from the last checkpoint at or before
/// `lsn`.
/// `None` if the log has neither such a checkpoint nor all its records.
///
/// # Errors
/// The checkpoint or a segment cannot be read.
pub fn replayed_table(replica: &Replica, lsn: Lsn) -> Result<Option<ProducerTable>, ReadError> {
    let log = replica.log();
    let stored = match log.checkpoint_at_or_before(lsn) {
        Some(checkpoint) => decode_checkpoint_table(replica, checkpoint)?,
        None => None,
    };
    let mut table = stored.unwrap_or_else(|| ProducerTable::new(Limits::default(), Lsn::FIRST));
    if table.end_lsn() < first_replayable_lsn(replica) {
        return Ok(None);
    }
    apply_records(&mut table, replica, lsn)?;
    Ok(Some(table))
}

fn apply_records(
    table: &mut ProducerTable,
    replica: &Replica,
    end_lsn: Lsn,
) -> Result<(), ReadError> {
    replica.log().each_batch(table.end_lsn()..end_lsn, |batch| {
        match batch {
            // A checkpoint has arrived meanwhile. The next call starts from it.
            Ok((header, _)) if header.is_compacted() => {
                return Err(ReadError::Removed { range: header.base_lsn..header.end_lsn() });
            }
            Ok((header, bytes)) => apply_batch(table, header, bytes),
            // An operator has accepted the loss of these records.
            Err(lost_lsns) => table.advance(lost_lsns.end),
        }
        Ok(())
    })
}

/// Applies the runs of a batch that the table does not have yet.
pub fn apply_batch(table: &mut ProducerTable, header: &BatchHeader, bytes: &[u8]) {
    for run in producer_runs(header, bytes) {
        let first_lsn = header.base_lsn.plus(run.first_record.into());
        // Skip empty and overlapping runs. No writer creates them, so they can only be corruption.
        if run.record_count == 0 || first_lsn < table.end_lsn() {
            continue;
        }
        table.apply(Run {
            producer_id: run.producer_id,
            first_sequence: run.first_sequence,
            lsns: first_lsn..first_lsn.plus(run.record_count.into()),
        });
    }
    table.advance(header.end_lsn());
}

/// The table in a checkpoint, if it has one that belongs to the log as it is now.
fn decode_checkpoint_table(
    replica: &Replica,
    checkpoint: CheckpointReader,
) -> Result<Option<ProducerTable>, ReadError> {
    let checkpoint_lsn = checkpoint.lsn();
    let bytes = read_table_bytes(checkpoint).map_err(unreadable_table)?;
    let Ok(table) = decode(&bytes, Limits::default()) else { return Ok(None) };

    // After the installation of a snapshot, the log may still end before its checkpoint.
    let belongs_to_log =
        checkpoint_lsn <= replica.log().durable_lsn() || checkpoint_lsn == replica.state_lsn();
    // The table may be ahead of the checkpoint, because a checkpoint is labelled with the lower of
    // the LSNs of this table and of the table of streams.
    let is_complete = table.end_lsn() >= checkpoint_lsn;
    Ok((belongs_to_log && is_complete).then_some(table))
}

/// The encoded table in the content of a checkpoint.
pub fn read_table_bytes(checkpoint: impl Read) -> std::io::Result<Vec<u8>> {
    let mut checkpoint = BufReader::new(checkpoint);
    // The table of streams comes first, if there is one.
    skip_streams(&mut checkpoint)?;
    let mut bytes = Vec::new();
    checkpoint.take(TABLE_BYTES_MAX).read_to_end(&mut bytes)?;
    Ok(bytes)
}
