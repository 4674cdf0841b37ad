//! Runs a [`Lookup`] on the log, and turns its result into an event. The catch-up thread and the
//! simulator share this code.

use super::event::Event;
use super::snapshot_sender::SnapshotSender;
use super::storage::Storage;
use crate::protocol::action::{Lookup, ReadAsked};

impl Lookup {
    /// The result if the log cannot be read.
    pub(crate) fn failed(&self) -> Option<Event> {
        match *self {
            Lookup::Read(ReadAsked { peer, stream: number, .. })
            | Lookup::Chunk { peer, stream: number, .. }
            | Lookup::Position { peer, number, .. } => Some(Event::Unread(peer, number)),
            _ => None,
        }
    }

    /// Runs the request. Chunks of checkpoints have at most `chunk_bytes`. `None` if there is no
    /// result: the caller stores the lineages.
    pub(crate) fn run(
        &self,
        storage: &Storage,
        snapshots: &mut SnapshotSender,
        chunk_bytes: usize,
    ) -> Option<Event> {
        match *self {
            Lookup::SaveState(ref state) => Some(Event::Ended(storage.note(state))),
            Lookup::SaveLineages(_) => None,
            Lookup::Read(asked) => {
                let bytes_max = usize::try_from(asked.bytes_max).unwrap_or(usize::MAX);
                let read = storage.read((asked.peer, asked.stream), asked.from, bytes_max);
                read.map_or_else(|_| self.failed(), |piece| Some(Event::Read(asked, piece)))
            }
            Lookup::Checkpoint { peer, number } => {
                let found = snapshots.find(storage, peer, number);
                Some(Event::SnapshotFound(peer, number, found.ok().flatten()))
            }
            Lookup::Chunk { peer, stream, offset } => {
                let read = snapshots.read(peer, stream, offset, chunk_bytes);
                let read = read.map(|bytes| Event::StateRead(peer, stream, offset, bytes));
                read.or_else(|| self.failed())
            }
            Lookup::Position { peer, number, at } => {
                let place = storage.replica().place_at(at);
                place.map_or_else(|_| self.failed(), |at| Some(Event::Placed(peer, number, at)))
            }
        }
    }
}
