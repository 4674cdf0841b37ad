//! Encodes the members of a cluster, and what each has promised and acknowledged (its history, see
//! `protocol::rollback_detection`). A node stores this in the cell, the part of the superblock that
//! belongs to the application.
//!
//! Format, with sizes in bytes: magic (4), then the members in their wire encoding. The history of
//! each member follows, in the same order: start counter (8), nonce (16), promised epoch (8), the
//! last epoch in which it acknowledged records (8), and the position of that acknowledgement
//! (segment 8, offset 8). Numbers are little-endian. A member without history has zeros. The
//! superblock's checksum covers the cell, so the cell needs no checksum of its own.
//!
//! The old format can still be read, but is never written. It has its own magic and a count (4).
//! Each member then consists of its node (8), its incarnation (16; 0 if the directory has lost
//! data), and its history.
//!
//! Invariant CELL-1: encoding and decoding are inverse. Test: `an_encoded_state_decodes_to_itself`.
//!
//! The cell can hold more than [`MEMBERS_MAX`](cairnlog_protocol::members::MEMBERS_MAX) members.
//! Test: `the_largest_cluster_fits`.

use std::collections::BTreeMap;

use cairnlog_protocol::layout::{Decoder, Layout, Malformed, put, take_count};
use cairnlog_protocol::members::Members;
use cairnlog_protocol::node_id::NodeId;
use cairnlog_protocol::rollback_detection::{ClusterState, MemberHistory};

const MAGIC: u32 = u32::from_le_bytes(*b"CLn2");
const MAGIC_OLD: u32 = u32::from_le_bytes(*b"CLnt");
/// A member in the old format: node, incarnation and history.
const MEMBER_BYTES_OLD: usize = size_of::<u64>() + size_of::<u128>() + MemberHistory::BYTES_MIN;

/// Encodes the state for the superblock's cell.
pub fn encode(state: &ClusterState) -> Vec<u8> {
    let mut cell = MAGIC.to_le_bytes().to_vec();
    put(&state.members, &mut cell);
    for node in state.members.directories.keys() {
        put(&state.histories.get(node).copied().unwrap_or_default(), &mut cell);
    }
    cell
}

/// Decodes a cell. An empty cell decodes to the default state. `None` if the cell is not a valid
/// cluster state.
pub fn decode(cell: &[u8]) -> Option<ClusterState> {
    if cell.is_empty() { Some(ClusterState::default()) } else { decode_cell(cell).ok() }
}

fn decode_cell(cell: &[u8]) -> Result<ClusterState, Malformed> {
    let mut decoder = Decoder::new(cell);
    match decoder.take::<u32>()? {
        MAGIC => {}
        MAGIC_OLD => return decode_old(decoder),
        _ => return Err(Malformed::Field),
    }
    let mut state = ClusterState { members: decoder.take()?, ..ClusterState::default() };
    if decoder.left() != state.members.len() * MemberHistory::BYTES_MIN {
        return Err(Malformed::Short);
    }
    for node in state.members.directories.keys() {
        insert_history(&mut state.histories, *node, decoder.take()?);
    }
    Ok(state)
}

fn decode_old(mut decoder: Decoder<'_>) -> Result<ClusterState, Malformed> {
    let count = take_count(&mut decoder, usize::MAX, MEMBER_BYTES_OLD)?;
    if decoder.left() != count * MEMBER_BYTES_OLD {
        return Err(Malformed::Short);
    }
    let mut members = Members::default();
    let mut histories = BTreeMap::new();
    for _ in 0..count {
        let (node, incarnation) = decoder.take()?;
        if incarnation == 0 {
            members.lost.insert(node);
        }
        if members.directories.insert(node, incarnation).is_some() {
            return Err(Malformed::Field);
        }
        insert_history(&mut histories, node, decoder.take()?);
    }
    Ok(ClusterState { members, histories })
}

/// Adds a member's history, unless it has only the zeros that stand for no history.
fn insert_history(
    histories: &mut BTreeMap<NodeId, MemberHistory>,
    node: NodeId,
    history: MemberHistory,
) {
    if history != MemberHistory::default() {
        histories.insert(node, history);
    }
}

#[cfg(test)]
mod tests {
    use cairnlog_engine::answers::Epoch;
    use cairnlog_protocol::members::MEMBERS_MAX;

    use super::*;

    fn node(number: u64) -> NodeId {
        NodeId::new(number).expect("not 0")
    }

    #[test]
    fn an_encoded_state_decodes_to_itself() {
        let shown = MemberHistory {
            start_counter: 1,
            nonce: u128::MAX - 1,
            promised: Epoch::new(2),
            acked_epoch: Epoch::new(3),
            acked: (4, u64::MAX).into(),
        };
        let directories = [(node(1), u128::MAX), (node(7), 3)].into();
        let members = Members { since: Epoch::new(9), directories, lost: [node(1)].into() };
        let state = ClusterState { members, histories: [(node(7), shown)].into() };
        let cell = encode(&state);
        crate::golden_tests::assert_kept("cluster-state", [("Cell", cell.clone())]);
        assert_eq!(decode(&cell), Some(state));
        assert_eq!(decode(&[]), Some(ClusterState::default()));
        for end in 1..cell.len() {
            assert_eq!(decode(&cell[..end]), None);
        }
        assert_eq!(decode(b"something else"), None);
    }

    #[test]
    fn the_old_format_is_read() {
        let shown = MemberHistory { start_counter: 5, ..MemberHistory::default() };
        let mut cell = [MAGIC_OLD, 2].map(u32::to_le_bytes).concat();
        for (number, incarnation, shown) in
            [(1_u64, 0_u128, MemberHistory::default()), (2, 12, shown)]
        {
            put(&(number, incarnation, shown), &mut cell);
        }
        let state = decode(&cell).expect("it is one");
        assert_eq!(state.histories, [(node(2), shown)].into());
        assert!(state.members.counts(node(2), 12) && !state.members.counts(node(1), 0));
        assert_eq!(decode(&cell[..cell.len() - 1]), None);
    }

    /// The cell has 1024 bytes.
    #[test]
    fn the_largest_cluster_fits() {
        let members = (1..=MEMBERS_MAX as u64).map(|number| (node(number), 1));
        let state = ClusterState { members: members.collect(), ..ClusterState::default() };
        assert!(encode(&state).len() <= 1024);
    }
}
