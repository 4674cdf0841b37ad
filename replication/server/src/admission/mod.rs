//! Admission and acknowledgement of appends: each record is stored exactly once, and acknowledged
//! at its ack level.
//!
//! Two state machines decide everything between the request for an append and its response. They
//! use no clock, thread or socket, and never wait for the disk. The server (`node::append`) and the
//! simulated cluster (`sim`) both drive them:
//!
//! 1. [`Admitter::admit`] looks for a duplicate, checks the conditions, and assigns LSNs in the
//!    open batch of the log. Its [`Admission`] says what the driver does next.
//! 2. A response that adds no record, such as a failed condition, is valid only if no other node
//!    has become the leader. If the admission requires a [`Confirmation`], the driver first waits
//!    for a quorum of heartbeats.
//! 3. [`Acknowledger::add`] queues the append. The driver reports the result of each write to the
//!    acknowledger, and passes the [`FinishedWrite`] on to the admitter.
//! 4. [`Acknowledger::poll_response`] returns the response when the ack level is reached.
//!
//! | module | owns |
//! | --- | --- |
//! | `append` | an append before and after its admission |
//! | `admitter` | duplicates, conditions and LSNs |
//! | `acknowledger` | the appends that wait for their write or their ack level |
//! | `backpressure` | how fast a server appends while background work falls behind |
//! | `level` | when an ack level is reached |
//! | `rejection` | why an append is not acknowledged, and whether it may be stored anyway |
//!
//! The test `no_promise_is_broken` checks the invariants of these modules in simulated clusters.
//! `tests/mutations/admission.rs` plants bugs against them, which that test must find.

mod acknowledger;
mod admitter;
mod append;
pub(crate) mod backpressure;
mod level;
mod rejection;

pub(crate) use acknowledger::{Acknowledgement, Acknowledger, Caller, FinishedWrite, Reply};
pub(crate) use admitter::{Admission, Admitter, Confirmation, LeaderLog, ProducerState};
pub(crate) use append::{Append, Content, PendingAppend};
pub(crate) use level::{AckTarget, ReachedLevel};
pub(crate) use rejection::Rejection;
