//! Every message as bytes, and any bytes as a message.

use cairnlog_engine::Lsn;
use cairnlog_engine::answers::{Epoch, EpochEntry};
use cairnlog_engine::replica::{
    EpochBoundary, LeaderId, LogPosition, LogStart, Missing, Promise, SealedDigest,
    WantedCheckpoint,
};
use cairnlog_format::batch::EpochStart;
use cairnlog_protocol::anti_entropy::checkpoint::{CheckpointPart, CheckpointRequest};
use cairnlog_protocol::divergence::Summary;
use cairnlog_protocol::gaps::GapMessage;
use cairnlog_protocol::lease::LeaderLease;
use cairnlog_protocol::lineages::Lineages;
use cairnlog_protocol::members::Members;
use cairnlog_protocol::node_id::NodeId;
use cairnlog_protocol::rollback_detection::MemberHistory;
use cairnlog_protocol::room::{Announcement, Room, RoomReport};
use cairnlog_protocol::snapshot_install::Offer;

use super::*;
use crate::golden_tests::assert_kept;

fn node(number: u64) -> NodeId {
    NodeId::new(number).expect("not 0")
}

fn offer(at: LogPosition) -> Offer {
    let start = EpochStart { lineage_id: 1, incarnation: 2, nonce: 3 };
    let started = EpochEntry::new(Epoch::new(11), Lsn::new(4), (6, 512), start);
    let beginning = LogStart { at, time_ms: 9, started };
    Offer { beginning, state_lsn: Lsn::new(1 << 41), state_bytes: 1 << 20 }
}

fn members() -> Members {
    let directories = [(node(1), 7), (node(3), u128::MAX)].into();
    Members { since: Epoch::new(6), directories, lost: [node(3)].into() }
}

fn messages() -> Vec<Message> {
    let leader = LeaderId { node: 3, incarnation: u128::MAX - 7, nonce: 9 };
    let promise = Promise { epoch: Epoch::new(12), leader };
    let place = LogPosition {
        segment: 7,
        offset: 4096,
        lsn: Lsn::new(1 << 40),
        epoch: Epoch::new(11),
        link: 0xdead_beef,
    };
    let start = EpochStart { lineage_id: 1, incarnation: 2, nonce: 3 };
    let begun = EpochBoundary { epoch: Epoch::new(5), start, after: (3, 512) };
    let shown = MemberHistory {
        start_counter: 1,
        nonce: 2,
        promised: Epoch::new(3),
        acked_epoch: Epoch::new(4),
        acked: (5, u64::MAX).into(),
    };
    let summary = Summary {
        log_id: 1,
        lineage_id: 2,
        incarnation: 3,
        start_counter: 4,
        nonce: 8,
        promised: promise,
        epochs: vec![begun, EpochBoundary { epoch: Epoch::new(6), ..begun }],
        end: place,
        first_lsn: Lsn::new(5),
        commit_lsn: Lsn::new(6),
        missing: Some(Missing { end_lsn: Lsn::new(9), epoch: Epoch::new(3) }),
        members: members(),
        histories: [(node(3), shown)].into(),
    };
    let offer = offer(place);
    let sequence = 77;
    let sealed =
        |heard| Message::Vote { promised: promise, summary: summary.clone(), leader_lease: heard };
    vec![
        Message::Hello { summary: summary.clone(), wants_summary: true },
        Message::RequestVote(promise),
        sealed(None),
        sealed(Some(LeaderLease { leader: Some(node(2)), lease_ms: u64::MAX })),
        sealed(Some(LeaderLease { leader: None, lease_ms: 1 })),
        Message::Question { number: 3 },
        Message::Answer { number: u64::MAX, summary: summary.clone() },
        Message::Fetch { promised: promise, from: (8, 9).into() },
        Message::StartFlow { flow: 5, promised: promise, at: place },
        Message::InstallSnapshot { flow: 5, promised: promise, offer },
        Message::RequestChunk { flow: 5, offset: 6 },
        Message::Chunk { flow: 5, offset: u64::MAX, bytes: vec![7, 8] },
        Message::Ready { flow: 6 },
        Message::Unready { flow: 7 },
        Message::Batches {
            flow: 8,
            after: (1, 2).into(),
            end: place,
            commit_lsn: Lsn::new(9),
            bytes: vec![1, 2, 3],
        },
        Message::Ack { flow: 9, durable: place },
        Message::Heartbeat {
            promised: promise,
            commit_lsn: Lsn::new(10),
            sequence,
            acked: vec![(node(1), (3, 4).into()), (node(2), (5, u64::MAX).into())],
        },
        Message::Heard { epoch: Epoch::new(11), sequence },
        Message::Fenced(promise),
    ]
}

fn messages_of_founding() -> Vec<Message> {
    vec![
        Message::About(vec![("segment_bytes".to_owned(), "7".to_owned()); 2]),
        Message::Here { log_id: 3, address: "log-2.example:7400".to_owned() },
        Message::Empty { configured: [node(1), node(2)].into() },
        Message::Found { log_id: 1, lineage_id: 2 },
    ]
}

fn messages_of_upkeep() -> Vec<Message> {
    let digest = |segment: u64| {
        let digest = [segment.to_le_bytes()[0]; 32];
        SealedDigest { segment, end_lsn: Lsn::new(100 + segment), digest }
    };
    let at = LogPosition { segment: 7, offset: 4096, ..LogPosition::START };
    vec![
        Message::AskDigests { from: 7 },
        Message::Digests { from: 7, digests: vec![digest(8), digest(10)] },
        Message::AskRange { number: 3, at, to: 8192, skip: 5 },
        Message::Range { number: 3, total: 8, bytes: vec![4, 5, 6] },
    ]
}

fn messages_of_failover() -> Vec<Message> {
    let end = LogPosition { segment: 7, offset: 4096, ..LogPosition::START };
    vec![
        Message::PreVote { number: 4 },
        Message::PreVoteAnswer { number: 5, misses: true, end },
        Message::HandOver,
        Message::Clock { time_ms: 8 },
        Message::Lineages {
            lineage_id: 5,
            lineages: Lineages { log_id: 1, known: [(4, true), (5, false)].into() },
        },
        Message::ControlRequest { number: 6, bytes: b"who leads?".to_vec() },
        Message::ControlResponse { number: u64::MAX, bytes: Vec::new() },
        Message::Pause { epoch: Epoch::new(9), sequence: 10 },
        Message::Paused { epoch: Epoch::new(11), sequence: u64::MAX },
    ]
}

fn messages_about_gaps() -> impl Iterator<Item = Message> {
    let position = LogPosition { segment: 7, offset: 4096, ..LogPosition::START };
    let messages = [
        GapMessage::AskHorizon { flow: 3 },
        GapMessage::Horizon { flow: 3, lsn: Lsn::new(4) },
        GapMessage::OfferCheckpoint { flow: 3, state_lsn: Lsn::new(5), state_bytes: 6 },
        GapMessage::AskPosition { number: 8, at: (7, 4096).into() },
        GapMessage::Position { number: 8, position },
    ];
    let wanted =
        WantedCheckpoint { lsn_min: Lsn::new(4), lsn_max: Lsn::new(9), must_be_horizon: true };
    let part = CheckpointPart { number: 2, lsn: Lsn::new(5), total: 7, bytes: b"table".to_vec() };
    let room = Room { allocated_segment: 8, last_segment: 9, is_full: true };
    messages.map(Message::Gap).into_iter().chain([
        Message::AskCheckpoint(CheckpointRequest { number: 2, wanted, offset: 3 }),
        Message::Checkpoint(part),
        Message::RoomReport(RoomReport {
            room,
            allocated_bytes: Some(2),
            next_bytes_max: 3,
            announcement: Some(Announcement { segment: 4, bytes: Some(5) }),
        }),
    ])
}

fn all_messages() -> impl Iterator<Item = Message> {
    messages()
        .into_iter()
        .chain(messages_of_founding())
        .chain(messages_of_upkeep())
        .chain(messages_of_failover())
        .chain(messages_about_gaps())
}

fn body(frame: &[u8]) -> &[u8] {
    let (front, body) = frame.split_first_chunk().expect("a length");
    assert_eq!(length(*front), Ok(body.len()));
    body
}

#[test]
fn every_message_comes_back() {
    for message in all_messages() {
        let frame = encode(&message);
        assert_eq!(decode(body(&frame)), Ok(message));
    }
}

/// P9: a frame that was cut or changed is refused, or is another valid message that encodes to the
/// same bytes.
#[test]
fn any_bytes() {
    for message in all_messages() {
        let frame = encode(&message);
        let body = body(&frame);
        let is_open = matches!(message, Message::Batches { .. } | Message::Range { .. })
            || message.is_for_register();
        for end in 0..body.len() {
            assert!(decode(&body[..end]).is_err() || is_open, "{message:?} cut at {end}");
        }
        for bit in 0..body.len() * 8 {
            let mut flipped = body.to_vec();
            flipped[bit / 8] ^= 1 << (bit % 8);
            if let Ok(other) = decode(&flipped) {
                assert_eq!(encode(&other)[LENGTH_BYTES..], flipped);
                assert_ne!(other, message);
            }
        }
    }
    assert_eq!(decode(&[0; 64]), Err(Fault::Kind(0)), "zeros are no message");
    assert_eq!(length([0xff; 4]), Err(Fault::Field));
}

/// I3: a node that accepted the last epoch could never campaign again.
#[test]
fn the_last_epoch_is_not_believed() {
    let leader = LeaderId { node: 2, incarnation: 3, nonce: 4 };
    let seal = |epoch| Message::RequestVote(Promise { epoch, leader });
    let decoded = |message| decode(body(&encode(&message)));
    let last = Epoch::new(u64::MAX / 4);
    assert_eq!(decoded(seal(last)), Ok(seal(last)));
    for epoch in [last.next(), Epoch::new(u64::MAX)] {
        assert_eq!(decoded(seal(epoch)), Err(Fault::Field));
    }
}

#[test]
fn a_count_is_not_believed() {
    let hello = encode(&messages()[0]);
    let mut body = body(&hello).to_vec();
    let shown = 8 + MemberHistory::BYTES_MIN + 4;
    let members = 12 + 2 * 25;
    let count_at = body.len() - shown - members - 2 * EpochBoundary::BYTES_MIN - 4;
    assert_eq!(body[count_at], 2);
    body[count_at..count_at + 4].copy_from_slice(&u32::MAX.to_le_bytes());
    assert_eq!(decode(&body), Err(Fault::Field));
}

/// FRAME-3.
#[test]
fn frame_bytes_stay() {
    let frames: Vec<_> =
        all_messages().map(|message| (message.clone(), encode(&message))).collect();
    for kind in 0..=u8::MAX {
        let is_known = decode(&[kind, 0, 0, 0]) != Err(Fault::Kind(kind));
        let has_example = frames.iter().any(|(_, frame)| frame[LENGTH_BYTES] == kind);
        assert_eq!(is_known, has_example, "kind {kind}");
    }
    assert_kept("frames", frames);
}
