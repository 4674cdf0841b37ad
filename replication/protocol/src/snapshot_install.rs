//! Installs a checkpoint on a replica that needs records which the sender has trimmed.
//!
//! A leader, or the voter from which a candidate fetches, offers the start of its log and its
//! newest checkpoint. The receiver requests the checkpoint in chunks. It keeps its old log and
//! state until the checkpoint is complete. Then its log *starts anew*: an empty log that begins at
//! the offered position replaces the old one. `Replica::begin_anew` refuses to drop records that
//! the sender's log contains. An interrupted transfer resumes (`partial_checkpoint`).
//!
//! The sender of a tiered log may offer a later start, and so omit its archived segments. The
//! driver decides that.
//!
//! The exchange is the start of a flow: one transfer of the log to one peer. The same chunks also
//! bring a checkpoint that the receiver needs before compacted batches. Its LSN is called the
//! horizon, and the receiver then keeps its log (`gaps`).
//!
//! Invariants
//!
//! - SNAPSHOT-1. A log starts anew only for the promised leader, or for the voter that this
//!   candidate fetches from, and only with the whole checkpoint. Tests:
//!   `a_log_starts_anew_after_the_whole_checkpoint`, `a_candidate_installs_a_checkpoint_and_leads`.
//! - SNAPSHOT-2. The receiver acknowledges nothing, and does not report itself ready, before its
//!   log has started anew. Same tests.
//! - SNAPSHOT-3. A replica is offered a checkpoint only if its log diverges before the offered
//!   start. Test: `a_checkpoint_is_offered_only_if_needed`.
//! - SNAPSHOT-4. A replica that missed more epochs than a summary contains gets the missing
//!   records, not a checkpoint. Test: `many_missed_epochs_need_no_checkpoint`.
//! - SNAPSHOT-5. A candidate that installs a checkpoint leads only after it has every record that
//!   its voters had. Test: `a_candidate_installs_a_checkpoint_and_leads`.
//!
//! Limits: one chunk of at most [`CHUNK_BYTES_MAX`] in flight. Only the disk limits a checkpoint.

use cairnlog_engine::Lsn;
use cairnlog_engine::replica::{LogStart, Promise};

use super::action::{Action, Lookup, Notice, Operation, Outcome, SnapshotChunk};
use super::divergence::{Summary, common_position};
use super::flows::FlowLookup;
use super::inbound::Inbound;
use super::message::Message;
use super::node::{Node, Role};
use super::node_id::NodeId;
use super::partial_checkpoint::OfferedCheckpoint;
use super::segment_offset::SegmentOffset;
use crate::layout::layout;

/// Maximum size of a chunk: 256 KiB.
pub const CHUNK_BYTES_MAX: usize = 256 << 10;

layout! {
    /// Describes the sender's checkpoint, and the position at which the receiver's new log would
    /// start.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Offer {
        /// Where the sender's log starts, or where its archived segments end.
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
    state_lsn: Lsn,
    state_bytes: u64,
    /// Where the log starts after the installation; `None` if the log is kept (`gaps`).
    beginning: Option<LogStart>,
    /// The end of the prefix that this log shares with the sender's log, if that is known.
    kept: Option<SegmentOffset>,
    /// The offset after the last chunk that was given to the disk.
    offset: u64,
    /// Number of the chunk that is being written.
    pending_write: Option<u64>,
}

impl Node {
    /// Offers a checkpoint to a peer that needs one. This handles the result of
    /// [`Lookup::Checkpoint`]: `offer` is `None` if the log was never trimmed, or there is no
    /// checkpoint yet. `own_summary` contains all epochs of the log, not only the newest.
    pub fn handle_checkpoint_found(
        &mut self,
        peer: NodeId,
        number: u64,
        offer: Option<Offer>,
        own_summary: &Summary,
    ) {
        let Some(lookup) = self.take_lookup(peer, number) else { return };
        // A node that is not the leader may send only to a candidate. Such a flow is recognized by
        // its fixed end, `until`.
        let may_send = self.leads() || lookup.until.is_some();
        if lookup.promised != self.promised() || !may_send {
            return;
        }

        // If the peer only missed more epochs than a summary lists, the full list of epochs shows
        // where the logs diverge, and the peer needs no checkpoint (SNAPSHOT-4).
        if let Some(at) = self.divergence_in_older_epochs(peer, &lookup, own_summary) {
            self.look_up_position(peer, FlowLookup { at, until: None, ..lookup });
            return;
        }
        let Some(offer) = offer else {
            self.act(Action::Notice(Notice::TooFarBehind(peer)));
            self.restart_flow(peer, own_summary);
            return;
        };
        // A checkpoint helps only a log that diverges before the offered start (SNAPSHOT-3).
        if lookup.at >= SegmentOffset::of(&offer.beginning.at) {
            self.act(Action::Notice(Notice::TooFarBehind(peer)));
            return;
        }

        // The flow gets the number of the lookup, by which the driver finds the checkpoint.
        self.register_flow(peer, number, offer.beginning.at, lookup.until);
        let promised = lookup.promised;
        self.send(peer, Message::InstallSnapshot { flow: number, promised, offer });
    }

    /// Where a follower's log diverges, if the first comparison found no common position but the
    /// full list of epochs in `own_summary` does.
    fn divergence_in_older_epochs(
        &self,
        peer: NodeId,
        lookup: &FlowLookup,
        own_summary: &Summary,
    ) -> Option<SegmentOffset> {
        if lookup.at != SegmentOffset::START || lookup.until.is_some() {
            return None;
        }
        let common = common_position(own_summary, self.summary_of(peer)?)?;
        (common > SegmentOffset::START).then_some(common)
    }

    /// Starts to read the chunk that a peer has requested. Ignores the request once the flow sends
    /// batches, unless the flow has paused for a horizon checkpoint.
    pub(super) fn handle_chunk_request(&mut self, from: NodeId, flow: u64, offset: u64) {
        let Some(outbound) = self.current_outbound(from, flow) else { return };
        let has_started = outbound.acked().is_some();
        if !has_started || outbound.awaits_horizon() {
            self.act(Action::LookUp(Lookup::Chunk { peer: from, flow, offset }));
        }
    }

    /// Result of [`Lookup::Chunk`].
    pub fn handle_chunk_read(&mut self, peer: NodeId, flow: u64, offset: u64, bytes: Vec<u8>) {
        if self.current_outbound(peer, flow).is_some() {
            self.send(peer, Message::Chunk { flow, offset, bytes });
        }
    }

    /// Handles the offer of a checkpoint from a peer that has trimmed records which this replica
    /// needs.
    pub(super) fn handle_snapshot_offer(
        &mut self,
        from: NodeId,
        flow: u64,
        promised: Promise,
        offer: Offer,
        own_summary: &Summary,
    ) {
        if !self.accepts_flow(from, promised) {
            return;
        }
        // Use the sender's summary only if it carries the promise of this flow. The sender's log
        // may have been truncated since an older summary.
        let sender_summary = match &self.role {
            Role::Candidate(candidate) => candidate.vote_of(from),
            _ => self.summary_of(from),
        };
        let kept = match sender_summary {
            Some(summary) if summary.promised == promised => common_position(own_summary, summary),
            _ => None,
        };

        let Offer { beginning, state_lsn, state_bytes } = offer;
        let incoming = IncomingCheckpoint {
            beginning: Some(beginning),
            kept,
            ..IncomingCheckpoint::for_horizon(state_lsn, state_bytes)
        };
        self.inbound = Some(Inbound::with_checkpoint(from, flow, promised, beginning.at, incoming));
        self.request_first_chunk();
    }

    /// Starts to fetch the incoming checkpoint, after the chunks that earlier flows have brought.
    pub(super) fn request_first_chunk(&mut self) {
        let Some(inbound) = &mut self.inbound else { return };
        let sender = inbound.sender();
        let flow = inbound.flow();
        let Some(&mut IncomingCheckpoint { state_lsn, state_bytes, .. }) =
            inbound.incoming_checkpoint()
        else {
            return;
        };
        let offset =
            self.resume_or_start_over(OfferedCheckpoint { sender, state_lsn, state_bytes });
        let Some(incoming) = self.inbound.as_mut().and_then(Inbound::incoming_checkpoint) else {
            return;
        };
        incoming.offset = offset;
        let incoming = *incoming;

        if state_bytes == 0 {
            // An empty checkpoint has no chunks to request, but must still be created on disk.
            self.write_chunk(Vec::new());
        } else if offset < state_bytes {
            self.send(sender, Message::RequestChunk { flow, offset });
        } else {
            // All chunks were already given to the disk. There is no need to wait for the last one:
            // operations run in order, and if the log refuses it, it refuses the installation too.
            self.install_checkpoint(&incoming);
        }
    }

    /// Writes a received chunk. An unexpected chunk ends the flow.
    pub(super) fn handle_chunk(&mut self, from: NodeId, flow: u64, offset: u64, bytes: Vec<u8>) {
        let promised = self.promised();
        let Some(inbound) = &mut self.inbound else { return };
        if !inbound.is_flow(from, flow) || inbound.promised() != promised {
            return;
        }

        if inbound
            .incoming_checkpoint()
            .is_some_and(|incoming| incoming.is_expected_chunk(offset, &bytes))
        {
            self.write_chunk(bytes);
        } else {
            self.refuse_flow(from, flow);
            self.act(Action::Notice(Notice::Misbehaves(from)));
        }
    }

    /// Passes the next chunk of the incoming checkpoint to the driver.
    fn write_chunk(&mut self, bytes: Vec<u8>) {
        let number = self.next_number();
        let Some(inbound) = &mut self.inbound else { return };
        let sender = inbound.sender();
        let Some(incoming) = inbound.incoming_checkpoint() else { return };
        let IncomingCheckpoint { state_lsn, state_bytes, offset, .. } = *incoming;
        let end = offset + bytes.len() as u64;
        incoming.offset = end;
        incoming.pending_write = Some(number);
        self.record_received(OfferedCheckpoint { sender, state_lsn, state_bytes }, end);
        let is_last = end == state_bytes;
        let chunk = SnapshotChunk { number, state_lsn, offset, bytes, is_last };
        self.act(Action::Run(Operation::WriteChunk(chunk)));
    }

    /// Result of [`Operation::WriteChunk`]. Requests the next chunk, or installs the checkpoint
    /// after the last one.
    pub fn handle_chunk_written(&mut self, number: u64, outcome: Outcome) {
        if outcome == Outcome::Refused {
            // The driver has removed the earlier chunks too, even if their flow has ended.
            self.partial_checkpoint = None;
        }
        let Some(inbound) = &mut self.inbound else { return };
        let from = inbound.sender();
        let flow = inbound.flow();
        let Some(incoming) = inbound.incoming_checkpoint() else { return };
        if incoming.pending_write != Some(number) {
            return;
        }
        incoming.pending_write = None;
        let incoming = *incoming;

        if outcome == Outcome::Refused {
            self.refuse_flow(from, flow);
            return;
        }
        if let Role::Candidate(candidate) = &mut self.role {
            candidate.record_progress();
        }
        if incoming.offset < incoming.state_bytes {
            self.send(from, Message::RequestChunk { flow, offset: incoming.offset });
        } else {
            self.install_checkpoint(&incoming);
        }
    }

    /// Installs the received checkpoint, and replaces the log with an empty one. A checkpoint that
    /// only serves as the horizon leaves the log as it is.
    fn install_checkpoint(&mut self, incoming: &IncomingCheckpoint) {
        let IncomingCheckpoint { beginning, state_lsn, state_bytes, .. } = *incoming;
        assert_eq!(incoming.offset, state_bytes, "SNAPSHOT-1: the checkpoint is complete");
        assert!(!self.leads(), "SNAPSHOT-1: a leader never replaces its log");
        self.partial_checkpoint = None;
        let Some(beginning) = beginning else { return self.request_horizon(Some(state_lsn)) };

        let number = self.next_number();
        let inbound = self.inbound.as_mut().expect("the checkpoint belongs to a flow");
        inbound.start_installing(number);
        let kept = incoming.kept;
        self.act(Action::Run(Operation::InstallSnapshot { number, beginning, kept, state_lsn }));
    }
}

impl IncomingCheckpoint {
    /// A checkpoint that becomes the horizon of compaction, and leaves the log as it is.
    pub(super) fn for_horizon(state_lsn: Lsn, state_bytes: u64) -> IncomingCheckpoint {
        IncomingCheckpoint {
            state_lsn,
            state_bytes,
            beginning: None,
            kept: None,
            offset: 0,
            pending_write: None,
        }
    }

    /// Whether this chunk is the requested one, and has a valid size.
    fn is_expected_chunk(&self, offset: u64, chunk: &[u8]) -> bool {
        let end = offset.saturating_add(chunk.len() as u64);
        self.pending_write.is_none()
            && offset == self.offset
            && (1..=CHUNK_BYTES_MAX).contains(&chunk.len())
            && end <= self.state_bytes
    }
}

#[cfg(test)]
mod tests;
