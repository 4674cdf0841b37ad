//! Parses the query string of a read in the Durable Streams protocol.

use axum::http::Uri;

use super::offset::Start;
use crate::common::HttpError;
use crate::common::request::query_pairs;
use crate::common::stable::Isolation;

/// How a read waits for new records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LiveMode {
    LongPoll,
    Events,
}

/// The query of a read. Unknown fields are ignored.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Query {
    pub(super) start: Option<Start>,
    /// `None` for a read that does not wait.
    pub(super) live: Option<LiveMode>,
    /// The cache-busting number that the client copied from its previous response.
    pub(super) cursor: Option<u64>,
    pub(super) isolation: Isolation,
}

impl Query {
    pub(super) fn parse(uri: &Uri) -> Result<Query, HttpError> {
        let mut query = Query { isolation: Isolation::of_query(uri), ..Query::default() };
        for (name, text) in query_pairs(uri) {
            match name.as_str() {
                "offset" => match Start::parse(&text) {
                    Some(_) if query.start.is_some() => {
                        return Err(HttpError::bad_request(
                            "the query has more than one `offset` parameter: send only one",
                        ));
                    }
                    Some(start) => query.start = Some(start),
                    None => {
                        return Err(HttpError::bad_request(format!(
                            "offset: {text:?} was not issued by this server: use -1, now, or the \
                             Stream-Next-Offset of a response"
                        )));
                    }
                },
                "live" => match text.as_str() {
                    "long-poll" => query.live = Some(LiveMode::LongPoll),
                    "sse" => query.live = Some(LiveMode::Events),
                    _ => {
                        return Err(HttpError::bad_request(format!(
                            "live: {text:?} is not supported: use long-poll or sse"
                        )));
                    }
                },
                // This server issues only numeric cursors, so any other cursor is ignored.
                "cursor" => query.cursor = text.parse().ok(),
                _ => {}
            }
        }

        if query.live.is_some() && query.start.is_none() {
            return Err(HttpError::bad_request(
                "the query has `live` but no `offset`: add offset=-1 or offset=now",
            ));
        }
        Ok(query)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queries_are_checked() {
        let parse = |query: &str| Query::parse(&format!("/v1/stream/a?{query}").parse().unwrap());
        assert_eq!(parse("offset=-1&foo=bar").unwrap().start, Some(Start::Beginning));
        assert_eq!(parse("offset=%2D1&live=sse&cursor=7").unwrap().cursor, Some(7));
        for wrong in [
            "offset=",
            "offset=a&offset=b",
            "offset=-1&offset=-1",
            "live=sse",
            "offset=now&live=yes",
        ] {
            parse(wrong).expect_err(wrong);
        }
    }
}
