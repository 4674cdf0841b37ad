//! An operator who erases [`ERASED_KEY`] again and again, one step at a time on whichever node
//! leads. Passes, clients and faults come between these steps.
//!
//! Invariant SIM-KEYS-6. After an erasure, no record that was committed at its start has the key.

use cairnlog_engine::Lsn;
use cairnlog_engine::streams::StreamError;
use cairnlog_engine::streams::server::{CleaningStep, KeyRemoval, KeySearch, KeyStep};
use cairnlog_protocol::node_id::NodeId;

use super::World;
use super::keys::small_limits;
use super::replays::read;
use crate::sim::Broken;
use crate::sim::keyed::{Action, Content, ERASED_KEY, KEYED_STREAMS};

/// The share of turns without an erasure in which one begins.
const BEGIN_PER_MILLE: u64 = 100;

/// An erasure that has begun.
pub(super) struct KeyErasure {
    stream: usize,
    search: KeySearch,
    /// Once the first search is done: the offset at which it has ended.
    searched_end: Option<u64>,
    /// A leader that has committed less is deposed, and would not respond.
    committed_lsn: Lsn,
    removal: Option<PendingRemoval>,
}

/// A step that waits for its `remove`.
struct PendingRemoval {
    process_number: u64,
    removal: KeyRemoval,
    next: KeySearch,
}

impl World {
    /// Begins an erasure or takes its next step, if this node leads.
    pub(super) fn erase_key(&mut self, id: NodeId) -> Result<(), Broken> {
        if self.streams_of_leader(id).is_none() || !self.running(id).is_append_target() {
            return Ok(());
        }
        let Some(committed_lsn) = self.readable_lsn(id) else { return Ok(()) };
        if self.keyed.erasure.is_none() && self.random.per_mille(BEGIN_PER_MILLE) {
            let stream = self.random.index(KEYED_STREAMS.len());
            let search = KeySearch::new(KEYED_STREAMS[stream].name);
            self.keyed.erasure = Some(KeyErasure {
                stream,
                search,
                searched_end: None,
                committed_lsn,
                removal: None,
            });
        }
        let erasure = self.keyed.erasure.take_if(|erasure| erasure.committed_lsn <= committed_lsn);
        let Some(mut erasure) = erasure else { return Ok(()) };
        erasure.committed_lsn = committed_lsn;
        match erasure.removal.take() {
            Some(pending) if pending.process_number == self.running(id).number => {
                self.continue_removal(id, erasure, pending)
            }
            _ => self.continue_search(id, erasure),
        }
    }

    fn continue_search(&mut self, id: NodeId, mut erasure: KeyErasure) -> Result<(), Broken> {
        let name = KEYED_STREAMS[erasure.stream].name;
        let Some(streams) = self.streams_of_leader(id) else { return Ok(()) };
        // SIM-KEYS-4 cannot tell the `remove` of an erasure from that of a pass.
        let info = streams.info(name).0.ok().filter(|info| info.options.keys.is_some());
        let Some(info) = info else { return Ok(()) };
        let step = match erasure.search.step(streams, &ERASED_KEY.to_le_bytes()) {
            Ok(step) => step,
            // The stream was replaced or rolled back.
            Err(StreamError::KeyNotErased { .. }) => return Ok(()),
            Err(error) => return Err(Broken(format!("a search of node {id} fails: {error}"))),
        };
        match (step, erasure.searched_end) {
            (KeyStep::Next(next), _) if !next.is_done() => erasure.search = next,
            (KeyStep::Next(found), None) if found.found_records() == 0 => return Ok(()),
            (KeyStep::Next(found), None) => {
                erasure.searched_end = Some(found.unread().end);
                erasure.search = found.removing();
            }
            (KeyStep::Next(_), Some(end)) => {
                let left = read(streams, name, info.sequences.start, usize::MAX).map_err(Broken)?;
                if left.range(..end).any(|(_, content)| content.key() == Some(ERASED_KEY)) {
                    return Err(Broken(format!("node {id} has the erased key in {name}")));
                }
                self.keyed.report.erased_keys += 1;
                return Ok(());
            }
            (KeyStep::NeedsMarker, _) => {
                self.send_keyed_change(id, erasure.stream, Action::Append(Content::Marker))?;
            }
            (KeyStep::Remove { removal, next }, _) => {
                let process = self.running_mut(id);
                let process_number = process.number;
                let cleaner = process.tables.cleaner(small_limits(process_number));
                let is_in_pass = cleaner.is_some_and(|(cleaner, _)| cleaner.has_pass());
                self.keyed.report.erasures_in_passes += u64::from(is_in_pass);
                erasure.removal = Some(PendingRemoval { process_number, removal, next });
            }
        }
        self.keyed.erasure = Some(erasure);
        Ok(())
    }

    fn continue_removal(
        &mut self,
        id: NodeId,
        mut erasure: KeyErasure,
        mut pending: PendingRemoval,
    ) -> Result<(), Broken> {
        let Some(streams) = self.streams_of_leader(id) else { return Ok(()) };
        let step = pending.removal.step(streams);
        match step.map_err(|error| Broken(format!("an erasure of node {id} fails: {error}")))? {
            CleaningStep::Done { .. } => erasure.search = pending.next,
            CleaningStep::Cancelled => {}
            CleaningStep::Submit(operation) => {
                self.append_removal(id, &operation)?;
                erasure.removal = Some(pending);
            }
            _ => erasure.removal = Some(pending),
        }
        self.keyed.erasure = Some(erasure);
        Ok(())
    }
}
