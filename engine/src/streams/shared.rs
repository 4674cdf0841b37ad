//! What the appenders, readers and background work of a log with streams share: its table and its
//! index.
//!
//! Threads: any. The lock on the table is held while records get their LSNs, and never while a
//! thread waits for the disk. The lock on the index is taken without it.

use std::collections::VecDeque;
use std::io::{self, BufReader, ErrorKind, Write};
use std::ops::Range;
use std::time::Duration;

use super::error::StreamError;
use super::index::{ENTRIES_IN_MEMORY, Entry, Index, Key, merge};
use super::operation::Operation;
use super::reading::StreamRecord;
use super::table::{ConsumerInfo, Stream, StreamInfo, StreamTable};
use crate::checkpoint::CheckpointReader;
use crate::directory::files::remove_if_there;
use crate::disk::Disk;
use crate::error::{Corruption, IoFailure, ReadError};
use crate::format::batch::{
    BatchHeader, HEADER_BYTES, ProducerRun, RECORD_PREFIX_BYTES, record_places,
};
use crate::format::bytes::to_u64;
use crate::format::stream_runs::{StreamRun, stream_runs};
use crate::log::shared::LogShared;
use crate::read::View;
use crate::record::{BatchBytes, KeptBytes};
use crate::replica::RawReader;
use crate::segment::batches::read_batch;
use crate::sync::plain::{Mutex, MutexGuard};
use crate::wal::scan::LogPosition;
use crate::{Epoch, Lsn, LsnRange};

/// Longest wait of a replica's client for the index. After a restore, the whole log is read for it.
const INDEX_WAIT: Duration = Duration::from_secs(1);
/// Streams that are saved between two appends.
const STREAMS_AT_ONCE: u32 = 1024;

/// Records below this LSN never leave the log.
fn final_lsn(view: &View) -> Lsn {
    match view {
        View::Live(shared) => shared.commit_lsn().min(view.end_lsn()),
        View::Snapshot(_) => view.end_lsn(),
    }
}

/// See the module documentation.
#[derive(Debug)]
pub(super) struct Streams {
    view: Mutex<View>,
    pub(super) log_id: u128,
    live: Mutex<LiveTable>,
    pub(super) index: Mutex<Index>,
}

/// The table, and what is needed to keep it equal to the log.
#[derive(Debug)]
pub(super) struct LiveTable {
    pub(super) table: StreamTable,
    /// Number of refusals by the log that the table knows.
    pub(super) refusals: u64,
    /// In a replica: the epoch that it leads, while the table goes to the end of the log. Otherwise
    /// the table has only committed records.
    pub(super) led: Epoch,
}

impl LiveTable {
    /// Takes back what is not committed, because this replica leads no more.
    pub(super) fn step_down(&mut self) {
        if self.led != Epoch::NONE {
            self.table.take_back(self.table.settled_lsn);
            self.led = Epoch::NONE;
        }
    }

    /// Takes back what records have changed that the log has refused since. Returns false if there
    /// are none.
    pub(super) fn note_refused(&mut self, shared: &LogShared) -> bool {
        let mut state = shared.lock_state();
        if state.refusals == self.refusals {
            return false;
        }
        let refused_lsn = std::mem::replace(&mut state.refused_lsn, Lsn::MAX);
        self.refusals = state.refusals;
        drop(state);
        self.table.take_back(refused_lsn);
        true
    }
}

/// Takes the records below `end_lsn` into the table. `is_final`: they never leave the log.
pub(super) fn follow(
    view: &View,
    table: &mut StreamTable,
    end_lsn: Lsn,
    is_final: bool,
) -> Result<(), StreamError> {
    view.each_batch(table.end_lsn()..end_lsn, |found| {
        match found {
            Ok((header, batch)) => take_batch(table, header, batch)?,
            Err(lost) => table.take_loss(lost.start.max(table.end_lsn())..lost.end),
        }
        if is_final {
            table.settle(table.end_lsn());
        }
        Ok(())
    })
}

/// Takes the records of a batch that the table does not have yet.
fn take_batch(
    table: &mut StreamTable,
    header: &BatchHeader,
    batch: &[u8],
) -> Result<(), StreamError> {
    let runs = stream_runs(header, batch);
    let places = if runs.is_empty() { Vec::new() } else { places_of(header, batch)? };
    let known = u32::try_from(table.end_lsn().since(header.base_lsn)).unwrap_or(u32::MAX);
    for run in runs {
        let first = run.first_record.max(known);
        let end = run.first_record + run.record_count;
        if first >= end {
            continue;
        }
        let lsn = |record: u32| header.base_lsn.plus(record.into());
        match StreamRun::of(&run) {
            Some(StreamRun::Records { stream_id, first_sequence }) => {
                // Records of deleted streams have no stream.
                let Some(slot) = table.slot_of(stream_id) else { continue };
                let sequence = first_sequence.saturating_add((first - run.first_record).into());
                let of_run = &places[first as usize..end as usize];
                table.take_records(slot, lsn(first), sequence, of_run.iter().map(Range::len));
            }
            Some(StreamRun::Operations) => {
                for record in first..end {
                    let text = &batch[places[record as usize].clone()];
                    let operation = Operation::decode(text);
                    let newer = |reason| StreamError::Newer { lsn: lsn(record), reason };
                    table.take_operation(lsn(record), &operation.map_err(newer)?);
                }
            }
            Some(StreamRun::Append) | None => {}
        }
    }
    table.advance(header.end_lsn());
    Ok(())
}

/// Where the records of a batch are.
pub(super) fn places_of(
    header: &BatchHeader,
    batch: &[u8],
) -> Result<Vec<Range<usize>>, ReadError> {
    record_places(header, batch).map_err(|fault| {
        let segment = header.segment;
        let offset = header.offset;
        let lsn = header.base_lsn;
        Corruption { segment, offset: offset + HEADER_BYTES as u64, lsn, fault }.into()
    })
}

/// Length of the records of a batch that belong to streams.
fn bytes_of_streams(header: &BatchHeader, batch: &[u8], runs: &[ProducerRun]) -> u64 {
    let is_records =
        |run: &&ProducerRun| matches!(StreamRun::of(run), Some(StreamRun::Records { .. }));
    let count: u64 = runs.iter().filter(is_records).map(|run| u64::from(run.record_count)).sum();
    if count == 0 {
        return 0;
    }
    if count == u64::from(header.record_count) {
        let prefix_bytes = count * to_u64(RECORD_PREFIX_BYTES);
        let run_bytes = u64::from(header.producer_run_count) * to_u64(ProducerRun::BYTES);
        return u64::from(header.payload_bytes).saturating_sub(prefix_bytes + run_bytes);
    }
    // Readers of the batch report lengths that do not add up.
    let places = record_places(header, batch).unwrap_or_default();
    let mut bytes = 0;
    for run in runs.iter().filter(is_records) {
        let of_run = places.iter().skip(run.first_record as usize).take(run.record_count as usize);
        bytes += to_u64(of_run.map(Range::len).sum());
    }
    bytes
}

/// Passes on the records of a batch whose streams `find` knows by their ids, with what it knows.
pub(super) fn each_record<T: Clone>(
    header: &BatchHeader,
    batch: &BatchBytes,
    find: impl Fn(Lsn) -> Option<T>,
    mut take: impl FnMut(T, StreamRecord),
) -> Result<(), ReadError> {
    let mut places = Vec::new();
    for run in stream_runs(header, batch) {
        let Some(StreamRun::Records { stream_id, first_sequence }) = StreamRun::of(&run) else {
            continue;
        };
        let Some(known) = find(stream_id) else { continue };
        if places.is_empty() {
            places = places_of(header, batch)?;
        }
        let of_run = &places[run.first_record as usize..][..run.record_count as usize];
        let (Some(first), Some(last)) = (of_run.first(), of_run.last()) else { continue };
        let kept = KeptBytes::of(batch, first.start..last.end);
        let numbers = (first_sequence..).zip(run.first_record..);
        for ((sequence, record), place) in numbers.zip(of_run) {
            let record = kept.record(header, header.base_lsn.plus(record.into()), place.clone());
            take(known.clone(), StreamRecord { sequence, record });
        }
    }
    Ok(())
}

/// The table that the newest checkpoint of a log has. It may have more records than the log.
///
/// # Errors
/// [`StreamError::AnotherState`], [`StreamError::NoTable`], or the checkpoint cannot be read.
pub(super) fn stored_table(
    view: &View,
    checkpoint: Option<CheckpointReader>,
    has_streams: bool,
) -> Result<StreamTable, StreamError> {
    let first_lsn = view.first_lsn();
    let Some(mut checkpoint) = checkpoint else {
        // Before the first stream, no checkpoint was needed.
        let is_missing = first_lsn > Lsn::FIRST && has_streams;
        return if is_missing {
            Err(StreamError::NoTable { first_lsn })
        } else {
            Ok(StreamTable::new(first_lsn))
        };
    };
    let lsn = checkpoint.lsn();
    let read = StreamTable::read(&mut BufReader::new(&mut checkpoint));
    let table = read.map_err(|error| IoFailure::new("read", "the checkpoint of streams", error))?;
    // The checkpoints of other programs must not be replaced. Those of replicas only have a table
    // once there are streams.
    let is_own = matches!(view, View::Live(shared) if !shared.config.is_replica);
    match table {
        Some(table) if table.end_lsn() >= lsn => Ok(table),
        None if !is_own => Ok(StreamTable::new(lsn)),
        _ => Err(StreamError::AnotherState),
    }
}

/// Removes files of the index.
fn remove(disk: &dyn Disk, useless: Vec<String>) {
    for name in useless {
        // A file that stays is replaced, or of no use to the next open either.
        let _ = remove_if_there(disk, &name);
    }
}

impl Streams {
    /// The streams of a log. `checkpoint` is its newest one.
    pub(super) fn open(
        view: View,
        log_id: u128,
        checkpoint: Option<CheckpointReader>,
        has_streams: bool,
    ) -> Result<Streams, StreamError> {
        let mut table = stored_table(&view, checkpoint, has_streams)?;
        follow(&view, &mut table, final_lsn(&view), true)?;
        let holds = |at: LogPosition| matches!(RawReader::over(view.clone(), at), Ok(Some(_)));
        let found = Index::open(view.disk(), log_id, view.first_lsn(), holds);
        let index = found.map_err(|error| IoFailure::new("read", "the index of streams", error))?;
        let live = Mutex::new(LiveTable { table, refusals: 0, led: Epoch::NONE });
        Ok(Streams { view: Mutex::new(view), log_id, live, index: Mutex::new(index) })
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, LiveTable> {
        self.live.lock()
    }

    pub(super) fn view(&self) -> View {
        self.view.lock().clone()
    }

    /// Records below this LSN never leave the log.
    pub(super) fn end_lsn(&self) -> Lsn {
        final_lsn(&self.view.lock())
    }

    /// Continues in a newer state of the same directory.
    pub(super) fn set_view(&self, view: View) -> Result<(), StreamError> {
        follow(&view, &mut self.lock().table, final_lsn(&view), true)?;
        *self.view.lock() = view;
        Ok(())
    }

    /// The places of the records of a stream; see [`Index::find`].
    pub(super) fn find(
        &self,
        (stream_id, key, within, max): (Lsn, Key, LsnRange, usize),
    ) -> Result<Vec<Entry>, StreamError> {
        let view = self.view();
        let failed = |kind, text| {
            let error = io::Error::new(kind, text);
            IoFailure::new("read", "the index of streams", error).into()
        };
        let mut index = match &view {
            // Clients try again, and leave their memory to others meanwhile.
            View::Live(shared) if shared.config.is_replica => {
                let locked = self.index.try_lock_for(INDEX_WAIT);
                locked
                    .ok_or_else(|| failed(ErrorKind::TimedOut, "it is being built from the log"))?
            }
            _ => self.index.lock(),
        };
        for _ in 0..2 {
            if index.end_lsn() < within.end {
                // Whole batches: the range may end inside of one.
                self.cover_up_to(&mut index, &view, self.end_lsn())?;
            }
            match index.find(stream_id, key, &within, max) {
                Ok(found) => return Ok(found),
                // Build it again from the log.
                Err(_) => index.restart(view.first_lsn()),
            }
        }
        Err(failed(ErrorKind::Other, "it is damaged again after it was built"))
    }

    fn cover_up_to(&self, index: &mut Index, view: &View, end_lsn: Lsn) -> Result<(), ReadError> {
        if index.end_lsn() < view.first_lsn() {
            // The log was trimmed before the index had covered it.
            index.restart(view.first_lsn());
        }
        let mut can_write = matches!(view, View::Live(_));
        view.each_batch(index.end_lsn()..end_lsn, |found| {
            match found {
                Ok((header, batch)) => {
                    let runs = stream_runs(header, batch);
                    index.add(header, &runs, bytes_of_streams(header, batch, &runs));
                }
                Err(lost) => index.skip(lost.end),
            }
            // Without its index, as after a restore, a log has more entries than fit into memory.
            if can_write && let Some(some) = index.take_due(4 * ENTRIES_IN_MEMORY) {
                remove(view.disk(), std::mem::take(&mut index.useless));
                match some.write(view.disk(), self.log_id) {
                    Ok(file) => index.add_file(&some, file, view.first_lsn()),
                    Err(_) => can_write = false,
                }
            }
            Ok(())
        })
    }

    /// Reads the newest batches into the index while they are in memory.
    pub(super) fn cover(&self) -> Result<(), ReadError> {
        let view = self.view();
        let mut index = self.index.lock();
        index.drop_before(view.first_lsn());
        self.cover_up_to(&mut index, &view, self.end_lsn())
    }

    /// Writes the entries in memory to a file if there are at least `due`, and merges files.
    /// Returns whether it did.
    pub(super) fn write_index(&self, due: usize) -> io::Result<bool> {
        let view = self.view();
        let first_lsn = self.view().first_lsn();
        let disk = view.disk();
        let remove_useless = || {
            let useless = std::mem::take(&mut self.index.lock().useless);
            remove(disk, useless);
        };
        // Before new files get their names.
        remove_useless();
        let unwritten = self.index.lock().take_due(due);
        if let Some(unwritten) = &unwritten {
            let file = unwritten.write(disk, self.log_id)?;
            self.index.lock().add_file(unwritten, file, first_lsn);
        }
        // One merge at a time: the caller has other work.
        let files = self.index.lock().to_merge();
        if let Some(files) = files {
            let merged = merge(disk, self.log_id, &files, first_lsn);
            let mut index = self.index.lock();
            match merged {
                Ok(merged) => index.replace(&files, merged),
                // Built again from the log, as for a reader.
                Err(error) if error.kind() == ErrorKind::InvalidData => index.restart(first_lsn),
                Err(_) => index.unmerged = index.files(),
            }
        }
        remove_useless();
        Ok(unwritten.is_some())
    }

    /// Writes the table that is being saved, while appends continue. Its records are durable, and
    /// end at `lsn`.
    pub(super) fn save(&self, lsn: Lsn, out: &mut dyn Write) -> io::Result<()> {
        let refused = || io::Error::other("the log has refused its records");
        let segment = self.view().segments().find(lsn);
        let segment_lsn = segment.map_or(lsn, |segment| segment.header.base_lsn);
        let head = self.lock().table.save_head(segment_lsn).ok_or_else(refused)?;
        out.write_all(&head)?;
        loop {
            let some = self.lock().table.save_some(STREAMS_AT_ONCE);
            let (some, is_last) = some.ok_or_else(refused)?;
            out.write_all(&some)?;
            if is_last {
                return Ok(());
            }
        }
    }

    /// Looks at the table. Returns also the LSN below which it has all records.
    pub(super) fn look<T>(&self, look: impl FnOnce(&StreamTable) -> T) -> (T, Lsn) {
        let live = self.lock();
        (look(&live.table), live.table.end_lsn())
    }

    /// Describes a stream. Like the following ones, returns also the LSN as for [`Streams::look`].
    pub(super) fn info(&self, name: &str) -> (Result<StreamInfo, StreamError>, Lsn) {
        let (found, lsn) = self.look(|table| Ok(table.find(name)?.1.clone()));
        (found.and_then(|found| Ok((&self.kept(&found)?).into())), lsn)
    }

    pub(super) fn list(
        &self,
        prefix: &str,
        after: Option<&str>,
        max: usize,
    ) -> (Result<Vec<StreamInfo>, StreamError>, Lsn) {
        let find = |table: &StreamTable| table.list(prefix, after, max).cloned().collect();
        let (found, lsn): (Vec<Stream>, _) = self.look(find);
        (found.iter().map(|stream| Ok((&self.kept(stream)?).into())).collect(), lsn)
    }

    /// The consumers of the whole log.
    pub(super) fn log_consumers(&self) -> (Vec<ConsumerInfo>, Lsn) {
        let first_lsn = self.view().first_lsn();
        self.look(|table| table.consumers(first_lsn))
    }

    /// The stream without the records that retention has dropped with whole segments.
    pub(super) fn kept(&self, stream: &Stream) -> Result<Stream, StreamError> {
        let first_lsn = self.view().first_lsn();
        let mut stream = stream.clone();
        if stream.first_lsn < first_lsn && !stream.sequences().is_empty() {
            let is_gone = stream.last_lsn < first_lsn;
            let next = stream.next_sequence;
            let first = if is_gone { next } else { self.sequence_at(&stream, first_lsn)? };
            stream.trim(first, first_lsn);
        }
        Ok(stream)
    }

    /// The number of the first record of a stream at or after an LSN; that of its next record if
    /// there is none.
    pub(super) fn sequence_at(&self, stream: &Stream, lsn: Lsn) -> Result<u64, StreamError> {
        for (id, end) in stream.parts() {
            let places = self.find((id, Key::Lsn(lsn), self.extent_of(stream), 2))?;
            // The index may lead to segments that retention has dropped.
            let first_lsn = self.view().first_lsn().get();
            for place in places.iter().filter(|place| place.lsn >= first_lsn) {
                let (_, records) = self.records_at(id, place)?;
                let is_after = |record: &&StreamRecord| record.record.lsn >= lsn;
                match records.iter().find(is_after).map(|record| record.sequence) {
                    Some(sequence) if sequence < end => {
                        return Ok(sequence.max(stream.first_sequence));
                    }
                    // The stream has branched off before this record.
                    Some(_) => break,
                    None => {}
                }
            }
        }
        Ok(stream.next_sequence)
    }

    /// The LSN of a committed record; `None` if the stream does not have it.
    pub(super) fn lsn_of_record(
        &self,
        stream: &Stream,
        sequence: u64,
    ) -> Result<Option<Lsn>, StreamError> {
        if sequence.checked_add(1) == Some(stream.next_sequence) {
            return Ok(Some(stream.last_lsn).filter(|lsn| *lsn > Lsn::NONE));
        }
        if !stream.sequences().contains(&sequence) {
            return Ok(None);
        }
        let first_lsn = self.view().first_lsn().get();
        let place = self.place_of(stream, sequence)?.filter(|place| place.lsn >= first_lsn);
        let Some(place) = place else { return Ok(None) };
        let (_, records) = self.records_at(stream.part_of(sequence).0, &place)?;
        let found = records.iter().find(|record| record.sequence == sequence);
        Ok(found.map(|record| record.record.lsn))
    }

    /// An LSN at or before that of a record, with no other record of the stream between them.
    pub(super) fn lsn_of(&self, stream: &Stream, sequence: u64) -> Result<Lsn, StreamError> {
        let place = self.place_of(stream, sequence)?;
        Ok(place.map_or(stream.first_lsn, |place| Lsn::new(place.lsn)))
    }

    /// The place of the batch with a record.
    fn place_of(&self, stream: &Stream, sequence: u64) -> Result<Option<Entry>, StreamError> {
        let id = stream.part_of(sequence).0;
        let key = Key::Sequence(sequence);
        Ok(self.find((id, key, self.extent_of(stream), 1))?.first().copied())
    }

    /// The part of the log with the committed records of a stream.
    fn extent_of(&self, stream: &Stream) -> LsnRange {
        stream.first_lsn..self.end_lsn().min(stream.records_end())
    }

    /// Like [`Streams::sequence_at`], for a time in milliseconds since 1970.
    pub(super) fn sequence_at_time(&self, name: &str, time_ms: u64) -> Result<u64, StreamError> {
        let stream = self.lock().table.find(name)?.1.clone();
        let lsn = self.view().lsn_at_time(time_ms)?;
        self.sequence_at(&stream, lsn)
    }

    /// The records of a stream in the batch at a place of the index, and the end of the batch.
    pub(super) fn records_at(
        &self,
        stream_id: Lsn,
        place: &Entry,
    ) -> Result<(Lsn, VecDeque<StreamRecord>), ReadError> {
        let (header, batch) = self.read_batch(place)?;
        let mut found = VecDeque::new();
        let is_wanted = |id| (id == stream_id).then_some(());
        each_record(&header, &batch, is_wanted, |(), record| found.push_back(record))?;
        Ok((header.end_lsn(), found))
    }

    fn read_batch(&self, place: &Entry) -> Result<(BatchHeader, BatchBytes), ReadError> {
        let view = self.view();
        let lsn = Lsn::new(place.lsn);
        if let View::Live(shared) = &view
            && let Some(hot) = shared.tail_cache.find(lsn)
        {
            let header = BatchHeader::decode(&hot.bytes).expect("it was verified");
            return Ok((header, BatchBytes::Hot(hot.bytes)));
        }
        let segments = view.segments();
        let out_of_range = || ReadError::OutOfRange { lsn, range: view.range() };
        let segment = segments.find(lsn).ok_or_else(out_of_range)?;
        let mode = view.way();
        let index = || segments.index(&segment, view.disk()).ok().flatten();
        read_batch(view.disk(), &segment, mode, index, (lsn, place.offset))
    }
}
