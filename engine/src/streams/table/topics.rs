//! The set of streams that are Kafka topics: those with [`TOPIC_NOTE`] among their notes, the named
//! texts in a stream's options. It lets a server list them without a scan of a million other
//! streams.
//!
//! The set is derived from the streams, so checkpoints do not store it.

use std::ops::Bound;
use std::sync::Arc;

use super::{Stream, StreamTable};

/// The name of the note that makes a stream a topic for Kafka's clients.
pub const TOPIC_NOTE: &str = "kafka.partitions";

impl StreamTable {
    /// The topics whose names sort after `after`, in name order.
    pub(in crate::streams) fn topics(&self, after: Option<&str>) -> impl Iterator<Item = &Stream> {
        let start = after.map_or(Bound::Unbounded, Bound::Excluded);
        let names = self.topics.range::<str, _>((start, Bound::Unbounded));
        names.filter_map(|name| self.find(name).ok())
    }

    /// Whether this stream exists, and is no topic with several partitions.
    pub(in crate::streams) fn is_unpartitioned(&self, name: &str) -> bool {
        self.find(name).is_ok_and(|stream| {
            stream.options().notes.get(TOPIC_NOTE).is_none_or(|count| count == "1")
        })
    }

    /// Adds the stream at index `slot` to the set, or removes it. Call it when its notes may have
    /// changed, and when it is loaded or its deletion is rolled back.
    pub(super) fn update_topics(&mut self, slot: u32) {
        let stream = &self.streams[slot as usize];
        if stream.options().notes.contains_key(TOPIC_NOTE) {
            self.topics.insert(Arc::clone(&stream.name));
        } else {
            self.topics.remove(&stream.name);
        }
    }
}
