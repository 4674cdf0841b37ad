//! Shortens a batch to its first records, so that a copy of a log can end at an LSN in the middle
//! of a batch.

use super::batch::{
    BatchHeader, HEADER_BYTES, ProducerRun, batch_bytes, finish_at_level, runs, stated_level,
};
use super::bytes::{to_u32, to_usize};
use super::entries::Entries;
use super::stream_runs::align_to_append_start;
use super::version::Fault;
use crate::Lsn;

/// Returns the batch with only its records below `lsn`, padded to complete blocks.
///
/// The records keep their position, epoch, time, producers and streams. An atomic append to streams
/// that straddles `lsn` is dropped entirely, so the batch may end before `lsn`. The result is empty
/// if no record is left. The checksum changes, so the batches that followed the original no longer
/// chain to the result.
///
/// # Errors
/// If the batch is damaged, has no record below `lsn`, or has no record from `lsn` on.
pub fn prefix(batch: &[u8], lsn: Lsn, block_bytes: u32) -> Result<Vec<u8>, Fault> {
    let mut header = BatchHeader::decode(batch)?;
    if !header.body_is_whole(batch) {
        return Err(Fault::Body);
    }
    if !(header.base_lsn.next()..header.end_lsn()).contains(&lsn) || header.lost.is_some() {
        return Err(Fault::Field);
    }
    let kept_records =
        to_u32(to_usize(align_to_append_start(&header, batch, lsn).since(header.base_lsn)));
    if kept_records == 0 {
        return Ok(Vec::new());
    }

    let mut entries = Entries::new(&header);
    let records_end = loop {
        // A bundle is inside one append, so one of the entries ends with the last kept record.
        let entry = entries.next_in(batch)?.ok_or(Fault::Field)?;
        if entry.records().end == kept_records {
            break entry.bytes.end;
        }
    };

    // Runs assign records to producers and streams. Shorten them to the records that are kept.
    let mut run_bytes = Vec::new();
    for run in runs(&header, batch).filter(|run| run.first_record < kept_records) {
        let record_count = run.record_count.min(kept_records - run.first_record);
        run_bytes.extend(ProducerRun { record_count, ..run }.encode());
    }
    let payload_bytes = records_end - HEADER_BYTES + run_bytes.len();
    let mut shorter = vec![0; batch_bytes(payload_bytes, to_usize(u64::from(block_bytes)))];
    shorter[HEADER_BYTES..records_end].copy_from_slice(&batch[HEADER_BYTES..records_end]);
    shorter[records_end..records_end + run_bytes.len()].copy_from_slice(&run_bytes);
    header.record_count = kept_records;
    header.producer_run_count = to_u32(run_bytes.len() / ProducerRun::BYTES);
    finish_at_level(stated_level(batch), &mut shorter, payload_bytes, &mut header);
    Ok(shorter)
}
