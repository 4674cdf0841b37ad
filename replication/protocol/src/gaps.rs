//! Sends a compacted log to a replica that lacks a part of it.
//!
//! No state can be rebuilt from a compacted batch, so a replica needs a checkpoint that covers it.
//! The LSN of that checkpoint is the replica's horizon. Before a flow (a transfer of the log) sends
//! such a batch, it pauses and asks for the receiver's horizon, unless one that was reported
//! earlier suffices. If the horizon is too early, the sender offers a checkpoint. The receiver
//! fetches it in chunks as for a snapshot (`snapshot_install`), but keeps its log. This can happen
//! several times in one flow, because the sender may compact meanwhile. A slice is the part of a
//! flow that one message carries.
//!
//! A gap is a range of batches that compaction has removed. If two logs diverge inside a gap of the
//! sender, only the receiver still knows the LSN and the checksum there. The sender asks for them,
//! and checks them against the gap.
//!
//! Invariants
//!
//! - GAPS-1. A slice is sent only after the receiver has reported a horizon at or after that of the
//!   slice. Test: `a_wiped_node_catches_up_through_gaps_and_leads`.
//! - GAPS-2. A flow starts inside a gap only at the offset where the logs diverge, and in the epoch
//!   of the gap. Test: `a_log_that_ends_inside_a_gap_catches_up_and_leads`.

use cairnlog_engine::Lsn;
use cairnlog_engine::replica::LogPosition;

use super::action::{Action, Lookup, Operation};
use super::message::Message;
use super::node::Node;
use super::node_id::NodeId;
use super::segment_offset::SegmentOffset;
use super::snapshot_install::IncomingCheckpoint;
use crate::layout::layout;

layout! {
    /// A message about a compacted part of the log. Only a node whose log is compacted begins such
    /// an exchange, and that node accepts no peer that lacks these messages.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum GapMessage: u32 {
        /// The next slice of the flow is compacted, so the receiver should report its horizon.
        1 => AskHorizon {
            /// Number of the flow.
            flow: u64,
        },
        /// The response to [`GapMessage::AskHorizon`] and to [`GapMessage::OfferCheckpoint`].
        ///
        /// It is sent only when the checkpoint at that LSN is durable.
        2 => Horizon {
            /// Number of the flow.
            flow: u64,
            /// The horizon of the node that receives the flow; 0 without one.
            lsn: Lsn,
        },
        /// The receiver should fetch this checkpoint with [`Message::RequestChunk`], and make it
        /// its horizon. The content of the checkpoint is committed.
        3 => OfferCheckpoint {
            /// Number of the flow.
            flow: u64,
            /// LSN of the checkpoint.
            state_lsn: Lsn,
            /// Size of the checkpoint.
            state_bytes: u64,
        },
        /// Requests the receiver's position at an offset that lies in a gap of the sender.
        4 => AskPosition {
            /// Number of the request.
            number: u64,
            /// Where both logs diverge.
            at: SegmentOffset,
        },
        /// The response to [`GapMessage::AskPosition`].
        5 => Position {
            /// Number of the request.
            number: u64,
            /// The receiver's position at the requested offset. The start of the log if none of its
            /// batches ends there.
            position: LogPosition,
        },
    }
}

impl Node {
    pub(super) fn handle_gap_message(&mut self, from: NodeId, message: GapMessage) {
        match message {
            GapMessage::AskHorizon { flow } => {
                if self.is_receiving(from, flow) {
                    self.request_horizon(None);
                }
            }
            GapMessage::Horizon { flow, lsn } => self.handle_peer_horizon(from, flow, lsn),
            GapMessage::OfferCheckpoint { flow, state_lsn, state_bytes } => {
                if self.is_receiving(from, flow)
                    && let Some(inbound) = &mut self.inbound
                {
                    inbound
                        .receive_horizon(IncomingCheckpoint::for_horizon(state_lsn, state_bytes));
                    self.request_first_chunk();
                }
            }
            GapMessage::AskPosition { number, at } => {
                self.act(Action::LookUp(Lookup::PositionForSender { peer: from, number, at }));
            }
            GapMessage::Position { number, position } => {
                if let Some(at) = self.divergence_of_lookup(from, number) {
                    self.act(Action::LookUp(Lookup::InGap { peer: from, number, at, position }));
                }
            }
        }
    }

    /// Whether this node receives the slices of this flow.
    fn is_receiving(&self, from: NodeId, flow: u64) -> bool {
        self.inbound.as_ref().is_some_and(|inbound| {
            inbound.is_flow(from, flow)
                && inbound.promised() == self.promised()
                && inbound.is_receiving()
        })
    }

    /// Result of [`Lookup::Read`], for a slice with compacted batches whose greatest horizon is
    /// `lsn`. Returns whether the slice may be sent (GAPS-1). If not, the flow reads it again once
    /// the peer has a checkpoint for it.
    pub fn admit_compacted_piece(&mut self, peer: NodeId, flow: u64, lsn: Lsn) -> bool {
        let Some(outbound) = self.current_outbound(peer, flow) else { return false };
        if outbound.peer_horizon_lsn() >= lsn {
            return true;
        }
        outbound.await_horizon(lsn);
        self.send(peer, Message::Gap(GapMessage::AskHorizon { flow }));
        false
    }

    /// Resumes a flow if the peer's horizon suffices, and otherwise looks up a checkpoint for it.
    fn handle_peer_horizon(&mut self, peer: NodeId, flow: u64, lsn: Lsn) {
        let Some(outbound) = self.current_outbound(peer, flow) else { return };
        outbound.handle_horizon(lsn);
        if outbound.awaits_horizon() {
            self.act(Action::LookUp(Lookup::HorizonCheckpoint { peer, flow }));
        } else {
            self.request_next_read(peer);
        }
    }

    /// Result of [`Lookup::HorizonCheckpoint`]: the LSN and the size of the checkpoint.
    pub fn handle_horizon_checkpoint(&mut self, peer: NodeId, flow: u64, lsn: Lsn, bytes: u64) {
        if self.current_outbound(peer, flow).is_some() {
            let offer = GapMessage::OfferCheckpoint { flow, state_lsn: lsn, state_bytes: bytes };
            self.send(peer, Message::Gap(offer));
        }
    }

    /// Asks the driver for the horizon of this log, after it has installed the checkpoint at
    /// `received_lsn`, if there is one.
    pub(super) fn request_horizon(&mut self, received_lsn: Option<Lsn>) {
        let number = self.next_number();
        let Some(inbound) = &mut self.inbound else { return };
        inbound.await_horizon(number);
        self.act(Action::Run(Operation::Horizon { number, received_lsn }));
    }

    /// Result of [`Operation::Horizon`]; `None` if the log has refused the checkpoint.
    pub fn handle_own_horizon(&mut self, number: u64, lsn: Option<Lsn>) {
        let Some(inbound) = self.inbound.as_ref().filter(|inbound| inbound.awaits_horizon(number))
        else {
            return;
        };
        let (sender, flow) = (inbound.sender(), inbound.flow());
        match lsn {
            Some(lsn) => self.send(sender, Message::Gap(GapMessage::Horizon { flow, lsn })),
            None => self.refuse_flow(sender, flow),
        }
    }

    /// Result of [`Lookup::Position`] if the logs diverge inside a gap of this log.
    pub fn handle_gap_found(&mut self, peer: NodeId, number: u64) {
        if let Some(at) = self.divergence_of_lookup(peer, number) {
            self.send(peer, Message::Gap(GapMessage::AskPosition { number, at }));
        }
    }

    /// Result of [`Lookup::PositionForSender`].
    pub fn handle_own_position(&mut self, peer: NodeId, number: u64, found: Option<LogPosition>) {
        let position = found.unwrap_or(LogPosition::START);
        self.send(peer, Message::Gap(GapMessage::Position { number, position }));
    }
}
