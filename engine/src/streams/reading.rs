//! Reads the records of one stream, in this process or another.
//!
//! Bounds: [`PLACES_AT_ONCE`] places, and one batch.

mod tail;

use std::collections::VecDeque;
use std::ops::Deref;
use std::path::Path;
use std::sync::Arc;

use super::error::StreamError;
use super::expiry::look_at_limited;
use super::index::{Entry, Key};
use super::logs::{KnownLogs, LogList};
use super::settings::StreamSettings;
use super::shared::{Streams, stored_table};
use super::table::{ConsumerInfo, StreamInfo};
use crate::Lsn;
use crate::checkpoint::{CheckpointReader, newest};
use crate::directory::superblock::SuperblockStore;
use crate::disk::Disk;
use crate::format::checkpoint::Kind;
use crate::format::version::{LEVEL_LOGS, LEVEL_STREAMS};
use crate::read::{LogReader, View};
use crate::record::Record;

pub use tail::StreamTail;

/// Places of batches that are looked up together.
const PLACES_AT_ONCE: usize = 64;

/// A record of a stream.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct StreamRecord<R = Record> {
    /// Its number in the stream.
    pub sequence: u64,
    /// The record of the log.
    pub record: R,
}

impl<R> StreamRecord<R> {
    #[doc(hidden)]
    #[must_use]
    pub fn new(sequence: u64, record: R) -> StreamRecord<R> {
        StreamRecord { sequence, record }
    }
}

impl<R: AsRef<[u8]>> Deref for StreamRecord<R> {
    type Target = [u8];
    fn deref(&self) -> &[u8] {
        self.record.as_ref()
    }
}

impl<R: AsRef<[u8]>> AsRef<[u8]> for StreamRecord<R> {
    fn as_ref(&self) -> &[u8] {
        self.record.as_ref()
    }
}

/// The records of a stream in order, up to the newest durable one.
#[derive(Debug)]
pub struct StreamRecords {
    streams: Arc<Streams>,
    name: String,
    stream_id: Lsn,
    /// The streams that hold its records; see `Stream::parts`.
    parts: Vec<(Lsn, u64)>,
    next_sequence: u64,
    /// The next record has no lower LSN.
    from_lsn: Lsn,
    /// The end of the last batch that was read.
    read_lsn: Lsn,
    /// The end of the log when a task last found no next record.
    searched_lsn: Lsn,
    places: VecDeque<Entry>,
    batch: VecDeque<StreamRecord>,
    has_failed: bool,
}

impl StreamRecords {
    pub(super) fn new(
        streams: &Arc<Streams>,
        name: &str,
        sequence: u64,
    ) -> Result<StreamRecords, StreamError> {
        let found = streams.lock().table.find(name)?.1.clone();
        let stream = streams.kept(&found)?;
        let range = stream.sequences();
        if sequence > range.end || sequence < range.start {
            return Err(StreamError::OutOfRange { name: name.to_owned(), sequence, range });
        }
        Ok(StreamRecords {
            streams: Arc::clone(streams),
            name: name.to_owned(),
            stream_id: stream.id,
            parts: stream.parts().collect(),
            next_sequence: sequence,
            from_lsn: stream.first_lsn,
            read_lsn: Lsn::NONE,
            searched_lsn: Lsn::NONE,
            places: VecDeque::new(),
            batch: VecDeque::new(),
            has_failed: false,
        })
    }

    /// The number of the next record.
    #[must_use]
    pub fn next_sequence(&self) -> u64 {
        self.next_sequence
    }

    /// The next record; `None` at the end.
    ///
    /// # Errors
    /// [`StreamError::Deleted`] or [`StreamError::OutOfRange`] if the record was removed meanwhile,
    /// or [`StreamError::Read`]. No record follows after an error.
    pub fn next_record(&mut self) -> Result<Option<StreamRecord>, StreamError> {
        if self.has_failed {
            return Ok(None);
        }
        let next = self.advance();
        self.has_failed = next.is_err();
        next
    }

    fn advance(&mut self) -> Result<Option<StreamRecord>, StreamError> {
        loop {
            while let Some(record) = self.batch.pop_front() {
                if record.sequence == self.next_sequence {
                    self.pass_record();
                    return Ok(Some(record));
                }
                if record.sequence > self.next_sequence {
                    return Err(self.gap(record.sequence));
                }
            }
            if !self.enter_batch()? {
                return Ok(None);
            }
        }
    }

    /// The stream that holds the next record, and the first number that is not in it.
    fn part(&self) -> (Lsn, u64) {
        let part = self.parts.iter().find(|(_, end)| self.next_sequence < *end);
        *part.expect("the last part has no end")
    }

    fn pass_record(&mut self) {
        let (_, end) = self.part();
        self.next_sequence += 1;
        if self.next_sequence == end {
            // The next records are those of another stream, which was created later.
            self.batch.clear();
            self.places.clear();
            self.from_lsn = self.part().0;
            self.read_lsn = Lsn::NONE;
        }
    }

    /// The records before this one are missing.
    fn gap(&self, found: u64) -> StreamError {
        let stream = self.streams.lock().table.find(&self.name).map(|(_, stream)| stream.clone());
        let range = stream.and_then(|stream| Ok(self.streams.kept(&stream)?.sequences()));
        let range = range.map_or(found..found, |range| found.max(range.start)..range.end);
        StreamError::OutOfRange { name: self.name.clone(), sequence: self.next_sequence, range }
    }

    /// Reads the batch with the next record. Returns false if there is none.
    fn enter_batch(&mut self) -> Result<bool, StreamError> {
        let end_lsn = self.streams.end_lsn();
        if self.places.is_empty() {
            let Some(records_end) = self.records_end()? else { return Ok(false) };
            if records_end <= self.streams.view().first_lsn() {
                // Retention has dropped all records, and the index may have forgotten them.
                return Err(self.gap(self.next_sequence));
            }
            let key = Key::Sequence(self.next_sequence);
            let within = self.from_lsn..end_lsn.min(records_end);
            let wanted = (self.part().0, key, within, PLACES_AT_ONCE);
            self.places = self.streams.find(wanted)?.into();
            self.places.retain(|place| place.lsn >= self.read_lsn.get());
        }
        if self.places.front().is_none_or(|place| place.lsn >= end_lsn.get()) {
            return Ok(false);
        }
        let place = self.places.pop_front().expect("looked at above");
        let found = self.streams.records_at(self.part().0, &place).map_err(|error| {
            let is_dropped = place.lsn < self.streams.view().first_lsn().get();
            if is_dropped { self.gap(self.next_sequence) } else { error.into() }
        });
        (self.read_lsn, self.batch) = found?;
        self.from_lsn = self.read_lsn;
        Ok(true)
    }

    /// The LSN behind the newest record; `None` if there is no next one.
    fn records_end(&self) -> Result<Option<Lsn>, StreamError> {
        let live = self.streams.lock();
        let stream = live.table.slot_of(self.stream_id).map(|slot| live.table.at(slot));
        let stream = stream.filter(|stream| !stream.is_left_to_branches());
        let stream = stream.ok_or_else(|| StreamError::Deleted(self.name.clone()))?;
        let range = stream.sequences();
        if self.next_sequence < range.start {
            let name = self.name.clone();
            let sequence = self.next_sequence;
            return Err(StreamError::OutOfRange { name, sequence, range });
        }
        Ok(Some(stream.records_end()).filter(|_| self.next_sequence < range.end))
    }

    /// If the stream is closed and this was its last record: the LSN below which that is in the
    /// log.
    #[doc(hidden)]
    #[must_use]
    pub fn ended_at(&self) -> Option<Lsn> {
        let live = self.streams.lock();
        let stream = live.table.at(live.table.slot_of(self.stream_id)?);
        let is_over = stream.is_closed && stream.next_sequence == self.next_sequence;
        is_over.then_some(live.table.end_lsn())
    }
}

impl Iterator for StreamRecords {
    type Item = Result<StreamRecord, StreamError>;

    fn next(&mut self) -> Option<Self::Item> {
        self.next_record().transpose()
    }
}

/// The streams of a log, as they were at the last `open` or `refresh`.
///
/// It keeps the table of all streams in memory. To read a log again and again, keep the reader, and
/// refresh it.
#[derive(Clone, Debug)]
pub struct StreamReader {
    reader: LogReader,
    streams: Arc<Streams>,
}

/// The newest checkpoint of a log, and whether the log has streams.
fn newest_state(reader: &LogReader) -> Result<(Option<CheckpointReader>, bool), StreamError> {
    let snapshot = reader.snapshot();
    let disk = &*snapshot.disk;
    let mut lsns = reader.checkpoints()?;
    // Newer ones cover records that are not in this state of the directory.
    lsns.retain(|lsn| *lsn <= snapshot.end_lsn);
    let (checkpoint, _) = newest(disk, Kind::State, &lsns, snapshot.superblock.log_id, &|| ());
    Ok((checkpoint, SuperblockStore::read_needs(disk).level >= LEVEL_STREAMS))
}

impl StreamReader {
    /// Opens the log in a directory.
    ///
    /// # Errors
    /// As for [`LogReader::open`] and [`StreamLog::open`](super::StreamLog::open).
    pub fn open(directory: impl AsRef<Path>) -> Result<StreamReader, StreamError> {
        StreamReader::over(LogReader::open(directory)?)
    }

    /// Like [`StreamReader::open`], on any disk.
    ///
    /// # Errors
    /// As for [`StreamReader::open`].
    pub fn open_on(disk: Arc<dyn Disk>) -> Result<StreamReader, StreamError> {
        StreamReader::over(LogReader::open_on(disk)?)
    }

    /// Whether the log in a directory has streams that expire, or whose records do, also by an age
    /// limit in the list of logs. Quick for a log without streams.
    ///
    /// # Errors
    /// As for [`StreamReader::open`].
    pub fn some_expire(directory: impl AsRef<Path>) -> Result<bool, StreamError> {
        let reader = LogReader::open(directory)?;
        if SuperblockStore::read_needs(&*reader.snapshot().disk).level < LEVEL_STREAMS {
            return Ok(false);
        }
        let reader = StreamReader::over(reader)?;
        let expires = |s: &StreamSettings| {
            s.retain_seconds.or(s.expire_idle_seconds).or(s.expire_at_ms).is_some()
        };
        if reader.streams.lock().table.rest.logs.as_ref().is_some_and(KnownLogs::limits_age) {
            return Ok(true);
        }
        let mut some_expire = false;
        look_at_limited(&reader.streams, |stream| {
            some_expire = stream.settings().is_some_and(expires);
            !some_expire
        });
        Ok(some_expire)
    }

    /// The list of logs that the log in a directory has. Quick if there is none.
    ///
    /// # Errors
    /// As for [`StreamReader::open`].
    #[doc(hidden)]
    pub fn logs_in(directory: impl AsRef<Path>) -> Result<Arc<LogList>, StreamError> {
        let reader = LogReader::open(directory)?;
        if SuperblockStore::read_needs(&*reader.snapshot().disk).level < LEVEL_LOGS {
            return Ok(Arc::default());
        }
        let reader = StreamReader::over(reader)?;
        let live = reader.streams.lock();
        Ok(live.table.rest.logs.as_ref().map(|logs| Arc::clone(&logs.list)).unwrap_or_default())
    }

    fn over(reader: LogReader) -> Result<StreamReader, StreamError> {
        let (checkpoint, has_streams) = newest_state(&reader)?;
        let view = View::Snapshot(Arc::clone(reader.snapshot()));
        let log_id = reader.snapshot().superblock.log_id;
        let streams = Arc::new(Streams::open(view, log_id, checkpoint, has_streams)?);
        Ok(StreamReader { reader, streams })
    }

    /// Reads the state of the directory again. Readers of streams continue in it.
    ///
    /// # Errors
    /// As for [`StreamReader::open`].
    pub fn refresh(&mut self) -> Result<(), StreamError> {
        self.reader.refresh()?;
        let view = View::Snapshot(Arc::clone(self.reader.snapshot()));
        let is_trimmed = self.streams.lock().table.end_lsn() < view.first_lsn();
        if is_trimmed {
            let (checkpoint, has_streams) = newest_state(&self.reader)?;
            self.streams.lock().table = stored_table(&view, checkpoint, has_streams)?;
        }
        self.streams.set_view(view)
    }

    /// Describes a stream.
    ///
    /// # Errors
    /// [`StreamError::Unknown`] or [`StreamError::Deleted`].
    pub fn info(&self, stream: &str) -> Result<StreamInfo, StreamError> {
        self.streams.info(stream).0
    }

    /// The number of the first record at or after an LSN. That of the next record if there is none.
    ///
    /// # Errors
    /// As for [`StreamReader::read`].
    #[doc(hidden)]
    pub fn sequence_at(&self, stream: &str, lsn: Lsn) -> Result<u64, StreamError> {
        let found = self.streams.lock().table.find(stream)?.1.clone();
        self.streams.sequence_at(&found, lsn)
    }

    /// The name of the stream with this id, if it exists.
    #[doc(hidden)]
    #[must_use]
    pub fn name_of(&self, id: Lsn) -> Option<String> {
        let live = self.streams.lock();
        live.table.slot_of(id).map(|slot| live.table.at(slot).name.to_string())
    }

    /// Describes up to `max` streams whose names begin with `prefix`, by name. To get the next
    /// ones, pass the last name as `after`.
    ///
    /// # Errors
    /// The index of streams cannot be read.
    pub fn list(
        &self,
        prefix: &str,
        after: Option<&str>,
        max: usize,
    ) -> Result<Vec<StreamInfo>, StreamError> {
        self.streams.list(prefix, after, max).0
    }

    /// The number of the first record that was appended at or after a time, in milliseconds
    /// since 1970. That of the next record if there is none.
    ///
    /// # Errors
    /// As for [`StreamReader::read`].
    pub fn sequence_at_time(&self, stream: &str, time_ms: u64) -> Result<u64, StreamError> {
        self.streams.sequence_at_time(stream, time_ms)
    }

    /// The consumers of the whole log.
    #[must_use]
    pub fn log_consumers(&self) -> Vec<ConsumerInfo> {
        self.streams.log_consumers().0
    }

    /// Reads a stream from a sequence number on.
    ///
    /// # Errors
    /// [`StreamError::Unknown`], [`StreamError::Deleted`] or [`StreamError::OutOfRange`].
    pub fn read(&self, stream: &str, sequence: u64) -> Result<StreamRecords, StreamError> {
        StreamRecords::new(&self.streams, stream, sequence)
    }
}
