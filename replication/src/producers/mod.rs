//! Recognizes repeated appends by their producer and sequence numbers.
//!
//! - `table`: which records each producer has appended, as a function of the log up to an LSN. The
//!   same on every node. Also its encoding in a checkpoint.
//! - `numbering`: the table of a leader, and the appends that are not durable yet.
//! - `follow`: reads the table from a replica's checkpoint, and applies the records of its log. The
//!   other modules do no I/O.

mod follow;
mod numbering;
mod table;

pub(crate) use follow::{follow, replayed_table, stored_table, table_at};
pub(crate) use numbering::{Admitted, Numbering};
pub use table::{Limits, Malformed, ProducerTable, Run, Verdict, decode, encode};
