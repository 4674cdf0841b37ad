//! Decides which records of streams are removed, and when their segments are dropped.
//!
//! `expiry` finds the trims and deletions that the settings of streams demand, as far as it trusts
//! the `clock`. `reclaim` drops the oldest segments once all their records are dead. `freed`
//! estimates what an operation frees. `short_window` lets dead records go sooner if a backup has
//! them.

mod clock;
pub(super) mod expiry;
pub(super) mod freed;
pub(super) mod reclaim;
mod short_window;

use std::sync::Arc;

use self::expiry::ExpiryState;
use self::reclaim::ReclaimState;
use super::compaction::Compactor;
use super::shared::Streams;
use crate::Log;
use crate::sync::plain::Mutex;

/// The retention of the streams in one open log. It appends nothing: `append::expiring` does.
#[derive(Debug)]
pub(super) struct StreamRetention {
    log: Log,
    streams: Arc<Streams>,
    compactor: Arc<Compactor>,
    /// Locked after the table, or alone.
    pub(super) expiry: Mutex<ExpiryState>,
    /// Locked before the table.
    pub(super) reclaim: Mutex<ReclaimState>,
}

impl StreamRetention {
    pub(super) fn new(
        log: &Log,
        streams: &Arc<Streams>,
        compactor: &Arc<Compactor>,
    ) -> StreamRetention {
        StreamRetention {
            log: log.clone(),
            streams: Arc::clone(streams),
            compactor: Arc::clone(compactor),
            expiry: Mutex::default(),
            reclaim: Mutex::default(),
        }
    }
}

#[cfg(test)]
mod tests;
