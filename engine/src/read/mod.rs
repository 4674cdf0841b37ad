//! Reads records.
//!
//! - `view`: what a reader reads from, which is an open log or the snapshot of a directory.
//! - `records`: the iterator. `log_methods` has the methods of `Log` that create it.
//! - `cold`: the records of a tiered log that only its backup has.
//! - `reverse`: the iterator from the newest record to the oldest.
//! - `tail`: waits for new records. `task_reader` keeps disk I/O out of async tasks.
//! - `log_reader`: a log that another process may be writing.
//! - `truncation_plan`: what a truncation of such a log would do.
//! - `damage`: finds where damage in a segment ends.
//! - `fork_replay`: undoes a truncation, by appending the removed records again.

mod cold;
mod damage;
mod fork_replay;
mod log_methods;
mod log_reader;
mod records;
mod reverse;
mod tail;
mod task_reader;
mod truncation_plan;
mod view;

pub(crate) use cold::ColdView;
pub(crate) use log_reader::KnownEnd;
pub use log_reader::LogReader;
pub use records::Records;
pub use reverse::ReverseRecords;
pub use tail::Tail;
pub(crate) use tail::Waiter;
pub(crate) use task_reader::{NextRecord, READ_AHEAD_BYTES, Reader, TaskReader};
pub(crate) use view::{LogItem, View};
