//! The clients of a stream: how far its consumers have come, and which requests of its producers it
//! has. The whole log has consumers, too.
//!
//! A producer numbers its requests 0, 1, 2 ... in each of its epochs. A request that is sent again
//! changes nothing.
//!
//! Bounds: [`CONSUMERS_MAX`] and [`PRODUCERS_MAX`] for each stream. A commit forgets the others
//! that have not committed for [`CONSUMER_IDLE_MS`], so the append that has it commits them again
//! while there is room: see [`idle_beside`]. One more producer replaces one that was idle for
//! [`PRODUCER_IDLE_MS`], or is refused.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::{Deref, Range};
use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::streams::error::StreamError;

/// Most consumers of a stream, and of the log.
pub(in crate::streams) const CONSUMERS_MAX: usize = 1000;
const KEPT_MAX: usize = 500;
const CONSUMER_IDLE_MS: u64 = 30 * 24 * 3600 * 1000;

/// The position of a consumer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(in crate::streams) struct Position {
    pub(in crate::streams) next: u64,
    pub(in crate::streams) time_ms: u64,
}

impl Position {
    /// Number of records in this range that the consumer has not processed.
    pub(in crate::streams) fn lag(&self, kept: &Range<u64>) -> u64 {
        kept.end.saturating_sub(self.next.max(kept.start))
    }

    pub(in crate::streams) fn info(&self, name: &str, kept: &Range<u64>) -> ConsumerInfo {
        let Position { next, time_ms } = *self;
        ConsumerInfo { name: name.to_owned(), next, lag: self.lag(kept), time_ms }
    }
}

/// The name of a consumer. Streams share it: a million of them can have the same consumer.
pub(super) type Name = Arc<String>;

/// The names that were used last.
#[derive(Debug, Default)]
pub(super) struct Names(Vec<Name>);

impl Names {
    pub(super) fn shared(&mut self, name: &str) -> Name {
        let found = self.0.binary_search_by(|known| known.as_str().cmp(name));
        found.map(|at| Arc::clone(&self.0[at])).unwrap_or_else(|at| {
            if self.0.len() == CONSUMERS_MAX {
                self.0.clear();
            }
            let new = Name::new(name.to_owned());
            self.0.insert(at.min(self.0.len()), Arc::clone(&new));
            new
        })
    }
}

/// Positions, sorted by name. One takes 32 bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::streams) struct Positions(Box<[(Name, Position)]>);

impl Deref for Positions {
    type Target = [(Name, Position)];

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl Positions {
    fn find(&self, name: &str) -> Result<usize, usize> {
        self.binary_search_by(|(known, _)| known.as_str().cmp(name))
    }

    pub(in crate::streams) fn of(&self, name: &str) -> Option<Position> {
        self.find(name).ok().map(|at| self[at].1)
    }

    /// Stores or removes a position. Returns the one before.
    pub(super) fn set(&mut self, name: &Name, position: Option<Position>) -> Option<Position> {
        let found = self.find(name);
        if let (Ok(at), Some(position)) = (found, position) {
            return Some(std::mem::replace(&mut self.0[at].1, position));
        }
        let mut all = std::mem::take(&mut self.0).into_vec();
        let before = found.ok().map(|at| all.remove(at).1);
        if let (Err(at), Some(position)) = (found, position) {
            all.insert(at, (Arc::clone(name), position));
        }
        self.0 = all.into();
        before
    }

    pub(super) fn share(&mut self, names: &mut Names) {
        self.0.iter_mut().for_each(|(name, _)| *name = names.shared(name));
    }
}

impl Serialize for Positions {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.iter().map(|(name, position)| (name.as_str(), position)))
    }
}

impl<'de> Deserialize<'de> for Positions {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Positions, D::Error> {
        let sorted = BTreeMap::<String, Position>::deserialize(deserializer)?.into_iter();
        Ok(Positions(sorted.map(|(name, position)| (Name::new(name), position)).collect()))
    }
}

fn is_idle(position: &Position, time_ms: u64) -> bool {
    position.time_ms.saturating_add(CONSUMER_IDLE_MS) < time_ms
}

/// Whether some consumers were idle for so long that a commit at this time forgets them.
pub(super) fn has_idle(positions: &Positions, time_ms: u64) -> bool {
    positions.iter().any(|(_, position)| is_idle(position, time_ms))
}

pub(super) fn forget_idle(positions: &mut Positions, time_ms: u64) {
    let all = std::mem::take(&mut positions.0).into_vec().into_iter();
    positions.0 = all.filter(|(_, position)| !is_idle(position, time_ms)).collect();
}

/// The other consumers that a commit at this time forgets, with their positions, unless the table
/// is full. At most [`KEPT_MAX`], so that they fit into the shortest segment: those that were idle
/// for the longest time. Returns also the time for the commits, at which the table forgets no
/// others.
pub(in crate::streams) fn idle_beside(
    positions: &Positions,
    name: &str,
    time_ms: u64,
) -> (Vec<(String, u64)>, u64) {
    if positions.len() >= CONSUMERS_MAX {
        return (Vec::new(), time_ms);
    }
    let is_kept =
        |(other, position): &&(Name, Position)| **other != name && is_idle(position, time_ms);
    let mut idle: Vec<_> = positions.iter().filter(is_kept).collect();
    idle.sort_by_key(|(_, position)| position.time_ms);
    let next =
        idle.get(KEPT_MAX).map(|(_, position)| position.time_ms.saturating_add(CONSUMER_IDLE_MS));
    idle.truncate(KEPT_MAX);
    let kept = idle.into_iter().map(|(other, position)| (other.to_string(), position.next));
    (kept.collect(), next.unwrap_or(time_ms))
}

/// Whether a consumer finds a place beside so many others that are new too.
pub(super) fn has_room(positions: &Positions, name: &str, time_ms: u64, others: usize) -> bool {
    positions.len() + others < CONSUMERS_MAX
        || positions.find(name).is_ok()
        || positions.iter().filter(|(_, position)| !is_idle(position, time_ms)).count() + others
            < CONSUMERS_MAX
}

/// The position of a consumer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ConsumerInfo {
    /// Its name.
    pub name: String,
    /// The first record that it has not processed.
    pub next: u64,
    /// Number of records that it has not processed, without those that were removed.
    pub lag: u64,
    /// When it last committed, in milliseconds since 1970.
    pub time_ms: u64,
}

/// Most producers of a stream.
pub(in crate::streams) const PRODUCERS_MAX: usize = 1000;
const PRODUCER_IDLE_MS: u64 = 7 * 24 * 3600 * 1000;

/// The newest request of a producer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(in crate::streams) struct Produced {
    pub(in crate::streams) epoch: u64,
    pub(in crate::streams) number: u64,
    /// The sequence numbers of its records.
    pub(in crate::streams) first: u64,
    pub(in crate::streams) end: u64,
    pub(in crate::streams) time_ms: u64,
}

/// A request of a producer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(in crate::streams) struct Request<'a> {
    pub(in crate::streams) producer: Cow<'a, str>,
    pub(in crate::streams) epoch: u64,
    pub(in crate::streams) number: u64,
}

/// Checks a request. If the stream has it, returns the newest one of the producer.
pub(super) fn check_request(
    producers: &BTreeMap<String, Produced>,
    request: &Request<'_>,
    now_ms: u64,
) -> Result<Option<Produced>, StreamError> {
    let producer = &*request.producer;
    let epoch = request.epoch;
    let number = request.number;
    let refuse = |expected: u64| {
        let producer = producer.to_owned();
        Err(StreamError::Number { producer, number, expected })
    };
    match producers.get(producer) {
        Some(known) if epoch < known.epoch => {
            Err(StreamError::Fenced { producer: producer.to_owned(), epoch: known.epoch })
        }
        Some(known) if epoch == known.epoch && number <= known.number => Ok(Some(known.clone())),
        Some(known) if epoch == known.epoch && number > known.number + 1 => {
            refuse(known.number + 1)
        }
        Some(known) if epoch == known.epoch => Ok(None),
        // A new producer, or a new epoch.
        _ if number > 0 => refuse(0),
        None if producers.len() >= PRODUCERS_MAX && idle(producers, now_ms).is_none() => {
            Err(StreamError::TooManyProducers(PRODUCERS_MAX))
        }
        _ => Ok(None),
    }
}

/// Notes a request. A new producer may replace an idle one.
pub(super) fn note(producers: &mut BTreeMap<String, Produced>, producer: &str, produced: Produced) {
    let is_full = !producers.contains_key(producer) && producers.len() >= PRODUCERS_MAX;
    if let Some(idle) = idle(producers, produced.time_ms).filter(|_| is_full) {
        producers.remove(&idle);
    }
    producers.insert(producer.to_owned(), produced);
}

/// The producer that one more replaces.
fn idle(producers: &BTreeMap<String, Produced>, time_ms: u64) -> Option<String> {
    let longest = producers.iter().min_by_key(|(_, produced)| produced.time_ms)?;
    (longest.1.time_ms.saturating_add(PRODUCER_IDLE_MS) < time_ms).then(|| longest.0.clone())
}
