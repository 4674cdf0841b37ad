//! Lists the streams that have consumers, one page at a time.

use super::{PAGE_BYTES, ReplicaStreams};
use crate::Lsn;
use crate::streams::error::StreamError;
use crate::streams::table::{ConsumerFilter, Stream, StreamInfo};

/// A page examines at most this many streams while it holds the table.
const PAGE_STREAMS: usize = 4096;

impl ReplicaStreams {
    /// Describes streams that have a selected consumer, in the order of their ids, from `first_id`
    /// on. Also returns the id at which the next page begins. For one named consumer, the cost does
    /// not depend on the number of other streams.
    ///
    /// # Errors
    /// The index of streams cannot be read.
    pub fn consumed_page(
        &self,
        consumers: &ConsumerFilter,
        first_id: Lsn,
    ) -> Result<(Vec<StreamInfo>, Option<Lsn>), StreamError> {
        let (clones, next_id) = self.streams.with_table(|table| {
            let first_slot = table.count_slots_before(first_id);
            if let ConsumerFilter::Named(name) = consumers {
                return clone_page(table.consumed_from(name, first_slot), consumers);
            }
            let slots = table.slots_from(first_slot, PAGE_STREAMS);
            let (clones, next_id) = clone_page(slots.iter().map(|slot| table.at(*slot)), consumers);
            (clones, next_id.or(slots.last().map(|last| table.at(*last).id.next())))
        });
        let mut page = Vec::new();
        for stream in &clones {
            page.push(self.streams.retained(stream)?.describe(consumers));
        }
        Ok((page, next_id))
    }
}

/// Clones the streams that have consumers. Also returns the id of the first that did not fit.
fn clone_page<'a>(
    streams: impl Iterator<Item = &'a Stream>,
    consumers: &ConsumerFilter,
) -> (Vec<Stream>, Option<Lsn>) {
    let mut clones = Vec::new();
    let mut bytes = 0;
    for (examined, stream) in streams.enumerate() {
        if examined == PAGE_STREAMS || bytes >= PAGE_BYTES {
            return (clones, Some(stream.id));
        }
        if !stream.is_deleted && !stream.consumers.is_empty() {
            bytes += stream.listing_bytes(consumers);
            clones.push(stream.clone());
        }
    }
    (clones, None)
}
