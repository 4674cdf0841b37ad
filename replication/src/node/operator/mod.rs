//! What operators request of a node: its status, membership changes, promotion, backups and
//! erasure.

pub(super) mod backup;
pub(super) mod enable_compaction;
mod erasure;
mod membership;
mod promote;
mod readiness;
mod status;
