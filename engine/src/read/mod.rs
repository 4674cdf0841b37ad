//! Reading records: what users hold.
//!
//! - `records`: iterators, made by the methods of `Log` in `log_methods`.
//! - `tail`: waits for more records. `task_reader` keeps the disk away from async callers.
//! - `log_reader`: a log that another process may be writing.
//! - `truncation_plan`: what a truncation of such a log would do.

mod log_methods;
mod log_reader;
mod records;
mod tail;
mod task_reader;
mod truncation_plan;

pub(crate) use log_reader::KnownEnd;
pub use log_reader::LogReader;
pub use records::Records;
pub(crate) use records::View;
pub use tail::Tail;
pub(crate) use tail::Waiter;
pub(crate) use task_reader::{NextRecord, READ_AHEAD_BYTES, Reader, TaskReader};

pub(crate) use records::LogItem;
