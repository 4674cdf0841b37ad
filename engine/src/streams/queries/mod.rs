//! A server's queries over many streams. They append nothing.

pub(super) mod changes;
pub(super) mod deletions;
pub(super) mod prefix;
pub(super) mod ranking;
