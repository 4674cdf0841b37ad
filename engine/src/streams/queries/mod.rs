//! Queries over many streams, for servers and restores. They append nothing.

pub(super) mod changes;
pub(super) mod consumers;
pub(super) mod deletions;
pub(super) mod extraction;
pub(super) mod history;
pub(super) mod prefix;
pub(super) mod transactions;
