//! The records that an append writes, and their effect on the table of streams.
//!
//! `planner` builds a plan without changing the table. The table changes only in [`Plan::apply`],
//! after the log has accepted the records.
//!
//! A part is what the append does to one stream. A run is an entry of the batch that labels
//! consecutive records, for example with their stream. A hole is a range of sequence numbers
//! without records. A marker is the record that ends a transaction in one stream.

use std::borrow::Cow;
use std::ops::Range;

use super::stamping::{Stamped, StampedBundle};
use super::{StreamAppend, StreamPlace};
use crate::Lsn;
use crate::format::batch::{ProducerRun, RECORD_PREFIX_BYTES};
use crate::format::bundle::Bundle;
use crate::format::bytes::{to_u32, to_u64, to_usize};
use crate::format::envelope::StreamTime;
use crate::format::stream_runs::{StreamRun, run_for_new_stream};
use crate::streams::operation::Operation;
use crate::streams::shared::last_times::LastTimes;
use crate::streams::table::{PendingEnds, Stream, StreamTable};
use crate::wal::payload::{Payload, WholeRecord};
use crate::wal::space_use::SpaceUse;

/// A validated append, ready to be passed to the log.
#[derive(Default)]
pub(in crate::streams) struct Plan<'a> {
    /// The caller's records and bundles, and the encoded operations, in the order of the log.
    records: Vec<WholeRecord<'a>>,
    /// How many more records the plan has than elements in `records`, because of bundles.
    bundled_surplus: u32,
    /// The runs that tell readers of the batch which stream each record belongs to.
    runs: Vec<ProducerRun>,
    /// For each part of the append, the position of its records.
    positions: Vec<StreamPlace>,
    /// The effect of the records on the table.
    steps: Vec<Step>,
    /// True if the append is a duplicate or changes nothing, so that nothing is written.
    is_noop: bool,
    /// The `end_lsn` of an erasure among the operations, or 0.
    erase_lsn: Lsn,
    /// The lowest rank among the records so far, which decides how much of a full disk's last space
    /// the append may take. `None` while no record counts.
    space_use: Option<SpaceUse>,
    /// The stream times that the next appends to the same streams need.
    last_times: Vec<LastTime>,
    /// The name of a stream that, after this append, keeps the last record of each key for ever.
    /// The append is refused if the log's retention would drop those records.
    pub(super) keeper_of_keys: Option<&'a str>,
    /// This many of the last `positions` belong to the records that end a transaction, and not to a
    /// part of the append.
    marker_count: usize,
    /// The transactional id whose open transaction the append commits.
    pub(super) committed_id: Option<String>,
    /// The transactional id whose transaction the append adds to, and an upper bound for the bytes
    /// that ending this transaction will append.
    pub(super) transaction_end: Option<(&'a str, u64)>,
    /// How much more the open transactions will append when they end, because of this append.
    pub(super) added_ends: PendingEnds,
}

/// The stream time of the last record of a part.
struct LastTime {
    /// An index into [`Plan::positions`].
    part: usize,
    /// The newest record of the stream before the append.
    previous_lsn: Lsn,
    time: StreamTime,
}

/// The effect of consecutive records on the table.
struct Step {
    /// The number of records before these in the plan.
    first_record: u32,
    effect: Effect,
}

/// In each variant, `part` is an index into [`Plan::positions`].
enum Effect {
    Operation(Operation),
    StreamRecords {
        part: usize,
        stream: StreamRef,
        first_sequence: u64,
        /// The length of the hole before these records.
        skipped: u64,
        count: u32,
    },
    /// Records that belong to no stream.
    LogRecords {
        part: usize,
        count: u64,
    },
}

/// Sequence numbers that are left out before a record.
#[derive(Clone, Copy)]
pub(super) struct Jump {
    /// The index of the record in its part.
    pub(super) record: u32,
    pub(super) length: u64,
}

/// How the records of a plan refer to their stream.
#[derive(Clone, Copy)]
pub(super) enum StreamRef {
    /// The stream exists. It keeps its slot, because the table stays locked until `apply`.
    Existing { id: Lsn, slot: u32 },
    /// The record with this index in the plan creates the stream. The LSN of that record, which
    /// is not assigned yet, will be the id.
    CreatedBy { record: u32 },
}

impl<'a> Plan<'a> {
    /// An empty plan that seldom has to grow while these parts are added.
    pub(super) fn with_space_for(parts: &[StreamAppend<'_>]) -> Plan<'a> {
        let changes: usize = parts.iter().map(|part| part.changes.len()).sum();
        let records: usize = parts.iter().map(|part| part.records.len()).sum();
        Plan {
            records: Vec::with_capacity(records + changes),
            // One more each for the append, and for its producer.
            runs: Vec::with_capacity(parts.len() + changes + 2),
            positions: Vec::with_capacity(parts.len()),
            steps: Vec::with_capacity(parts.len() + changes),
            ..Plan::default()
        }
    }

    /// A plan that appends one operation.
    pub(super) fn of_operation(operation: Operation) -> Plan<'a> {
        let mut plan = Plan::default();
        plan.push_operation(operation);
        plan
    }

    /// The plan for a retry of an append that is already stored at these positions.
    pub(super) fn of_duplicate(positions: Vec<StreamPlace>) -> Plan<'a> {
        Plan { positions, is_noop: true, ..Plan::default() }
    }

    /// Whether there is nothing to write: the append is a duplicate, or changes nothing.
    pub(super) fn is_noop(&self) -> bool {
        self.is_noop
    }

    pub(in crate::streams) fn records(&self) -> &[WholeRecord<'a>] {
        &self.records
    }

    pub(super) fn erase_lsn(&self) -> Lsn {
        self.erase_lsn
    }

    /// How the append affects disk space: as its least helpful record does.
    pub(super) fn space_use(&self) -> SpaceUse {
        self.space_use.unwrap_or(SpaceUse::Takes)
    }

    pub(super) fn operations(&self) -> impl Iterator<Item = &Operation> {
        self.steps.iter().filter_map(|step| match &step.effect {
            Effect::Operation(operation) => Some(operation),
            _ => None,
        })
    }

    fn note_space_use(&mut self, space_use: SpaceUse) {
        self.space_use = match self.space_use {
            Some(earlier) => Some(earlier.min(space_use)),
            None => Some(space_use),
        };
    }

    pub(super) fn runs(&self) -> &[ProducerRun] {
        &self.runs
    }

    /// The position of each part. LSNs of new records are included only after [`Plan::apply`].
    pub(super) fn into_positions(mut self) -> Vec<StreamPlace> {
        self.positions.truncate(self.positions.len() - self.marker_count);
        self.positions
    }

    /// Adds the run that identifies the producer of the whole append.
    pub(super) fn push_producer_run(&mut self, run: ProducerRun) {
        self.runs.push(run);
    }

    /// Adds the record for an operation, and returns the index of that record.
    pub(super) fn push_operation(&mut self, operation: Operation) -> u32 {
        let space_use = operation.space_use();
        self.push_operation_as(operation, space_use)
    }

    /// Like [`Plan::push_operation`], but the caller sets how much of a full disk's last space the
    /// operation may take.
    pub(super) fn push_operation_as(&mut self, operation: Operation, space_use: SpaceUse) -> u32 {
        let first_record = self.record_count();
        if let Operation::Erase { end_lsn } = operation {
            self.erase_lsn = self.erase_lsn.max(Lsn::new(end_lsn));
        }
        self.note_space_use(space_use);
        self.records.push(WholeRecord::plain(operation.encode()));
        self.runs.push(StreamRun::Operations.over(first_record, 1));
        self.steps.push(Step { first_record, effect: Effect::Operation(operation) });
        first_record
    }

    /// Adds a part for a stream. Its records, if it has any, get the sequence numbers in
    /// `position`.
    pub(super) fn push_stream_part(
        &mut self,
        stream: StreamRef,
        position: StreamPlace,
        records: &[&'a [u8]],
        stamped: Stamped<'a>,
    ) {
        let part = self.positions.len();
        let first_sequence = position.sequences.start;
        let previous_lsn = position.last_lsn;
        self.positions
            .push(StreamPlace { times: [stamped.first_time, stamped.last_time], ..position });
        let count = to_u32(records.len()) + stamped.bundled_count;
        if count == 0 {
            return;
        }

        let first_record = self.record_count();
        let effect = Effect::StreamRecords { part, stream, first_sequence, skipped: 0, count };
        self.steps.push(Step { first_record, effect });
        if stamped.must_remember {
            self.last_times.push(LastTime { part, previous_lsn, time: stamped.last_time });
        }
        // A trim command counts as the operation that comes with it.
        if count as usize > stamped.trim_command_count {
            self.note_space_use(SpaceUse::Takes);
        }
        self.push_records(records, stamped);
        self.runs.push(match stream {
            StreamRef::Existing { id, .. } => {
                StreamRun::Records { stream_id: id, first_sequence }.over(first_record, count)
            }
            StreamRef::CreatedBy { record } => {
                run_for_new_stream(record, first_sequence, first_record, count)
            }
        });
    }

    /// Adds the marker that ends a transaction in a stream, after all parts.
    pub(super) fn push_marker(&mut self, stream: &Stream, slot: u32, stamped: Stamped<'a>) {
        let sequences = stream.next_sequence..stream.next_sequence + 1;
        let position = StreamPlace::new(sequences, stream.last_lsn, None);
        let stream = StreamRef::Existing { id: stream.id, slot };
        self.push_stream_part(stream, position, &[&[]], stamped);
        self.marker_count += 1;
    }

    /// Adds a part that has only operations.
    pub(super) fn push_empty_part(&mut self) {
        self.positions.push(StreamPlace::default());
    }

    /// The length of the last `count` records, with their envelopes.
    pub(super) fn last_bytes(&self, count: usize) -> u64 {
        let mut bytes = 0;
        let mut counted = 0;
        for record in self.records.iter().rev() {
            if counted >= count {
                break;
            }
            let record_count = record.record_count() as usize;
            counted += record_count;
            bytes += match record.bundle_size {
                Some(size) => size.expanded_bytes as usize - record_count * RECORD_PREFIX_BYTES,
                None => record.length(),
            };
        }
        bytes as u64
    }

    /// Leaves holes between the records of the part that was just added: splits their run and their
    /// step at each of these ascending jumps.
    pub(super) fn spread_last_records(&mut self, stream_id: Lsn, jumps: &[Jump]) {
        let Step { first_record: base, effect } = self.steps.pop().expect("the part has records");
        let Effect::StreamRecords { part, stream, mut first_sequence, count, .. } = effect else {
            unreachable!("the last step has the records of the part");
        };
        self.runs.pop();

        let mut previous = Jump { record: 0, length: 0 };
        for jump in jumps.iter().copied().chain([Jump { record: count, length: 0 }]) {
            let first_record = base + previous.record;
            let skipped = previous.length;
            let count = jump.record - previous.record;
            if count == 0 {
                self.positions[part].sequences.start += jump.length;
            } else {
                let effect = Effect::StreamRecords { part, stream, first_sequence, skipped, count };
                self.steps.push(Step { first_record, effect });
                let run = StreamRun::Records { stream_id, first_sequence };
                self.runs.push(run.over(first_record, count));
            }
            first_sequence += u64::from(count) + jump.length;
            previous = jump;
        }
        self.positions[part].sequences.end = first_sequence;
    }

    fn push_records(&mut self, bodies: &[&'a [u8]], stamped: Stamped<'a>) {
        let Stamped { envelopes, bundles, batch_ms_min, .. } = stamped;
        if envelopes.is_empty() && bundles.is_empty() {
            self.records.extend(bodies.iter().copied().map(WholeRecord::plain));
            return;
        }

        let mut ordinary = envelopes.into_iter().zip(bodies).map(|(envelope, body)| WholeRecord {
            envelope,
            body: Cow::Borrowed(body),
            batch_ms_min,
            bundle_size: None,
        });
        let mut pushed_count = 0;
        for StampedBundle { head, stored, records_before } in bundles {
            self.records.extend(ordinary.by_ref().take(records_before - pushed_count));
            pushed_count = records_before;
            self.bundled_surplus += head.record_count - 1;
            self.records.push(WholeRecord { batch_ms_min, ..WholeRecord::bundle(&head, stored) });
        }
        self.records.extend(ordinary);
    }

    /// Adds a part whose records belong to no stream.
    pub(super) fn push_log_part(&mut self, records: &[&'a [u8]]) {
        let effect = Effect::LogRecords { part: self.positions.len(), count: records.len() as u64 };
        self.steps.push(Step { first_record: self.record_count(), effect });
        // The numbers of these records are their LSNs, which `apply` fills in.
        self.positions.push(StreamPlace::default());
        if !records.is_empty() {
            self.note_space_use(SpaceUse::Takes);
        }
        self.records.extend(records.iter().copied().map(WholeRecord::plain));
    }

    /// Completes the plan after its last part.
    pub(super) fn finish(mut self) -> Plan<'a> {
        if self.record_count() > 1 {
            // This run keeps a truncation from splitting the append.
            self.runs.push(StreamRun::Append.over(0, self.record_count()));
        }
        // An append without any part is not a no-op: it goes to the log as an empty append.
        self.is_noop = self.records.is_empty() && !self.positions.is_empty();
        self
    }

    /// Applies the plan to the table, after the log has assigned the LSNs from `first_lsn` on.
    pub(in crate::streams) fn apply(&mut self, table: &mut StreamTable, first_lsn: Lsn) {
        // The part of `bundled_surplus` that comes before the step.
        let mut surplus = 0;
        for step in &self.steps {
            let lsn = first_lsn.plus(u64::from(step.first_record));
            match &step.effect {
                Effect::Operation(operation) => table.apply_operation(lsn, operation),
                Effect::StreamRecords { part, stream, first_sequence, skipped, count } => {
                    self.positions[*part].last_lsn = lsn.plus(u64::from(*count) - 1);

                    let slot = match *stream {
                        StreamRef::Existing { slot, .. } => slot,
                        StreamRef::CreatedBy { record } => {
                            let id = first_lsn.plus(record.into());
                            table.slot_of(id).expect("an earlier step has created the stream")
                        }
                    };
                    assert_eq!(table.at(slot).next_sequence + skipped, *first_sequence, "TABLE-5");
                    let records = &self.records[(step.first_record - surplus) as usize..];
                    let sequences = *first_sequence..*first_sequence + u64::from(*count);
                    surplus += *count - apply_entries(table, slot, lsn, sequences, records);
                }
                Effect::LogRecords { part, count } => {
                    self.positions[*part].sequences = lsn.get()..lsn.get() + count;
                }
            }
        }
        table.advance(first_lsn.plus(self.record_count().into()));
    }

    /// Updates the leader's cache of stream times, after [`Plan::apply`].
    pub(super) fn remember_times(&self, cache: &mut LastTimes, durable_lsn: impl Fn() -> Lsn) {
        for last in &self.last_times {
            cache.remove(last.previous_lsn);
            cache.insert(self.positions[last.part].last_lsn, last.time, durable_lsn());
        }
    }

    /// The number of LSNs that the plan takes.
    pub(super) fn record_count(&self) -> u32 {
        to_u32(self.records.len()) + self.bundled_surplus
    }
}

/// Appends the first of these records and bundles, which get the `sequences` together, to the
/// stream in `slot`. Returns how many of `entries` those are.
fn apply_entries(
    table: &mut StreamTable,
    slot: u32,
    first_lsn: Lsn,
    sequences: Range<u64>,
    entries: &[WholeRecord<'_>],
) -> u32 {
    let mut rest = entries;
    let mut sequence = sequences.start;
    while sequence < sequences.end {
        let lsn = first_lsn.plus(sequence - sequences.start);
        if rest[0].bundle_size.is_some() {
            let bundle = Bundle::decode(&rest[0].body).expect("the head was stamped");
            let count = bundle.head.record_count;
            let applied = table.apply_bundle(slot, lsn, sequence, &bundle, 0..count);
            applied.expect("a new bundle was decoded when it was made");
            sequence += u64::from(count);
            rest = &rest[1..];
        } else {
            let of_part = rest.iter().take(to_usize(sequences.end - sequence));
            let count = of_part.take_while(|entry| entry.bundle_size.is_none()).count();
            table.apply_records(slot, lsn, sequence, rest[..count].iter().map(Payload::length));
            sequence += to_u64(count);
            rest = &rest[count..];
        }
    }
    to_u32(entries.len() - rest.len())
}

#[cfg(test)]
mod tests;
