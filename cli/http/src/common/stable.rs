//! Keeps reads from returning records that an open Kafka transaction may still abort. The *stable
//! part* of a stream is the part before its first record in such a transaction. A stream's tail is
//! the end that responses report to the client.

use std::borrow::Cow;
use std::ops::ControlFlow;

use axum::body::Body;
use axum::http::{Response, Uri};
use cairnlog_replication::{Lsn, StreamInfo};
use cairnlog_server::frontend::{NodeStreams, ReadCursor, RecordView};

use super::HttpError;
use super::request::query_pairs;
use super::response::header_value;

/// The response header with the first offset in an open transaction, which the read does not pass.
pub(crate) const OPEN_TRANSACTION: &str = "cairnlog-open-transaction";

/// What the query parameter `stable` selects.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Isolation {
    /// No parameter: the records of the stable part, and the tail of the whole stream.
    #[default]
    StableRecords,
    /// `stable=true`: the end of the stable part also counts as the tail.
    StablePart,
    /// `stable=false`: all records, also those that may be aborted later.
    Unstable,
}

impl Isolation {
    /// Reads `stable` from the query, for a route that does not reject malformed parameters. Only
    /// `false` or `0` selects `Unstable`, and any other value that is not empty overrides that.
    pub(crate) fn of_query(uri: &Uri) -> Isolation {
        let mut isolation = Isolation::default();
        for (_, value) in query_pairs(uri).filter(|(name, _)| name == "stable") {
            match value.to_ascii_lowercase().as_str() {
                "" => {}
                "false" | "0" => isolation = Isolation::Unstable,
                _ => return Isolation::StablePart,
            }
        }
        isolation
    }

    /// Whether a read stops before the first record in an open transaction.
    pub(crate) fn is_stable(self) -> bool {
        self != Isolation::Unstable
    }

    /// The offset of the first record in an open transaction, if the stream has one and the read
    /// stops before it.
    pub(crate) fn open_transaction(self, info: &StreamInfo) -> Option<u64> {
        info.stable_sequence.filter(|_| self.is_stable())
    }

    /// Adds [`OPEN_TRANSACTION`] to the response to a read that cannot reach the stream's end.
    pub(crate) fn report(self, info: &StreamInfo, response: &mut Response<Body>) {
        if let Some(sequence) = self.open_transaction(info) {
            response.headers_mut().insert(OPEN_TRANSACTION, header_value(sequence));
        }
    }
}

/// A copy of `info` that ends right after the last readable record of the stable part. Offsets of
/// removed or aborted records at its end are cut off. Otherwise a reader that has all records would
/// never reach the end.
pub(crate) async fn part<'a>(
    streams: &NodeStreams,
    info: &'a StreamInfo,
) -> Result<Cow<'a, StreamInfo>, HttpError> {
    if info.stable_sequence.is_none() {
        return Ok(Cow::Borrowed(info));
    }
    let mut part = info.stable_part().into_owned();
    let last = streams.sequence_before_last(&part, 1).await?;
    let after_last = streams.sequence_after_next(info, last, 1).await?;
    part.sequences.end = if after_last <= info.stable_end() { after_last } else { last };
    Ok(Cow::Owned(part))
}

/// The end of the stable part.
pub(crate) struct End {
    pub(crate) sequence: u64,
    /// `None` if the part has no record.
    pub(crate) last_record: Option<LastRecord>,
}

pub(crate) struct LastRecord {
    pub(crate) lsn: Lsn,
    pub(crate) stream_time_ms: u64,
}

/// Finds the end of the stable part, and reads the record before it.
pub(crate) async fn end(streams: &NodeStreams, info: &StreamInfo) -> Result<End, HttpError> {
    let sequence = part(streams, info).await?.sequences.end;
    if sequence <= info.sequences.start {
        return Ok(End { sequence, last_record: None });
    }
    let mut cursor = ReadCursor::at(sequence - 1);
    cursor.end_before(sequence);
    let keep = |last: &mut Option<LastRecord>, record: RecordView<'_>| {
        let stream_time_ms = record.envelope.stream_time_ms(record.time_ms);
        *last = Some(LastRecord { lsn: record.lsn, stream_time_ms });
        ControlFlow::Break(())
    };
    let (last_record, _) = streams.read_records(info, &mut cursor, None, keep).await?;
    if cursor.next_sequence() < sequence {
        return Err(HttpError::node_is_behind());
    }
    Ok(End { sequence, last_record })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_clear_denial_gives_up_the_guarantee() {
        let parse = |query: &str| Isolation::of_query(&format!("/?{query}").parse().unwrap());
        for query in ["stable=true", "stable=1", "stable=yes", "stable=True&stable=false"] {
            assert_eq!(parse(query), Isolation::StablePart, "{query}");
        }
        for query in ["", "stable=", "unstable=true&x=%"] {
            assert_eq!(parse(query), Isolation::StableRecords, "{query}");
        }
        for query in ["stable=False", "stable=0"] {
            assert_eq!(parse(query), Isolation::Unstable, "{query}");
        }
    }
}
