//! What a request with `stable=true` gets of a stream: the part before its first record in an open
//! Kafka transaction.

use std::borrow::Cow;
use std::ops::ControlFlow;

use axum::http::Uri;
use cairnlog_replication::frontend::{NodeStreams, ReadCursor, RecordView};
use cairnlog_replication::{Lsn, StreamInfo};

use super::HttpError;
use super::request::query_pairs;

/// Whether a query asks for the stable part, on a route that refuses no parameter. Only a clear
/// denial gives up the guarantee.
pub(crate) fn is_requested(uri: &Uri) -> bool {
    query_pairs(uri).any(|(name, value)| {
        name == "stable" && !matches!(value.to_ascii_lowercase().as_str(), "false" | "0" | "")
    })
}

/// The stable part of a stream. Like a whole stream, it never ends with a hole, so a reader that
/// has the last record is at its end.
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
        let asks = |query: &str| is_requested(&format!("/?{query}").parse().unwrap());
        for query in ["stable=true", "stable=1", "stable=yes", "stable=True&stable=false"] {
            assert!(asks(query), "{query}");
        }
        for query in ["", "stable=False", "stable=0", "stable=", "unstable=true&x=%"] {
            assert!(!asks(query), "{query}");
        }
    }
}
