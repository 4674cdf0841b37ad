//! Lists of streams in pages.
//!
//! With its notes and consumers, the description of one stream can exceed 1 MiB. So a limit on the
//! number of streams does not keep a list within a frame.

use serde::{Deserialize, Serialize};

/// The first protocol version that supports [`ListRequest`].
pub(crate) const LIST_PAGES_VERSION: u8 = 11;

/// An idempotent request to the leader, as JSON in a `Request::Streams`. Leaders before
/// [`LIST_PAGES_VERSION`] refuse it as invalid.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub(crate) enum ListRequest {
    /// Has the fields of `StreamRequest::List`. The response is a `StreamPage`.
    ListPage { prefix: String, after: Option<String>, max: usize },
}

#[cfg(test)]
mod tests {
    use cairnlog_engine::internals::StreamPage;

    use super::*;
    use crate::golden_tests::assert_kept;

    #[test]
    fn listing_bytes_stay() {
        let request =
            ListRequest::ListPage { prefix: "a/".to_owned(), after: Some("a/b".into()), max: 2 };
        let request = serde_json::to_vec(&request).unwrap();
        let page = serde_json::to_vec(&StreamPage::default()).unwrap();
        assert_kept("listing", [("ListPage", request), ("StreamPage", page)]);
    }
}
