//! The tail of a stream: the number of its next record, and the time of its last one.

use axum::http::StatusCode;
use cairnlog_replication::frontend::NodeStreams;
use cairnlog_replication::{ClientError, Lsn, StreamInfo};
use serde_json::{Value, json};

use crate::http::common::Refusal;
use crate::http::s2::records::position;

/// The tail of the stream as `info` describes it. Its time is 0 if there is no last record.
pub(super) async fn to_json(
    streams: &NodeStreams,
    info: &StreamInfo,
) -> Result<Value, ClientError> {
    let time_ms = last_time_ms(streams, info).await?;
    Ok(position(info.sequences.end, time_ms.unwrap_or(0)))
}

/// The time of the last record that `info` describes. `None` if there is none, or no longer.
pub(super) async fn last_time_ms(
    streams: &NodeStreams,
    info: &StreamInfo,
) -> Result<Option<u64>, ClientError> {
    if info.sequences.is_empty() || info.last_lsn == Lsn::NONE {
        return Ok(None);
    }
    streams.time_at(info.log, info.last_lsn).await
}

/// The refusal of a read that begins at or after the tail. It reports the tail, or why that cannot
/// be read.
pub(super) async fn no_record_yet(streams: &NodeStreams, info: &StreamInfo) -> Refusal {
    match to_json(streams, info).await {
        Ok(tail) => {
            Refusal::new(StatusCode::RANGE_NOT_SATISFIABLE, "").with_json(json!({"tail": tail}))
        }
        Err(error) => error.into(),
    }
}
