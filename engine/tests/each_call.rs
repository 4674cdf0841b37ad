//! Each I/O call of an operation fails, by the rule of `common::sweep`. Reads count too: an
//! operation that takes a failed read for damage, or for the end of the log, has another outcome.

mod fixture;
mod opening;
mod outages;
mod reading;
mod repairing;
mod rewriting;
mod truncating;

/// Any error of an operation.
type Error = Box<dyn std::error::Error>;
