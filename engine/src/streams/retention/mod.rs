//! Decides which records of streams are removed, and when their segments are dropped.
//!
//! `expiry` finds the trims and deletions that the settings of streams demand, as far as it trusts
//! the `clock`. `reclaim` drops the oldest segments once all their records are dead.

pub(super) mod clock;
pub(super) mod expiry;
pub(super) mod reclaim;
