//! What a server wants to know of all streams of a folder: those with work for a consumer, and
//! their records in the order of the log. A folder is the start of names.

use std::sync::Arc;

use super::error::StreamError;
use super::reading::StreamRecord;
use super::replica_streams::ReplicaStreams;
use super::shared::each_record;
use super::table::StreamTable;
use crate::error::ReadError;
use crate::format::consumer::is_name;
use crate::read::Records;
use crate::record::{BatchBytes, Record};
use crate::{Epoch, Lsn};

/// Bytes of batches that one read looks at.
const LOOKED_BYTES: usize = 64 << 20;

/// A record, and the name of its stream.
pub type FolderRecord = (Arc<str>, StreamRecord);

impl StreamRecord {
    /// A record of a stream that another node has read from the log.
    #[doc(hidden)]
    #[must_use]
    pub fn copied(sequence: u64, lsn: Lsn, epoch: Epoch, time_ms: u64, bytes: &[u8]) -> Self {
        let batch = BatchBytes::Read(bytes.into());
        let record = Record { lsn, epoch, time_ms, batch, place: 0..bytes.len() };
        StreamRecord { sequence, record }
    }
}

impl ReplicaStreams {
    /// The table has all records below this LSN. On a leader, the last ones may not be committed.
    #[must_use]
    pub fn table_lsn(&self) -> Lsn {
        self.streams.look(|_| ()).1
    }

    /// Those of the next `max` streams by name that have records for a consumer. Returns also the
    /// last name that was looked at, unless there is no further one.
    #[must_use]
    pub fn with_work(
        &self,
        consumer: &str,
        (prefix, after): (&str, Option<&str>),
        max: usize,
    ) -> (Vec<Arc<str>>, Option<Arc<str>>) {
        let first_lsn = self.streams.view().first_lsn();
        let find = |table: &StreamTable| {
            let mut found = Vec::new();
            let mut last = None;
            let mut looked = 0;
            for stream in table.list(prefix, after, max) {
                last = Some(&stream.name);
                looked = looked + 1;
                if stream.last_lsn >= first_lsn && stream.has_work(consumer) {
                    found.push(Arc::clone(&stream.name));
                }
            }
            (found, last.filter(|_| looked == max).cloned())
        };
        self.streams.look(find).0
    }

    /// # Errors
    /// No consumer can have this name.
    pub fn check_consumer(name: &str) -> Result<(), StreamError> {
        is_name(name).then_some(()).ok_or_else(|| StreamError::Client(name.to_owned()))
    }

    /// The name of the stream with this id.
    #[must_use]
    pub fn name_of(&self, id: Lsn) -> Option<Arc<str>> {
        self.streams.look(|table| Some(Arc::clone(&table.at(table.slot_of(id)?).name))).0
    }

    /// What [`StreamAppend::claimed`](super::StreamAppend::claimed) expects of the stream with this
    /// id.
    #[must_use]
    pub fn claim_id(&self, id: Lsn) -> String {
        self.streams.look(|table| table.claim_id(id)).0
    }

    /// The next committed records of all streams whose names begin with `prefix`, with the names:
    /// `count` at most, and so many bytes or one longer record. Returns also the next LSN to read,
    /// which may be before the end of the log.
    ///
    /// # Errors
    /// The log cannot be read.
    pub fn read_folder(
        &self,
        prefix: &str,
        from: Lsn,
        (count, bytes): (usize, usize),
    ) -> Result<(Vec<FolderRecord>, Lsn), StreamError> {
        self.follow()?;
        let view = self.streams.view();
        // The table may not know the streams of later records yet.
        let end_lsn = self.streams.end_lsn().min(self.table_lsn());
        // A new reader begins with the oldest record. Others learn that retention has removed some.
        let from = if from == Lsn::NONE { view.first_lsn() } else { from };
        let mut found = Vec::new();
        let mut looked = 0;
        let mut length = 0;
        if from >= end_lsn {
            return Ok((found, from));
        }
        let mut records = Records::new(view.clone(), from..end_lsn)?;
        while looked < LOOKED_BYTES {
            let (header, batch) = match records.next_batch() {
                Ok(Some(next)) => next,
                Ok(None) => break,
                // A repair gave them up.
                Err(ReadError::Lost { range }) => {
                    records = Records::new(view.clone(), range.end.min(end_lsn)..end_lsn)?;
                    continue;
                }
                Err(error) => return Err(error.into()),
            };
            looked += batch.len();
            let name_of = |id| {
                let find = |table: &StreamTable| {
                    let stream = table.at(table.slot_of(id)?);
                    let is_in = stream.name.starts_with(prefix) && !stream.is_left_to_branches();
                    is_in.then(|| (Arc::clone(&stream.name), stream.first_sequence))
                };
                self.streams.look(find).0
            };
            let mut full_at = None;
            each_record(&header, &batch, name_of, |(stream, kept), record| {
                if record.record.lsn < from || record.sequence < kept || full_at.is_some() {
                    return;
                }
                length += record.len() + 8;
                if found.len() == count || !found.is_empty() && length > bytes {
                    full_at = Some(record.record.lsn);
                } else {
                    found.push((stream, record));
                }
            })?;
            if let Some(next_lsn) = full_at {
                return Ok((found, next_lsn));
            }
        }
        Ok((found, records.next_lsn()))
    }
}
