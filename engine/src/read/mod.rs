//! Reading records: what users hold.
//!
//! - `records`: iterators, made by the methods of `Log` in `log_methods`, which also wait for more.
//! - `log_reader`: a log that another process may be writing.
//! - `truncation_plan`: what a truncation of such a log would do.

mod log_methods;
mod log_reader;
mod records;
mod truncation_plan;

pub use log_methods::Tail;
pub(crate) use log_methods::Waiter;
pub(crate) use log_reader::KnownEnd;
pub use log_reader::LogReader;
pub use records::Records;
pub(crate) use records::View;
