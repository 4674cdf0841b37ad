//! Stores the register (the manual's epoch store), which automatic failover needs.
//!
//! [`ConfigStore`] stores one versioned, linearizable [`Register`]. With `manual` coordination
//! there is no register, and elections rely only on the promises that replicas persist.
//!
//! The register grants each epoch to one node. So nodes whose election timeouts expire at the same
//! time do not split the vote. The promises, not the register, keep records safe: even if a
//! register granted an epoch twice, no record would be lost. Exception: with two data nodes, either
//! may continue alone, and only the register knows which one did. Such a register must never be
//! restored from an older copy.

mod epochs;
#[cfg(feature = "etcd")]
mod etcd;
mod memory;
pub mod quorum;
mod register;

pub(crate) use epochs::{acquire, activate, check_register};
#[cfg(feature = "etcd")]
pub use etcd::{EtcdError, EtcdStore};
pub use memory::MemoryStore;
pub use register::{
    Answer, ConfigStore, Outcome, Register, StoreError, Versioned, register_from_json,
    register_to_json,
};
