//! Runs a node: passes events to the state machines in `protocol`, and carries out their actions on
//! disk, network and clock.
//!
//! In this folder, a flow is one transfer of the log to one peer, and a slice is the bytes of one
//! of its messages. The register is the store that grants epochs.
//!
//! - `node_loop` is the event loop, without threads, sockets and clock. On a server, `event_loop`
//!   runs it with a `clock`. In tests, the simulated cluster in `sim` runs it.
//! - A server creates the loop from a `setup`, and controls it through a `handle`. The loop's
//!   inputs are in `event`.
//! - `storage` is the log. Three threads do its blocking I/O: `disk_thread` changes the log,
//!   `catch_up` reads it for replicas that catch up, and `anti_entropy` repairs segments.
//! - `weak_acks` tells the loop which uncommitted records clients may rely on.
//! - `throttle` and `catch_up_window` make a catch-up give way to appends.
//! - `register_client` sends the requests of `protocol::failover` to the register that grants
//!   epochs.
//! - The loop publishes `ack_progress` for appends and `node_status` for operators.
//!   `status_source` computes both, and `watcher` derives the operator's events from the status.
//!   A leader's status includes its `voters`, with the time that `lag` estimates for each.

pub(crate) mod ack_progress;
pub(crate) mod anti_entropy;
pub(crate) mod catch_up;
mod catch_up_window;
pub(crate) mod clock;
mod degradation;
pub(crate) mod disk_thread;
pub(crate) mod event;
pub(crate) mod event_loop;
pub(crate) mod handle;
mod lag;
mod large_writes;
mod leaderless;
pub(crate) mod log_wakeup;
pub(crate) mod lookup;
pub(crate) mod node_loop;
pub(crate) mod node_status;
pub(crate) mod register_client;
pub(crate) mod setup;
pub(crate) mod shared_throttle;
pub(crate) mod snapshot_sender;
mod status_source;
pub(crate) mod storage;
mod throttle;
pub(crate) mod voters;
mod watcher;
pub(crate) mod weak_acks;
