//! The simulated network.
//!
//! A connection delivers its messages in order and loses none while it is open, like a QUIC stream.
//! Heartbeats are datagrams, which may be lost, duplicated and reordered. Once a message is lost
//! on a cut link, no later message arrives over that connection. Each side then closes the
//! connection independently.
//!
//! Times are milliseconds of simulated time.

use std::collections::{BTreeMap, BTreeSet};

use cairnlog_engine::replica::EpochBoundary;
use cairnlog_protocol::message::Message;
use cairnlog_protocol::node_id::NodeId;

use super::random::Random;

/// The quality of the network in a run.
#[derive(Clone, Copy, Debug)]
pub struct Weather {
    /// Minimum delay of a message.
    pub delay_ms_min: u64,
    /// Maximum delay of a message.
    pub delay_ms_max: u64,
    /// The datagram loss rate per 1000. Datagrams are duplicated at the same rate.
    pub loss_per_mille: u64,
}

impl Weather {
    pub(super) fn pick(random: &mut Random) -> Weather {
        let delay_ms_min = 1 + random.below(3);
        Weather {
            delay_ms_min,
            delay_ms_max: delay_ms_min + random.below(20),
            loss_per_mille: random.below(200),
        }
    }

    /// The same weather without reordering, and with a tenth of the losses.
    pub(super) fn calmed(self) -> Weather {
        Weather {
            delay_ms_min: self.delay_ms_min,
            delay_ms_max: self.delay_ms_min,
            loss_per_mille: self.loss_per_mille / 10,
        }
    }

    fn pick_delay_ms(&self, random: &mut Random) -> u64 {
        self.delay_ms_min + random.below(self.delay_ms_max - self.delay_ms_min + 1)
    }
}

/// One direction of the link between two nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Direction {
    pub(super) from: NodeId,
    pub(super) to: NodeId,
}

impl Direction {
    pub(super) fn reversed(self) -> Direction {
        Direction { from: self.to, to: self.from }
    }
}

/// A connection, as the node at one end sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Side {
    /// The number of the connection, equal on both sides.
    connection: u64,
    /// When the last message from this side arrives. The next one must not overtake it.
    last_arrival_ms: u64,
    /// A message was lost on a cut link, so no later one may be delivered.
    is_broken: bool,
}

/// The connections between the nodes, and the cut links.
#[derive(Debug)]
pub(super) struct Network {
    weather: Weather,
    /// The open sides, by the direction in which they send.
    sides: BTreeMap<Direction, Side>,
    /// The directions that deliver nothing.
    cut: BTreeSet<Direction>,
    /// The directions that deliver no datagrams.
    muted: BTreeSet<Direction>,
    /// The nodes with slow links, and the bytes of batches that they receive in a millisecond.
    narrow: BTreeMap<NodeId, u64>,
    last_connection: u64,
}

impl Network {
    pub(super) fn new(weather: Weather) -> Network {
        Network {
            weather,
            sides: BTreeMap::new(),
            cut: BTreeSet::new(),
            muted: BTreeSet::new(),
            narrow: BTreeMap::new(),
            last_connection: 0,
        }
    }

    /// Connects two nodes, and returns the number of the connection. `None` if they are connected
    /// already, or their link is cut. If only one side has noticed the end of their last
    /// connection, the new one replaces it.
    pub(super) fn connect(&mut self, now_ms: u64, from: NodeId, to: NodeId) -> Option<u64> {
        let outbound = Direction { from, to };
        let directions = [outbound, outbound.reversed()];
        let is_connected = directions.iter().all(|direction| self.sides.contains_key(direction));
        if is_connected || directions.iter().any(|direction| self.cut.contains(direction)) {
            return None;
        }
        self.last_connection += 1;
        let side =
            Side { connection: self.last_connection, last_arrival_ms: now_ms, is_broken: false };
        for direction in directions {
            self.sides.insert(direction, side);
        }
        Some(self.last_connection)
    }

    /// Closes the sending side, and returns the number of its connection. `None` if it was closed.
    pub(super) fn disconnect(&mut self, direction: Direction) -> Option<u64> {
        Some(self.sides.remove(&direction)?.connection)
    }

    /// Whether the sending side is open, although the other side is closed or unreachable.
    pub(super) fn is_stale(&self, direction: Direction) -> bool {
        let Some(own) = self.sides.get(&direction) else { return false };
        let Some(other) = self.sides.get(&direction.reversed()) else { return true };
        own.is_broken || other.is_broken || other.connection != own.connection
    }

    /// Whether the sending side still has the connection with this number.
    pub(super) fn is_open(&self, direction: Direction, connection: u64) -> bool {
        self.sides.get(&direction).is_some_and(|side| side.connection == connection)
    }

    /// Drops all messages in one direction.
    pub(super) fn cut(&mut self, direction: Direction) {
        self.cut.insert(direction);
    }

    /// Drops the heartbeats and their responses in one direction.
    pub(super) fn mute(&mut self, direction: Direction) {
        self.muted.insert(direction);
    }

    /// Limits the rate at which a node receives batches on each of its connections.
    #[cfg(test)]
    pub(super) fn narrow(&mut self, node: NodeId, bytes_per_ms: u64) {
        self.narrow.insert(node, bytes_per_ms);
    }

    pub(super) fn heal(&mut self) {
        self.cut.clear();
        self.muted.clear();
    }

    /// Sends a message. Returns the time of arrival of each copy: none if the message is lost, and
    /// two for some datagrams.
    pub(super) fn send(
        &mut self,
        now_ms: u64,
        direction: Direction,
        message: &Message,
        random: &mut Random,
    ) -> Vec<u64> {
        let is_cut = self.cut.contains(&direction);
        let Some(side) = self.sides.get_mut(&direction) else { return Vec::new() };

        if message.is_datagram() {
            let draw = random.below(1000);
            let loss_per_mille = self.weather.loss_per_mille;
            let copies = if is_cut || self.muted.contains(&direction) || draw < loss_per_mille {
                0
            } else if draw < 2 * loss_per_mille {
                2
            } else {
                1
            };
            return (0..copies).map(|_| now_ms + self.weather.pick_delay_ms(random)).collect();
        }

        side.is_broken |= is_cut;
        if side.is_broken {
            return Vec::new();
        }
        let arrival_ms = now_ms + self.weather.pick_delay_ms(random);
        side.last_arrival_ms = side.last_arrival_ms.max(arrival_ms);
        if let Message::Batches { bytes, .. } = message
            && let Some(bytes_per_ms) = self.narrow.get(&direction.to)
        {
            side.last_arrival_ms += bytes.len() as u64 / bytes_per_ms;
        }
        vec![side.last_arrival_ms]
    }

    /// Whether a message that arrives now over this connection is delivered.
    pub(super) fn delivers(
        &mut self,
        direction: Direction,
        message: &Message,
        connection: u64,
    ) -> bool {
        let is_cut = self.cut.contains(&direction);
        if let Some(sender) = self.sides.get_mut(&direction)
            && sender.connection == connection
            && !message.is_datagram()
        {
            sender.is_broken |= is_cut;
            if sender.is_broken {
                return false;
            }
        }
        // A message that arrives late over a replaced connection is delivered: the node itself must
        // ignore it.
        let receiver = self.sides.get(&direction.reversed());
        !is_cut && receiver.is_some_and(|receiver| receiver.connection >= connection)
    }
}

/// Summarizes a message for the trace, without its payload.
pub(super) fn describe_message(message: &Message) -> String {
    match message {
        Message::Batches { flow, after, end, bytes, .. } => {
            format!("Batches {flow} {after:?} to {end:?}, {} bytes", bytes.len())
        }
        Message::Hello { summary, .. } => {
            let epochs: Vec<String> = summary.epochs.iter().map(describe_epoch).collect();
            format!("Hello {:?} {:?} [{}]", summary.promised, summary.end, epochs.join(", "))
        }
        other => format!("{other:?}"),
    }
}

/// The epoch, the last digits of its leader's incarnation, and where it starts.
fn describe_epoch(boundary: &EpochBoundary) -> String {
    let leader = boundary.start.incarnation % 10_000;
    format!("{} of {leader} after {:?}", boundary.epoch, boundary.after)
}
