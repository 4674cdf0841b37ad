//! Checks the streams of all nodes at the end of a run.
//!
//! Invariants
//!  SIM-STREAMS-1. A table that has followed the log through every change of leader equals one that
//!      is read again, and all nodes have the same streams.
//!  SIM-STREAMS-2. Every stream has all of its records, unless it is cleaned or has aborts.
//!  SIM-STREAMS-3. The streams of jobs and of results have as many records as the history.
//!  SIM-STREAMS-4. Records keep their envelopes, and the stream time of a stream never decreases.

use cairnlog_engine::Lsn;
use cairnlog_engine::streams::server::ReplicaStreams;
use cairnlog_engine::streams::{StreamError, StreamRecord};
use cairnlog_protocol::node_id::NodeId;

use super::World;
use super::request::{JOBS, KEY, RESULTS, STREAMS_WITH_ENVELOPES};
use crate::sim::Broken;
use crate::sim::keyed::KEYED_STREAMS;
use crate::sim::record::LIMITED_STREAMS;
use crate::sim::transactional::TRANSACTIONAL_STREAMS;

/// What all nodes must agree on about a stream.
#[derive(Debug, PartialEq, Eq)]
struct StreamState {
    name: String,
    id: Lsn,
    next_sequence: u64,
    is_closed: bool,
    removed_records: u64,
    revision: Lsn,
}

impl World {
    pub(super) fn check_streams(&mut self) -> Result<(), Broken> {
        let mut previous: Option<Vec<StreamState>> = None;
        for id in self.node_ids() {
            let states = self.check_streams_of(id)?;
            if previous.as_ref().is_some_and(|previous| *previous != states) {
                let text = format!("node {id} has other streams: {states:?}, not {previous:?}");
                return Err(Broken(text));
            }
            previous = Some(states);
        }

        let states = previous.unwrap_or_default();
        let history = self.checker.history();
        for (name, expected) in [(JOBS, history.jobs()), (RESULTS, history.results())] {
            let state = states.iter().find(|state| state.name == name);
            if state.map_or(0, |state| state.next_sequence) != expected {
                return Err(Broken(format!("{name} should have {expected} records: {state:?}")));
            }
        }
        Ok(())
    }

    fn check_streams_of(&mut self, id: NodeId) -> Result<Vec<StreamState>, Broken> {
        let keeps_whole_log = self.log_settings.retain_bytes.is_none();
        let process = self.process_mut(id).expect("all nodes have recovered");
        let replica = process.storage.replica();
        // A leader steps down, so that its table drops the records that are not committed.
        replica.follow();
        process.tables.finish(replica);

        let failure = |error: StreamError| Broken(format!("in the end node {id}: {error}"));
        let reread = ReplicaStreams::open(replica).map_err(failure)?;
        let states = states_of(&reread).map_err(failure)?;
        if let Some(followed) = process.tables.streams() {
            let followed_states = states_of(followed).map_err(failure)?;
            if followed_states != states {
                let text = format!("node {id} has the streams {followed_states:?}, not {states:?}");
                return Err(Broken(text));
            }
        }
        if keeps_whole_log {
            check_all_records(&reread).map_err(|text| Broken(format!("node {id}, {text}")))?;
        }
        self.check_table_of_streams(&reread).map_err(|text| Broken(format!("node {id} {text}")))?;
        self.check_limited_streams(&reread).map_err(|text| Broken(format!("node {id} {text}")))?;
        self.check_keyed_streams(&reread, reread.committed_lsn())
            .and_then(|_| self.check_transactions(&reread, reread.committed_lsn()))
            .map_err(|text| Broken(format!("in the end node {id}: {text}")))?;
        Ok(states)
    }
}

/// SIM-STREAMS-2 and SIM-STREAMS-4, in a log that was never trimmed.
pub(super) fn check_all_records(streams: &ReplicaStreams) -> Result<(), String> {
    for state in states_of(streams).map_err(|error| error.to_string())? {
        if KEYED_STREAMS.iter().any(|stream| stream.name == state.name)
            || TRANSACTIONAL_STREAMS.contains(&&*state.name)
        {
            continue;
        }
        check_records(streams, &state).map_err(|text| format!("stream {}: {text}", state.name))?;
    }
    Ok(())
}

fn states_of(streams: &ReplicaStreams) -> Result<Vec<StreamState>, StreamError> {
    let (infos, _) = streams.list("", None, usize::MAX)?;
    let states = infos.into_iter().map(|info| StreamState {
        name: info.name,
        id: info.id,
        next_sequence: info.sequences.end,
        is_closed: info.is_closed,
        removed_records: info.removed_records,
        revision: info.revision,
    });
    Ok(states.collect())
}

fn check_records(streams: &ReplicaStreams, state: &StreamState) -> Result<(), String> {
    let mut count = 0;
    if LIMITED_STREAMS.contains(&&*state.name) {
        count = streams.info(&state.name).0.map_err(|error| error.to_string())?.sequences.start;
    }
    let mut stream_time_ms = 0;
    let key = STREAMS_WITH_ENVELOPES.contains(&&*state.name).then_some(KEY);
    for next in streams.read(&state.name, count).map_err(|error| error.to_string())? {
        let StreamRecord { sequence, record, .. } = next.map_err(|error| error.to_string())?;
        if record.envelope().key() != key {
            return Err(format!("record {sequence} has the envelope {:?}", record.envelope()));
        }
        if record.stream_time_ms() < stream_time_ms {
            return Err(format!("the stream time of record {sequence} is below {stream_time_ms}"));
        }
        stream_time_ms = record.stream_time_ms();
        if sequence != count {
            return Err(format!("record {sequence} follows {count} records"));
        }
        count += 1;
    }
    if count != state.next_sequence {
        return Err(format!("it has {count} of {} records", state.next_sequence));
    }
    Ok(())
}
