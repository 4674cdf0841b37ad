//! `restore --stream`: copies streams of a restored log to servers, under new names.
//!
//! The records keep their keys, headers and clients' timestamps, and get new LSNs, arrival times
//! and stream times. A copy is numbered from 0, without gaps. Settings and options are copied, but
//! not consumer positions, commands, the fencing token, or the streams below `__cairnlog/`.

use std::path::Path;

use cairnlog_engine::internals::has_deletion;
use cairnlog_engine::streams::{RESERVED_PREFIX, StreamReader, StreamRecord};
use cairnlog_replication::backup::directories;
use cairnlog_replication::events::now_ms;
use cairnlog_replication::{
    AppendOptions, Client, ClientError, ErrorKind, NewRecord, OptionsChange, StreamAppend,
    StreamError, StreamInfo, StreamOptions,
};
use serde_json::json;

use crate::args::{Cluster, Format};
use crate::commands::streams::PAGE_STREAMS;
use crate::commands::{connecting, facts, open};
use crate::exit::Failure;

/// The maximum number of records in one append.
const RECORDS_MAX: usize = 4096;
/// The maximum size of one append.
const BYTES_MAX: usize = 1 << 20;
/// The size of the length prefix that a batch stores for each record.
const LENGTH_BYTES: usize = 4;

/// The shared ending of the error messages about a deleted stream.
const DELETED_ADVICE: &str = "before the restore point: to recover it, restore again with an \
                              earlier --to-time, into a new --dir";

/// Copies the stream `name`, or if there is none, all streams whose names begin with `name`.
pub(super) fn copy(
    directory: &Path,
    name: &str,
    new_name: &str,
    cluster: &Cluster,
    format: Format,
) -> Result<(), Failure> {
    let mut readers = Vec::new();
    for (_, path) in directories(directory) {
        readers.push(open::stream_reader(&path)?);
    }
    // If the stream exists in several logs, use the one with the highest number.
    let reader_with_stream = readers.iter().rfind(|reader| reader.info(name).is_ok());
    if reader_with_stream.is_none() && was_deleted(directory, &readers, name)? {
        return Err(Failure::no(format!("the stream {name:?} was deleted {DELETED_ADVICE}")));
    }

    let counts = connecting::run(async {
        let client = connecting::connect(cluster).await?;
        let mut copier = StreamCopier { client, name, new_name, counts: Counts::default() };
        if let Some(reader) = reader_with_stream {
            copier.copy(reader, &reader.info(name)?).await?;
        } else {
            for reader in &readers {
                copier.copy_prefix(reader).await?;
            }
        }
        copier.client.close().await;
        Ok(copier.counts)
    })?;

    facts::print(&json!({ "streams": counts.streams, "records": counts.records }), format)?;
    if counts.streams == 0 {
        return Err(Failure::no(format!(
            "the backup has no stream whose name begins with {name:?}. Perhaps it was deleted \
             {DELETED_ADVICE}"
        )));
    }
    Ok(())
}

#[derive(Default)]
struct Counts {
    streams: u64,
    records: u64,
}

/// Copies streams whose names begin with `name`, and replaces that part with `new_name`.
struct StreamCopier<'a> {
    client: Client,
    name: &'a str,
    new_name: &'a str,
    counts: Counts,
}

impl StreamCopier<'_> {
    async fn copy_prefix(&mut self, reader: &StreamReader) -> Result<(), Failure> {
        let mut page = reader.list(self.name, None, PAGE_STREAMS)?;
        while let Some(last) = page.last() {
            for info in &page {
                self.copy(reader, info).await?;
            }
            page = reader.list(self.name, Some(&last.name), PAGE_STREAMS)?;
        }
        Ok(())
    }

    async fn copy(&mut self, reader: &StreamReader, info: &StreamInfo) -> Result<(), Failure> {
        // These streams hold the state of the servers that wrote the backup.
        if info.name.starts_with(RESERVED_PREFIX) {
            return Ok(());
        }
        let new_name = format!("{}{}", self.new_name, &info.name[self.name.len()..]);
        match copy_one(&self.client, reader, info, &new_name).await {
            Ok(records) => {
                self.counts.streams += 1;
                self.counts.records += records;
                Ok(())
            }
            Err(failure) if self.counts.streams == 0 => Err(failure),
            Err(failure) => {
                let streams = self.counts.streams;
                Err(failure
                    .with_note(&format!("{streams} other streams were copied before this error")))
            }
        }
    }
}

/// Whether `name` refers to a deleted stream. Returns `false` if it is a prefix of live streams.
fn was_deleted(directory: &Path, readers: &[StreamReader], name: &str) -> Result<bool, Failure> {
    use StreamError::{Deleted, Expired, LeftToBranches};

    let prefix = format!("{}/", name.trim_end_matches('/'));
    let is_prefix_empty = readers
        .iter()
        .all(|reader| reader.list(&prefix, None, 1).is_ok_and(|streams| streams.is_empty()));
    if !is_prefix_empty {
        return Ok(false);
    }
    // `LeftToBranches` means that the stream was deleted, but branches still share its records.
    let is_recently_deleted = readers.iter().any(|reader| {
        matches!(reader.info(name), Err(Deleted(_) | Expired(_) | LeftToBranches(_)))
    });
    Ok(is_recently_deleted || was_deleted_earlier(directory, name)?)
}

/// Scans the restored logs for the deletion of a stream. The stream table is not enough, because it
/// remembers only recent deletions.
fn was_deleted_earlier(directory: &Path, name: &str) -> Result<bool, Failure> {
    for (_, path) in directories(directory) {
        let log = open::log_reader(&path)?;
        if has_deletion(&log, name)? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Copies one stream to a new stream `name`, and returns the number of its records.
async fn copy_one(
    client: &Client,
    reader: &StreamReader,
    info: &StreamInfo,
    name: &str,
) -> Result<u64, Failure> {
    let mut settings = info.settings.clone();
    // Drop an expiry time that has passed, or the copy would be deleted immediately.
    settings.expire_at_ms = settings.expire_at_ms.filter(|time_ms| *time_ms > now_ms());
    client.create_stream(name, settings).await.map_err(|error| match &error {
        ClientError::Stream(StreamError::Exists(_)) => {
            let from = &info.name;
            let text = format!(
                "cannot copy {from:?}: the destination stream {name:?} already exists; choose \
                 another name with --as"
            );
            Failure::no(text)
        }
        _ => Failure::from(error),
    })?;
    let mut copy = NewStream { client, name, records: 0, batch_bytes_max: BYTES_MAX };
    let Err(failure) = copy.fill(reader, info).await else { return Ok(copy.records) };
    // Delete the incomplete copy: it could be mistaken for the full stream, and would block a
    // rerun. The delete is conditional, in case another client has appended in the meantime.
    let delete = StreamAppend::to(name).expecting(copy.records).deleting();
    let cleanup_note = match client.append_to_streams(&[delete], AppendOptions::default()).await {
        Ok(_) => format!("the stream {:?} was not copied", info.name),
        Err(_) => format!(
            "the destination stream {name:?} is incomplete: delete it before you run the command \
             again"
        ),
    };
    Err(failure.with_note(&cleanup_note))
}

/// The destination stream, which receives the records of a restored stream.
struct NewStream<'a> {
    client: &'a Client,
    name: &'a str,
    /// Number of records that the servers have acknowledged.
    records: u64,
    /// Shrinks when the servers refuse a batch: a batch must fit into one of their segments.
    batch_bytes_max: usize,
}

impl NewStream<'_> {
    async fn fill(&mut self, reader: &StreamReader, info: &StreamInfo) -> Result<(), Failure> {
        // The stream times of the copies depend on this option, so it is set first.
        if info.options.uncapped {
            let change = OptionsChange::default().uncapped(true);
            self.send(StreamAppend::to(self.name).configuring(change)).await?;
        }
        let mut pending = Vec::new();
        let mut pending_bytes = 0;
        for record in reader.read(&info.name, info.sequences.start)? {
            let record = record?;
            if record.record.envelope().command().is_some() {
                continue;
            }
            pending_bytes += record.record.stored_bytes();
            pending.push(record);
            if pending.len() >= RECORDS_MAX || pending_bytes >= BYTES_MAX {
                self.append(&pending).await?;
                pending.clear();
                pending_bytes = 0;
            }
        }
        self.append(&pending).await?;
        // The other options are set last. The records may be older than the timestamp mode, which
        // would then refuse them, or drop their timestamps.
        if !info.options.is_default() {
            self.send(StreamAppend::to(self.name).configuring(change_to(&info.options))).await?;
        }
        if info.is_closed {
            self.send(StreamAppend::to(self.name).closing()).await?;
        }
        Ok(())
    }

    async fn send(&self, append: StreamAppend<'_>) -> Result<(), ClientError> {
        self.client.append_to_streams(&[append], AppendOptions::default()).await.map(drop)
    }

    /// Appends records, in as many batches as the servers need.
    async fn append(&mut self, mut records: &[StreamRecord]) -> Result<(), Failure> {
        while !records.is_empty() {
            let (batch, rest) = records.split_at(self.count_fitting_records(records));
            let copies = batch.iter().filter_map(|StreamRecord { record, .. }| {
                NewRecord::copy_of(record.envelope(), record.bytes())
            });
            match self.send(copies.fold(StreamAppend::to(self.name), StreamAppend::whole)).await {
                Ok(()) => {
                    self.records += batch.len() as u64;
                    records = rest;
                }
                // The batch may be too large for the servers. Retry with half the size.
                Err(error) if error.kind() == ErrorKind::Invalid && batch.len() > 1 => {
                    self.batch_bytes_max = batch.iter().map(bytes_in_batch).sum::<usize>() / 2;
                }
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// How many of the leading records fit into one batch. At least 1, to guarantee progress.
    fn count_fitting_records(&self, records: &[StreamRecord]) -> usize {
        let mut bytes = 0;
        for (index, record) in records.iter().enumerate() {
            bytes += bytes_in_batch(record);
            if bytes > self.batch_bytes_max {
                return index.max(1);
            }
        }
        records.len()
    }
}

fn bytes_in_batch(record: &StreamRecord) -> usize {
    record.record.stored_bytes() + LENGTH_BYTES
}

/// The change that gives a new stream these options.
fn change_to(options: &StreamOptions) -> OptionsChange {
    let mut change = OptionsChange::default()
        .timestamps(options.timestamps)
        .uncapped(options.uncapped)
        .delete_empty_seconds(options.delete_empty_seconds);
    for (name, text) in &options.notes {
        change = change.note(name, text);
    }
    change
}
