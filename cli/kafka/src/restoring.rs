//! Keeps clients away from a topic while `cairnlog restore` fills it. A consumer would otherwise
//! find no offset, or one beyond the end, and jump. A producer would take old offsets.

use cairnlog_replication::StreamInfo;

use super::refusal::Refusal;
use super::wire::ErrorCode;

/// The content type of a stream that is not completely restored.
pub const RESTORING_TYPE: &str = "application/x-cairnlog-restoring";

pub(super) fn is_restoring(info: &StreamInfo) -> bool {
    info.settings.content_type.is_some() && info.settings.has_type(RESTORING_TYPE)
}

/// Clients retry after this error.
pub(super) fn restoring_refusal() -> Refusal {
    Refusal::new(ErrorCode::NOT_LEADER_OR_FOLLOWER, "`cairnlog restore` has not finished the topic")
}

pub(super) fn unless_restoring(info: StreamInfo) -> Result<StreamInfo, Refusal> {
    if is_restoring(&info) { Err(restoring_refusal()) } else { Ok(info) }
}
