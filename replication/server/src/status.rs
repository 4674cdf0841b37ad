//! The status of a node: `report` writes its JSON, and `parsed` reads it.
//! `survival` calculates which failures a log survives. `settings` compares the
//! settings of nodes.

pub(crate) mod kafka_groups;
pub(crate) mod parsed;
pub(crate) mod report;
pub(crate) mod settings;
pub(crate) mod survival;
