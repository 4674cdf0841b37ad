//! The fields of a node's status that the client itself needs.

use serde::Deserialize;

/// A part of the status of a log. A node that has no open log reports none of these fields.
#[derive(Debug, Default, Deserialize)]
pub(super) struct StatusFields {
    pub(super) first_lsn: Option<u64>,
    pub(super) commit_lsn: Option<u64>,
    pub(super) record_bytes_max: Option<usize>,
}

impl StatusFields {
    /// Malformed JSON has none of the fields.
    pub(super) fn from_text(json: &str) -> StatusFields {
        serde_json::from_str(json).unwrap_or_default()
    }
}
