//! Decides how to move a consumer with an old version of Fetch past offsets that have no record for
//! its application, such as those of removed records.
//!
//! There are two ways. A marker is a control record, like the one that ends a transaction. A span
//! is a batch whose range of offsets is extended over the gap, without a record for it. kafka-go
//! would pass a marker to its application, so an old consumer first gets spans. sarama ignores a
//! span, and advances by only one offset for each Fetch. A connection that does so gets markers
//! from then on.

use cairnlog_replication::Lsn;

use super::response::{Filled, Source};

/// What a connection has shown of its handling of spans.
#[derive(Default)]
pub(super) struct Spans {
    /// A span that was all that the last response had for its stream.
    last: Option<Span>,
    are_ignored: bool,
}

struct Span {
    /// The log and the id of the stream.
    key: (u32, Lsn),
    start: u64,
}

impl Spans {
    /// Switches all partitions to markers, from the first request on that has advanced by only one
    /// offset into the last span.
    pub(super) fn handle_request(&mut self, sources: &mut [Source<'_>]) {
        if let Some(Span { key, start }) = self.last.take() {
            let has_stepped = |one: &Source<'_>| one.key() == key && one.from == start + 1;
            self.are_ignored |= sources.iter().any(has_stepped);
        }
        for source in sources {
            source.hides_markers |= self.are_ignored;
        }
    }

    pub(super) fn handle_response(&mut self, sources: &[Source<'_>], filled: &Filled) {
        let mut partitions = sources.iter().zip(&filled.partitions);
        let spanned = partitions.find(|(source, partition)| {
            !source.hides_markers && !partition.has_data && partition.next > source.from + 1
        });
        self.last = spanned.map(|(source, _)| Span { key: source.key(), start: source.from });
    }
}
