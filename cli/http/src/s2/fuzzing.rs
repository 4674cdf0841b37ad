//! Runs the parsers of the S2 API for the fuzz targets.
//!
//! Each function returns what the server has understood, as JSON with the names that a request
//! uses, or the HTTP status of the error.

use axum::http::Uri;
use cairnlog_server::frontend::StreamConfig;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

pub use super::append::fuzzing::{batch, parts};
use super::json_object::Object;
use super::management::ListQuery;
use super::read::query::{Query, Start};
pub use super::records::Format;
use super::request::parse_json;
use super::streams::config::{ConfigChange, to_json};

pub(super) fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, u16> {
    Ok(parse_json(body).map_err(|error| error.status())?)
}

/// Parses a change of a stream's configuration, and applies it to the defaults.
pub fn config(body: &[u8]) -> Result<Value, u16> {
    let Object(change): Object<ConfigChange> = parse(body)?;
    Ok(to_json(change.apply(StreamConfig::default(), StreamConfig::default())))
}

/// Parses the query of a read.
pub fn read_query(uri: &Uri) -> Result<Value, u16> {
    let query = Query::parse(uri).map_err(|error| error.status())?;
    let mut fields = json!({
        "clamp": query.clamp_to_tail,
        "count": query.records_max,
        "bytes": query.metered_bytes_max,
        "until": query.until_ms,
        "wait": query.wait_seconds,
        "stable": query.isolation.is_stable(),
    });
    match query.start {
        Start::Sequence(sequence) => fields["seq_num"] = sequence.into(),
        Start::Time(time_ms) => fields["timestamp"] = time_ms.into(),
        Start::TailOffset(records) => fields["tail_offset"] = records.into(),
    }
    Ok(fields)
}

/// Parses the query of a list.
pub fn list_query(uri: &Uri) -> Result<Value, u16> {
    let query = ListQuery::parse(uri).map_err(|error| error.status())?;
    Ok(json!({"prefix": query.prefix, "start_after": query.start_after, "limit": query.limit}))
}
