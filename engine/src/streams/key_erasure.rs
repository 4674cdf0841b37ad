//! Finds the records of one key in a stream, and turns them into holes. An ordinary erasure then
//! removes them from the files.
//!
//! A first [`KeySearch`] only reads, and a second one removes what the first has found. Each reads
//! the stream, and then what its branches inherit, because a hole hides a record only in the
//! source. The caller keeps the search between its steps, so that any leader can take the next one.
//!
//! A hole is a range of sequence numbers that readers skip. A branch is a stream that begins with
//! records of another one, its source. The timeline of a log changes with each restore or rollback.
//!
//! Invariants, with tests in tests/horizon/erased_keys.rs
//!  KEY-ERASURE-1. The oldest records go first, so an interruption brings no earlier value back.
//!     Test: `an_interrupted_removal_leaves_the_newest_records`.
//!  KEY-ERASURE-2. The first search fails if a record with the key may have to stay. No error and
//!     no operation has the key. Test: `an_inherited_record_is_reported`.
//!
//! Bounds: a step ends after [`STEP_RECORDS_MAX`] records or [`STEP_MS_MAX`].

use std::collections::BTreeSet;
use std::io::{self, Read};
use std::ops::{ControlFlow, Range};

use serde::{Deserialize, Serialize};

use super::append::StreamAppend;
use super::batch::StreamRecord;
use super::cleaning::CleaningStep;
use super::cleaning::removal::Removal;
use super::error::StreamError;
use super::names::is_server_stream;
use super::replica_streams::ReplicaStreams;
use super::shared::timeline_of;
use super::table::{Stream, StreamTable};
use crate::Lsn;
use crate::format::batch::{BatchHeader, record_places};
use crate::format::entries::expand;
use crate::format::envelope::{Command, Envelope};
use crate::format::stream_runs::{StreamRun, stream_runs};
use crate::format::version::Fault;

const STEP_RECORDS_MAX: usize = 10_000;
/// A step has to end long before the deadline of a client.
const STEP_MS_MAX: u64 = 500;

/// How far the search for a key has come. It does not contain the key. Clients send it as JSON, so
/// its numbers may be anything.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct KeySearch {
    stream: String,
    /// The first step sets the id and the timeline.
    stream_id: Option<Lsn>,
    timeline: Option<String>,
    removes: bool,
    /// Whether the search also reads aborted and superseded records. Version 0.1.5 refuses it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    includes_holes: bool,
    first_sequence: u64,
    /// The first step lowers it to the committed end of the stream.
    end_sequence: u64,
    /// Once the stream is read: the lowest id of a branch that may be unread.
    branch_id: Option<Lsn>,
    /// The position in the stream, or in that branch.
    next_sequence: u64,
    /// From the first to the last record with the key.
    found: Range<u64>,
    found_records: u64,
    lost_records: u64,
    is_done: bool,
}

/// The result of [`KeySearch::step`]. It may rest on uncommitted records, so the caller waits for
/// their commit before it goes on.
#[derive(Debug)]
pub enum KeyStep {
    /// Continue with this search.
    Next(KeySearch),
    /// Append [`KeySearch::marker`], and repeat the step.
    NeedsMarker,
    /// Carry out the removal. If it is cancelled, repeat the step.
    Remove {
        /// The records with the key that this step has read.
        removal: KeyRemoval,
        /// The search that follows the removal.
        next: KeySearch,
    },
}

/// The removal of some records of a key.
#[derive(Debug)]
pub struct KeyRemoval(Box<Removal>);

impl KeyRemoval {
    /// Returns what the caller has to do next. Does not wait for a commit.
    ///
    /// # Errors
    /// The encoded ranges fail their check.
    pub fn step(&mut self, streams: &ReplicaStreams) -> Result<CleaningStep, StreamError> {
        self.0.step(streams)
    }
}

impl KeySearch {
    /// A search that reads all committed records of a stream, and changes nothing.
    #[must_use]
    pub fn new(stream: &str) -> KeySearch {
        KeySearch { stream: stream.to_owned(), end_sequence: u64::MAX, ..KeySearch::default() }
    }

    /// The search that removes what this one has found.
    #[must_use]
    pub fn removing(&self) -> KeySearch {
        KeySearch { removes: true, ..self.of_range(self.found.clone()) }
    }

    /// A search among the records that were appended since this one began.
    #[must_use]
    pub fn of_later_records(&self) -> KeySearch {
        self.of_range(self.end_sequence..u64::MAX)
    }

    /// The same search, also among the aborted and superseded records that the files still have.
    #[must_use]
    pub fn including_holes(&self) -> KeySearch {
        KeySearch { includes_holes: true, ..self.clone() }
    }

    fn of_range(&self, range: Range<u64>) -> KeySearch {
        KeySearch {
            stream_id: self.stream_id,
            timeline: self.timeline.clone(),
            first_sequence: range.start,
            next_sequence: range.start,
            end_sequence: range.end,
            is_done: range.is_empty(),
            ..KeySearch::new(&self.stream)
        }
    }

    /// The name of the stream.
    #[must_use]
    pub fn stream(&self) -> &str {
        &self.stream
    }

    /// Whether no step is left.
    #[must_use]
    pub fn is_done(&self) -> bool {
        self.is_done
    }

    /// The offsets that are left in the stream, or in the branch that is being read.
    #[must_use]
    pub fn unread(&self) -> Range<u64> {
        self.next_sequence..self.end_sequence
    }

    /// The number of records with the key so far.
    #[must_use]
    pub fn found_records(&self) -> u64 {
        self.found_records
    }

    /// The advice for records whose keys are unknown, if a repair has discarded any.
    #[must_use]
    pub fn describe_loss(&self) -> Option<String> {
        (self.lost_records > 0).then(|| {
            format!(
                "a repair has discarded {} records of {:?}, whose keys are unknown: replace each \
                 backup from before that repair",
                self.lost_records, self.stream
            )
        })
    }

    /// An append of one record without any effect. It is needed if the newest record of the stream
    /// has the key, because the newest record cannot become a hole.
    pub fn marker(&self) -> StreamAppend<'_> {
        // The stream may require a timestamp. The lowest one leaves its stream time as it is.
        let marker = StreamAppend::to(&self.stream).command(Command::Trim(0), Some(0));
        marker.identified(self.stream_id.unwrap_or(Lsn::NONE))
    }

    /// On a leader: reads the next records. May wait for the disk.
    ///
    /// # Errors
    /// [`StreamError::KeyNotErased`], or the stream cannot be read.
    pub fn step(&self, replica: &ReplicaStreams, key: &[u8]) -> Result<KeyStep, StreamError> {
        if is_server_stream(&self.stream) {
            return Err(StreamError::Unknown(self.stream.clone()));
        }
        replica.streams.with_table(StreamTable::check_no_lost_operations)?;
        let id = replica.streams.stream(&self.stream)?.id;
        let mut next = self.clone();
        let Some(stream) = replica.streams.committed_streams(&[id]).pop() else {
            return Ok(KeyStep::Next(next));
        };
        next.bind_to(replica, &stream)?;

        if let Some(branch_id) = self.branch_id {
            next.read_branch(replica, key, id, branch_id)?;
        } else if self.removes {
            return next.remove(replica, key);
        } else {
            next.read_stream(replica, key, &stream, |_| ())?;
        }
        Ok(KeyStep::Next(next))
    }

    /// In the first step, ties the search to this stream and timeline. Later, fails if either has
    /// changed, because the offsets of earlier steps would then belong to other records.
    fn bind_to(&mut self, replica: &ReplicaStreams, stream: &Stream) -> Result<(), StreamError> {
        let timeline = timeline_of(replica.log.shared());
        if *self.stream_id.get_or_insert(stream.id) != stream.id
            || *self.timeline.get_or_insert_with(|| timeline.clone()) != timeline
        {
            return Err(self.refusal("the stream was replaced or rolled back: erase again"));
        }
        self.end_sequence = self.end_sequence.min(stream.next_sequence);
        Ok(())
    }

    /// One step of the second search: reads on, and returns the removal of the records with the
    /// key.
    fn remove(mut self, replica: &ReplicaStreams, key: &[u8]) -> Result<KeyStep, StreamError> {
        let Some(mut removal) = Removal::for_erasure(replica, &self.stream)? else {
            return Ok(KeyStep::Next(self));
        };
        let stream = removal.stream().clone();
        self.bind_to(replica, &stream)?;

        let mut reported_end = stream.first_sequence;
        let mut needs_marker = false;
        self.read_stream(replica, key, &stream, |record| {
            needs_marker = is_newest(&stream, record.sequence);
            if !needs_marker {
                removal.keep_unread(reported_end..record.sequence);
                removal.remove(record);
                reported_end = record.sequence + 1;
            }
        })?;
        if needs_marker {
            return Ok(KeyStep::NeedsMarker);
        }
        if reported_end == stream.first_sequence {
            return Ok(KeyStep::Next(self));
        }
        Ok(KeyStep::Remove { removal: KeyRemoval(Box::new(removal)), next: self })
    }

    /// Reads on in the stream itself, and visits the records with the key.
    fn read_stream(
        &mut self,
        replica: &ReplicaStreams,
        key: &[u8],
        stream: &Stream,
        mut visit: impl FnMut(&StreamRecord),
    ) -> Result<(), StreamError> {
        let end_sequence =
            if self.removes { self.removable_end(stream)? } else { self.end_sequence };
        self.read(replica, key, stream, end_sequence, |search, record| {
            let sequence = record.sequence;
            if stream.origin_id_of(sequence) != stream.id {
                return Err(search.refusal(format!(
                    "the record at offset {sequence} has the key, and is inherited from another \
                     stream. Delete this branch or trim it past that offset, and erase the key in \
                     its source"
                )));
            }
            if stream.is_closed && is_newest(stream, sequence) {
                return Err(search.refusal(
                    "the last record of this closed stream has the key. Copy the other records to \
                     a new stream, and erase the whole stream",
                ));
            }
            if search.found.is_empty() {
                search.found.start = sequence;
            }
            search.found.end = sequence + 1;
            search.found_records = search.found_records.saturating_add(1);
            visit(record);
            Ok(())
        })?;
        if self.next_sequence >= self.end_sequence {
            self.turn_to_branch(stream.id.next());
        }
        Ok(())
    }

    /// Where a removal has to stop: at the first record in an open transaction (the stable end) at
    /// the latest. Fails if the search has arrived there, and a later record has the key.
    fn removable_end(&self, stream: &Stream) -> Result<u64, StreamError> {
        let stable_end = stream.stable_end();
        if stable_end <= self.next_sequence && self.next_sequence < self.end_sequence {
            return Err(self.refusal(format!(
                "the record at offset {} has the key, and a transaction is open from offset \
                 {stable_end}. Wait for its end, or use `cairnlog transaction abort`, and erase \
                 again",
                self.end_sequence - 1
            )));
        }
        Ok(self.end_sequence.min(stable_end))
    }

    /// Restarts the position, to read the branches from this id on.
    fn turn_to_branch(&mut self, branch_id: Lsn) {
        self.branch_id = Some(branch_id);
        self.next_sequence = self.first_sequence;
    }

    /// Reads on in the first stream from `branch_id` on that inherits records of the source.
    fn read_branch(
        &mut self,
        replica: &ReplicaStreams,
        key: &[u8],
        source_id: Lsn,
        branch_id: Lsn,
    ) -> Result<(), StreamError> {
        let Some(branch) = next_heir(replica, source_id, branch_id) else {
            self.is_done = true;
            return Ok(());
        };
        if branch.id != branch_id {
            self.turn_to_branch(branch.id);
        }
        let inherited = inherited_from(&branch, source_id);
        self.next_sequence = self.next_sequence.max(inherited.start);
        let end_sequence = self.end_sequence.min(inherited.end);
        self.read(replica, key, &branch, end_sequence, |search, record| {
            Err(search.refusal(format!(
                "the branch {:?} inherits the record at offset {}, which has the key. Delete the \
                 branch or trim it past that offset, and erase again",
                branch.name, record.sequence
            )))
        })?;
        if self.next_sequence >= end_sequence {
            self.turn_to_branch(branch.id.next());
        }
        Ok(())
    }

    /// Moves the position one step toward `end_sequence`, and visits the records with the key.
    fn read(
        &mut self,
        replica: &ReplicaStreams,
        key: &[u8],
        stream: &Stream,
        end_sequence: u64,
        mut visit: impl FnMut(&mut KeySearch, &StreamRecord) -> Result<(), StreamError>,
    ) -> Result<(), StreamError> {
        self.next_sequence = self.next_sequence.max(stream.first_sequence);
        if !self.includes_holes {
            self.next_sequence = stream.holes().next_kept(self.next_sequence);
        }
        if self.next_sequence >= end_sequence {
            return Ok(());
        }
        let first_retained = replica.streams.retained(stream)?.first_sequence;
        if self.next_sequence < first_retained {
            return Err(self.refusal(format!(
                "the log's retention has dropped records that a backup or another node may still \
                 have. Remove the records of {:?} before offset {first_retained} with `cairnlog \
                 stream trim`, and erase again",
                stream.name
            )));
        }

        let mut records = match replica.read_identified(&stream.name, stream.id, self.next_sequence)
        {
            Ok(records) if self.includes_holes => records.including_holes(),
            Ok(records) => records,
            Err(error) => return self.handle_missing(replica, stream, error),
        };
        records.end_before(end_sequence);
        let view = replica.streams.view();
        let deadline_ms = view.disk().elapsed_ms() + STEP_MS_MAX;
        for _ in 0..STEP_RECORDS_MAX {
            let record = match records.next_record() {
                Ok(Some(record)) => record,
                Ok(None) => break,
                Err(error) => return self.handle_missing(replica, stream, error),
            };
            if record.record.envelope().key() == Some(key) {
                visit(self, &record)?;
            }
            self.next_sequence = record.sequence + 1;
            if view.disk().elapsed_ms() >= deadline_ms {
                break;
            }
        }
        Ok(())
    }

    /// Skips the records of an accepted loss. If a trim or retention has overtaken the reader, the
    /// next step decides.
    fn handle_missing(
        &mut self,
        replica: &ReplicaStreams,
        stream: &Stream,
        error: StreamError,
    ) -> Result<(), StreamError> {
        let StreamError::OutOfRange { sequence, range, .. } = &error else { return Err(error) };
        let missing = *sequence..range.start;
        if missing.is_empty() {
            return Err(error);
        }
        let present = replica.streams.retained(&replica.streams.stream(&stream.name)?)?;
        if present.first_sequence <= missing.start {
            let count = missing.end - missing.start - stream.holes().count_in(&missing);
            self.lost_records = self.lost_records.saturating_add(count);
            self.next_sequence = missing.end;
        }
        Ok(())
    }

    pub(super) fn refusal(&self, reason: impl Into<String>) -> StreamError {
        StreamError::KeyNotErased { name: self.stream.clone(), reason: reason.into() }
    }
}

/// Looks for a key in raw batches. A backup can have records that a repair has discarded from the
/// log, and that no [`KeySearch`] finds.
pub struct KeyFinder<'a> {
    stream_ids: BTreeSet<Lsn>,
    key: &'a [u8],
}

impl<'a> KeyFinder<'a> {
    /// Searches the streams that have these names in the content of a checkpoint. `None` if it has
    /// none of them.
    ///
    /// # Errors
    /// `checkpoint` fails, or its table of streams is damaged.
    pub fn new(
        checkpoint: &mut dyn Read,
        names: &BTreeSet<&str>,
        key: &'a [u8],
    ) -> io::Result<Option<KeyFinder<'a>>> {
        let mut stream_ids = BTreeSet::new();
        StreamTable::read_with(checkpoint, |_, stream| {
            if names.contains(&*stream.name) {
                stream_ids.insert(stream.id);
            }
            Ok(())
        })?;
        Ok((!stream_ids.is_empty()).then_some(KeyFinder { stream_ids, key }))
    }

    /// Whether it searches the stream with this id.
    #[must_use]
    pub fn searches(&self, stream_id: Lsn) -> bool {
        self.stream_ids.contains(&stream_id)
    }

    /// The number of records with the key in an intact batch.
    ///
    /// # Errors
    /// The records of the batch are malformed.
    pub fn count_in(&self, header: &BatchHeader, batch: &[u8]) -> Result<u64, Fault> {
        if header.is_lost_range() {
            return Ok(0);
        }
        let mut runs = stream_runs(header, batch);
        runs.retain(|run| match StreamRun::of(run) {
            Some(StreamRun::Records { stream_id, .. }) => self.stream_ids.contains(&stream_id),
            _ => false,
        });
        if runs.is_empty() {
            return Ok(0);
        }
        if header.has_bundles {
            let expanded = expand(header, batch)?;
            return self.count_in(&expanded.header, &expanded.bytes);
        }
        let places = record_places(header, batch)?;
        let mut count = 0;
        for run in runs {
            for place in
                places.iter().skip(run.first_record as usize).take(run.record_count as usize)
            {
                let key = Envelope::of_valid(&batch[place.envelope()]).key();
                count += u64::from(key == Some(self.key));
            }
        }
        Ok(count)
    }
}

/// The output has no key (KEY-ERASURE-2).
impl std::fmt::Debug for KeyFinder<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("KeyFinder").field("stream_ids", &self.stream_ids).finish_non_exhaustive()
    }
}

fn is_newest(stream: &Stream, sequence: u64) -> bool {
    sequence + 1 == stream.next_sequence
}

/// The offsets of a branch whose records were appended to the source.
fn inherited_from(branch: &Stream, source_id: Lsn) -> Range<u64> {
    let mut start = branch.first_sequence;
    for extent in branch.extents() {
        if extent.stream_id == source_id {
            return start..extent.end_sequence;
        }
        start = start.max(extent.end_sequence);
    }
    start..start
}

/// The first stream from `first_id` on that inherits records of the source, also indirectly.
fn next_heir(replica: &ReplicaStreams, source_id: Lsn, first_id: Lsn) -> Option<Stream> {
    let has_branches = replica.streams.with_table(|table| {
        table.find_by_id(source_id).is_some_and(|source| table.has_branches(source))
    });
    if !has_branches {
        return None;
    }
    let mut heir = None;
    replica.streams.scan_from(first_id, |stream| {
        if stream.is_left_to_branches() || inherited_from(stream, source_id).is_empty() {
            return ControlFlow::Continue(());
        }
        heir = Some(stream.clone());
        ControlFlow::Break(())
    });
    heir
}
