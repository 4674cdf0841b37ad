//! The simulated network.
//!
//! A connection delivers its messages in order and loses none while it lives, like a QUIC stream.
//! Heartbeats are datagrams, which may be lost, duplicated and reordered. If a message meets a cut
//! link, neither it nor a later one arrives over that connection. Each side then closes the
//! connection at its own time.
//!
//! Times are milliseconds of simulated time.

use std::collections::{BTreeMap, BTreeSet};

use cairnlog_engine::EpochBoundary;

use super::random::Random;
use crate::protocol::{Message, NodeId};

/// The quality of the network in a run.
#[derive(Clone, Copy, Debug)]
pub struct Weather {
    /// Minimum delay of a message.
    pub delay_ms_min: u64,
    /// Maximum delay of a message.
    pub delay_ms_max: u64,
    /// Number of datagrams in 1000 that are lost. The same number is duplicated.
    pub loss_per_mille: u64,
}

/// One side of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Half {
    /// Number of the connection, equal on both sides. Messages of older connections are dropped.
    number: u64,
    /// Earliest delivery of the next message.
    next_ms: u64,
    /// A message was lost on a cut link, so no later one may be delivered.
    is_broken: bool,
}

/// The connections between the nodes, and the cut links.
#[derive(Debug)]
pub(super) struct Network {
    pub(super) weather: Weather,
    halves: BTreeMap<(NodeId, NodeId), Half>,
    /// Links, as sender and receiver, that deliver nothing.
    cut: BTreeSet<(NodeId, NodeId)>,
    /// Links that deliver no datagrams.
    mute: BTreeSet<(NodeId, NodeId)>,
    last_number: u64,
}

impl Network {
    pub(super) fn new(weather: Weather) -> Network {
        Network {
            weather,
            halves: BTreeMap::new(),
            cut: BTreeSet::new(),
            mute: BTreeSet::new(),
            last_number: 0,
        }
    }

    /// Connects two nodes, and returns the number of the connection. `None` if they are connected
    /// already, or a link between them is cut. If only one side has noticed the end of their last
    /// connection, this one replaces it.
    pub(super) fn connect(&mut self, now_ms: u64, one: NodeId, other: NodeId) -> Option<u64> {
        let sides = [(one, other), (other, one)];
        let is_connected = sides.iter().all(|side| self.halves.contains_key(side));
        if is_connected || sides.iter().any(|side| self.cut.contains(side)) {
            return None;
        }
        self.last_number += 1;
        let half = Half { number: self.last_number, next_ms: now_ms, is_broken: false };
        self.halves.insert((one, other), half);
        self.halves.insert((other, one), half);
        Some(self.last_number)
    }

    /// Closes one side of a connection, and returns its number. `None` if it was not open.
    pub(super) fn disconnect(&mut self, node: NodeId, peer: NodeId) -> Option<u64> {
        Some(self.halves.remove(&(node, peer))?.number)
    }

    /// Whether this side of a connection is open, and the other side is closed or unreachable.
    pub(super) fn is_stale(&self, node: NodeId, peer: NodeId) -> bool {
        let Some(half) = self.halves.get(&(node, peer)) else { return false };
        let other = self.halves.get(&(peer, node));
        let is_whole = |other: &Half| other.number == half.number && !other.is_broken;
        half.is_broken || !other.is_some_and(is_whole)
    }

    /// Whether this side has closed the connection with this number.
    pub(super) fn is_over(&self, node: NodeId, peer: NodeId, number: u64) -> bool {
        self.halves.get(&(node, peer)).is_none_or(|half| half.number != number)
    }

    pub(super) fn is_cut(&self, from: NodeId, to: NodeId) -> bool {
        self.cut.contains(&(from, to))
    }

    pub(super) fn cut(&mut self, from: NodeId, to: NodeId) {
        self.cut.insert((from, to));
    }

    /// Drops all heartbeats and their responses on a link.
    pub(super) fn mute(&mut self, from: NodeId, to: NodeId) {
        self.mute.insert((from, to));
    }

    pub(super) fn heal(&mut self) {
        self.cut.clear();
        self.mute.clear();
    }

    /// Sends a message. Returns the time of arrival and the number of the connection, once for each
    /// copy that arrives. That is none if the message is lost, and two for some datagrams.
    pub(super) fn send(
        &mut self,
        now_ms: u64,
        (from, to): (NodeId, NodeId),
        message: &Message,
        random: &mut Random,
    ) -> Vec<(u64, u64)> {
        let Weather { delay_ms_min, delay_ms_max, loss_per_mille } = self.weather;
        let is_cut = self.is_cut(from, to);
        let is_mute = self.mute.contains(&(from, to));
        let Some(half) = self.halves.get_mut(&(from, to)) else { return Vec::new() };
        let mut arrives = || now_ms + delay_ms_min + random.below(delay_ms_max - delay_ms_min + 1);
        if is_datagram(message) {
            let times = vec![(arrives(), half.number), (arrives(), half.number)];
            let copies = match random.below(1000) {
                at if is_cut || is_mute || at < loss_per_mille => 0,
                at if at < 2 * loss_per_mille => 2,
                _ => 1,
            };
            return times.into_iter().take(copies).collect();
        }
        half.next_ms = half.next_ms.max(arrives());
        // The message never arrives, because the connection is closed first.
        half.is_broken |= is_cut;
        if half.is_broken { Vec::new() } else { vec![(half.next_ms, half.number)] }
    }

    /// Whether a message that arrives over this connection is delivered.
    pub(super) fn delivers(
        &mut self,
        from: NodeId,
        to: NodeId,
        message: &Message,
        number: u64,
    ) -> bool {
        let is_cut = self.is_cut(from, to);
        if let Some(half) = self.halves.get_mut(&(from, to))
            && half.number == number
            && !is_datagram(message)
        {
            half.is_broken |= is_cut;
            if half.is_broken {
                return false;
            }
        }
        // The node must ignore what arrives late over a replaced connection.
        let half = self.halves.get(&(to, from));
        half.is_some_and(|half| half.number >= number) && !is_cut
    }
}

fn is_datagram(message: &Message) -> bool {
    matches!(message, Message::Heartbeat { .. } | Message::Heard { .. })
}

/// A short text for a message, without its payload.
pub(super) fn brief(message: &Message) -> String {
    match message {
        Message::Batches { stream, after, end, bytes, .. } => {
            format!("Batches {stream} {after:?} to {end:?}, {} bytes", bytes.len())
        }
        Message::Hello { summary, .. } => {
            let begun = |begun: &EpochBoundary| {
                (begun.epoch.get(), begun.start.incarnation % 10_000, begun.after)
            };
            let epochs: Vec<_> = summary.epochs.iter().map(begun).collect();
            format!("Hello {:?} {:?} {epochs:?}", summary.promised, summary.end)
        }
        other => format!("{other:?}"),
    }
}
