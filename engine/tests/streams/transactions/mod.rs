//! Kafka's transactions: what the table and the planner guarantee, alone and with other features.
//!
//! In the texts that stand for records, a letter is a record with that key, and `|` is a marker.

mod by_key;
mod crashes;
mod ending;
mod fencing;
pub(crate) mod fixture;
mod idle_producers;
mod limits;
mod model;
mod retention;
mod storage;
mod timeouts;
