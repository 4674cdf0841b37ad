//! What operators request of a node: its status, membership changes, promotion, backups and
//! erasure.

mod asking;
pub(super) mod backup;
mod compaction;
pub(super) mod enable_compaction;
mod erasure;
pub(super) mod job_warnings;
mod key_erasure;
mod membership;
mod promote;
mod readiness;
mod status;
mod survival;
mod usage;
