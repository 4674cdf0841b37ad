//! What operators request of a node: its status, membership changes, promotion and backups.

pub(super) mod backup;
pub(super) mod enable_compaction;
mod membership;
mod promote;
mod readiness;
mod status;
