//! Keeps clients away from a topic while `cairnlog restore` fills it. A consumer would otherwise
//! find no offset, or one beyond the end, and jump. A producer would take the offsets of old records.

/// The content type of a stream that is not completely restored. Unlike a note, a content type
/// raises no format level.
pub const RESTORING_TYPE: &str = "application/x-cairnlog-restoring";
