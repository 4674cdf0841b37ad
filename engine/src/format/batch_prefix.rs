//! Shortens a batch to its first records, for cutting a copied log between two records of one
//! batch.

use super::batch::{
    BatchHeader, HEADER_BYTES, ProducerRun, Records, batch_bytes, finish_for, level_of, runs,
};
use super::bytes::{to_u32, to_usize};
use super::stream_runs::whole_appends;
use super::version::Fault;
use crate::Lsn;

/// The batch with only its records below `lsn`, in whole blocks. They keep their place, epoch,
/// time, producers and streams. An append to streams that the cut would split is left out, so the
/// batch may end earlier; empty if nothing is left. The checksum changes, so batches that followed
/// the whole one do not continue the shorter one.
///
/// # Errors
/// The batch is damaged, has no record below `lsn`, or none from there on.
pub fn prefix(batch: &[u8], lsn: Lsn, block_bytes: u32) -> Result<Vec<u8>, Fault> {
    let mut header = BatchHeader::decode(batch)?;
    if !header.body_is_whole(batch) {
        return Err(Fault::Body);
    }
    if !(header.base_lsn.next()..header.end_lsn()).contains(&lsn) || header.lost.is_some() {
        return Err(Fault::Field);
    }
    let kept = to_u32(to_usize(whole_appends(&header, batch, lsn).since(header.base_lsn)));
    if kept == 0 {
        return Ok(Vec::new());
    }
    let mut places = Records::new(&header);
    let mut end = HEADER_BYTES;
    for _ in 0..kept {
        end = places.next_in(batch)?.ok_or(Fault::Field)?.end;
    }
    let runs = runs(&header, batch).filter(|run| run.first_record < kept).map(|run| {
        let record_count = run.record_count.min(kept - run.first_record);
        ProducerRun { record_count, ..run }.encode()
    });
    let runs = runs.collect::<Vec<_>>().concat();
    let payload_bytes = end - HEADER_BYTES + runs.len();
    let mut shorter = vec![0; batch_bytes(payload_bytes, to_usize(u64::from(block_bytes)))];
    shorter[HEADER_BYTES..end].copy_from_slice(&batch[HEADER_BYTES..end]);
    shorter[end..end + runs.len()].copy_from_slice(&runs);
    header.record_count = kept;
    header.producer_run_count = to_u32(runs.len() / ProducerRun::BYTES);
    finish_for(level_of(batch), &mut shorter, payload_bytes, &mut header);
    Ok(shorter)
}
