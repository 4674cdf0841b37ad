//! Finds out how a consumer with an old version of Fetch steps past markers and holes.
//!
//! kafka-go would pass a marker to its application, so such a consumer first gets a batch that only
//! spans the offsets. sarama ignores the span, and advances by one offset for each Fetch. That
//! gives it away, and its connection gets markers from then on.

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
    /// Chooses markers for the partitions of a request, if spans do not move the consumer.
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
