//! The conditions of an append, and what it changes: records with their runs, and the steps that
//! change the table.

use std::borrow::Cow;
use std::collections::HashSet;

use serde::de::IgnoredAny;

use super::{BranchPoint, Change, StreamAppend, StreamPlace};
use crate::Lsn;
use crate::format::batch::ProducerRun;
use crate::format::bytes::to_u32;
use crate::format::consumer::NAME_BYTES_MAX;
use crate::format::stream_runs::{StreamRun, of_created};
use crate::streams::error::StreamError;
use crate::streams::logs::KnownLogs;
use crate::streams::operation::{Branch, Operation};
use crate::streams::table::{Request, STREAMS_MAX, Stream, StreamTable, idle_beside};

/// An append whose conditions hold.
#[derive(Default)]
pub(in crate::streams) struct Plan<'a> {
    pub(in crate::streams) records: Vec<Cow<'a, [u8]>>,
    pub(in crate::streams) runs: Vec<ProducerRun>,
    /// For each part of the append, where its records are.
    pub(in crate::streams) places: Vec<StreamPlace>,
    /// The log has this append already, or it changes nothing.
    pub(in crate::streams) is_done: bool,
    /// What the records change, each with the number of its first record.
    steps: Vec<(u32, Step<'a>)>,
    /// Number of streams that it creates.
    created: usize,
    /// Number of consumers that the current part commits, and the time for that.
    committed: (usize, u64),
}

enum Step<'a> {
    Operation(Operation),
    Records {
        /// The part of the append.
        part: usize,
        stream: &'a str,
        first_sequence: u64,
        count: u32,
    },
    /// Records without a stream: the part of the append, and their number.
    Plain(usize, u64),
}

impl<'a> Plan<'a> {
    /// An append of one operation.
    pub(in crate::streams) fn of(operation: Operation) -> Plan<'a> {
        let mut plan = Plan::default();
        plan.add_operation(operation);
        plan
    }

    /// Checks the conditions of an append at the end of the table's log.
    ///
    /// # Errors
    /// The first condition that does not hold.
    pub(in crate::streams) fn check(
        table: &StreamTable,
        appends: &'a [StreamAppend<'a>],
        now_ms: u64,
    ) -> Result<Plan<'a>, StreamError> {
        if appends.iter().any(|append| append.stream.is_some()) {
            table.check_complete()?;
        }
        check_name_lengths(appends)?;
        if let Some(logs) = &table.rest.logs {
            let names = appends.iter().flat_map(|append| {
                let source = append.branch.as_ref().map(|point| &*point.source);
                append.stream_name().into_iter().chain(source)
            });
            logs.list.check_together(logs.number, &names.collect::<Vec<_>>())?;
        }
        if let Some(places) = repeated(table, appends, now_ms)? {
            return Ok(Plan { places, is_done: true, ..Plan::default() });
        }
        let mut plan = Plan::default();
        let mut names = HashSet::new();
        for append in appends {
            plan.committed = (0, now_ms);
            if !names.insert(append.stream_name()) {
                let name = append.stream.as_deref().unwrap_or_default().to_owned();
                return Err(StreamError::Twice(name));
            }
            match append.stream.as_deref() {
                Some(stream) => plan.add(table, stream, append, now_ms)?,
                None => plan.add_plain(table, append, now_ms)?,
            }
        }
        if plan.records.len() > 1 {
            plan.runs.push(StreamRun::Append.over(0, to_u32(plan.records.len())));
        }
        plan.is_done = plan.records.is_empty() && !appends.is_empty();
        Ok(plan)
    }

    fn add_plain(
        &mut self,
        table: &StreamTable,
        append: &'a StreamAppend<'a>,
        now_ms: u64,
    ) -> Result<(), StreamError> {
        let is_of_log = |change: &Change| {
            use Change::{AcceptLoss, Advance, Commit, ResumeExpiry, SetLogs};
            let is_state = matches!(change, AcceptLoss | ResumeExpiry { .. } | SetLogs(_));
            is_state || matches!(change, Commit(..) | Advance(..))
        };
        let has_condition = append.expected.is_some()
            || append.content_type.is_some()
            || append.mark.is_some()
            || append.branch.is_some();
        if has_condition || !append.changes.iter().all(is_of_log) {
            let reason = "the log itself takes records and positions only".to_owned();
            return Err(StreamError::Setting { name: "to_log".to_owned(), reason });
        }
        let step = Step::Plain(self.places.len(), append.records.len() as u64);
        self.steps.push((to_u32(self.records.len()), step));
        // Their LSNs are not known yet.
        self.places.push(StreamPlace::default());
        self.records.extend(append.records.iter().map(|record| Cow::Borrowed(*record)));
        for change in &append.changes {
            self.add_change(table, None, change, (0, now_ms))?;
        }
        Ok(())
    }

    fn add(
        &mut self,
        table: &StreamTable,
        stream: &'a str,
        append: &'a StreamAppend<'a>,
        now_ms: u64,
    ) -> Result<(), StreamError> {
        use StreamError::{Deleted, Expired, Unknown};
        let count = to_u32(append.records.len());
        check_claim(table, stream, append)?;
        let found = match (table.find(stream), append.creates()) {
            (Ok(_), Some((_, true))) => return Err(StreamError::Exists(stream.to_owned())),
            (Err(Unknown(_) | Deleted(_) | Expired(_)), Some((settings, _))) => {
                table.check_new(stream)?;
                settings.check_at(now_ms)?;
                if table.len() + self.created >= STREAMS_MAX {
                    return Err(StreamError::TooMany(STREAMS_MAX));
                }
                self.created += 1;
                Err(settings.clone())
            }
            (found, _) => Ok(found.map_err(|error| of_branch(table, append, error))?.1),
        };
        if let (Ok(found), Some(id)) = (&found, append.stream_id)
            && found.id != id
        {
            return Err(Deleted(stream.to_owned()));
        }
        let branch = match &append.branch {
            Some(point) if found.is_err() => Some(branch_at(table, point)?),
            _ => None,
        };
        let start = branch.map_or((0, Lsn::NONE), |branch| (branch.next_sequence, branch.last_lsn));
        let (next_sequence, last_lsn) =
            found.as_ref().map_or(start, |found| (found.next_sequence, found.last_lsn));
        if found.is_ok() && append.needs_open_stream() {
            table.find_open(stream)?;
        }
        append.check_writer(stream, found.as_ref().copied())?;
        if let Some(expected) = append.expected.filter(|expected| *expected != next_sequence) {
            let name = stream.to_owned();
            return Err(StreamError::Unexpected { name, expected, next_sequence });
        }
        let stream_id = found.map(|found| found.id).map_err(|settings| {
            let stream = stream.to_owned();
            let time_ms = now_ms;
            self.add_operation(Operation::Create { stream, time_ms, settings, branch })
        });
        let (before, after): (Vec<_>, Vec<_>) =
            append.changes.iter().partition(|change| change.is_before_records());
        for change in before {
            self.add_change(table, Some(stream), change, (count, now_ms))?;
        }
        let sequences = next_sequence..next_sequence + u64::from(count);
        let request = append.request().map(|request| request.number);
        self.places.push(StreamPlace { sequences, last_lsn, request });
        if count > 0 {
            let at = to_u32(self.records.len());
            let part = self.places.len() - 1;
            let step = Step::Records { part, stream, first_sequence: next_sequence, count };
            self.steps.push((at, step));
            self.records.extend(append.records.iter().map(|record| Cow::Borrowed(*record)));
            self.runs.push(match stream_id {
                Ok(stream_id) => {
                    StreamRun::Records { stream_id, first_sequence: next_sequence }.over(at, count)
                }
                Err(creator) => of_created(creator, next_sequence, (at, count)),
            });
        }
        if let Some(mark) = &append.mark {
            let stream = stream.to_owned();
            let mark = mark.to_string();
            self.add_operation(Operation::Mark { stream, mark });
        }
        for change in after {
            self.add_change(table, Some(stream), change, (count, now_ms))?;
        }
        Ok(())
    }

    /// Adds the operation for a change, if it needs one. `count`: number of records in the same
    /// part.
    fn add_change(
        &mut self,
        table: &StreamTable,
        stream: Option<&str>,
        change: &Change<'_>,
        (count, time_ms): (u32, u64),
    ) -> Result<(), StreamError> {
        let name = || stream.unwrap_or_default().to_owned();
        let operation = match change {
            // The caller has done it.
            Change::Create(_) | Change::CreateNew(_) => return Ok(()),
            // These have been checked, and may be about a new stream.
            Change::Close => {
                self.add_operation(Operation::Close { stream: name() });
                return Ok(());
            }
            Change::Produce(Request { producer, epoch, number }) => {
                let producer = producer.to_string();
                let records = count.into();
                let epoch = *epoch;
                let number = *number;
                let stream = name();
                let produce =
                    Operation::Produce { stream, producer, epoch, number, records, time_ms };
                self.add_operation(produce);
                return Ok(());
            }
            Change::Set(settings) => {
                settings.check_at(time_ms)?;
                Operation::Set { stream: name(), settings: settings.clone() }
            }
            Change::Trim { first_sequence, first_lsn } => {
                let (_, found) = table.find(stream.unwrap_or_default())?;
                let sequence = *first_sequence;
                let range = found.sequences();
                if sequence > range.end {
                    return Err(StreamError::OutOfRange { name: name(), sequence, range });
                }
                let first_lsn = first_lsn.unwrap_or(found.first_lsn).get();
                Operation::Trim { stream: name(), first_sequence: sequence, first_lsn }
            }
            Change::Commit(consumer, next) => {
                let of_append = (count.into(), self.committed.0);
                table.check_commit(stream, (consumer, *next, time_ms), of_append)?;
                let time_ms = self.keep_idle(table, stream, consumer);
                let consumer = consumer.to_string();
                let stream = stream.map(str::to_owned);
                Operation::Commit { consumer, stream, next: *next, time_ms }
            }
            Change::Advance(consumer, next) => {
                let position = table.position(stream, consumer).unwrap_or(0);
                if *next < position {
                    let consumer = consumer.to_string();
                    let next = *next;
                    return Err(StreamError::Behind { consumer, next, position });
                }
                let commit = Change::Commit(consumer.clone(), Some(*next));
                return self.add_change(table, stream, &commit, (count, time_ms));
            }
            Change::CommitFrom(consumer, range) => {
                let end = table.find(stream.unwrap_or_default())?.1.next_sequence;
                let position = table.position(stream, consumer).unwrap_or(0);
                if position != range.start {
                    let name = name();
                    let consumer = consumer.to_string();
                    let expected = range.start;
                    return Err(StreamError::Position { name, consumer, expected, position });
                }
                if range.end == range.start || range.end > end {
                    let reason =
                        format!("from {position}, a commit goes to another number up to {end}");
                    return Err(StreamError::Setting { name: "to".to_owned(), reason });
                }
                let next = Some(range.end).filter(|next| *next > 0);
                let commit = Change::Commit(consumer.clone(), next);
                return self.add_change(table, stream, &commit, (count, time_ms));
            }
            Change::Delete => Operation::delete(&name()),
            Change::AcceptLoss => Operation::AcceptLoss { end_lsn: table.end_lsn().get() },
            Change::ResumeExpiry { line } => Operation::Expire { line: line.clone() },
            Change::SetLogs(logs) => return self.set_logs(table, logs),
        };
        table.check(&operation)?;
        self.add_operation(operation);
        Ok(())
    }

    /// Commits the other consumers again that the table forgets with the first commit of a part.
    /// Returns the time of the commits.
    fn keep_idle(&mut self, table: &StreamTable, stream: Option<&str>, consumer: &str) -> u64 {
        let (committed, now_ms) = self.committed;
        let positions = table.positions(stream).filter(|_| committed == 0);
        let idle = positions.map(|all| idle_beside(all, consumer, now_ms));
        let (idle, time_ms) = idle.unwrap_or((Vec::new(), now_ms));
        for (consumer, next) in idle {
            let stream = stream.map(str::to_owned);
            let next = Some(next);
            self.add_operation(Operation::Commit { consumer, stream, next, time_ms });
        }
        self.committed = (committed + 1, time_ms);
        time_ms
    }

    fn set_logs(&mut self, table: &StreamTable, logs: &KnownLogs) -> Result<(), StreamError> {
        let known = table.rest.logs.as_ref();
        if known != Some(logs) {
            logs.check_after(known)?;
            self.add_operation(Operation::Logs(logs.clone()));
        }
        Ok(())
    }

    /// Returns the number of its record.
    fn add_operation(&mut self, operation: Operation) -> u32 {
        let at = to_u32(self.records.len());
        self.records.push(Cow::Owned(operation.encode()));
        self.runs.push(StreamRun::Operations.over(at, 1));
        self.steps.push((at, Step::Operation(operation)));
        at
    }

    /// Changes the table: the records got the LSNs from `first_lsn` on.
    pub(in crate::streams) fn carry_out(&mut self, table: &mut StreamTable, first_lsn: Lsn) {
        for (at, step) in &self.steps {
            let lsn = first_lsn.plus(u64::from(*at));
            match step {
                Step::Operation(operation) => table.take_operation(lsn, operation),
                Step::Records { part, stream, first_sequence, count } => {
                    self.places[*part].last_lsn = lsn.plus(u64::from(*count) - 1);
                    let (slot, _) = table.find(stream).expect("it was found or created");
                    let records = &self.records[*at as usize..][..*count as usize];
                    let lengths = records.iter().map(|record| record.len());
                    table.take_records(slot, lsn, *first_sequence, lengths);
                }
                Step::Plain(part, count) => {
                    self.places[*part].sequences = lsn.get()..lsn.get() + count;
                }
            }
        }
        table.advance(first_lsn.plus(self.records.len() as u64));
    }
}

/// Refuses a name over the limit before another error can quote it.
fn check_name_lengths(appends: &[StreamAppend<'_>]) -> Result<(), StreamError> {
    for append in appends {
        let source = append.branch.as_ref().map(|point| &*point.source);
        let mut names = append.stream_name().into_iter().chain(source);
        if let Some(name) = names.find(|name| name.len() > NAME_BYTES_MAX) {
            return Err(StreamError::Name(name.to_owned()));
        }
    }
    Ok(())
}

/// Whether the append finds its stream in this log, or may create it here.
fn reaches_stream(table: &StreamTable, stream: &str, append: &StreamAppend<'_>) -> bool {
    use StreamError::{Deleted, Expired, Unknown};
    match table.find(stream) {
        Ok(_) => true,
        Err(Unknown(_) | Deleted(_) | Expired(_)) => append.creates().is_some(),
        Err(_) => false,
    }
}

/// Checks that the stream is still the one of a claim.
fn check_claim(
    table: &StreamTable,
    stream: &str,
    append: &StreamAppend<'_>,
) -> Result<(), StreamError> {
    use StreamError::{Deleted, Expired, Unknown};
    let Some(id) = append.claim_id.as_deref() else { return Ok(()) };
    let found = match table.find(stream) {
        Err(Unknown(_) | Deleted(_) | Expired(_)) => None,
        found => Some(table.claim_id(found?.1.id)),
    };
    match found.as_deref() == Some(id) {
        true => Ok(()),
        false => Err(StreamError::Claim { name: stream.to_owned(), id: id.to_owned(), found }),
    }
}

/// The error for a stream that belongs to another log. That of a branch has a name that works.
fn of_branch(table: &StreamTable, append: &StreamAppend<'_>, error: StreamError) -> StreamError {
    match (&error, &append.branch, &table.rest.logs) {
        (StreamError::InLog { name, .. }, Some(point), Some(logs)) => {
            logs.no_branch(&point.source, name)
        }
        _ => error,
    }
}

/// The point where a stream branches off, if it can.
fn branch_at(table: &StreamTable, point: &BranchPoint<'_>) -> Result<Branch, StreamError> {
    let (_, source) = table.find(&point.source)?;
    let name = || point.source.to_string();
    if point.source_id.is_some_and(|id| id != source.id) {
        return Err(StreamError::Deleted(name()));
    }
    let range = source.sequences();
    let sequence = point.sequence.unwrap_or(range.end);
    if !(range.start..=range.end).contains(&sequence) {
        return Err(StreamError::OutOfRange { name: name(), sequence, range });
    }
    table.check_branch(source)?;
    let at_end = sequence == range.end;
    let last_lsn = if at_end { source.last_lsn } else { point.last_lsn.unwrap_or(Lsn::NONE) };
    let source_id = source.id;
    let copied_bytes = point.copied_bytes;
    Ok(Branch { source_id, next_sequence: sequence, last_lsn, copied_bytes })
}

/// Checks that each record is one JSON value.
pub(in crate::streams) fn check_json<R: AsRef<[u8]>>(
    name: &str,
    records: &[R],
) -> Result<(), StreamError> {
    for (record, text) in records.iter().enumerate() {
        serde_json::from_slice::<IgnoredAny>(text.as_ref()).map_err(|error| {
            let name = name.to_owned();
            let reason = error.to_string();
            StreamError::NotJson { name, record, reason }
        })?;
    }
    Ok(())
}

/// If the log has an append of producers already: where its records are. This comes before any
/// other condition, because the append itself may have changed that.
fn repeated(
    table: &StreamTable,
    appends: &[StreamAppend<'_>],
    now_ms: u64,
) -> Result<Option<Vec<StreamPlace>>, StreamError> {
    if appends.iter().all(|append| append.request().is_none()) {
        return Ok(None);
    }
    let mut places = Vec::new();
    let mut is_new = false;
    let mut newest = None;
    for append in appends {
        let is_produce = |change: &&Change| matches!(change, Change::Produce(_));
        let requests = append.changes.iter().filter(is_produce).count();
        // Otherwise the numbers of some records would be unknown after a retry.
        if requests > 1 || (requests == 0 && !append.records.is_empty()) {
            let reason = "if one part of an append has it, each part with records needs it, once";
            let name = "by_producer".to_owned();
            let reason = reason.to_owned();
            return Err(StreamError::Setting { name, reason });
        }
        let stream = append.stream_name().unwrap_or_default();
        let Some(request) = append.request() else {
            let at = |found: &Stream| (found.next_sequence, found.last_lsn);
            let (next, last_lsn) =
                table.find(stream).map_or((0, Lsn::NONE), |(_, found)| at(found));
            places.push(StreamPlace { sequences: next..next, last_lsn, request: None });
            continue;
        };
        if append.stream.is_some() && !reaches_stream(table, stream, append) {
            // The refusal must be about the stream: another log may have it, with this producer.
            return Ok(None);
        }
        match table.check_request(stream, request, now_ms)? {
            Some(known) => {
                let found = table.find(stream).map(|(_, found)| found);
                let is_newest = |found: &&Stream| found.next_sequence == known.end;
                let last_lsn =
                    found.ok().filter(is_newest).map_or(Lsn::NONE, |found| found.last_lsn);
                let sequences = known.first..known.end;
                let number = known.number;
                places.push(StreamPlace { sequences, last_lsn, request: Some(number) });
                newest = Some((request, number));
            }
            None => is_new = true,
        }
    }
    match newest {
        // The requests were parts of different appends.
        Some((request, known)) if is_new => {
            let producer = request.producer.to_string();
            let number = request.number;
            Err(StreamError::Number { producer, number, expected: known + 1 })
        }
        Some(_) => Ok(Some(places)),
        None => Ok(None),
    }
}
