//! Events of a server, for its operator.
//!
//! [`kind`] defines names, levels and fields, which are an interface. [`queue`] passes events to
//! the thread that prints them. `driver::watcher` emits most of them.

pub mod kind;
pub mod queue;

pub use kind::{Event, EventKind, Level, Value};
pub use queue::{Entry, EventReceiver, EventSender};
