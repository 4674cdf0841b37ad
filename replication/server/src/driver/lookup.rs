//! Runs a [`Lookup`] on the log, and turns its result into an event. The catch-up thread and the
//! simulator share this code.
//!
//! A lookup is a request of the protocol that needs the disk, mostly a read for a peer. A flow is
//! one transfer of the log to one peer.

use cairnlog_engine::errors::ReadError;
use cairnlog_engine::replica::{LogPosition, Replica};
use cairnlog_protocol::action::{Lookup, ReadRequest};
use cairnlog_protocol::node_id::NodeId;
use cairnlog_protocol::segment_offset::SegmentOffset;

use super::event::Event;
use super::snapshot_sender::SnapshotSender;
use super::storage::Storage;

/// The event that reports a read error for a lookup. `None` for lookups that report their
/// failures in another way.
pub(crate) fn failure_of(lookup: &Lookup) -> Option<Event> {
    match *lookup {
        Lookup::Read(ReadRequest { peer, flow: number, .. })
        | Lookup::Chunk { peer, flow: number, .. }
        | Lookup::HorizonCheckpoint { peer, flow: number }
        | Lookup::InGap { peer, number, .. }
        | Lookup::Position { peer, number, .. } => Some(Event::ReadFailed { peer, number }),
        Lookup::PositionForSender { peer, number, .. } => {
            Some(Event::OwnPositionFound { peer, number, position: None })
        }
        Lookup::Checkpoint { .. } | Lookup::SaveState(_) | Lookup::SaveLineages(_) => None,
    }
}

/// Runs the lookup. `chunk_bytes` limits the size of a checkpoint chunk. Returns `None` for
/// [`Lookup::SaveLineages`], which the caller carries out, and which has no result.
pub(crate) fn run_lookup(
    lookup: &Lookup,
    storage: &Storage,
    snapshots: &mut SnapshotSender,
    chunk_bytes: usize,
) -> Option<Event> {
    match *lookup {
        Lookup::SaveState(ref state) => {
            Some(Event::OperationEnded(storage.save_cluster_state(state)))
        }
        Lookup::SaveLineages(_) => None,
        Lookup::Read(request) => {
            // A flow continues with batches once the peer has installed its checkpoint.
            snapshots.close_if_sent(request.peer, request.flow);
            let bytes_max = usize::try_from(request.bytes_max).unwrap_or(usize::MAX);
            match storage.read(request.peer, request.flow, request.from, bytes_max) {
                Ok(slice) => Some(Event::SliceRead { request, slice, gives_way_to: None }),
                Err(_) => failure_of(lookup),
            }
        }
        Lookup::Checkpoint { peer, number } => {
            // An unreadable checkpoint is treated as a missing checkpoint.
            let offer = snapshots.find(storage, peer, number).unwrap_or(None);
            Some(Event::CheckpointFound { peer, number, offer })
        }
        Lookup::Chunk { peer, flow, offset } => {
            match snapshots.read(peer, flow, offset, chunk_bytes) {
                Some(bytes) => Some(Event::ChunkRead { peer, flow, offset, bytes }),
                None => failure_of(lookup),
            }
        }
        Lookup::HorizonCheckpoint { peer, flow } => {
            match snapshots.find_horizon(storage, peer, flow) {
                Some((lsn, bytes)) => {
                    Some(Event::HorizonCheckpointFound { peer, flow, lsn, bytes })
                }
                None => failure_of(lookup),
            }
        }
        Lookup::Position { peer, number, at } => {
            if let Some(offer) = snapshots.find_short(storage, peer, number, at) {
                return Some(Event::CheckpointFound { peer, number, offer: Some(offer) });
            }
            find_start(storage.replica(), peer, number, at).ok().or_else(|| failure_of(lookup))
        }
        Lookup::PositionForSender { peer, number, at } => {
            let position = storage.replica().place_at(at.into()).unwrap_or(None);
            Some(Event::OwnPositionFound { peer, number, position })
        }
        Lookup::InGap { peer, number, at, position } => {
            // The logs diverge in a range that compaction has removed here, so the peer has
            // supplied the position. Check it against this log (GAPS-2).
            let is_contained = SegmentOffset::of(&position) == at
                && storage.replica().holds(position).unwrap_or(false);
            let found = Event::PositionFound { peer, number, position: Some(position) };
            if is_contained { Some(found) } else { failure_of(lookup) }
        }
    }
}

/// Looks up where the flow to a peer starts, if the logs diverge at `at`.
fn find_start(
    replica: &Replica,
    peer: NodeId,
    number: u64,
    at: SegmentOffset,
) -> Result<Event, ReadError> {
    let divergence = replica.place_at(at.into())?;
    if divergence.is_none() && replica.has_gap_at(at.into())? {
        return Ok(Event::GapFound { peer, number });
    }
    let position = divergence.map(|divergence| start_of_flow(replica, divergence));
    Ok(Event::PositionFound { peer, number, position })
}

/// Where a flow starts if the logs diverge at `divergence`.
///
/// If that is directly after a segment header, the peer may have that header from another leader,
/// so the flow starts before the header. Exception: after a batch of the current epoch, the header
/// is this leader's. The peer would also refuse an earlier start there, because it never truncates
/// what its current leader has sent.
fn start_of_flow(replica: &Replica, divergence: LogPosition) -> LogPosition {
    if divergence.epoch == replica.epoch() {
        return divergence;
    }
    replica.before_segment_header(divergence)
}
