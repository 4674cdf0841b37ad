//! Visits all consumers of a log, in one scan of the table of streams. The scan releases the
//! table's lock at intervals.
//!
//! Bounds: a copy of the streams that have changed since the requested LSN.

use std::ops::{ControlFlow, Range};

use crate::Lsn;
use crate::streams::error::StreamError;
use crate::streams::index::prorate_from;
use crate::streams::replica_streams::ReplicaStreams;
use crate::streams::table::{Positions, Stream};

/// A consumer that [`ReplicaStreams::scan_consumers`] has found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScannedConsumer<'a> {
    /// The name of the stream. `None` for a consumer of the whole log.
    pub stream: Option<&'a str>,
    /// The name of the consumer.
    pub name: &'a str,
    /// The consumer offset: the first record that the consumer has not processed.
    pub next: u64,
    /// The time of its last commit, in milliseconds since 1970.
    pub time_ms: u64,
    /// The offsets of the stream's retained records, or the LSNs of the whole log. The start is an
    /// estimate if the log's retention has removed a part of the stream.
    pub retained: Range<u64>,
}

impl ReplicaStreams {
    /// Visits the consumers of the streams whose names begin with one of `prefixes`. The empty
    /// prefix also selects the consumers of the whole log. Appends wait while `visit` runs.
    ///
    /// Leaves out the records and consumer offsets from `lsn` on. Later deletions and trims show.
    pub fn scan_consumers(
        &self,
        lsn: Lsn,
        prefixes: &[String],
        mut visit: impl FnMut(ScannedConsumer<'_>),
    ) {
        let is_selected =
            |name: &str| prefixes.iter().any(|prefix| name.starts_with(prefix.as_str()));
        let mut visit_all = |stream: Option<&str>, positions: &Positions, retained: Range<u64>| {
            for consumer in positions.iter() {
                visit(ScannedConsumer {
                    stream,
                    name: &consumer.name,
                    next: consumer.position.next,
                    time_ms: consumer.position.time_ms,
                    retained: retained.clone(),
                });
            }
        };
        let first_lsn = self.log.oldest_lsn();

        let earlier = self.streams.with_table(|table| {
            if is_selected("") {
                let retained = first_lsn.get()..table.end_lsn().min(lsn).get();
                visit_all(None, &table.log_positions_before(lsn), retained);
            }
            table.streams_before(&table.ids_changed_from(lsn), lsn)
        });
        self.streams.scan(|current| {
            let found = earlier.binary_search_by_key(&current.id, |stream| stream.id);
            let stream = found.map_or(current, |index| &earlier[index]);
            if !stream.consumers.is_empty()
                && stream.id < lsn
                && !stream.is_left_to_branches()
                && is_selected(&stream.name)
            {
                let retained = estimate_retained(stream, first_lsn);
                visit_all(Some(&*stream.name), &stream.consumers, retained);
            }
            ControlFlow::Continue(())
        });
    }

    /// The exact start of [`ScannedConsumer::retained`], which may require a disk read. `None` if
    /// the stream does not exist.
    ///
    /// # Errors
    /// The index of streams cannot be read.
    pub fn first_retained_sequence(&self, name: &str) -> Result<Option<u64>, StreamError> {
        let Ok(stream) = self.streams.stream(name) else { return Ok(None) };
        Ok(Some(self.streams.retained(&stream)?.first_sequence))
    }
}

/// The offsets that a stream retains in a log that begins at `first_lsn`. If the log's retention
/// has removed only some of its records, assumes that they were spread evenly over the log.
fn estimate_retained(stream: &Stream, first_lsn: Lsn) -> Range<u64> {
    let Range { start, end } = stream.sequences();
    if start == end || stream.last_lsn < first_lsn {
        return end..end;
    }
    let lsns = stream.first_lsn..stream.records_end();
    // At least the newest record is retained.
    let count = prorate_from(first_lsn, &lsns, end - start).max(1);
    end - count..end
}
