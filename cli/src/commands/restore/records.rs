//! Helpers for copies with offsets (`exact`) and without (`streams`): splits records into batches
//! that the servers accept, and derives the settings of the new stream.
//!
//! Bounds: memory for [`BYTES_MAX`] of records, and one more record.

use cairnlog_datadir::wall_clock::now_ms;
use cairnlog_replication::{
    AppendOptions, Client, ClientError, ErrorKind, OptionsChange, StreamAppend, StreamInfo,
    StreamOptions, StreamSettings,
};

use super::space_watch::SpaceWatch;
use super::spool::{SpoolReader, SpooledRecord};
use crate::exit::Failure;

/// The maximum number of records in one append.
const RECORDS_MAX: usize = 4096;
/// The maximum size of one append.
const BYTES_MAX: usize = 1 << 20;

pub(super) async fn send(client: &Client, parts: &[StreamAppend<'_>]) -> Result<(), ClientError> {
    client.append_to_streams(parts, AppendOptions::default()).await.map(drop)
}

/// Passes all records of a stream to `append`, in batches that are not empty.
pub(super) async fn copy_in_batches(
    mut records: SpoolReader<'_>,
    watch: &mut SpaceWatch<'_>,
    mut append: impl AsyncFnMut(&[SpooledRecord]) -> Result<(), ClientError>,
) -> Result<(), Failure> {
    let mut pending = Vec::new();
    let mut pending_bytes = 0;
    let mut batch_bytes_max = BYTES_MAX;
    loop {
        while pending.len() < RECORDS_MAX
            && pending_bytes <= batch_bytes_max
            && let Some(record) = records.next_record()?
        {
            pending_bytes += record.stored_bytes();
            pending.push(record);
        }
        if pending.is_empty() {
            return Ok(());
        }

        let count = count_fitting_records(&pending, batch_bytes_max);
        let bytes: usize = pending[..count].iter().map(SpooledRecord::stored_bytes).sum();
        watch.wait_for_space(records.index(), bytes as u64).await?;
        let result = append(&pending[..count]).await;
        match result {
            Ok(()) => {
                watch.record_sent(records.index(), bytes as u64);
                pending.drain(..count);
                pending_bytes -= bytes;
                records.show_progress();
            }
            // A batch must fit into a segment of the servers. Retry with half the size.
            Err(error) if error.kind() == ErrorKind::Invalid && count > 1 => {
                batch_bytes_max = bytes / 2;
            }
            Err(error) => return Err(error.into()),
        }
    }
}

/// How many of the leading records fit into one batch. At least 1, to guarantee progress.
fn count_fitting_records(records: &[SpooledRecord], bytes_max: usize) -> usize {
    let mut bytes = 0;
    for (index, record) in records.iter().enumerate() {
        bytes += record.stored_bytes();
        if bytes > bytes_max {
            return index.max(1);
        }
    }
    records.len()
}

/// The settings without an expiry time that has passed, which would delete the copy immediately.
pub(super) fn settings_for_copy(info: &StreamInfo) -> StreamSettings {
    let expire_at_ms = info.settings.expire_at_ms.filter(|time_ms| *time_ms > now_ms());
    info.settings.clone().expire_at_ms(expire_at_ms)
}

/// The change that gives a new stream these options.
pub(super) fn change_to(options: &StreamOptions) -> OptionsChange {
    let mut change = OptionsChange::default()
        .timestamps(options.timestamps)
        .uncapped(options.uncapped)
        .delete_empty_seconds(options.delete_empty_seconds)
        .keys(options.keys);
    for (name, text) in &options.notes {
        change = change.note(name, text);
    }
    change
}

/// Turns compaction by key (the option `keys`) off again. An empty copy gets it only to find out
/// whether the servers accept it: its timers must not start before the copy is complete.
pub(super) fn without_keys(part: StreamAppend<'_>) -> StreamAppend<'_> {
    part.configuring(OptionsChange::default().keys(None))
}
