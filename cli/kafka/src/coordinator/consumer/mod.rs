//! A group of Kafka's new consumer protocol (KIP-848), as a state machine.
//!
//! An assignor computes a *target* for each member. A member holds a partition from its grant
//! to its release, and each of its heartbeats moves its holdings towards its target:
//!
//! ```text
//! free -> offered -> owned -> revoking -> free
//! ```
//!
//! After a join, a grant, a revocation or a release, the member takes the next epoch of its group.
//! Unlike in Kafka, the other members keep theirs, and so cause no write.
//!
//! | module | purpose |
//! | --- | --- |
//! | `migration` | converts a running group from and to the classic protocol |
//! | `heartbeat`, `classic` | the requests of members of the new and of the classic protocol |
//! | `snapshot`, `description` | a group for the next coordinator, and for operators |
//! | `target`, `assignors` | the topics of a group, and who should read their partitions |
//! | `group`, `member` | the state, its timers, and the moves of partitions |
//!
//! Invariants
//!  CONSUMERS-1. No partition is offered while another member holds it, across all coordinators
//!      that restore the group. Test: `partitions_have_one_owner`.
//!  CONSUMERS-2. Once a member has lost a partition, no commit for it with an epoch from before
//!      that loss passes. Test: `partitions_have_one_owner`.
//!  CONSUMERS-3. A steady heartbeat changes no snapshot. Test: `steady_members_write_nothing`.

mod assignors;
mod classic;
mod description;
mod group;
mod heartbeat;
mod member;
mod messages;
mod migration;
#[cfg(test)]
mod simulation_tests;
pub(super) mod snapshot;
mod target;
#[cfg(test)]
mod tests;

pub use assignors::{Assignor, TargetRequest, Targets};
pub(super) use group::ConsumerGroup;
pub use messages::*;
