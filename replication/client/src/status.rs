//! The status of a node: one type, which a node fills and serializes, and which clients and other
//! nodes deserialize. `report` has it, and `streams` and `tiering` have its parts about these.
//! `settings` compares the settings of nodes.
//!
//! The crate root re-exports what programs use.

pub mod kafka_groups;
pub mod report;
pub mod settings;
pub mod streams;
pub mod tiering;
