//! Runs the parsers of the Durable Streams protocol for the fuzz targets. Errors are HTTP statuses.

use axum::http::{HeaderMap, Uri};
use cairnlog_replication::{Ack, StreamSettings};

pub use super::headers::Producer;
use super::offset::Start;
use super::query::Query;
use super::{headers, messages};

/// What the headers of a request specify.
#[derive(Debug)]
pub struct Options<'a> {
    pub ack: Ack,
    pub closes_stream: bool,
    pub producer: Option<Producer<'a>>,
    pub settings: StreamSettings,
}

/// Parses the query of a read, and writes its offset again.
pub fn offset(uri: &Uri) -> Result<Option<String>, u16> {
    let query = Query::parse(uri).map_err(|error| error.status())?;
    Ok(query.start.map(|start| match start {
        Start::Beginning => "-1".to_owned(),
        Start::Now => "now".to_owned(),
        Start::At(offset) => offset.to_string(),
    }))
}

/// Parses the headers of an append or of a creation.
pub fn options(request: &HeaderMap) -> Result<Options<'_>, u16> {
    Ok(Options {
        ack: headers::ack(request).map_err(|error| error.status())?,
        closes_stream: headers::closes_stream(request),
        producer: headers::producer(request).map_err(|error| error.status())?,
        settings: headers::settings(request).map_err(|error| error.status())?,
    })
}

/// Splits a body into records.
pub fn records<'a>(body: &'a [u8], settings: &StreamSettings) -> Result<Vec<&'a [u8]>, u16> {
    Ok(messages::split(body, settings).map_err(|error| error.status())?)
}
