//! `restore --stream`: copies streams of a restored log to servers, under new names.
//!
//! The records get new LSNs and times. Those of a trimmed stream begin with number 0 again. The
//! positions of consumers are not copied.

use std::path::Path;

use cairnlog_engine::LogReader;
use cairnlog_engine::streams::{StreamReader, StreamRecord, has_deletion};
use cairnlog_replication::backup::directories;
use cairnlog_replication::events::now_ms;
use cairnlog_replication::{
    AppendOptions, Client, ClientError, ErrorKind, StreamAppend, StreamError, StreamInfo,
};
use serde_json::json;

use crate::args::{Cluster, Format};
use crate::commands::{connecting, facts, place};
use crate::exit::Failure;

/// Streams that are listed at once.
const PAGE: usize = 1000;
/// Records and bytes that are appended at once.
const RECORDS_MAX: usize = 4096;
const BYTES_MAX: usize = 1 << 20;
/// A batch stores the length of each record.
const LENGTH_BYTES: usize = 4;

/// Copies the stream `name`, or without one all streams whose names begin so.
pub(super) fn copy(
    directory: &Path,
    (name, new_name): (&str, &str),
    cluster: &Cluster,
    format: Format,
) -> Result<(), Failure> {
    use StreamError::{Deleted, Expired, LeftToBranches};
    let readers = directories(directory).into_iter().map(|(_, path)| place::read(&path));
    let readers = readers.collect::<Result<Vec<_>, _>>()?;
    let earlier = "before the end of the restored log: to have it back, add --to-time with an earlier time, and use another --dir";
    let folder = format!("{}/", name.trim_end_matches('/'));
    // If several logs had it, the newest one counts.
    let exact = readers.iter().rposition(|reader| reader.info(name).is_ok());
    let is_gone = |reader: &StreamReader| {
        matches!(reader.info(name), Err(Deleted(_) | Expired(_) | LeftToBranches(_)))
    };
    let is_empty =
        |reader: &StreamReader| reader.list(&folder, None, 1).is_ok_and(|l| l.is_empty());
    if exact.is_none()
        && readers.iter().all(is_empty)
        && (readers.iter().any(is_gone) || was_deleted_earlier(directory, name)?)
    {
        return Err(Failure::no(format!("the stream {name:?} was deleted {earlier}")));
    }
    let readers = exact.map_or(&readers[..], |exact| &readers[exact..=exact]);
    let (streams, records) = connecting::run(async {
        let client = connecting::connect(cluster).await?;
        let mut streams = 0_u64;
        let mut records = 0_u64;
        for reader in readers {
            let mut page = match exact {
                Some(_) => vec![reader.info(name)?],
                None => reader.list(name, None, PAGE)?,
            };
            while let Some(last) = page.last().map(|last| last.name.clone()) {
                for info in &page {
                    let new_name = format!("{new_name}{}", &info.name[name.len()..]);
                    let copied = copy_one(&client, reader, info, &new_name).await;
                    records += copied.map_err(|failure| match streams {
                        0 => failure,
                        _ => failure.and(&format!("{streams} streams before it were copied")),
                    })?;
                    streams += 1;
                }
                page =
                    if last == name { Vec::new() } else { reader.list(name, Some(&last), PAGE)? };
            }
        }
        client.close().await;
        Ok((streams, records))
    })?;
    let answer = json!({ "streams": streams, "records": records });
    facts::print(&answer, format)?;
    if streams == 0 {
        let text = format!(
            "the backup has no stream whose name begins with {name:?}. Perhaps it was deleted {earlier}"
        );
        return Err(Failure::no(text));
    }
    Ok(())
}

/// Whether a restored log has the deletion of a stream. Its table has only the newest deletions.
fn was_deleted_earlier(directory: &Path, name: &str) -> Result<bool, Failure> {
    for (_, path) in directories(directory) {
        let log = LogReader::open(&path).map_err(|error| Failure::open(&path, &error))?;
        if has_deletion(&log, name)? {
            return Ok(true);
        }
    }
    Ok(false)
}

async fn copy_one(
    client: &Client,
    reader: &StreamReader,
    info: &StreamInfo,
    name: &str,
) -> Result<u64, Failure> {
    let mut settings = info.settings.clone();
    // Otherwise the stream would be deleted again at once.
    settings.expire_at_ms = settings.expire_at_ms.filter(|time_ms| *time_ms > now_ms());
    client.create_stream(name, settings).await.map_err(|error| match &error {
        ClientError::Stream(StreamError::Exists(_)) => {
            let from = &info.name;
            let text = format!(
                "cannot copy {from:?}: the stream {name:?} exists already. Use another --as"
            );
            Failure::no(text)
        }
        _ => Failure::from(error),
    })?;
    let mut copy = NewStream { client, name, records: 0, batch_bytes_max: BYTES_MAX };
    let Err(failure) = copy.fill(reader, info).await else { return Ok(copy.records) };
    // An incomplete copy would pass for the stream, and would keep the command from being run
    // again. The condition protects records that others have appended meanwhile.
    let delete = StreamAppend::to(name).expecting(copy.records).deleting();
    let left = match client.append_to_streams(&[delete], AppendOptions::default()).await {
        Ok(_) => format!("{:?} was not copied", info.name),
        Err(_) => format!("{name:?} is incomplete: delete it before you run the command again"),
    };
    Err(failure.and(&left))
}

/// A stream that gets the records of a restored one.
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
        let mut pending = Vec::new();
        let mut pending_bytes = 0;
        for record in reader.read(&info.name, info.sequences.start)? {
            let record = record?;
            pending_bytes += record.len();
            pending.push(record);
            if pending.len() >= RECORDS_MAX || pending_bytes >= BYTES_MAX {
                self.append(&pending).await?;
                pending.clear();
                pending_bytes = 0;
            }
        }
        self.append(&pending).await?;
        if info.is_closed {
            let close = StreamAppend::to(self.name).closing();
            self.client.append_to_streams(&[close], AppendOptions::default()).await?;
        }
        Ok(())
    }

    /// Appends records, in as many batches as the servers need.
    async fn append(&mut self, mut records: &[StreamRecord]) -> Result<(), Failure> {
        while !records.is_empty() {
            let (batch, rest) = records.split_at(self.fitting(records));
            match self.client.append_to_stream(self.name, batch).await {
                Ok(_) => {
                    self.records += batch.len() as u64;
                    records = rest;
                }
                Err(error) if error.kind() == ErrorKind::Invalid && batch.len() > 1 => {
                    self.batch_bytes_max = batch.iter().map(bytes_in_batch).sum::<usize>() / 2;
                }
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// The number of records at the front that fit into a batch; at least 1.
    fn fitting(&self, records: &[StreamRecord]) -> usize {
        let mut bytes = 0;
        let fitting = records.iter().take_while(|record| {
            bytes += bytes_in_batch(record);
            bytes <= self.batch_bytes_max
        });
        fitting.count().max(1)
    }
}

fn bytes_in_batch(record: &StreamRecord) -> usize {
    record.len() + LENGTH_BYTES
}
