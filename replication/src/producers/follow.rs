//! The table of producers of a replica: as its newest checkpoint holds it, and brought up to date
//! from the log.

use std::io::{BufReader, Read};
use std::sync::Arc;

use cairnlog_engine::format::batch::producer_runs;
use cairnlog_engine::streams::skip_streams;
use cairnlog_engine::{CheckpointReader, IoFailure, Lsn, ReadError, Replica};

use super::{Limits, ProducerTable, Run, decode};

/// Longest table.
const TABLE_BYTES_MAX: u64 = 64 << 20;

/// Applies the records of a log up to an LSN.
pub(crate) fn follow(
    table: &mut ProducerTable,
    replica: &Replica,
    end_lsn: Lsn,
) -> Result<(), ReadError> {
    let first_lsn = replica.log().first_lsn();
    if table.end_lsn() < first_lsn.min(end_lsn) {
        // A snapshot was installed, or records were trimmed before the table contained them. Then
        // the checkpoint has them, or the table starts again with the oldest record.
        let restored = stored_table(replica)?.filter(|table| table.end_lsn() >= first_lsn);
        *table = restored.unwrap_or_else(|| ProducerTable::new(Limits::default(), first_lsn));
    }
    apply_records(table, replica, end_lsn)
}

fn apply_records(
    table: &mut ProducerTable,
    replica: &Replica,
    end_lsn: Lsn,
) -> Result<(), ReadError> {
    replica.log().each_batch(table.end_lsn()..end_lsn, |found| {
        match found {
            Ok((header, batch)) => {
                for run in producer_runs(header, batch).iter().filter(|run| run.record_count > 0) {
                    let first = header.base_lsn.plus(run.first_record.into());
                    let lsns = first..first.plus(run.record_count.into());
                    let producer_id = run.producer_id;
                    let first_sequence = run.first_sequence;
                    // Overlapping runs are damage; no writer creates them.
                    if lsns.start >= table.end_lsn() {
                        table.apply(Run { producer_id, first_sequence, lsns });
                    }
                }
                table.advance(header.end_lsn());
            }
            // An operator has accepted the loss of these records.
            Err(lost) => table.advance(lost.end),
        }
        Ok(())
    })
}

/// The table of the records below an LSN that is before the newest checkpoint. Producers whose
/// older records that checkpoint no longer remembers are forgotten, unless the log has records of
/// them below the LSN. `None` without a checkpoint that has a table.
///
/// # Errors
/// As for [`stored_table`], and if a segment cannot be read.
pub(crate) fn table_at(replica: &Replica, lsn: Lsn) -> Result<Option<ProducerTable>, ReadError> {
    let Some(newest) = stored_table(replica)? else { return Ok(None) };
    let mut table = newest.cut_back(replica.log().first_lsn());
    follow(&mut table, replica, lsn)?;
    Ok(Some(table))
}

/// The table in the replica's newest checkpoint; `None` without a checkpoint that holds a table of
/// this log.
///
/// # Errors
/// The checkpoint exists, but cannot be read. Without its table, a repeated append could be stored
/// twice.
pub(crate) fn stored_table(replica: &Replica) -> Result<Option<ProducerTable>, ReadError> {
    let Some(checkpoint) = replica.log().newest_checkpoint()? else { return Ok(None) };
    table_in(replica, checkpoint)
}

/// The table of the committed records below an LSN, from the newest checkpoint before them.
/// `None` if the log has neither such a checkpoint nor its first record.
///
/// # Errors
/// The checkpoint or a segment cannot be read.
pub(crate) fn replayed_table(
    replica: &Replica,
    lsn: Lsn,
) -> Result<Option<ProducerTable>, ReadError> {
    let log = replica.log();
    let stored = match log.checkpoint_at_or_before(lsn) {
        Some(checkpoint) => table_in(replica, checkpoint)?,
        None => None,
    };
    let mut table = stored.unwrap_or_else(|| ProducerTable::new(Limits::default(), Lsn::FIRST));
    if table.end_lsn() < log.first_lsn() {
        return Ok(None);
    }
    apply_records(&mut table, replica, lsn)?;
    Ok(Some(table))
}

fn table_in(
    replica: &Replica,
    checkpoint: CheckpointReader,
) -> Result<Option<ProducerTable>, ReadError> {
    let log = replica.log();
    let lsn = checkpoint.lsn();
    let mut bytes = Vec::new();
    let mut checkpoint = BufReader::new(checkpoint);
    // The table of streams comes first, if there are any.
    let read = skip_streams(&mut checkpoint)
        .and_then(|()| checkpoint.take(TABLE_BYTES_MAX).read_to_end(&mut bytes));
    read.map_err(|error| {
        let operation = "read";
        let target = "the checkpoint of producers".to_owned();
        ReadError::Io(IoFailure { operation, target, source: Arc::new(error) })
    })?;
    let Ok(table) = decode(&bytes, Limits::default()) else { return Ok(None) };
    // After the installation of a checkpoint, the log may still end before it.
    let is_of_log = lsn <= log.durable_lsn() || lsn == replica.state_lsn();
    // Beside a table of streams, it may have some more records.
    Ok((table.end_lsn() >= lsn && is_of_log).then_some(table))
}
