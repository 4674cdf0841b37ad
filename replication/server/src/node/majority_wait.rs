//! Keeps one disk from acknowledging `quorum` after a recovery, a restore, a rollback or a forced
//! promotion. Each leaves one node as the only voter, until a majority of `peer` has the log.
//!
//! That node stays ready and commits its records, so reads and appends at `local` work, and so do
//! its own operations. Only appends at `quorum` and `all` are refused. The wait ends for good: one
//! of two replicas may continue alone later.

use std::io;

use cairnlog_client::wire::request::{Ack, Failure, Outcome, Reason};
use cairnlog_datadir::majority_wait;

use super::config::ServerConfig;
use super::{Log, failure};
use crate::driver::storage::Storage;

/// Reads whether the log waits, before its event loop starts. A start without other replicas ends
/// the wait.
pub(super) fn load(config: &ServerConfig, storage: &Storage) -> io::Result<()> {
    if !config.has_other_replicas() {
        return majority_wait::end(&config.directory);
    }
    storage.set_awaits_majority(majority_wait::is_pending(&config.directory)?);
    Ok(())
}

/// Refuses an append that one disk must not acknowledge. The result holds for the whole epoch that
/// this node leads.
pub(super) fn check(log: &Log, ack: Ack) -> Result<(), Failure> {
    if ack < Ack::Quorum || !log.handle.lacks_majority() {
        return Ok(());
    }
    let text = log.protocol_status().explain_lacking_majority();
    Err(failure(Outcome::Retryable, Reason::Busy, text))
}

/// Ends the wait if the log has stored further members. Waits for the disk.
pub(super) fn end_if_grown(log: &Log) {
    let storage = &log.storage;
    if !storage.awaits_majority() || log.handle.lacks_majority() {
        return;
    }
    let has_grown = storage.cluster_state().is_some_and(|state| state.members.len() > 1);
    // After a failure, the next call tries again.
    if has_grown && majority_wait::end(&log.context.config.directory).is_ok() {
        storage.set_awaits_majority(false);
    }
}
