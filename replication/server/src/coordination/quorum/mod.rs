//! A register that the nodes store themselves, replicated with Raft: [`QuorumStore`].
//!
//! A *voter of the register*, or voter within this module, is a node's member in the Raft group
//! that replicates the register.
//!
//! The crate openraft implements the consensus. Its log and votes are stored by the engine, in a
//! directory beside the log. Its messages use the existing connections between nodes. It replicates
//! only the [`Register`](super::Register), so records never wait for it. The leader of the voters
//! need not be the leader of the log, and preferably is another node, so that one failure does not
//! stop both.
//!
//! - `store`: the voter of this node, and access to the register.
//! - `voter_config`: the participating nodes, and time limits that depend on their distance.
//! - `voter_files`: the identity of this node's voter and its files, and the detection of
//!   corruption.
//! - `machine`: the state machine with the register and its snapshots.
//! - `exchange`: requests and responses between nodes.
//! - `network`: the messages of openraft, sent through the exchange.
//! - `types`: the types for openraft, and the messages.

mod exchange;
mod machine;
mod network;
mod store;
mod types;
mod voter_config;
mod voter_files;

pub use exchange::Exchange;
pub use store::QuorumStore;
pub use voter_config::VoterConfig;
