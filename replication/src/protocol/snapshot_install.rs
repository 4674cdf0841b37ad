//! Installs a checkpoint on a replica that needs records which the sender has trimmed.
//!
//! A leader, or the voter from which a candidate fetches, offers the start of its log and its
//! newest checkpoint. The receiver requests the checkpoint in chunks. Its old log and state stay
//! until it has the whole checkpoint. Then its log starts at the offered position.
//! `Replica::begin_anew` refuses to drop records that the sender's log contains.
//!
//! Invariants
//!
//! - A1. A log starts anew only for the promised leader, or for the voter that this candidate
//!   fetches from, and only with the whole checkpoint. Tests:
//!   `a_log_starts_anew_after_the_whole_checkpoint`, `a_candidate_installs_a_checkpoint_and_leads`.
//! - A2. The receiver acknowledges nothing, and does not report itself ready, before its log has
//!   started anew. Same tests.
//! - A3. A replica is offered a checkpoint only if its log diverges before the start of the
//!   sender's log. Test: `a_checkpoint_is_offered_only_if_needed`.
//! - A4. A replica that missed more epochs than a summary contains gets the missing records, not a
//!   checkpoint. Test: `many_missed_epochs_need_no_checkpoint`.
//! - A5. A candidate that installs a checkpoint leads only after it has every record that its
//!   voters had. Test: `a_candidate_installs_a_checkpoint_and_leads`.
//!
//! Limits: one chunk of at most [`PORTION_BYTES_MAX`] in flight, and [`STATE_BYTES_MAX`] for a
//! checkpoint.

use cairnlog_engine::replica::{LogPosition, LogStart};
use cairnlog_engine::{Lsn, Promise};

use super::action::{Action, Lookup, Notice, Operation, SnapshotChunk};
use super::divergence::{Summary, common_place};
use super::flows::StreamLookup;
use super::inbound::Inbound;
use super::message::Message;
use super::node::{Node, Role};
use super::node_id::NodeId;
use super::outbound::Outbound;
use super::quorum::position;
use crate::layout::layout;

/// Maximum size of a chunk: 256 KiB.
pub const PORTION_BYTES_MAX: usize = 256 << 10;
/// Maximum size of a checkpoint that is sent to another replica: 4 GiB. A million streams with
/// names of 37 B take 100 MB.
pub const STATE_BYTES_MAX: u64 = 4 << 30;

layout! {
    /// The offer of a log start and a checkpoint.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Offer {
        /// Where the sender's log starts.
        pub beginning: LogStart,
        /// LSN of the sender's newest checkpoint. It is committed, and not before the start of the
        /// log.
        pub state_lsn: Lsn,
        /// Size of the checkpoint.
        pub state_bytes: u64,
    }
}

/// A checkpoint that is being received.
#[derive(Clone, Copy, Debug)]
pub(super) struct IncomingCheckpoint {
    offer: Offer,
    /// Where this log diverges from the sender's, if that is known.
    kept: Option<(u64, u64)>,
    /// Offset behind the last chunk that was given to the disk.
    offset: u64,
    /// Number of the chunk that is being written.
    writes: Option<u64>,
}

impl Node {
    /// Result of [`Lookup::Checkpoint`]. `offer` is `None` if the log still has its first
    /// record, or there is no checkpoint yet. `mine` contains all epochs of the log, not only the
    /// newest.
    pub fn handle_beginning(
        &mut self,
        peer: NodeId,
        number: u64,
        offer: Option<Offer>,
        mine: &Summary,
    ) {
        let Some(lookup) = self.take_lookup(peer, number) else { return };
        // Only streams to candidates have an end.
        let serves = self.leads() || lookup.until.is_some();
        if lookup.promised != self.promised() || !serves {
            return;
        }
        // The peer missed more epochs than a summary contains.
        if let Some(at) = self.older_divergence(peer, &lookup, mine) {
            self.find_place(peer, StreamLookup { at, until: None, ..lookup });
            return;
        }
        let Some(offer) = offer.filter(|offer| lookup.at < position(&offer.beginning.at)) else {
            self.act(Action::Notice(Notice::TooFarBehind(peer)));
            if offer.is_none() {
                self.restart_stream(peer, mine);
            }
            return;
        };
        self.register_stream(peer, number, offer.beginning.at, lookup.until);
        let promised = lookup.promised;
        self.send(peer, Message::InstallSnapshot { stream: number, promised, offer });
    }

    /// Where a peer's log diverges, if only the older epochs of this log show it.
    fn older_divergence(
        &self,
        peer: NodeId,
        lookup: &StreamLookup,
        mine: &Summary,
    ) -> Option<(u64, u64)> {
        let is_unknown = lookup.at == (0, 0) && lookup.until.is_none();
        let theirs = self.peers.get(&peer).filter(|_| is_unknown)?.summary.as_ref()?;
        common_place(mine, theirs).filter(|at| *at > (0, 0))
    }

    /// A peer requests the next chunk.
    pub(super) fn send_chunk(&mut self, from: NodeId, stream: u64, offset: u64) {
        let is_offered = |out: &&mut Outbound| out.stream == stream && out.acked().is_none();
        if self.outbound(from).filter(is_offered).is_some() {
            self.act(Action::LookUp(Lookup::Chunk { peer: from, stream, offset }));
        }
    }

    /// Result of [`Lookup::Chunk`].
    pub fn handle_state_read(&mut self, peer: NodeId, stream: u64, offset: u64, bytes: Vec<u8>) {
        if self.outbound(peer).is_some_and(|outbound| outbound.stream == stream) {
            self.send(peer, Message::Chunk { stream, offset, bytes });
        }
    }

    /// A peer has trimmed records that this replica needs, and offers its checkpoint.
    pub(super) fn handle_snapshot(
        &mut self,
        from: NodeId,
        stream: u64,
        promised: Promise,
        offer: Offer,
        mine: &Summary,
    ) {
        if !self.accepts_stream(from, promised) {
            return;
        }
        // The divergence follows only from a summary that the peer sent after it made the same
        // promise.
        let theirs = match &self.role {
            Role::Candidate(candidate) => candidate.vote_of(from),
            _ => self.peers.get(&from).and_then(|peer| peer.summary.as_ref()),
        };
        let theirs = theirs.filter(|theirs| theirs.promised == promised);
        let kept = theirs.and_then(|theirs| common_place(mine, theirs));
        let incoming = IncomingCheckpoint { offer, kept, offset: 0, writes: None };
        self.inbound = Some(Inbound::with_checkpoint((from, stream), promised, incoming));
        if offer.state_bytes > 0 {
            self.send(from, Message::RequestChunk { stream, offset: 0 });
        } else {
            self.write_chunk(Vec::new());
        }
    }

    /// A chunk of the checkpoint arrived.
    pub(super) fn handle_chunk(&mut self, from: NodeId, stream: u64, offset: u64, bytes: Vec<u8>) {
        let promised = self.promised();
        let Some(inbound) = &mut self.inbound else { return };
        if (inbound.from, inbound.stream, inbound.promised) != (from, stream, promised) {
            return;
        }
        let is_next = inbound.incoming_checkpoint().is_some_and(|incoming| {
            let end = offset.saturating_add(bytes.len() as u64);
            let fits = (1..=PORTION_BYTES_MAX).contains(&bytes.len());
            incoming.writes.is_none()
                && offset == incoming.offset
                && fits
                && end <= incoming.offer.state_bytes
        });
        if is_next {
            self.write_chunk(bytes);
        } else {
            self.refuse_stream(from, stream);
            self.act(Action::Notice(Notice::Misbehaves(from)));
        }
    }

    fn write_chunk(&mut self, bytes: Vec<u8>) {
        let number = self.next_number();
        let Some(inbound) = &mut self.inbound else { return };
        let Some(incoming) = inbound.incoming_checkpoint() else { return };
        let Offer { state_lsn, state_bytes, .. } = incoming.offer;
        let offset = incoming.offset;
        incoming.offset += bytes.len() as u64;
        incoming.writes = Some(number);
        let is_last = incoming.offset == state_bytes;
        let chunk = SnapshotChunk { number, state_lsn, offset, bytes, is_last };
        self.act(Action::Run(Operation::TakeState(chunk)));
    }

    /// Result of [`Operation::TakeState`]: whether the chunk was written.
    pub fn handle_state_taken(&mut self, number: u64, done: bool) {
        let next_number = self.last_number + 1;
        let Some(inbound) = &mut self.inbound else { return };
        let from = inbound.from;
        let stream = inbound.stream;
        let Some(incoming) = inbound.incoming_checkpoint() else { return };
        if incoming.writes.take_if(|own| *own == number).is_none() {
            return;
        }
        let IncomingCheckpoint { offer, kept, offset, .. } = *incoming;
        if !done {
            self.refuse_stream(from, stream);
            return;
        }
        if let Role::Candidate(candidate) = &mut self.role {
            candidate.note_progress();
        }
        if offset < offer.state_bytes {
            self.send(from, Message::RequestChunk { stream, offset });
        } else {
            inbound.begin(next_number);
            self.last_number = next_number;
            let number = next_number;
            let Offer { beginning, state_lsn, .. } = offer;
            self.act(Action::Run(Operation::InstallSnapshot {
                number,
                beginning,
                kept,
                state_lsn,
            }));
        }
    }
}

impl IncomingCheckpoint {
    pub(super) fn at(&self) -> LogPosition {
        self.offer.beginning.at
    }
}

#[cfg(test)]
mod tests;
