//! One node that receives arbitrary messages from other nodes, and success or failure from its
//! disk.
//!
//! The disk is correct: operations finish in order, successfully or refused, and lookups return
//! what the log contains, late or never. Other nodes may send every message that a frame can carry.
//!
//! Properties
//!  R1. The node never panics.
//!  R2. The promised epoch never decreases. The node sends a promise only after it is durable (N1).
//!  R3. The node accepts batches only from a stream for its current promise, and a follower only
//!      from the leader that the promise names (N1, N2).
//!  R4. The commit LSN never decreases (N3). A leader commits only records that a quorum of
//!      members, with itself, has acknowledged as durable.
//!  R5. A replica reports a stream as ready only after its log was truncated for it, and
//!      acknowledges only durable positions that it received.
//!  R6. A node begins an epoch only after a vote quorum of members promised it, and only if its log
//!      contains everything that the logs of this quorum contained (S1).
//!  R7. A replica with data loss begins no epoch and commits nothing. It clears the loss only in a
//!      leader's epoch (F1, F2).
//!
//! Bounds: [`INPUTS_MAX`] inputs; five nodes.

mod disk;
mod messages;
mod world;

use arbitrary::{Arbitrary, Unstructured};

use self::messages::MessageInput;
use self::world::World;

const INPUTS_MAX: usize = 96;

/// A node and its inputs.
#[derive(Debug)]
pub struct Case {
    /// Number of members that the node knows. It is the first of them if `is_member` is true.
    members: u8,
    is_member: bool,
    inputs: Vec<Input>,
}

impl<'a> Arbitrary<'a> for Case {
    fn arbitrary(u: &mut Unstructured<'a>) -> arbitrary::Result<Case> {
        let (members, is_member) = u.arbitrary()?;
        let mut inputs = Vec::new();
        while !u.is_empty() && inputs.len() < INPUTS_MAX {
            inputs.push(u.arbitrary()?);
        }
        Ok(Case { members, is_member, inputs })
    }
}

#[derive(Arbitrary, Clone, Debug)]
enum Input {
    Connect {
        peer: u8,
    },
    Disconnect {
        peer: u8,
    },
    Message {
        from: u8,
        message: MessageInput,
    },
    /// The oldest disk operation finishes.
    FinishOperation {
        refused: bool,
    },
    /// The disk responds to the oldest lookup.
    CompleteLookup {
        fails: bool,
    },
    /// The node appends records, if it leads.
    Append {
        records: u8,
    },
    /// All appended records become durable.
    Sync,
    Campaign,
    PassTime {
        ms: u16,
    },
    SetMembers {
        members: u8,
    },
}

/// Checks R1 to R7 on one sequence of inputs.
pub fn check(case: &Case) {
    let mut world = World::new(case.members, case.is_member);
    for input in &case.inputs {
        world.apply(input);
    }
}
