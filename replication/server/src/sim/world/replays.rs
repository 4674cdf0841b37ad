//! Reads the streams that keep the last record of each key, and compares them with the oracle in
//! `check::keys`: on running nodes, at the end of a run, and in each restored or rolled back log.
//!
//! Invariant SIM-KEYS-5. A reader that changes nodes has the right value for each key, if it gets
//! from the start to the end within the tombstones' time, counting the lag of its nodes.

use std::collections::BTreeMap;

use cairnlog_engine::Lsn;
use cairnlog_engine::streams::server::ReplicaStreams;
use cairnlog_protocol::node_id::NodeId;

use super::World;
use super::keys::RETURN_MS;
use crate::sim::Broken;
use crate::sim::check::{DiskState, Removed, Twin};
use crate::sim::keyed::{Content, KEYED_STREAMS, LASTING_STREAM, Values};

/// The share of turns in which a node replays a whole stream.
const REPLAY_PER_MILLE: u64 = 500;
/// The moving reader takes at most this many records from one node.
const RECORDS_PER_NODE_MAX: usize = 8;

/// A replay that continues on another node after a few records.
pub(super) struct MovingReader {
    stream: usize,
    /// See [`Twin::start_lsn`]. The reader starts over after a trim or a deletion.
    start_lsn: Option<Lsn>,
    next_sequence: u64,
    values: Values,
    first_node: NodeId,
    /// The time of the oldest state that it has read from, and the LSN of the newest one.
    oldest_ms: u64,
    newest_lsn: Lsn,
}

impl World {
    /// Lets the readers use a random node.
    pub(super) fn read_keyed_streams(&mut self) -> Result<(), Broken> {
        let id = self.random.pick(&self.node_ids());
        let Some(end_lsn) = self.readable_lsn(id) else { return Ok(()) };
        let failure = |text| Broken(format!("node {id}, at LSN {end_lsn}: {text}"));
        if self.random.per_mille(REPLAY_PER_MILLE) {
            let stream = self.random.index(KEYED_STREAMS.len());
            self.replay_on_node(id, stream, end_lsn).map_err(failure)?;
        }
        self.move_reader(id, end_lsn).map_err(failure)
    }

    /// The LSN up to which a node shows its streams. `None` if it cannot be read, or if its table
    /// may come from a checkpoint that its log has not committed yet.
    pub(super) fn readable_lsn(&mut self, id: NodeId) -> Option<Lsn> {
        if !self.is_awake(id) || self.disk_state(id) == DiskState::Damaged {
            return None;
        }
        let known_lsn = self.checker.history().end_lsn();
        let process = self.running_mut(id);
        if process.tables.awaits_commit() {
            return None;
        }
        let replica = process.storage.replica();
        process.tables.update_streams(replica);
        let end_lsn = process.tables.streams()?.committed_lsn();
        let checkpoint_lsn = replica.log().checkpoints().first().copied().unwrap_or(Lsn::NONE);
        let table_lsn = checkpoint_lsn.max(replica.horizon_lsn()).max(replica.state_lsn());
        (table_lsn..=known_lsn).contains(&end_lsn).then_some(end_lsn)
    }

    /// The streams of a node, and what one of them must have. `None` if the node leads, and has
    /// created, trimmed or deleted the stream without a commit.
    fn twin_on(&self, id: NodeId, stream: usize, end_lsn: Lsn) -> Option<(&ReplicaStreams, Twin)> {
        let streams = self.running(id).tables.streams()?;
        let twin = self.checker.history().keys().twin_at(stream, end_lsn);
        let (info, _) = streams.info(KEYED_STREAMS[stream].name);
        let is_same =
            info.is_ok_and(|info| info.id < end_lsn && info.sequences.start == twin.start);
        (is_same || streams.led().get() == 0).then_some((streams, twin))
    }

    fn replay_on_node(&mut self, id: NodeId, stream: usize, end_lsn: Lsn) -> Result<(), String> {
        let Some((streams, twin)) = self.twin_on(id, stream, end_lsn) else { return Ok(()) };
        let removed = self.check_replay(streams, stream, &twin)?;
        self.keyed.report.replays_across_holes += u64::from(removed.records > 0);
        self.keyed.report.replays_without_tombstones += u64::from(!removed.keys.is_empty());
        if stream == LASTING_STREAM {
            self.follow_absence(id, &removed);
        }
        Ok(())
    }

    /// Notes what the absent node misses, and ends the absence when it has passed as the leader.
    fn follow_absence(&mut self, id: NodeId, removed: &Removed) {
        let Some(mut absence) = self.keyed.absence.take() else { return };
        let lacks_tombstone = removed.keys.iter().any(|key| absence.values.contains_key(key));
        absence.has_missed_tombstone |= lacks_tombstone && self.now_ms < RETURN_MS;
        if id == absence.node && lacks_tombstone && self.streams_of_leader(id).is_some() {
            self.keyed.report.leaders_after_absence += u64::from(absence.has_missed_tombstone);
        } else {
            self.keyed.absence = Some(absence);
        }
    }

    /// Checks a table that has exactly the committed records before `end_lsn`. Returns how many
    /// records were removed.
    pub(super) fn check_keyed_streams(
        &self,
        streams: &ReplicaStreams,
        end_lsn: Lsn,
    ) -> Result<u64, String> {
        let history = self.checker.history();
        if !self.keyed.is_on || end_lsn > history.end_lsn() {
            return Ok(0);
        }
        let mut removed_records = 0;
        for stream in 0..KEYED_STREAMS.len() {
            let twin = history.keys().twin_at(stream, end_lsn);
            removed_records += self.check_replay(streams, stream, &twin)?.records;
        }
        Ok(removed_records)
    }

    fn check_replay(
        &self,
        streams: &ReplicaStreams,
        stream: usize,
        twin: &Twin,
    ) -> Result<Removed, String> {
        let name = KEYED_STREAMS[stream].name;
        if twin.start_lsn.is_none() && !streams.has(name) {
            return Ok(Removed::default());
        }
        let found = read(streams, name, twin.start, usize::MAX)?;
        twin.check_replay(&found, self.now_ms).map_err(|text| format!("{name} {text}"))
    }

    /// SIM-KEYS-5.
    fn move_reader(&mut self, id: NodeId, end_lsn: Lsn) -> Result<(), String> {
        let records_max = 1 + self.random.index(RECORDS_PER_NODE_MAX);
        let any_stream = self.random.index(KEYED_STREAMS.len());
        let reader = self.keyed.reader.take();
        let stream = reader.as_ref().map_or(any_stream, |reader| reader.stream);
        let Some((streams, twin)) = self.twin_on(id, stream, end_lsn) else { return Ok(()) };
        let mut reader = reader.unwrap_or_else(|| MovingReader {
            stream,
            start_lsn: twin.start_lsn,
            next_sequence: twin.start,
            values: Values::new(),
            first_node: id,
            oldest_ms: twin.time_ms,
            newest_lsn: end_lsn,
        });
        if twin.start_lsn.is_none() || twin.start_lsn != reader.start_lsn {
            return Ok(());
        }

        let options = KEYED_STREAMS[stream];
        let failure = |text| format!("the reader of {} {text}", options.name);
        let found = read(streams, options.name, reader.next_sequence.min(twin.end), records_max)?;
        for (sequence, content) in &found {
            twin.check_record(*sequence, *content).map_err(failure)?;
            content.apply_to(&mut reader.values);
            reader.next_sequence = sequence + 1;
            reader.oldest_ms = reader.oldest_ms.min(twin.time_ms);
            reader.newest_lsn = reader.newest_lsn.max(end_lsn);
        }
        if found.len() == records_max || end_lsn < reader.newest_lsn {
            self.keyed.reader = Some(reader);
        } else if self.now_ms < reader.oldest_ms + options.tombstone_seconds * 1000 {
            twin.check_values(&reader.values).map_err(failure)?;
            self.keyed.report.moved_readers += u64::from(id != reader.first_node);
        }
        Ok(())
    }
}

/// Up to `records_max` records from the offset `start` on, by their offsets.
pub(super) fn read(
    streams: &ReplicaStreams,
    name: &str,
    start: u64,
    records_max: usize,
) -> Result<BTreeMap<u64, Content>, String> {
    let failure = |error| format!("cannot read {name} from offset {start}: {error}");
    let mut found = BTreeMap::new();
    let mut sequence_min = start;
    for next in streams.read(name, start).map_err(failure)?.take(records_max) {
        let next = next.map_err(failure)?;
        let content = Content::of(&next.record).filter(|_| next.sequence >= sequence_min);
        let Some(content) = content else {
            return Err(format!("{name} has {next:?} from offset {sequence_min} on"));
        };
        found.insert(next.sequence, content);
        sequence_min = next.sequence + 1;
    }
    Ok(found)
}
