//! Ranks all consumers of a log by their lag, one page at a time.
//!
//! Lag changes with every append, so there is no index by lag. Each page takes one scan of the
//! table of streams, which releases the table's lock at intervals.
//!
//! Bounds: the memory, and the number of searches in the index, depend only on the size of a page.
//! A ranking as of an earlier LSN also copies the streams that have changed since.

use std::cmp::{Ordering, Reverse};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::{ControlFlow, Range};

use serde::{Deserialize, Serialize};

use crate::Lsn;
use crate::streams::error::StreamError;
use crate::streams::index::prorate_from;
use crate::streams::replica_streams::ReplicaStreams;
use crate::streams::table::{Positions, Stream};

/// The place of a consumer in the ranking. The greatest lag sorts first, and names break ties.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ConsumerRank {
    /// The lag that decides the order. Unlike [`RankedConsumer::lag`], it is an estimate if the
    /// log's retention has removed a part of the stream, because counting requires a disk read.
    pub lag: u64,
    /// The name of the stream. `None` for a consumer of the whole log.
    pub stream: Option<String>,
    /// The name of the consumer.
    pub consumer: String,
    /// The number of the log.
    pub log: u32,
}

/// A [`ConsumerRank`] that borrows its names, so that a comparison allocates nothing.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct SortKey<'a> {
    lag: Reverse<u64>,
    stream: Option<&'a str>,
    consumer: &'a str,
    log: u32,
}

impl ConsumerRank {
    fn sort_key(&self) -> SortKey<'_> {
        SortKey {
            lag: Reverse(self.lag),
            stream: self.stream.as_deref(),
            consumer: &self.consumer,
            log: self.log,
        }
    }
}

impl Ord for ConsumerRank {
    fn cmp(&self, other: &ConsumerRank) -> Ordering {
        self.sort_key().cmp(&other.sort_key())
    }
}

impl PartialOrd for ConsumerRank {
    fn partial_cmp(&self, other: &ConsumerRank) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// The progress of a consumer in a [`ConsumerPage`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RankedConsumer {
    /// The consumer offset: the first record that the consumer has not processed.
    pub next: u64,
    /// The time of its last commit, in milliseconds since 1970.
    pub time_ms: u64,
    /// The offsets of the stream's retained records, or the LSNs of the whole log.
    pub retained: Range<u64>,
}

impl RankedConsumer {
    /// The number of retained records that the consumer has not processed.
    #[must_use]
    pub fn lag(&self) -> u64 {
        self.retained.end.saturating_sub(self.next.max(self.retained.start))
    }
}

/// Selects a page of the ranking.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct ConsumerQuery {
    /// Include only consumers whose name, or whose stream's name, contains this text.
    pub search: String,
    /// Include only the consumers of these streams.
    pub streams: Option<BTreeSet<String>>,
    /// Begin after this rank, which is the last one of the previous page.
    pub after: Option<ConsumerRank>,
    /// The maximum number of consumers in the page.
    pub max: usize,
}

/// A page of the ranking.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ConsumerPage {
    /// The consumers, with the greatest lag first.
    pub consumers: BTreeMap<ConsumerRank, RankedConsumer>,
    /// The number of consumers that match the search, on all pages.
    pub total: u64,
}

impl ConsumerPage {
    /// Adds the page of another log, and keeps the first `max` consumers of both.
    pub fn merge(&mut self, other: ConsumerPage, max: usize) {
        self.total += other.total;
        self.consumers.extend(other.consumers);
        self.truncate(max);
    }

    fn truncate(&mut self, max: usize) {
        while self.consumers.len() > max {
            self.consumers.pop_last();
        }
    }
}

/// Collects the page of one log during a scan.
struct PageBuilder<'a> {
    log: u32,
    query: &'a ConsumerQuery,
    page: ConsumerPage,
}

impl PageBuilder<'_> {
    /// Counts the consumers of one stream that match the query, and keeps those that rank on the
    /// page. `stream` is `None` for the consumers of the whole log.
    fn add(&mut self, stream: Option<&str>, positions: &Positions, retained: &Range<u64>) {
        if let Some(wanted) = &self.query.streams
            && !stream.is_some_and(|name| wanted.contains(name))
        {
            return;
        }
        let search = self.query.search.as_str();
        let stream_matches = stream.unwrap_or_default().contains(search);
        for consumer in positions.iter() {
            if !stream_matches && !consumer.name.contains(search) {
                continue;
            }
            self.page.total += 1;

            let position = &consumer.position;
            let lag = position.lag(retained);
            let key =
                SortKey { lag: Reverse(lag), stream, consumer: &consumer.name, log: self.log };
            if !self.belongs_on_page(key) {
                continue;
            }
            let rank = ConsumerRank {
                lag,
                stream: stream.map(str::to_owned),
                consumer: consumer.name.to_string(),
                log: self.log,
            };
            let progress = RankedConsumer {
                next: position.next,
                time_ms: position.time_ms,
                retained: retained.clone(),
            };
            self.page.consumers.insert(rank, progress);
            self.page.truncate(self.query.max);
        }
    }

    fn belongs_on_page(&self, key: SortKey<'_>) -> bool {
        if self.query.after.as_ref().is_some_and(|after| key <= after.sort_key()) {
            return false;
        }
        let consumers = &self.page.consumers;
        consumers.len() < self.query.max
            || consumers.last_key_value().is_some_and(|(last, _)| key < last.sort_key())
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

impl ReplicaStreams {
    /// Ranks the consumers of the streams whose names begin with one of `prefixes`. The empty
    /// prefix also selects the consumers of the whole log. `log` is the number of this log.
    ///
    /// # Errors
    /// The index of streams cannot be read.
    pub fn rank_consumers(
        &self,
        log: u32,
        prefixes: &[String],
        query: &ConsumerQuery,
    ) -> Result<ConsumerPage, StreamError> {
        self.rank_consumers_before(Lsn::MAX, log, prefixes, query)
    }

    /// Like [`ReplicaStreams::rank_consumers`], but leaves out the records and consumer offsets
    /// from `lsn` on. Later deletions and trims do show.
    ///
    /// # Errors
    /// The index of streams cannot be read.
    pub fn rank_consumers_before(
        &self,
        lsn: Lsn,
        log: u32,
        prefixes: &[String],
        query: &ConsumerQuery,
    ) -> Result<ConsumerPage, StreamError> {
        let is_selected =
            |name: &str| prefixes.iter().any(|prefix| name.starts_with(prefix.as_str()));
        let mut builder = PageBuilder { log, query, page: ConsumerPage::default() };
        let first_lsn = self.log.first_lsn();

        let earlier = self.streams.with_table(|table| {
            if is_selected("") {
                let retained = first_lsn.get()..table.end_lsn().min(lsn).get();
                builder.add(None, &table.log_positions_before(lsn), &retained);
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
                builder.add(Some(&*stream.name), &stream.consumers, &retained);
            }
            ControlFlow::Continue(())
        });

        // Replace the estimates with exact offsets from the index.
        let mut page = builder.page;
        for (rank, consumer) in &mut page.consumers {
            // The stream may have been deleted since the scan.
            if let Some(name) = &rank.stream
                && let Ok(stream) = self.streams.stream(name)
            {
                let first = self.streams.retained(&stream)?.first_sequence;
                consumer.retained.start = first.min(consumer.retained.end);
            }
        }
        Ok(page)
    }
}
