//! What operators ask of a node: its status, membership changes, promotion and backups.

pub(super) mod backup;
mod membership;
mod promote;
mod status;
