//! What the routes that list, create and delete streams, basins and tokens have in common.
//!
//! Bounds: a list has at most [`LIST_MAX`] entries.

use axum::body::Body;
use axum::http::header::CONTENT_LENGTH;
use axum::http::{HeaderValue, Response, StatusCode, Uri};
use chrono::{DateTime, SecondsFormat};
use serde_json::Value;

use super::request::QueryFields;
use crate::common::{HttpError, response};

const LIST_MAX: usize = 1000;

/// The query that selects one page of a list.
pub(super) struct ListQuery {
    pub(super) prefix: String,
    pub(super) start_after: Option<String>,
    /// From 1 to [`LIST_MAX`].
    pub(super) limit: usize,
}

impl ListQuery {
    pub(super) fn parse(uri: &Uri) -> Result<ListQuery, HttpError> {
        let mut fields = QueryFields::of(uri)?;
        let prefix = fields.take_text("prefix").unwrap_or_default();
        let start_after = fields.take_text("start_after").filter(|name| !name.is_empty());
        let limit = match fields.take_number("limit")? {
            None | Some(0) => LIST_MAX,
            Some(limit) => usize::try_from(limit).unwrap_or(LIST_MAX).min(LIST_MAX),
        };
        fields.finish()?;
        Ok(ListQuery { prefix, start_after, limit })
    }
}

/// The outcome of a request that creates or configures a stream or a basin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ProvisionResult {
    Created,
    Updated,
    Unchanged,
}

impl ProvisionResult {
    pub(super) fn of_update(has_changed: bool) -> ProvisionResult {
        if has_changed { ProvisionResult::Updated } else { ProvisionResult::Unchanged }
    }

    pub(super) fn to_response(self, description: &Value) -> Response<Body> {
        let (status, result) = match self {
            ProvisionResult::Created => (StatusCode::CREATED, "created"),
            ProvisionResult::Updated => (StatusCode::OK, "updated"),
            ProvisionResult::Unchanged => (StatusCode::OK, "noop"),
        };
        let mut response = response::json(status, description.to_string());
        response.headers_mut().insert("s2-provision-result", HeaderValue::from_static(result));
        response
    }
}

/// The response to a deletion. The deletion has finished, but S2's clients expect 202 (Accepted).
pub(super) fn deleted_response() -> Response<Body> {
    let mut response = response::empty(StatusCode::ACCEPTED);
    // Without this header, some clients expect JSON.
    response.headers_mut().insert(CONTENT_LENGTH, HeaderValue::from_static("0"));
    response
}

/// Formats milliseconds since 1970 as RFC 3339.
pub(super) fn format_time(time_ms: u64) -> String {
    let time = i64::try_from(time_ms).ok().and_then(DateTime::from_timestamp_millis);
    time.unwrap_or_default().to_rfc3339_opts(SecondsFormat::Millis, true)
}
