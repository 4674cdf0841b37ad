//! The page of streams that a standby returns when it has lost its leader. A standby is a node that
//! stores the log, but does not vote.
//!
//! A page is limited by its size, not only by the number of streams: the description of one stream
//! can exceed 1 MiB, and the page must fit in a frame.

use cairnlog_engine::streams::LogList;
use cairnlog_engine::streams::server::StreamPage;
use serde::{Deserialize, Serialize};

/// The response to `JsonRequest::ListAtStandby`.
#[derive(Debug, Serialize, Deserialize)]
pub struct StandbyPage {
    /// The streams.
    pub page: StreamPage,
    /// The list of logs, as this log on the standby has it.
    pub logs: LogList,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::golden_tests::assert_kept;
    use crate::wire::json::JsonRequest;

    #[test]
    fn listing_bytes_stay() {
        let request =
            JsonRequest::ListPage { prefix: "a/".to_owned(), after: Some("a/b".into()), max: 2 };
        let request = serde_json::to_vec(&request).unwrap();
        let page = serde_json::to_vec(&StreamPage::default()).unwrap();
        assert_kept("listing", [("ListPage", request), ("StreamPage", page)]);
    }
}
