//! Scans a prefix through other nodes, for a node without a current replica.
//!
//! The leader returns the LSNs of the matching records, and this node then reads them. The stable
//! end of a stream is its first record in an open Kafka transaction, or else its end. The leader's
//! list ignores it. So for a stable scan, this node describes the streams and cuts the list itself,
//! which also works with a leader of version 0.1.5.
//!
//! Bounds: [`REMOTE_READS_MAX`] reads and [`DESCRIPTIONS_MAX`] descriptions for one scan.

use std::collections::BTreeMap;
use std::sync::Arc;

use cairnlog_client::client::error::ClientError;
use cairnlog_client::client::handle::Client;
use cairnlog_client::client::options::ReadOptions;
use cairnlog_client::wire::prefix::{Isolation, Located, Scan, Scanned};
use cairnlog_engine::streams::server::StreamUse;
use cairnlog_engine::streams::{StreamInfo, StreamRecord};

use crate::node::read::prefix::NamedRecord;

/// One read on another node covers wanted records whose LSNs are at most this far apart.
const GAP_MAX_RECORDS: u64 = 64;
/// The maximum number of reads on other nodes for one scan.
const REMOTE_READS_MAX: usize = 32;
/// A stable scan ends before the record that would need more descriptions of streams than this.
const DESCRIPTIONS_MAX: usize = 64;
/// Only this log has transactions.
const TRANSACTIONS_LOG: u32 = 1;

/// Asks the leader of log `number` for the LSNs of the matching records, and then reads those
/// records from other nodes.
pub(super) async fn scan_remotely(
    client: &Client,
    number: u32,
    scan: Scan,
    isolation: Isolation,
) -> Result<Scanned<NamedRecord>, ClientError> {
    let mut located = client.scan_at_leader(scan.clone()).await?;
    if isolation == Isolation::Stable && number == TRANSACTIONS_LOG {
        let infos = describe_streams(client, &located.records).await?;
        if infos.values().any(|info| info.revision >= located.next) {
            // A stream has lost records since the scan (its `revision` rose), perhaps by an abort.
            // Its stable end may then be past located records that are aborted, so scan again.
            located = client.scan_at_leader(scan).await?;
        }
        keep_stable(&mut located, &infos);
    }

    let mut scanned = located.with(Vec::new());
    let mut groups = located.records.chunk_by(|a, b| b.lsn.since(a.lsn) <= GAP_MAX_RECORDS);
    for group in groups.by_ref().take(REMOTE_READS_MAX) {
        fetch_group(client, group, &mut scanned.records).await?;
    }
    // If the limit on reads left groups unread, the next scan resumes at the first of them.
    if let Some([first_unread, ..]) = groups.next() {
        scanned.next = first_unread.lsn;
        scanned.is_at_end = false;
        scanned.unstable = None;
    }
    Ok(scanned)
}

/// Describes the streams of `records` in order, up to `DESCRIPTIONS_MAX` streams or the first one
/// that is gone. Returns the descriptions by name.
async fn describe_streams(
    client: &Client,
    records: &[Located],
) -> Result<BTreeMap<String, StreamInfo>, ClientError> {
    let mut infos = BTreeMap::new();
    for Located { stream, .. } in records {
        if infos.contains_key(stream) {
            continue;
        }
        if infos.len() == DESCRIPTIONS_MAX {
            break;
        }
        match client.describe_and_touch_stream(stream, StreamUse::Look).await {
            Ok(info) => infos.insert(stream.clone(), info),
            // The stream was deleted since the scan, so the next scan skips its records.
            Err(ClientError::Stream(_)) => break,
            Err(error) => return Err(error),
        };
    }
    Ok(infos)
}

/// Ends a scan before its first record that `infos` do not show to be stable.
fn keep_stable(located: &mut Scanned<Located>, infos: &BTreeMap<String, StreamInfo>) {
    let info_of = |record: &Located| infos.get(&record.stream).filter(|info| info.id <= record.lsn);
    let is_stable =
        |record: &&Located| info_of(record).is_some_and(|info| record.sequence < info.stable_end());
    let count = located.records.iter().take_while(is_stable).count();
    let Some(first) = located.records.drain(count..).next() else { return };
    if info_of(&first).is_some_and(|info| info.stable_sequence.is_some()) {
        located.stop_before(first);
    } else {
        located.next = first.lsn;
        located.is_at_end = false;
    }
}

/// Reads records that are near each other in the log, and adds them to `records`.
async fn fetch_group(
    client: &Client,
    group: &[Located],
    records: &mut Vec<NamedRecord>,
) -> Result<(), ClientError> {
    let (Some(first), Some(last)) = (group.first(), group.last()) else { return Ok(()) };
    let end = last.lsn.next();
    let options = ReadOptions::default().with_from(first.lsn).with_to(end).with_min_lsn(end);
    // Compaction may have removed unrelated records between the wanted ones.
    let mut reader = client.read(options.with_skip_removed(true)).await?;

    for wanted in group {
        let record = loop {
            match reader.next_record().await {
                // Skip the unrelated records between the wanted ones.
                Ok(Some(record)) if record.lsn < wanted.lsn => {}
                Ok(Some(record)) if record.lsn == wanted.lsn => break record,
                // The next scan of the leader skips the removed records, or reports their loss.
                Ok(_) | Err(ClientError::Final(_)) => {
                    return Err(ClientError::retryable(
                        "records were deleted before this read reached them",
                    ));
                }
                Err(error) => return Err(error),
            }
        };
        let copy = StreamRecord::copied(
            wanted.sequence,
            record.lsn,
            record.epoch,
            record.time_ms,
            &record,
        )
        .with_envelope(record.envelope());
        records.push((Arc::from(wanted.stream.as_str()), copy));
    }
    Ok(())
}
