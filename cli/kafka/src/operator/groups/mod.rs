//! The requests about groups. A group is a consumer of streams, with the same name in each: a
//! group of Kafka clients, workers, or any program that commits offsets.

pub(super) mod change;
mod messages;
pub(super) mod report;

pub use self::messages::*;

/// A list in a response has at most this many entries.
const ROWS_MAX: usize = 5000;
