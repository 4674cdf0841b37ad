//! The streams of a log, as a function of the log up to an LSN.
//!
//! A state machine without I/O and clock. An appender changes the table together with the log, and
//! `follow` does the same from the records: both lead to equal tables. `saved` encodes it.
//!
//! Invariants
//!  T1. Two tables that took the same records are equal, however they took them.
//!                                        test `a_table_does_not_depend_on_how_records_are_grouped`
//!  T2. Records that the log refuses leave no trace in the table.
//!      test `refused_records_leave_no_trace`
//!  T3. A table that is being saved is that of one LSN, whatever is appended meanwhile.
//!                                        test `a_saved_table_is_that_of_one_lsn`
//!
//! Bounds: [`STREAMS_MAX`] streams, and less than 512 bytes for each besides its name.

mod branches;
mod consumers;
mod encoding;
mod stream;
mod undo;

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::ops::Bound;
use std::sync::Arc;

pub use self::consumers::ConsumerInfo;
use self::consumers::{
    CONSUMERS_MAX, Names, Position, Produced, check_request, forget_idle, has_idle, has_room, note,
};
pub(super) use self::consumers::{Positions, Request, idle_beside};
use self::encoding::{Rest, Saving};
pub(super) use self::stream::Stream;
pub use self::stream::{BranchInfo, StreamInfo};
use self::undo::Undo;
use super::error::StreamError;
use super::logs::KnownLogs;
use super::operation::Operation;
use crate::format::consumer::is_name;
use crate::{Lsn, LsnRange};

/// Most streams of a log.
pub(super) const STREAMS_MAX: usize = 1_000_000;
/// Names of new streams do not begin with this: later versions need some for themselves.
const RESERVED: &str = "__cairnlog/";
/// Names of deleted streams that are remembered, for a better error.
const DELETED_NAMES: usize = 1024;

/// See the module documentation.
#[derive(Debug)]
pub(crate) struct StreamTable {
    /// All records below this LSN were taken.
    end_lsn: Lsn,
    /// Those below this LSN never leave the log.
    pub(super) settled_lsn: Lsn,
    /// In the order of their ids. Deleted streams stay until [`StreamTable::compact`].
    pub(super) streams: Vec<Stream>,
    by_name: HashMap<Arc<str>, u32>,
    /// The same in order, for lists.
    names: BTreeMap<Arc<str>, u32>,
    /// Number of branches of each stream that has some.
    branches: HashMap<Lsn, u32>,
    pub(super) rest: Rest,
    consumer_names: Names,
    undo: VecDeque<(Lsn, Undo)>,
    saving: Option<Saving>,
    /// The line of a log that begins no stream before it has a list of logs for it.
    pub(super) line: Option<String>,
    /// A mark of the log's lineage. Only a leader has it.
    pub(super) lineage: String,
    /// The record with the newest list of logs, if it may leave the log.
    logs_lsn: Lsn,
}

impl StreamTable {
    /// The table of a log whose records below `first_lsn` have no streams.
    pub(super) fn new(first_lsn: Lsn) -> StreamTable {
        StreamTable {
            end_lsn: first_lsn,
            settled_lsn: first_lsn,
            streams: Vec::new(),
            by_name: HashMap::new(),
            names: BTreeMap::new(),
            branches: HashMap::new(),
            rest: Rest::default(),
            consumer_names: Names::default(),
            undo: VecDeque::new(),
            saving: None,
            line: None,
            lineage: String::new(),
            logs_lsn: Lsn::NONE,
        }
    }

    pub(super) fn end_lsn(&self) -> Lsn {
        self.end_lsn
    }

    /// Notes that there are no further records of streams below this LSN.
    pub(super) fn advance(&mut self, end_lsn: Lsn) {
        self.end_lsn = self.end_lsn.max(end_lsn);
    }

    /// Number of streams.
    pub(super) fn len(&self) -> usize {
        self.names.len()
    }

    /// The stream with this name.
    ///
    /// # Errors
    /// [`StreamError::Name`], [`StreamError::Deleted`], [`StreamError::Expired`],
    /// [`StreamError::Unknown`] or [`StreamError::LeftToBranches`].
    pub(super) fn find(&self, name: &str) -> Result<(u32, &Stream), StreamError> {
        let Some(slot) = self.by_name.get(name) else { return Err(self.why_missing(name)) };
        let stream = self.at(*slot);
        if stream.is_left_to_branches() {
            return Err(StreamError::LeftToBranches(name.to_owned()));
        }
        Ok((*slot, stream))
    }

    fn why_missing(&self, name: &str) -> StreamError {
        if let Some(logs) = self.rest.logs.as_ref().filter(|_| is_name(name))
            && let Err(elsewhere) = logs.check(name)
        {
            return elsewhere;
        }
        match self.rest.deleted.iter().rfind(|deleted| deleted.name == name) {
            _ if !is_name(name) => StreamError::Name(name.to_owned()),
            Some(deleted) if deleted.is_expired => StreamError::Expired(name.to_owned()),
            Some(_) => StreamError::Deleted(name.to_owned()),
            None => StreamError::Unknown(name.to_owned()),
        }
    }

    /// Tells the stream with this id from others that have or had its name, also before a restore.
    pub(super) fn claim_id(&self, id: Lsn) -> String {
        format!("{}-{id}", self.lineage)
    }

    /// The stream with this name, if it takes records.
    ///
    /// # Errors
    /// As for [`StreamTable::find`], and [`StreamError::Closed`].
    pub(super) fn find_open(&self, name: &str) -> Result<(u32, &Stream), StreamError> {
        let found = self.find(name)?;
        if found.1.is_closed {
            let next_sequence = found.1.next_sequence;
            return Err(StreamError::Closed { name: name.to_owned(), next_sequence });
        }
        Ok(found)
    }

    /// Checks that a stream with this name can be created.
    pub(super) fn check_new(&self, name: &str) -> Result<(), StreamError> {
        if !is_name(name) || name.starts_with(RESERVED) {
            return Err(StreamError::Name(name.to_owned()));
        }
        if self.by_name.contains_key(name) {
            self.find(name)?;
            return Err(StreamError::Exists(name.to_owned()));
        }
        let logs = self.rest.logs.as_ref();
        if self.line.is_some() && logs.map(|logs| &logs.line) != self.line.as_ref() {
            return Err(StreamError::OldList);
        }
        logs.map_or(Ok(()), |logs| logs.check(name))?;
        if self.len() >= STREAMS_MAX {
            return Err(StreamError::TooMany(STREAMS_MAX));
        }
        Ok(())
    }

    /// Checks that no operation on streams was lost.
    pub(super) fn check_complete(&self) -> Result<(), StreamError> {
        self.rest.lost.map_or(Ok(()), |(start, end)| Err(StreamError::Lost(start..end)))
    }

    /// The list of logs that the records below this LSN have stored.
    pub(super) fn logs_at(&self, lsn: Lsn) -> Option<&KnownLogs> {
        if self.logs_lsn < lsn {
            return self.rest.logs.as_ref();
        }
        let before = self.undo.iter().find_map(|(changed_lsn, undo)| match undo {
            Undo::Rest(before) if *changed_lsn >= lsn => Some(&**before),
            _ => None,
        });
        before.unwrap_or(&self.rest).logs.as_ref()
    }

    /// Up to `max` streams whose names begin with `prefix` and come after `after`, by name.
    pub(super) fn list(
        &self,
        prefix: &str,
        after: Option<&str>,
        max: usize,
    ) -> impl Iterator<Item = &Stream> {
        let start = match after {
            Some(after) if after >= prefix => Bound::Excluded(after),
            _ => Bound::Included(prefix),
        };
        let names = self.names.range::<str, _>((start, Bound::Unbounded));
        let of_prefix = names.take_while(move |(name, _)| name.starts_with(prefix));
        let streams = of_prefix.map(|(_, slot)| self.at(*slot));
        streams.filter(|stream| !stream.is_left_to_branches()).take(max)
    }

    /// Checks that an operation is possible.
    pub(super) fn check(&self, operation: &Operation) -> Result<(), StreamError> {
        match operation {
            Operation::Create { stream, .. } => self.check_new(stream)?,
            Operation::Close { stream } => drop(self.find_open(stream)?),
            Operation::Set { stream, .. }
            | Operation::Trim { stream, .. }
            | Operation::Delete { stream, .. }
            | Operation::Produce { stream, .. }
            | Operation::Mark { stream, .. }
            | Operation::Renew { stream } => drop(self.find(stream)?),
            Operation::AcceptLoss { .. } => return Ok(()),
            // For a position there is `check_commit`.
            Operation::Commit { .. } | Operation::Expire { .. } | Operation::Logs(_) => {}
        }
        self.check_complete()
    }

    /// Checks the position of a consumer of a stream, or of the log. The same append may create the
    /// stream, and has these records and other consumers for it.
    pub(super) fn check_commit(
        &self,
        stream: Option<&str>,
        (consumer, next, time_ms): (&str, Option<u64>, u64),
        (records, others): (u64, usize),
    ) -> Result<(), StreamError> {
        self.check_complete()?;
        if !is_name(consumer) {
            return Err(StreamError::Client(consumer.to_owned()));
        }
        let range = match stream {
            Some(name) => 0..self.find(name).map_or(0, |(_, found)| found.next_sequence) + records,
            None => 1..self.end_lsn.get(),
        };
        if let Some(next) = next.filter(|next| !(range.start..=range.end).contains(next)) {
            let name = stream.unwrap_or_default().to_owned();
            return Err(StreamError::OutOfRange { name, sequence: next, range });
        }
        let none = Positions::default();
        let positions = self.positions(stream).unwrap_or(&none);
        let has_room = has_room(positions, consumer, time_ms, others);
        if has_room { Ok(()) } else { Err(StreamError::TooManyConsumers(CONSUMERS_MAX)) }
    }

    /// The consumers of a stream, or of the log.
    pub(super) fn positions(&self, stream: Option<&str>) -> Option<&Positions> {
        match stream {
            Some(name) => Some(&self.find(name).ok()?.1.consumers),
            None => Some(&self.rest.consumers),
        }
    }

    /// The position of a consumer of a stream, or of the log.
    pub(super) fn position(&self, stream: Option<&str>, consumer: &str) -> Option<u64> {
        self.positions(stream)?.of(consumer).map(|position| position.next)
    }

    /// Checks a request of a producer. If the stream has it already, returns the newest one.
    pub(super) fn check_request(
        &self,
        stream: &str,
        request: &Request<'_>,
        now_ms: u64,
    ) -> Result<Option<Produced>, StreamError> {
        if !is_name(&request.producer) {
            return Err(StreamError::Client(request.producer.to_string()));
        }
        let known = self.find(stream).ok().and_then(|(_, found)| found.more.as_ref());
        let none = BTreeMap::new();
        check_request(known.map_or(&none, |more| &more.producers), request, now_ms)
    }

    /// The consumers of the whole log, whose oldest record has this LSN.
    pub(super) fn consumers(&self, first_lsn: Lsn) -> Vec<ConsumerInfo> {
        let kept = first_lsn.get()..self.end_lsn.get();
        self.rest.consumers.iter().map(|(name, position)| position.info(name, &kept)).collect()
    }

    /// Whether streams expire while the log is in this line. `None` if that was never decided.
    pub(super) fn expires_in(&self, line: &str) -> Option<bool> {
        if let Some(expiring) = &self.rest.expiring {
            return Some(expiring == line);
        }
        // An age limit in the list of logs holds in the line in which the list was stored.
        let logs = self.rest.logs.as_ref()?;
        (logs.limits_age() && logs.line != line).then_some(false)
    }

    /// No stream and no consumer of the log needs a record before this LSN.
    pub(super) fn first_needed_lsn(&self) -> Lsn {
        let needed = self.streams.iter().filter_map(Stream::needed_lsn).min();
        needed.unwrap_or(self.end_lsn).min(self.consumed_lsn())
    }

    /// No consumer of the log needs a record before this LSN.
    pub(super) fn consumed_lsn(&self) -> Lsn {
        let consumed = self.rest.consumers.iter().map(|(_, position)| Lsn::new(position.next));
        consumed.min().unwrap_or(Lsn::MAX)
    }

    pub(super) fn at(&self, slot: u32) -> &Stream {
        &self.streams[slot as usize]
    }

    /// The stream, for a change.
    fn at_mut(&mut self, slot: u32) -> &mut Stream {
        let stream = &mut self.streams[slot as usize];
        if let Some(saving) = &mut self.saving {
            saving.keep(slot, stream);
        }
        stream
    }

    /// The stream with this id, if it was not deleted.
    pub(super) fn slot_of(&self, id: Lsn) -> Option<u32> {
        let slot = self.streams.binary_search_by_key(&id, |stream| stream.id).ok()?;
        let slot = u32::try_from(slot).ok()?;
        (!self.at(slot).is_deleted).then_some(slot)
    }

    /// Takes records of a stream with these lengths. The first one has this LSN and sequence
    /// number. The result does not depend on how many are taken at once.
    pub(super) fn take_records(
        &mut self,
        slot: u32,
        first_lsn: Lsn,
        first_sequence: u64,
        lengths: impl Iterator<Item = usize>,
    ) {
        let stream = self.at_mut(slot);
        let before = Undo::records(slot, stream);
        if stream.next_sequence != first_sequence {
            // Records between them were lost.
            stream.next_sequence = first_sequence;
        }
        if stream.first_sequence == stream.next_sequence {
            stream.first_lsn = first_lsn;
        }
        for (number, bytes) in (0..).zip(lengths) {
            let sequence = first_sequence.saturating_add(number);
            let bytes = bytes as u64;
            if let Some(more) = &mut stream.more
                && let Some(bytes_max) = more.settings.retain_bytes
            {
                more.marks.add(sequence, bytes, bytes_max);
            }
            stream.next_sequence = sequence.saturating_add(1);
            stream.last_lsn = first_lsn.plus(number);
            stream.bytes = stream.bytes.saturating_add(bytes);
        }
        self.undo.push_back((first_lsn, before));
    }

    /// Takes an operation. One that has no effect, because a record before it was lost, is ignored.
    pub(super) fn take_operation(&mut self, lsn: Lsn, operation: &Operation) {
        match operation {
            Operation::Create { stream, time_ms, settings, branch } => {
                if let Some(slot) = self.by_name.get(&**stream).copied() {
                    // The record that deleted it was lost.
                    self.remove(lsn, slot, false);
                }
                let name: Arc<str> = Arc::from(&**stream);
                let mut created = Stream::new(lsn, Arc::clone(&name), *time_ms, settings);
                if let Some(branch) = branch {
                    self.add_branch(&mut created, *branch);
                }
                let slot = u32::try_from(self.streams.len()).unwrap_or(u32::MAX);
                self.streams.push(created);
                self.by_name.insert(Arc::clone(&name), slot);
                self.names.insert(name, slot);
                self.undo.push_back((lsn, Undo::Created));
            }
            Operation::Set { stream, settings } => {
                self.change(lsn, stream, |stream| stream.set(lsn, settings));
            }
            Operation::Close { stream } => {
                self.change(lsn, stream, |stream| {
                    stream.is_closed = true;
                    if stream.settings().is_some_and(|all| all.expire_idle_seconds.is_some()) {
                        stream.change_more(|more| more.renewed_lsn = Some(lsn));
                    }
                });
            }
            Operation::Trim { stream, first_sequence, first_lsn } => {
                let first_lsn = Lsn::new(*first_lsn);
                self.change(lsn, stream, |stream| stream.trim(*first_sequence, first_lsn));
            }
            Operation::Delete { stream, is_expired } => self.delete(lsn, stream, *is_expired),
            Operation::Commit { consumer, stream, next, time_ms } => {
                let position = next.map(|next| Position { next, time_ms: *time_ms });
                self.commit(lsn, consumer, stream.as_deref(), position, *time_ms);
            }
            Operation::Produce { stream, producer, epoch, number, records, time_ms } => {
                self.change(lsn, stream, |stream| {
                    let epoch = *epoch;
                    let number = *number;
                    let time_ms = *time_ms;
                    let end = stream.next_sequence;
                    let first = end.saturating_sub(*records);
                    let produced = Produced { epoch, number, first, end, time_ms };
                    stream.change_more(|more| note(&mut more.producers, producer, produced));
                });
            }
            Operation::Mark { stream, mark } => {
                self.change(lsn, stream, |stream| {
                    stream.change_more(|more| more.mark = Some(mark.clone()));
                });
            }
            Operation::Renew { stream } => {
                self.change(lsn, stream, |stream| {
                    stream.change_more(|more| more.renewed_lsn = Some(lsn));
                });
            }
            Operation::AcceptLoss { end_lsn } => self.change_rest(lsn, |rest| {
                rest.lost = rest.lost.filter(|(_, end)| end.get() > *end_lsn);
            }),
            Operation::Expire { line } => {
                self.change_rest(lsn, |rest| rest.expiring = Some(line.clone()));
            }
            Operation::Logs(logs) => self.replace_logs(lsn, logs),
        }
    }

    fn replace_logs(&mut self, lsn: Lsn, logs: &KnownLogs) {
        self.change_rest(lsn, |rest| {
            let Some(before) = rest.logs.replace(logs.clone()) else { return };
            // A restored log stores the list again by itself. That must not resume its expiry.
            if before.line != logs.line && (before.limits_age() || logs.limits_age()) {
                rest.expiring.get_or_insert(before.line);
            }
        });
        self.logs_lsn = lsn;
    }

    fn change(&mut self, lsn: Lsn, name: &str, change: impl FnOnce(&mut Stream)) {
        let Some(slot) = self.by_name.get(name).copied() else { return };
        let stream = self.at_mut(slot);
        let before = Undo::Changed(slot, Box::new(stream.clone()));
        change(stream);
        self.undo.push_back((lsn, before));
    }

    /// Changes what the table has besides its streams. Rare, so all of it is kept for that.
    fn change_rest(&mut self, lsn: Lsn, change: impl FnOnce(&mut Rest)) {
        self.undo.push_back((lsn, Undo::Rest(Box::new(self.rest.clone()))));
        change(&mut self.rest);
    }

    /// Stores the position of a consumer, or removes it.
    fn commit(
        &mut self,
        lsn: Lsn,
        consumer: &str,
        stream: Option<&str>,
        position: Option<Position>,
        time_ms: u64,
    ) {
        let slot = match stream.map(|name| self.by_name.get(name).copied()) {
            None => None,
            Some(Some(slot)) => Some(slot),
            Some(None) => return,
        };
        if self.positions(stream).is_some_and(|positions| has_idle(positions, time_ms)) {
            match stream {
                Some(name) => {
                    self.change(lsn, name, |stream| forget_idle(&mut stream.consumers, time_ms));
                }
                None => self.change_rest(lsn, |rest| forget_idle(&mut rest.consumers, time_ms)),
            }
        }
        let consumer = self.consumer_names.shared(consumer);
        let before = self.set_position(slot, &consumer, position);
        self.undo.push_back((lsn, Undo::Consumer(slot, consumer, before)));
    }

    /// Notes that these records were lost.
    pub(super) fn take_loss(&mut self, lost: LsnRange) {
        self.change_rest(lost.start, |rest| {
            rest.lost = Some((rest.lost.map_or(lost.start, |(start, _)| start), lost.end));
        });
        self.advance(lost.end);
    }
}

#[cfg(test)]
mod tests;
