//! Recognizes retried appends by their producer and sequence numbers.
//!
//! | module | owns |
//! | --- | --- |
//! | `table` | which records each producer has appended: a function of the log up to an LSN |
//! | `history` | the newest records of one producer |
//! | `forgotten` | the producers that the table has dropped |
//! | `codec` | the table as bytes in a checkpoint |
//! | `numbering` | deduplication on the leader, including appends that are not durable yet |
//! | `follow` | reads the table from a checkpoint and the log; the only module with I/O |
//!
//! Each idempotent append carries the id of its producer and a sequence number, as in Kafka.

mod codec;
mod follow;
mod forgotten;
mod history;
mod numbering;
mod table;

pub use cairnlog_protocol::layout::Malformed;
pub use codec::{decode, encode};
pub(crate) use follow::table_at;
pub use follow::{
    apply_batch, follow, initial_table, read_table_bytes, replayed_table, require_checkpoint,
    stored_table, table_for_leader, wait_for_pending_writes,
};
pub use history::Verdict;
pub use numbering::{Admitted, Deduplicator};
pub use table::{Limits, ProducerTable, Run};
