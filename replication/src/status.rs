//! The status of a node: `report` writes its JSON, and `parsed` reads it.
//! `survival` calculates which failures a log survives. `settings` compares the
//! settings of nodes.
//!
//! The crate root re-exports what programs use; this module's own public names are deprecated,
//! except for `Role`.

pub(crate) mod kafka_groups;
pub(crate) mod parsed;
#[cfg(feature = "server")]
pub(crate) mod report;
pub(crate) mod settings;
#[cfg(feature = "server")]
pub(crate) mod survival;

#[cfg(feature = "server")]
pub use self::report::Role;
#[cfg(feature = "server")]
#[allow(deprecated, reason = "they are released")]
pub use crate::compat::status::{AtRisk, FollowerStatus, MismatchStatus, Status};
