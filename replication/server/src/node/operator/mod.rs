//! What operators request of a node: its status, membership changes, promotion, backups,
//! erasure and tiering.

mod asking;
mod at_risk;
pub(super) mod backup;
mod compaction;
mod due;
pub(super) mod enable_compaction;
pub(super) mod end_tiering;
mod erasure;
pub(super) mod job_warnings;
mod key_erasure;
mod membership;
mod promote;
mod readiness;
mod status;
mod survival;
mod tiered_advice;
mod tiering;
mod tiering_meter;
mod usage;

pub(crate) use compaction::Compaction;
pub(crate) use erasure::Erasure;
pub(crate) use key_erasure::KeyErasure;
pub(super) use membership::Membership;
pub(super) use promote::Promotion;
pub(super) use readiness::Readiness;
pub(crate) use tiering::TierRequest;
pub(super) use tiering_meter::TieringMeter;
pub(super) use usage::UsageMeter;
