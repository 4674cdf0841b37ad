//! Iterates over records, and finds them by time. Works on an open log or a
//! [`LogReader`](crate::LogReader), and returns durable records only.
//!
//! Bounds: one batch, and the buffers of a cursor. For a task, also the batches that were read
//! ahead.

mod read_ahead;

use std::collections::VecDeque;
use std::sync::Arc;

use super::log_reader::Snapshot;
use crate::format::batch::producer_runs;
use crate::format::stream_runs::streams_of;
use crate::format::{BatchHeader, ProducerRun, to_u64};
use crate::log::shared::LogShared;
use crate::record::{BatchBytes, BatchRecords};
use crate::recovery::superblock_of;
use crate::segment::batches::{Cursor, ReadMode, read_failed};
use crate::segment::{Index, Segment, Segments};
use crate::{Corruption, Epoch, Fault, Lsn, LsnRange, ReadError, Record, RecordRef};

/// The source: a log that this process has open, or the state of a directory at one moment.
#[derive(Clone, Debug)]
pub(crate) enum View {
    Live(Arc<LogShared>),
    Snapshot(Arc<Snapshot>),
}

/// What a scan of the log finds at one position.
pub(crate) enum LogItem<'a> {
    /// A verified batch. `bytes` includes the encoded header.
    Batch { header: &'a BatchHeader, bytes: &'a [u8] },
    /// Records that a repair has discarded.
    Lost(LsnRange),
}

impl View {
    pub(crate) fn segments(&self) -> &Segments {
        match self {
            View::Live(shared) => &shared.segments,
            View::Snapshot(snapshot) => &snapshot.segments,
        }
    }

    pub(crate) fn disk(&self) -> &dyn crate::disk::Disk {
        &**self.shared_disk()
    }

    pub(crate) fn shared_disk(&self) -> &Arc<dyn crate::disk::Disk> {
        match self {
            View::Live(shared) => &shared.disk,
            View::Snapshot(snapshot) => &snapshot.disk,
        }
    }

    pub(crate) fn way(&self) -> ReadMode {
        match self {
            View::Live(_) => ReadMode::InProcess,
            View::Snapshot(_) => ReadMode::OtherProcess,
        }
    }

    /// The first LSN that must not be read.
    pub(crate) fn end_lsn(&self) -> Lsn {
        match self {
            View::Live(shared) => shared.progress.durable_lsn(),
            View::Snapshot(snapshot) => snapshot.end_lsn,
        }
    }

    /// Whether this is the end of the records, or only of those that can be shown.
    fn check_end(&self) -> Result<(), ReadError> {
        let View::Snapshot(snapshot) = self else { return Ok(()) };
        snapshot.unproven.clone().map_or(Ok(()), |failure| Err(ReadError::Io(failure)))
    }

    pub(crate) fn first_lsn(&self) -> Lsn {
        self.segments().first().map_or(self.end_lsn(), |segment| segment.header.base_lsn)
    }

    pub(crate) fn range(&self) -> LsnRange {
        self.first_lsn()..self.end_lsn()
    }

    /// Number of truncations so far. Waits while one is in progress.
    fn truncations(&self) -> u64 {
        match self {
            View::Live(shared) => shared.progress.finished_truncations(),
            View::Snapshot(snapshot) => snapshot.superblock.truncations.count,
        }
    }

    /// The lowest LSN of all truncations after the first `seen` ones. The first LSN if that is
    /// unknown.
    fn truncated_below(&self, seen: u64) -> Lsn {
        match self {
            View::Live(shared) => shared.progress.truncated_below(seen).unwrap_or(Lsn::FIRST),
            View::Snapshot(snapshot) if snapshot.superblock.truncations.count == seen + 1 => {
                snapshot.superblock.truncations.last_lsn
            }
            View::Snapshot(_) => Lsn::FIRST,
        }
    }

    /// The LSN of a truncation by another process since this state was read.
    fn truncated_since(&self) -> Option<Lsn> {
        let View::Snapshot(snapshot) = self else { return None };
        let now = superblock_of(&*snapshot.disk).ok()?.truncations;
        (now.count > snapshot.superblock.truncations.count).then_some(now.last_lsn)
    }

    /// The records that still exist: another process may have dropped the oldest ones since this
    /// state was read.
    pub(crate) fn range_now(&self) -> LsnRange {
        let mut range = self.range();
        if let View::Snapshot(snapshot) = self
            && let Ok(superblock) = superblock_of(&*snapshot.disk)
        {
            range.start = range.start.max(superblock.first_lsn);
            range.end = range.end.max(range.start);
        }
        range
    }

    /// Calls a function for each whole batch in a range, and with the LSNs of records that were
    /// lost.
    pub(crate) fn each_batch<E: From<ReadError>>(
        &self,
        mut lsns: LsnRange,
        mut visit: impl FnMut(LogItem<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        while lsns.start < lsns.end {
            let mut records = Records::new(self.clone(), lsns.clone())?;
            lsns.start = loop {
                match records.next_batch() {
                    Ok(Some((header, batch))) => {
                        visit(LogItem::Batch { header: &header, bytes: &batch })?
                    }
                    Ok(None) => return Ok(()),
                    Err(ReadError::Lost { range }) => {
                        let end = range.end;
                        visit(LogItem::Lost(range))?;
                        break end;
                    }
                    Err(error) => return Err(error.into()),
                }
            };
        }
        Ok(())
    }

    /// Reads again if a truncation intervened. Returns what `look` found, and the number of
    /// truncations before it.
    fn retry_if_truncated<T>(&self, look: impl Fn() -> T) -> (T, u64) {
        loop {
            let seen = self.truncations();
            let found = look();
            if self.truncations() == seen {
                return (found, seen);
            }
        }
    }

    /// The sequence number after the last record of a producer, searched from the newest segment
    /// back.
    pub(crate) fn next_sequence(&self, producer_id: u128) -> Result<Option<u64>, ReadError> {
        self.retry_if_truncated(|| self.find_next_sequence(producer_id)).0
    }

    fn find_next_sequence(&self, producer_id: u128) -> Result<Option<u64>, ReadError> {
        for segment in self.segments().all().iter().rev() {
            match self.next_sequence_in(segment, producer_id) {
                Ok(None) => {}
                // The segment was dropped meanwhile, with all older ones.
                Err(_) if self.first_lsn() >= segment.extent().end_lsn => return Ok(None),
                found => return found,
            }
        }
        Ok(None)
    }

    fn next_sequence_in(
        &self,
        segment: &Arc<Segment>,
        producer_id: u128,
    ) -> Result<Option<u64>, ReadError> {
        let mut cursor = Cursor::at_start(self.disk(), segment, self.way())?;
        let extent = segment.extent();
        let mut next = None;
        while cursor.chain.offset < extent.end_offset {
            let (header, bytes) = cursor.next(self.disk())?;
            let mut runs = producer_runs(&header, &bytes).into_iter();
            let last = runs.rfind(|run| run.producer_id == producer_id);
            next = last.map(|run| run.end_sequence()).or(next);
        }
        Ok(next)
    }

    fn index(&self, segment: &Segment) -> Result<Option<Arc<Index>>, ReadError> {
        let index = self.segments().index(segment, self.disk());
        index.map_err(|error| read_failed(segment, error))
    }

    /// Finds the first record whose batch was closed at or after `time_ms`.
    pub(crate) fn lsn_at_time(&self, time_ms: u64) -> Result<Lsn, ReadError> {
        self.retry_if_truncated(|| self.find_time(time_ms)).0
    }

    fn find_time(&self, time_ms: u64) -> Result<Lsn, ReadError> {
        loop {
            let all = self.segments().all();
            let after = all.partition_point(|segment| segment.extent().last_time_ms < time_ms);
            let Some(segment) = all.get(after) else { return Ok(self.end_lsn()) };
            match self.find_time_in(segment, time_ms) {
                // The segment was dropped meanwhile: the next one is the first now.
                Err(_) if !self.segments().has(segment) => {}
                found => return found,
            }
        }
    }

    fn find_time_in(&self, segment: &Arc<Segment>, time_ms: u64) -> Result<Lsn, ReadError> {
        let mut cursor = Cursor::at_start(self.disk(), segment, self.way())?;
        let index = self.index(segment)?;
        if let Some(entry) = index.as_ref().and_then(|index| index.find_before_time(time_ms)) {
            let disk = self.disk();
            let way = self.way();
            cursor = Cursor::near(disk, segment, way, index.as_deref(), entry.lsn)?;
        }
        let extent = segment.extent();
        while cursor.chain.offset < extent.end_offset {
            let (header, _) = cursor.next(self.disk())?;
            if header.time_ms >= time_ms && header.record_count > 0 {
                return Ok(header.base_lsn.min(self.end_lsn()));
            }
        }
        Ok(extent.end_lsn.min(self.end_lsn()))
    }
}

/// The records of a range, in LSN order without gaps.
///
/// The [`Iterator`] returns owned [`Record`]s. [`Records::next_record`] borrows them, which is
/// faster for small records. Both end at the end of the range or of the durable records, and after
/// an error.
#[derive(Debug)]
pub struct Records {
    pub(super) view: View,
    next: Lsn,
    end: Lsn,
    batch: Option<BatchRecords>,
    /// The batches after `batch` that were read ahead for a task. The cursor is after them.
    ahead: VecDeque<BatchRecords>,
    cursor: Option<Cursor>,
    /// Number of truncations that the reader knows.
    truncations: u64,
    /// Length of the batches read so far, with headers and padding.
    pub(crate) batch_bytes: u64,
    /// End of the last damaged range.
    damaged_to: Option<Lsn>,
    /// The records of streams in the batch with this epoch and first LSN.
    streams: ((Epoch, Lsn), Vec<(LsnRange, Lsn)>),
}

impl Records {
    pub(crate) fn new(view: View, range: LsnRange) -> Result<Records, ReadError> {
        let (bounds, truncations) = view.retry_if_truncated(|| view.range());
        if range.start < bounds.start || range.start > bounds.end {
            return Err(ReadError::OutOfRange { lsn: range.start, range: bounds });
        }
        Ok(Records {
            view,
            next: range.start,
            end: range.end,
            batch: None,
            ahead: VecDeque::new(),
            cursor: None,
            truncations,
            batch_bytes: 0,
            damaged_to: None,
            streams: Default::default(),
        })
    }

    /// LSN of the next record.
    #[must_use]
    pub fn next_lsn(&self) -> Lsn {
        self.next
    }

    /// After [`ReadError::Corrupt`]: the first readable LSN after the damage, if later batches
    /// tell.
    #[must_use]
    pub fn damaged_to(&self) -> Option<Lsn> {
        self.damaged_to
    }

    /// Whether the log was truncated since the last check.
    pub(crate) fn was_truncated(&self) -> bool {
        self.view.truncations() != self.truncations
    }

    /// Continues in a newer state of the same directory.
    pub(crate) fn set_view(&mut self, view: View) {
        self.view = view;
        self.cursor = None;
    }

    /// Borrows the next record; `None` at the end.
    ///
    /// # Errors
    /// [`ReadError::Corrupt`] and others. The iteration is then over; start a new one after the
    /// damage.
    pub fn next_record(&mut self) -> Result<Option<RecordRef<'_>>, ReadError> {
        let Some((lsn, place)) = self.advance()? else { return Ok(None) };
        let batch = self.batch.as_ref().expect("advanced into a batch");
        let BatchHeader { epoch, time_ms, .. } = batch.header;
        Ok(Some(RecordRef { lsn, epoch, time_ms, bytes: &batch.bytes[place] }))
    }

    /// Like [`Records::next_record`], with the id of the stream that has the record; `None` if no
    /// stream does.
    ///
    /// # Errors
    /// The same.
    #[doc(hidden)]
    pub fn next_of_any(&mut self) -> Result<Option<(RecordRef<'_>, Option<Lsn>)>, ReadError> {
        let Some((lsn, place)) = self.advance()? else { return Ok(None) };
        let batch = self.batch.as_ref().expect("advanced into a batch");
        let BatchHeader { epoch, time_ms, base_lsn, .. } = batch.header;
        if self.streams.0 != (epoch, base_lsn) {
            self.streams = ((epoch, base_lsn), streams_of(&batch.header, &batch.bytes));
        }
        let ranges = &self.streams.1;
        let after = ranges.partition_point(|(lsns, _)| lsns.end <= lsn);
        let stream = ranges.get(after).filter(|(lsns, _)| lsns.contains(&lsn)).map(|(_, id)| *id);
        Ok(Some((RecordRef { lsn, epoch, time_ms, bytes: &batch.bytes[place] }, stream)))
    }

    /// The released name of [`Records::next_record`].
    ///
    /// # Errors
    /// The same.
    #[doc(hidden)]
    pub fn next_ref(&mut self) -> Result<Option<RecordRef<'_>>, ReadError> {
        self.next_record()
    }

    fn advance(&mut self) -> Result<Option<(Lsn, std::ops::Range<usize>)>, ReadError> {
        loop {
            if self.next >= self.end {
                return Ok(None);
            }
            if let Some(batch) = &mut self.batch {
                match batch.next_place() {
                    Ok(Some((lsn, _))) if lsn < self.next => continue,
                    Ok(Some((lsn, place))) => {
                        self.next = lsn.next();
                        return Ok(Some((lsn, place)));
                    }
                    Ok(None) => self.batch = None,
                    Err(corruption) => {
                        self.end = self.next;
                        return Err(corruption.into());
                    }
                }
            }
            if !self.enter_batch()? {
                return Ok(None);
            }
        }
    }

    /// The LSNs and producers of the next batch with records, without the records. If the current
    /// batch was read only in part, its rest is skipped. `None` at the end, and if the batch
    /// extends past the range.
    ///
    /// # Errors
    /// As for [`Records::next_record`].
    pub fn next_runs(&mut self) -> Result<Option<(LsnRange, Vec<ProducerRun>)>, ReadError> {
        let batch = self.next_batch()?;
        Ok(batch.map(|(header, bytes)| {
            (header.base_lsn..header.end_lsn(), producer_runs(&header, &bytes))
        }))
    }

    /// The next batch with records, like [`Records::next_runs`].
    pub(crate) fn next_batch(&mut self) -> Result<Option<(BatchHeader, BatchBytes)>, ReadError> {
        if let Some(batch) = self.batch.take() {
            self.next = batch.header.end_lsn();
        }
        if self.next >= self.end || !self.enter_batch()? {
            return Ok(None);
        }
        let BatchRecords { header, bytes, .. } = self.batch.take().expect("entered above");
        if header.end_lsn() > self.end {
            self.end = self.next;
            return Ok(None);
        }
        self.next = header.end_lsn();
        Ok(Some((header, bytes)))
    }

    /// Enters the batch with the next record. Returns false if it is not durable yet.
    fn enter_batch(&mut self) -> Result<bool, ReadError> {
        loop {
            self.check_truncation()?;
            let fetched = self.fetch();
            if self.view.truncations() != self.truncations {
                // The batch was removed or replaced while it was read.
                continue;
            }
            match fetched {
                Ok(batch) => {
                    self.batch_bytes += batch.as_ref().map_or(0, |batch| to_u64(batch.bytes.len()));
                    self.batch = batch;
                    return Ok(self.batch.is_some());
                }
                Err(error) => {
                    let lsn = self.next;
                    let range = self.view.range_now();
                    if let Some(cut_lsn) = self.view.truncated_since() {
                        self.end = lsn;
                        return Err(ReadError::Truncated { lsn: cut_lsn, next: lsn });
                    }
                    self.end = lsn;
                    // Errors in a segment that was dropped meanwhile are no damage.
                    let dropped = lsn < range.start;
                    if let (View::Live(shared), false) = (&self.view, dropped) {
                        shared.note_unread(lsn, &error);
                    }
                    let error = if dropped { ReadError::OutOfRange { lsn, range } } else { error };
                    return Err(error);
                }
            }
        }
    }

    /// Continues after a truncation that removed nothing before the next record. Otherwise ends
    /// with an error.
    fn check_truncation(&mut self) -> Result<(), ReadError> {
        let truncations = self.view.truncations();
        if truncations == self.truncations {
            return Ok(());
        }
        let lsn = self.view.truncated_below(self.truncations);
        let next = self.next;
        if next > lsn {
            self.end = next;
            return Err(ReadError::Truncated { lsn, next });
        }
        self.truncations = truncations;
        self.forget_read_ahead();
        Ok(())
    }

    fn forget_read_ahead(&mut self) {
        self.ahead.clear();
        self.cursor = None;
    }

    /// The batch with the record `next`, if it was read ahead or is among the newest ones.
    fn take_from_memory(&mut self) -> Option<BatchRecords> {
        if let Some(batch) = self.ahead.pop_front() {
            return Some(batch);
        }
        let View::Live(shared) = &self.view else { return None };
        let hot = shared.tail_cache.find(self.next)?;
        self.cursor = None;
        let header = BatchHeader::decode(&hot.bytes).expect("it was verified");
        Some(BatchRecords::new(header, BatchBytes::Hot(hot.bytes)))
    }

    /// The batch with the record `next`; `None` if it is not durable yet.
    fn fetch(&mut self) -> Result<Option<BatchRecords>, ReadError> {
        if self.next >= self.view.end_lsn() {
            return self.view.check_end().map(|()| None);
        }
        if let Some(batch) = self.take_from_memory() {
            return Ok(Some(batch));
        }
        loop {
            let here = self.cursor.as_ref().map(|cursor| {
                let segment = self.view.segments().get(cursor.chain.segment);
                (cursor.chain.segment, cursor.chain.offset, segment.map(|s| s.extent().end_offset))
            });
            match here {
                // There is no position yet, or the segment was dropped.
                None | Some((_, _, None)) => self.cursor = Some(self.locate()?),
                Some((segment, offset, Some(end))) if offset >= end => {
                    self.cursor = Some(self.enter(segment + 1)?);
                }
                Some(_) => {}
            }
            let cursor = self.cursor.as_mut().expect("located above");
            let (header, bytes) = match cursor.next(self.view.disk()) {
                Err(error @ ReadError::Corrupt(_)) => {
                    self.skip_damage().ok_or(error)?;
                    continue;
                }
                other => other?,
            };
            if header.end_lsn() > self.next {
                if header.lost.is_some() {
                    let range = self.next..header.end_lsn();
                    return Err(ReadError::Lost { range });
                }
                if let (true, View::Live(shared)) = (cursor.is_mending, &self.view) {
                    shared.counters.lock().mended_reads += 1;
                }
                return Ok(Some(BatchRecords::new(header, bytes)));
            }
        }
    }

    /// Moves the cursor past damage before the next record. `None` if that record is in the damaged
    /// part.
    fn skip_damage(&mut self) -> Option<()> {
        let next = self.next;
        let cursor = self.cursor.as_mut()?;
        let segment = self.view.segments().get(cursor.chain.segment)?;
        let lsn = cursor.skip_damage(segment.extent().end_offset);
        self.damaged_to = lsn.filter(|lsn| *lsn > next);
        lsn.filter(|lsn| *lsn <= next).map(drop)
    }

    /// A cursor at the start of the following segment, which must not begin after the next record.
    fn enter(&self, number: u64) -> Result<Cursor, ReadError> {
        let lsn = self.next;
        match self.view.segments().get(number) {
            Some(segment) if segment.header.base_lsn <= lsn => {
                Cursor::at_start(self.view.disk(), &segment, self.view.way())
            }
            _ => {
                let fault = Fault::Chain;
                Err(Corruption { segment: number, offset: 0, lsn, fault }.into())
            }
        }
    }

    fn locate(&self) -> Result<Cursor, ReadError> {
        let bounds = self.view.range();
        let segment = self.view.segments().find(self.next);
        let segment = segment.ok_or(ReadError::OutOfRange { lsn: self.next, range: bounds })?;
        let way = self.view.way();
        if self.next == segment.header.base_lsn {
            Cursor::at_start(self.view.disk(), &segment, way)
        } else {
            let index = self.view.index(&segment)?;
            Cursor::near(self.view.disk(), &segment, way, index.as_deref(), self.next)
        }
    }
}

impl Iterator for Records {
    type Item = Result<Record, ReadError>;

    fn next(&mut self) -> Option<Self::Item> {
        let found = self.advance().transpose()?;
        Some(found.map(|(lsn, place)| {
            self.batch.as_mut().expect("advanced into a batch").record(lsn, place, self.end)
        }))
    }
}
