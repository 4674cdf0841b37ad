//! What operators request of a node: its status, membership changes, promotion and backups.

pub(super) mod backup;
mod membership;
mod promote;
mod readiness;
mod status;
