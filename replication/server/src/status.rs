//! The status of a node: `report` writes its JSON, and `parsed` reads it.
//! `survival` calculates which failures a log survives. `settings` compares the
//! settings of nodes.

pub(crate) mod kafka_groups;
pub(crate) mod parsed;
#[cfg(feature = "server")]
pub(crate) mod report;
pub(crate) mod settings;
#[cfg(feature = "server")]
pub(crate) mod survival;
