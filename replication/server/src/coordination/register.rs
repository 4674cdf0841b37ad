//! The interface of stores that hold the register. `protocol::register` defines its content, and
//! `json` its stored form.

mod json;
#[cfg(test)]
mod json_tests;

use std::fmt::Debug;
use std::pin::Pin;

use cairnlog_protocol::members::Members;
pub use cairnlog_protocol::register::Register;
pub use json::{register_from_json, register_to_json};

/// The content of a register at one version.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Versioned {
    /// Increases with every change; 0 before the first.
    pub version: u64,
    /// The content.
    pub register: Register,
}

/// The result of [`ConfigStore::compare_and_set`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The register was changed.
    Set,
    /// The version did not match: another node wrote the register, or this change was already made
    /// and its response was lost. Read the register again.
    Changed,
}

/// Why the register cannot be used. A change may have been made nevertheless, so read the register
/// before relying on its content.
#[derive(Clone, Debug, thiserror::Error)]
#[error("cannot use the epoch store (etcd or the election quorum): {0}")]
pub struct StoreError(pub String);

/// The future that the methods of a [`ConfigStore`] return.
pub type Answer<'a, T> = Pin<Box<dyn Future<Output = Result<T, StoreError>> + Send + 'a>>;

/// Stores the register for all nodes of a cluster.
///
/// Reads and changes are linearizable: a read returns every change that was confirmed before, and
/// only one of two changes to the same version succeeds. If a future is dropped, its change may
/// have been made.
pub trait ConfigStore: Debug + Send + Sync {
    /// Reads the current content.
    ///
    /// # Errors
    /// [`StoreError`] if the current content is unknown. Try again later.
    fn read(&self) -> Answer<'_, Versioned>;

    /// Replaces the content if the register is still at `version`.
    ///
    /// # Errors
    /// [`StoreError`] if the outcome is unknown.
    fn compare_and_set(&self, version: u64, register: Register) -> Answer<'_, Outcome>;

    /// Reads the register and checks that it could be changed. Called periodically, even while no
    /// change is needed. The default implementation only reads.
    ///
    /// # Errors
    /// [`StoreError`] if the register does not respond, or cannot be changed.
    fn check(&self) -> Answer<'_, Versioned> {
        self.read()
    }

    /// Whether this node leads the Raft group that stores the register. It then campaigns for the
    /// log a little later than others, so that one failure does not take out both leaders.
    fn is_kept_here(&self) -> bool {
        false
    }

    /// Called whenever this node starts or stops leading the log.
    fn note_leading(&self, leads: bool) {
        let _ = leads;
    }

    /// Called whenever the members change, as far as this node knows.
    fn note_members(&self, members: &Members) {
        let _ = members;
    }
}
