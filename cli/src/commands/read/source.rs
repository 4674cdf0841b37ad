//! Describes and reads many streams through one connection or one open directory. Each read, a
//! step, covers a limited range of one stream, so that the caller can alternate between streams.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::{ControlFlow, Range};
use std::time::Duration;

use cairnlog_engine::Lsn;
use cairnlog_engine::streams::StreamReader;
use cairnlog_replication::{Client, ClientError, StreamError, StreamInfo, StreamReadOptions};
use tokio::runtime::Runtime;

use super::format::OutputRecord;
use super::standby::Describer;
use crate::commands::new_history::FollowedDirectory;
use crate::commands::open;
use crate::commands::streams::{PAGE_STREAMS, Streams, for_each_page, is_absent, read_failure};
use crate::exit::Failure;

pub(super) enum Source<'a> {
    Directory { reader: Box<RefCell<StreamReader>>, followed: FollowedDirectory<'a> },
    Servers { runtime: &'a Runtime, client: &'a Client, describer: Describer },
}

/// The records that one step reads.
pub(super) struct Step {
    /// `None` begins at the oldest record, or at the first one since `since_ms`.
    pub(super) from: Option<u64>,
    pub(super) since_ms: u64,
    /// `None` reads to the end that the stream has then.
    pub(super) end: Option<u64>,
    /// Servers send no more records than this.
    pub(super) records_max: u64,
    /// Whether to stop before the first record of an open Kafka transaction.
    pub(super) is_stable: bool,
    /// The server must have this LSN before it responds. Otherwise a follower could lack records
    /// that the stream's description includes.
    pub(super) needed_lsn: Option<Lsn>,
}

impl Step {
    pub(super) fn of_offsets(offsets: Range<u64>) -> Step {
        Step {
            from: Some(offsets.start),
            since_ms: 0,
            end: Some(offsets.end),
            records_max: offsets.end - offsets.start,
            is_stable: false,
            needed_lsn: None,
        }
    }
}

impl<'a> Source<'a> {
    pub(super) fn open(
        streams: &'a Streams<'_>,
        is_committed: bool,
    ) -> Result<Source<'a>, Failure> {
        Ok(match streams {
            Streams::Directory(path) => Source::Directory {
                followed: FollowedDirectory::at(path),
                reader: Box::new(RefCell::new(open::stream_reader_for(path, is_committed)?)),
            },
            Streams::Servers { runtime, client } => {
                Source::Servers { runtime, client, describer: Describer::default() }
            }
        })
    }

    /// Makes later calls see what was appended meanwhile.
    pub(super) fn refresh(&mut self) -> Result<(), Failure> {
        if let Source::Directory { reader, followed } = self {
            followed.check_not_replaced()?;
            reader.get_mut().refresh()?;
        }
        Ok(())
    }

    /// Waits up to `wait` for a commit after those in `seen`. Returns whether the streams with this
    /// prefix may have changed. A directory cannot tell, and does not wait.
    pub(super) fn wait_for_commit(
        &self,
        prefix: &str,
        seen: &mut BTreeMap<u32, Lsn>,
        wait: Duration,
    ) -> bool {
        match self {
            Source::Directory { .. } => true,
            Source::Servers { runtime, client, .. } => {
                runtime.block_on(client.wait_for_commit(prefix, seen, wait))
            }
        }
    }

    /// `None` if there is no such stream.
    pub(super) fn info(&self, stream: &str) -> Result<Option<StreamInfo>, Failure> {
        let info = match self {
            Source::Directory { reader, .. } => {
                reader.borrow().info(stream).map_err(ClientError::Stream)
            }
            Source::Servers { runtime, client, describer } => {
                runtime.block_on(describer.info(client, stream))
            }
        };
        match info {
            Ok(info) => Ok(Some(info)),
            Err(error) if is_absent(&error) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Passes the streams with this prefix to `handle`, in pages.
    pub(super) fn list(
        &self,
        prefix: &str,
        handle: impl FnMut(&[StreamInfo]) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let fetch_page = |after: Option<&str>| match self {
            Source::Directory { reader, .. } => {
                Ok(reader.borrow().list(prefix, after, PAGE_STREAMS)?)
            }
            Source::Servers { runtime, client, describer } => {
                Ok(runtime.block_on(describer.list_page(client, prefix, after))?)
            }
        };
        for_each_page(fetch_page, handle)
    }

    /// Passes the offset of each record, and the record, to `visit`.
    pub(super) fn read(
        &self,
        stream: &str,
        step: &Step,
        mut visit: impl FnMut(u64, &OutputRecord<'_>) -> ControlFlow<()>,
    ) -> Result<(), Failure> {
        match self {
            Source::Directory { reader, .. } => {
                Ok(read_directory(&mut reader.borrow_mut(), stream, step, visit)?)
            }
            Source::Servers { runtime, client, .. } => {
                let mut options = StreamReadOptions::default().with_count(step.records_max);
                options.to = step.end;
                options.stable = step.is_stable;
                if let Some(lsn) = step.needed_lsn {
                    options = options.after(lsn);
                }
                if let Some(from) = step.from {
                    options = options.with_from(from);
                } else if step.since_ms > 0 {
                    options = options.with_since_ms(step.since_ms);
                }
                let read = runtime.block_on(async {
                    let mut reader = client.read_stream(stream, options).await?;
                    while let Some(record) = reader.next_record().await? {
                        if visit(record.sequence, &OutputRecord::from(&record)).is_break() {
                            break;
                        }
                    }
                    Ok(())
                });
                read.map_err(read_failure)
            }
        }
    }
}

fn read_directory(
    reader: &mut StreamReader,
    stream: &str,
    step: &Step,
    mut visit: impl FnMut(u64, &OutputRecord<'_>) -> ControlFlow<()>,
) -> Result<(), StreamError> {
    let mut info = reader.info(stream)?;
    let from = match step.from {
        Some(from) => from,
        None if step.since_ms > 0 => reader.sequence_at_time(stream, step.since_ms)?,
        None => info.sequences.start,
    };
    let mut records = reader.read_unstable(stream, from)?;
    loop {
        let end = if step.is_stable { info.stable_end() } else { info.sequences.end };
        records.end_before(end.min(step.end.unwrap_or(u64::MAX)));
        let next = records.next_record();
        if matches!(next, Err(StreamError::Superseded { .. })) {
            // The writer has compacted by key since the last refresh.
            reader.refresh()?;
            let current = reader.info(stream)?;
            if current.id == info.id && current.revision != info.revision {
                info = current;
                records = reader.read_unstable(stream, records.next_sequence())?;
                continue;
            }
        }
        let Some(record) = next? else { return Ok(()) };
        if visit(record.sequence, &OutputRecord::from(&record)).is_break() {
            return Ok(());
        }
    }
}

#[cfg(test)]
mod tests {
    use cairnlog_engine::Config;
    use cairnlog_engine::streams::StreamLog;
    use cairnlog_replication::{
        KeyOptions, NewRecord, OptionsChange, StreamAppend, StreamSettings,
    };

    use super::*;

    #[test]
    fn a_step_goes_on_after_the_writer_has_compacted_by_key() {
        let folder = tempfile::tempdir().unwrap();
        let directory = folder.path().join("log");
        let log = StreamLog::open(&directory, Config::with_segment_bytes(1 << 20)).unwrap();
        let value = vec![b'x'; 100_000];
        let update = |key| StreamAppend::to("a").whole(NewRecord::new(&value).key(key));
        let options = OptionsChange::default().keys(KeyOptions::default().lag_seconds(0));
        log.append_all(&[update("kept").creating(StreamSettings::default()).configuring(options)])
            .unwrap();
        for _ in 0..30 {
            log.append_all(&[update("k")]).unwrap();
        }
        let mut reader = StreamReader::open(&directory).unwrap();
        log.append_all(&[update("k")]).unwrap();
        log.clean("a").unwrap();
        log.erase().unwrap();
        log.close().unwrap();

        let mut offsets = Vec::new();
        let visit = |offset, _: &OutputRecord<'_>| {
            offsets.push(offset);
            ControlFlow::Continue(())
        };
        read_directory(&mut reader, "a", &Step::of_offsets(0..100), visit).unwrap();
        assert_eq!(offsets, [0, 31]);
    }
}
