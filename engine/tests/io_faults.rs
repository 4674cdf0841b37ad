//! Every operation of a workload fails or hangs once, and the disk becomes full.
//!  P1. No acknowledged record is lost, whatever fails.
//!  P5. After a failed write or sync the log is poisoned and can still be read. A reopen restores
//!      what is on the medium.
//!  P10. On a full disk, appends are refused with a typed error and reads work. Appends succeed
//!       again when there is space.
//!
//! The disk is simulated. After a failed write or sync, its cache and its medium can differ, and
//! later syncs do not repair that.

mod each;
mod full;
mod hangs;
mod model;
mod names;
mod truncation;
