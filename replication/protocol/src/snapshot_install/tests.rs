//! Tests of a replica that installs a checkpoint, and of the sender.

use cairnlog_engine::answers::{Epoch, EpochEntry};
use cairnlog_engine::replica::{EpochBoundary, LeaderId, LogPosition};

use super::*;
use crate::action::{ReadRequest, Reason, SentPiece};
use crate::common_tests::{
    LEADERS, actions, leader, new_leader, new_node, node_id, promise, sent, start,
};
use crate::gaps::GapMessage;
use crate::partial_checkpoint::{RESUME_WITHIN_MS, StoredCheckpoint};

const OWN_INCARNATION: u128 = 22;
const MEMBERS: [(u64, u128); 2] = [(1, LEADERS), (2, OWN_INCARNATION)];

fn place(segment: u64, lsn: u64, epoch: u64) -> LogPosition {
    LogPosition { segment, offset: 512 * 9, lsn: Lsn::new(lsn), epoch: Epoch::new(epoch), link: 9 }
}

/// A summary of a log that ends at `end`. The log has epoch 1, and epoch 3 if it ends there.
fn summary(incarnation: u128, promised: Promise, end: LogPosition) -> Summary {
    let one = EpochBoundary { epoch: Epoch::new(1), start: start(1), after: (0, 0) };
    let three = EpochBoundary { epoch: Epoch::new(3), start: start(3), after: (3, 512 * 9) };
    let epochs = match end.epoch.get() {
        0 => vec![],
        1 => vec![one],
        _ => vec![one, three],
    };
    Summary { promised, epochs, end, ..Summary::empty(incarnation) }
}

/// An offer of a log of epoch 3 that starts with segment 5.
fn offer(state_bytes: u64) -> Offer {
    let started = EpochEntry::new(Epoch::new(3), Lsn::new(20), (3, 512 * 9), start(3));
    let beginning = LogStart { at: place(4, 40, 3), time_ms: 5, started };
    Offer { beginning, state_lsn: Lsn::new(60), state_bytes }
}

/// Node 2 with a log up to `end`. It has promised epoch 3 and has the leader's summary.
fn follower(end: LogPosition) -> (Node, Summary) {
    let mine = summary(OWN_INCARNATION, promise(3), end);
    let mut node = new_node(2, &mine, &MEMBERS);
    node.handle_connected(node_id(1), &mine);
    let theirs = summary(LEADERS, promise(3), place(9, 90, 3));
    receive(&mut node, Message::Hello { summary: theirs, wants_summary: false }, &mine);
    (node, mine)
}

fn receive(node: &mut Node, message: Message, mine: &Summary) -> Vec<Action> {
    node.handle_message(0, node_id(1), message, mine);
    actions(node)
}

fn install_snapshot(offer: Offer) -> Message {
    Message::InstallSnapshot { flow: 8, promised: promise(3), offer }
}

fn chunk(offset: u64, bytes: usize) -> Message {
    Message::Chunk { flow: 8, offset, bytes: vec![3; bytes] }
}

/// The chunk that is being written: number, offset, and whether it is the last.
fn written_chunk(actions: &[Action]) -> Option<(u64, u64, bool)> {
    match actions {
        [
            Action::Run(Operation::WriteChunk(SnapshotChunk {
                number,
                offset,
                is_last,
                state_lsn,
                ..
            })),
        ] => {
            assert_eq!(*state_lsn, Lsn::new(60));
            Some((*number, *offset, *is_last))
        }
        _ => None,
    }
}

/// Invariants SNAPSHOT-1 and SNAPSHOT-2.
#[test]
fn a_log_starts_anew_after_the_whole_checkpoint() {
    let (mut node, mine) = follower(place(2, 10, 1));
    assert_eq!(
        sent(&receive(&mut node, install_snapshot(offer(1500)), &mine)),
        [Message::RequestChunk { flow: 8, offset: 0 }]
    );
    let first =
        written_chunk(&receive(&mut node, chunk(0, 1000), &mine)).expect("this is the first chunk");
    assert_eq!((first.1, first.2), (0, false));
    node.handle_chunk_written(first.0 + 7, Outcome::Completed);
    node.handle_durable(place(2, 11, 1), &mine);
    assert_eq!(actions(&mut node), [], "results of other actions");
    node.handle_chunk_written(first.0, Outcome::Completed);
    assert_eq!(sent(&actions(&mut node)), [Message::RequestChunk { flow: 8, offset: 1000 }]);
    let last = written_chunk(&receive(&mut node, chunk(1000, 500), &mine))
        .expect("this is the last chunk");
    assert_eq!((last.1, last.2), (1000, true));
    assert_eq!(actions(&mut node), [], "the chunk is not written yet");
    node.handle_chunk_written(last.0, Outcome::Completed);
    let asked = actions(&mut node);
    let [Action::Run(Operation::InstallSnapshot { number, beginning, kept, state_lsn })] =
        asked[..]
    else {
        panic!("{asked:?}")
    };
    assert_eq!((beginning, state_lsn), (offer(0).beginning, Lsn::new(60)));
    assert_eq!(kept, Some((2, 512 * 9).into()), "both logs contain its end");
    // Before the log starts anew, the replica neither accepts nor acknowledges batches.
    let early = Message::Batches {
        flow: 8,
        after: (4, 512 * 9).into(),
        end: place(5, 50, 3),
        commit_lsn: Lsn::new(70),
        bytes: vec![1],
    };
    assert!(!follower_accepts(&early));
    node.handle_truncated(number + 1, Outcome::Completed);
    assert_eq!(actions(&mut node), []);
    node.handle_truncated(number, Outcome::Completed);
    let begun = actions(&mut node);
    assert_eq!(sent(&begun), [Message::Ready { flow: 8 }]);
    assert!(begun.contains(&Action::Commit(Lsn::new(40))), "{begun:?}");
    let took = receive(&mut node, early, &mine);
    assert!(matches!(took[0], Action::Run(Operation::Append(_))), "{took:?}");
    node.handle_durable(place(5, 50, 3), &mine);
    let acked = sent(&actions(&mut node));
    assert_eq!(acked, [Message::Ack { flow: 8, durable: place(5, 50, 3) }]);
}

/// Whether batches are accepted while the checkpoint is being received.
fn follower_accepts(pieces: &Message) -> bool {
    let (mut node, mine) = follower(place(2, 10, 1));
    receive(&mut node, install_snapshot(offer(1500)), &mine);
    let took = receive(&mut node, pieces.clone(), &mine);
    took.iter()
        .any(|action| matches!(action, Action::Run(Operation::Append(_)) | Action::Commit(_)))
}

#[test]
fn chunks_are_in_order_and_limited() {
    for wrong in [chunk(1, 100), chunk(0, 0), chunk(0, 1501), chunk(u64::MAX, 100)] {
        let (mut node, mine) = follower(place(2, 10, 1));
        receive(&mut node, install_snapshot(offer(1500)), &mine);
        let told = receive(&mut node, wrong.clone(), &mine);
        assert_eq!(sent(&told), [Message::Unready { flow: 8 }], "{wrong:?}");
        assert!(told.contains(&Action::Notice(Notice::Misbehaves(node_id(1)))));
    }
    let (mut node, mine) = follower(place(2, 10, 1));
    receive(&mut node, install_snapshot(offer(u64::MAX)), &mine);
    let told = receive(&mut node, chunk(0, CHUNK_BYTES_MAX + 1), &mine);
    assert_eq!(sent(&told), [Message::Unready { flow: 8 }]);
    // One chunk at a time.
    let (mut node, mine) = follower(place(2, 10, 1));
    receive(&mut node, install_snapshot(offer(1500)), &mine);
    receive(&mut node, chunk(0, 100), &mine);
    assert_eq!(sent(&receive(&mut node, chunk(100, 100), &mine)), [Message::Unready { flow: 8 }]);
}

/// The disk may be full. The transfer can be requested again.
#[test]
fn a_failed_write_restarts_the_transfer() {
    let (mut node, mine) = follower(place(2, 10, 1));
    receive(&mut node, install_snapshot(offer(100)), &mine);
    let (number, ..) =
        written_chunk(&receive(&mut node, chunk(0, 100), &mine)).expect("the whole checkpoint");
    node.handle_chunk_written(number, Outcome::Refused);
    assert_eq!(sent(&actions(&mut node)), [Message::Unready { flow: 8 }]);
    let (number, ..) = written_chunk(&receive(&mut node, install_snapshot(offer(0)), &mine))
        .expect("an empty chunk");
    node.handle_chunk_written(number, Outcome::Completed);
    let [Action::Run(Operation::InstallSnapshot { number, .. })] = actions(&mut node)[..] else {
        panic!("the log has not started anew")
    };
    node.handle_truncated(number, Outcome::Refused);
    assert_eq!(sent(&actions(&mut node)), [Message::Unready { flow: 8 }]);
}

/// Invariant SNAPSHOT-1. A candidate that fetches nothing from this node refuses too.
#[test]
fn only_the_promised_leader_sends_a_checkpoint() {
    let (mut node, mine) = follower(place(2, 10, 1));
    let other = Promise { leader: LeaderId { nonce: 8, ..leader() }, ..promise(3) };
    for promised in [promise(2), other] {
        let told = receive(
            &mut node,
            Message::InstallSnapshot { flow: 8, promised, offer: offer(9) },
            &mine,
        );
        assert_eq!(sent(&told), [Message::Fenced(promise(3))]);
    }
    let told = receive(
        &mut node,
        Message::InstallSnapshot { flow: 8, promised: promise(4), offer: offer(9) },
        &mine,
    );
    assert_eq!(told, [Action::Run(Operation::Promise(promise(4)))], "the promise comes first");
    let (mut node, mine) = follower(place(2, 10, 1));
    node.campaign(0);
    actions(&mut node);
    let own = node.promised();
    let told = receive(
        &mut node,
        Message::InstallSnapshot { flow: 8, promised: own, offer: offer(9) },
        &mine,
    );
    assert_eq!(told, []);
    // A new promise ends the transfer.
    let (mut node, mine) = follower(place(2, 10, 1));
    receive(&mut node, install_snapshot(offer(1500)), &mine);
    receive(&mut node, Message::RequestVote(promise(5)), &mine);
    assert_eq!(receive(&mut node, chunk(0, 100), &mine), []);
}

/// It is unknown where the logs diverge, so all uncommitted records are kept.
#[test]
fn without_a_common_epoch_uncommitted_records_are_kept() {
    let mine = Summary {
        epochs: vec![EpochBoundary { epoch: Epoch::new(2), start: start(2), after: (3, 512) }],
        ..summary(OWN_INCARNATION, promise(3), place(4, 30, 2))
    };
    for tells in [true, false] {
        let mut node = new_node(2, &mine, &MEMBERS);
        node.handle_connected(node_id(1), &mine);
        let old = if tells { promise(3) } else { promise(2) };
        let own = Summary { incarnation: LEADERS, promised: old, ..mine.clone() };
        let theirs = if tells { summary(LEADERS, old, place(9, 90, 3)) } else { own };
        receive(&mut node, Message::Hello { summary: theirs, wants_summary: false }, &mine);
        let (number, ..) = written_chunk(&receive(&mut node, install_snapshot(offer(0)), &mine))
            .expect("the whole checkpoint");
        node.handle_chunk_written(number, Outcome::Completed);
        let asked = actions(&mut node);
        // A summary from before the promise does not describe the present log.
        assert!(
            matches!(asked[..], [Action::Run(Operation::InstallSnapshot { kept: None, .. })]),
            "{tells}: {asked:?}"
        );
    }
}

/// Node 1 leads epoch 3. Node 2 has sent the summary `theirs`.
fn leader_and_follower(theirs: &Summary) -> (Node, Summary, Vec<Action>) {
    let mine = summary(LEADERS, promise(3), place(9, 90, 3));
    let before = Summary { promised: Promise::default(), ..mine.clone() };
    let mut node = new_leader(&before, &mine);
    let hello = Message::Hello { summary: theirs.clone(), wants_summary: false };
    node.handle_message(0, node_id(2), hello, &mine);
    let asked = actions(&mut node);
    (node, mine, asked)
}

fn say(node: &mut Node, message: Message, mine: &Summary) -> Vec<Action> {
    node.handle_message(0, node_id(2), message, mine);
    actions(node)
}

#[test]
fn a_leader_offers_and_sends_its_checkpoint() {
    let theirs = summary(OWN_INCARNATION, promise(3), place(2, 10, 1));
    let (mut node, mine, asked) = leader_and_follower(&theirs);
    let [Action::LookUp(Lookup::Position { number, .. })] = asked[..] else { panic!("{asked:?}") };
    node.handle_position(node_id(2), number, None);
    let asked = actions(&mut node);
    let [Action::LookUp(Lookup::Checkpoint { number, .. })] = asked[..] else {
        panic!("{asked:?}")
    };
    node.handle_checkpoint_found(node_id(2), number + 1, Some(offer(1500)), &mine);
    assert_eq!(actions(&mut node), [], "the result of another lookup");
    node.handle_checkpoint_found(node_id(2), number, Some(offer(1500)), &mine);
    let install =
        Message::InstallSnapshot { flow: number, promised: promise(3), offer: offer(1500) };
    assert_eq!(sent(&actions(&mut node)), [install]);
    let want = |flow, offset| Message::RequestChunk { flow, offset };
    assert_eq!(say(&mut node, want(number + 1, 0), &mine), []);
    let read = Action::LookUp(Lookup::Chunk { peer: node_id(2), flow: number, offset: 0 });
    assert_eq!(say(&mut node, want(number, 0), &mine), [read]);
    node.handle_chunk_read(node_id(2), number + 1, 0, vec![1]);
    assert_eq!(actions(&mut node), []);
    node.handle_chunk_read(node_id(2), number, 0, vec![1]);
    let portion = Message::Chunk { flow: number, offset: 0, bytes: vec![1] };
    assert_eq!(sent(&actions(&mut node)), [portion]);
    assert_eq!((node.needed_by(node_id(2)), node.needed_segment()), (None, 0));
    let begun = say(&mut node, Message::Ready { flow: number }, &mine);
    assert!(
        matches!(begun[..], [Action::LookUp(Lookup::Read(ReadRequest { from, .. }))] if from == offer(0).beginning.at)
    );
    assert_eq!(say(&mut node, want(number, 0), &mine), [], "the flow has started");
}

/// Invariant SNAPSHOT-3.
#[test]
fn a_checkpoint_is_offered_only_if_needed() {
    let beyond = summary(OWN_INCARNATION, promise(3), place(6, 55, 3));
    let (mut node, mine, asked) = leader_and_follower(&beyond);
    let [Action::LookUp(Lookup::Position { number, .. })] = asked[..] else { panic!("{asked:?}") };
    // The log was truncated in the meantime, or is damaged there.
    node.handle_position(node_id(2), number, None);
    let asked = actions(&mut node);
    let [Action::LookUp(Lookup::Checkpoint { number, .. })] = asked[..] else {
        panic!("{asked:?}")
    };
    node.handle_checkpoint_found(node_id(2), number, Some(offer(1500)), &mine);
    let told = actions(&mut node);
    assert_eq!(told, [Action::Notice(Notice::TooFarBehind(node_id(2)))]);
    // Without a checkpoint, the peer is asked for its summary again.
    let behind = summary(OWN_INCARNATION, promise(3), place(2, 10, 1));
    let (mut node, mine, asked) = leader_and_follower(&behind);
    let [Action::LookUp(Lookup::Position { number, .. })] = asked[..] else { panic!("{asked:?}") };
    node.handle_position(node_id(2), number, None);
    let asked = actions(&mut node);
    let [Action::LookUp(Lookup::Checkpoint { number, .. })] = asked[..] else {
        panic!("{asked:?}")
    };
    node.handle_checkpoint_found(node_id(2), number, None, &mine);
    let told = sent(&actions(&mut node));
    assert!(matches!(told[..], [Message::Hello { wants_summary: true, .. }]), "{told:?}");
}

/// Invariant SNAPSHOT-4.
#[test]
fn many_missed_epochs_need_no_checkpoint() {
    let theirs = summary(OWN_INCARNATION, promise(3), place(2, 10, 1));
    let whole = summary(LEADERS, promise(3), place(9, 90, 3));
    let told = Summary { epochs: whole.epochs[1..].to_vec(), ..whole.clone() };
    let before = Summary { promised: Promise::default(), ..told.clone() };
    let mut node = new_leader(&before, &told);
    let asked = say(&mut node, Message::Hello { summary: theirs, wants_summary: false }, &told);
    let [Action::LookUp(Lookup::Checkpoint { number, .. })] = asked[..] else {
        panic!("{asked:?}")
    };
    node.handle_checkpoint_found(node_id(2), number, None, &whole);
    let asked = actions(&mut node);
    let [Action::LookUp(Lookup::Position { at, number, .. })] = asked[..] else {
        panic!("{asked:?}")
    };
    assert_eq!(at, (2, 512 * 9).into(), "the end of its log");
    // The position was trimmed, so the checkpoint is offered.
    node.handle_position(node_id(2), number, None);
    let asked = actions(&mut node);
    let [Action::LookUp(Lookup::Checkpoint { number, .. })] = asked[..] else {
        panic!("{asked:?}")
    };
    node.handle_checkpoint_found(node_id(2), number, Some(offer(1500)), &whole);
    assert!(matches!(sent(&actions(&mut node))[..], [Message::InstallSnapshot { .. }]));
}

/// Node 2 of three is a candidate. Node 1 has voted and has more records.
fn candidate(theirs: &Summary) -> (Node, Summary) {
    let before = summary(OWN_INCARNATION, promise(3), place(2, 10, 1));
    let mut node = new_node(2, &before, &[(1, LEADERS), (2, OWN_INCARNATION), (3, 33)]);
    for peer in [1, 3] {
        node.handle_connected(node_id(peer), &before);
    }
    receive(&mut node, Message::Hello { summary: theirs.clone(), wants_summary: false }, &before);
    node.campaign(0);
    let promised = node.promised();
    let mine = Summary { promised, ..before };
    node.handle_promised(promised, &mine);
    actions(&mut node);
    (node, mine)
}

fn receive_vote(node: &mut Node, theirs: &Summary, mine: &Summary) -> Vec<Action> {
    let promised = mine.promised;
    let summary = Summary { promised, ..theirs.clone() };
    receive(node, Message::Vote { promised, summary, leader_lease: None }, mine)
}

/// Whether the candidate starts its epoch after all leases have ended.
fn starts_epoch(node: &mut Node, now_ms: u64) -> bool {
    let asked = actions(node);
    node.handle_timeout(now_ms);
    let asked = [asked, actions(node)].concat();
    asked.iter().any(|action| matches!(action, Action::Run(Operation::Begin(_))))
}

/// The candidate has written the whole checkpoint, and its log is about to start anew. Returns the
/// number of that action.
fn receive_checkpoint(node: &mut Node, mine: &Summary) -> u64 {
    let promised = mine.promised;
    let install = Message::InstallSnapshot { flow: 8, promised, offer: offer(1500) };
    node.handle_message(0, node_id(3), install.clone(), mine);
    assert_eq!(actions(node), [], "the candidate does not fetch from node 3");
    assert_eq!(sent(&receive(node, install, mine)), [Message::RequestChunk { flow: 8, offset: 0 }]);
    for (offset, bytes) in [(0, 1000), (1000, 500)] {
        let (number, ..) = written_chunk(&receive(node, chunk(offset, bytes), mine))
            .expect("the chunk is expected");
        assert_eq!(actions(node), []);
        node.handle_chunk_written(number, Outcome::Completed);
        let wants = Message::RequestChunk { flow: 8, offset: 1000 };
        let asked = actions(node);
        if offset == 0 {
            assert_eq!(sent(&asked), [wants]);
        } else {
            let [Action::Run(Operation::InstallSnapshot { number, beginning, kept, state_lsn })] =
                asked[..]
            else {
                panic!("{asked:?}")
            };
            assert_eq!((beginning, state_lsn), (offer(0).beginning, Lsn::new(60)));
            assert_eq!(
                kept,
                Some((2, 512 * 9).into()),
                "the summary of the vote shows the divergence"
            );
            return number;
        }
    }
    unreachable!("the last chunk starts the log anew")
}

/// Invariants SNAPSHOT-1, SNAPSHOT-2 and SNAPSHOT-5.
#[test]
fn a_candidate_installs_a_checkpoint_and_leads() {
    let theirs = summary(LEADERS, promise(3), place(9, 90, 3));
    let (mut node, mine) = candidate(&theirs);
    let fetch = Message::Fetch { promised: mine.promised, from: (2, 512 * 9).into() };
    assert_eq!(sent(&receive_vote(&mut node, &theirs, &mine)), [fetch]);
    let number = receive_checkpoint(&mut node, &mine);
    assert!(!starts_epoch(&mut node, 500), "the log is unchanged");
    node.handle_truncated(number, Outcome::Completed);
    let begun = actions(&mut node);
    assert_eq!(sent(&begun), [Message::Ready { flow: 8 }]);
    assert!(begun.contains(&Action::Commit(Lsn::new(40))), "{begun:?}");
    assert!(!starts_epoch(&mut node, 510), "records are still missing");
    let mut after = SegmentOffset { segment: 4, offset: 512 * 9 };
    for (end, is_all) in [(place(5, 50, 3), false), (place(9, 90, 3), true)] {
        let commit_lsn = Lsn::new(70);
        let bytes = vec![1];
        let pieces = Message::Batches { flow: 8, after, end, commit_lsn, bytes };
        let took = receive(&mut node, pieces, &mine);
        assert!(
            matches!(took[..], [Action::Run(Operation::Append(_))]),
            "it does not adopt the voter's commit_lsn: {took:?}"
        );
        assert!(!starts_epoch(&mut node, 520), "the position is not durable");
        node.handle_durable(end, &Summary { end, ..mine.clone() });
        assert_eq!(starts_epoch(&mut node, 530), is_all);
        after = SegmentOffset::of(&end);
    }
    assert_eq!((node.promised(), node.leads()), (mine.promised, false));
}

/// The most complete replica has just installed a checkpoint itself, and has no records behind it.
#[test]
fn a_candidate_may_need_only_the_checkpoint() {
    let theirs = summary(LEADERS, promise(3), offer(0).beginning.at);
    let (mut node, mine) = candidate(&theirs);
    receive_vote(&mut node, &theirs, &mine);
    let number = receive_checkpoint(&mut node, &mine);
    node.handle_truncated(number, Outcome::Completed);
    assert!(starts_epoch(&mut node, 500));
}

/// The campaign continues while chunks arrive, and ends when they stop.
#[test]
fn a_candidate_without_the_checkpoint_gives_up() {
    let theirs = summary(LEADERS, promise(3), place(9, 90, 3));
    let (mut node, mine) = candidate(&theirs);
    receive_vote(&mut node, &theirs, &mine);
    let unready = Action::Send { to: node_id(1), message: Message::Unready { flow: 8 } };
    let gave_up = |node: &mut Node, now_ms| {
        node.handle_timeout(now_ms);
        let notice = |action: &Action| {
            matches!(action, Action::Notice(Notice::DidNotLead(_, Reason::NotFetched)))
        };
        let told = actions(node);
        (told.iter().any(notice), told.contains(&unready))
    };
    let install = Message::InstallSnapshot { flow: 8, promised: mine.promised, offer: offer(1500) };
    receive(&mut node, install.clone(), &mine);
    assert_eq!(gave_up(&mut node, 1000), (false, false), "there was a response");
    let (number, ..) =
        written_chunk(&receive(&mut node, chunk(0, 100), &mine)).expect("the chunk is expected");
    node.handle_chunk_written(number, Outcome::Completed);
    assert_eq!(gave_up(&mut node, 2000), (false, false), "a chunk arrived");
    // The disk refuses a chunk. The voter will not offer its checkpoint again.
    receive(&mut node, install, &mine);
    let (number, ..) =
        written_chunk(&receive(&mut node, chunk(100, 100), &mine)).expect("the chunk is expected");
    node.handle_chunk_written(number, Outcome::Refused);
    assert_eq!(gave_up(&mut node, 2010), (true, true), "it gives up immediately");
}

/// The logs have no common epoch. The candidate can continue only if the voter has trimmed its log.
#[test]
fn a_candidate_fetches_from_a_voter_that_has_trimmed() {
    let three = EpochBoundary { epoch: Epoch::new(3), start: start(3), after: (3, 512 * 9) };
    let all = summary(LEADERS, promise(3), place(9, 90, 3));
    for (first_lsn, asks) in [(40, true), (1, false)] {
        let first_lsn = Lsn::new(first_lsn);
        let theirs = Summary { epochs: vec![three], first_lsn, ..all.clone() };
        let (mut node, mine) = candidate(&theirs);
        let told = receive_vote(&mut node, &theirs, &mine);
        let fetch = Message::Fetch { promised: mine.promised, from: (0, 0).into() };
        assert_eq!(sent(&told) == [fetch], asks, "{told:?}");
        let too_far = Reason::TooFarBehind(node_id(1));
        let too_far = Action::Notice(Notice::DidNotLead(mine.promised.epoch, too_far));
        assert_eq!(told.contains(&too_far), !asks, "{told:?}");
    }
}

/// Node 1 has voted for node 2, which fetches. Node 1 looks up where its log starts.
fn voter() -> (Node, Summary, u64) {
    let own = Promise {
        epoch: Epoch::new(4),
        leader: LeaderId { node: 2, incarnation: OWN_INCARNATION, nonce: 7 },
    };
    let mine = summary(LEADERS, own, place(9, 90, 3));
    let mut node = new_node(1, &mine, &MEMBERS);
    node.handle_connected(node_id(2), &mine);
    let theirs = summary(OWN_INCARNATION, own, place(2, 10, 1));
    say(&mut node, Message::Hello { summary: theirs, wants_summary: false }, &mine);
    let asked = say(&mut node, Message::Fetch { promised: own, from: (2, 512 * 9).into() }, &mine);
    let [Action::LookUp(Lookup::Position { number, .. })] = asked[..] else { panic!("{asked:?}") };
    node.handle_position(node_id(2), number, None);
    let asked = actions(&mut node);
    let [Action::LookUp(Lookup::Checkpoint { number, .. })] = asked[..] else {
        panic!("{asked:?}")
    };
    (node, mine, number)
}

/// Invariant SNAPSHOT-3.
#[test]
fn a_voter_offers_its_checkpoint() {
    let (mut node, mine, number) = voter();
    let promised = mine.promised;
    node.handle_checkpoint_found(node_id(2), number, Some(offer(1500)), &mine);
    let install = Message::InstallSnapshot { flow: number, promised, offer: offer(1500) };
    assert_eq!(sent(&actions(&mut node)), [install]);
    let read = Action::LookUp(Lookup::Chunk { peer: node_id(2), flow: number, offset: 0 });
    assert_eq!(say(&mut node, Message::RequestChunk { flow: number, offset: 0 }, &mine), [read]);
    let begun = say(&mut node, Message::Ready { flow: number }, &mine);
    assert!(
        matches!(begun[..], [Action::LookUp(Lookup::Read(ReadRequest { from, .. }))] if from == offer(0).beginning.at)
    );
    node.handle_sent(node_id(2), number, Some(SentPiece { end: mine.end, bytes: 100 }));
    assert_eq!(actions(&mut node), [], "the flow ends where the log ended when it voted");
    // Node 1 has no checkpoint yet, or has made a later promise. Another node must campaign.
    let (mut node, mine, number) = voter();
    node.handle_checkpoint_found(node_id(2), number, None, &mine);
    assert_eq!(actions(&mut node), [Action::Notice(Notice::TooFarBehind(node_id(2)))]);
    let (mut node, mine, number) = voter();
    node.campaign(0);
    actions(&mut node);
    node.handle_checkpoint_found(node_id(2), number, Some(offer(1500)), &mine);
    assert_eq!(actions(&mut node), []);
}

fn reconnect(node: &mut Node, mine: &Summary) {
    node.handle_disconnected(node_id(1), mine);
    node.handle_connected(node_id(1), mine);
    let summary = summary(LEADERS, promise(3), place(9, 90, 3));
    receive(node, Message::Hello { summary, wants_summary: false }, mine);
}

/// The offset that the node requests in response to an offer.
fn requested_offset(node: &mut Node, offer: Message, mine: &Summary) -> u64 {
    match sent(&receive(node, offer, mine))[..] {
        [Message::RequestChunk { offset, .. }] => offset,
        ref other => panic!("{other:?}"),
    }
}

/// Passes a chunk to the node, and returns what the node does once it is written.
fn store(node: &mut Node, chunk: Message, mine: &Summary) -> Vec<Action> {
    let (number, ..) = written_chunk(&receive(node, chunk, mine)).expect("the chunk is expected");
    node.handle_chunk_written(number, Outcome::Completed);
    actions(node)
}

/// A follower that has received 1000 of 1500 bytes on an earlier connection.
fn interrupted_follower() -> (Node, Summary) {
    let (mut node, mine) = follower(place(2, 10, 1));
    receive(&mut node, install_snapshot(offer(1500)), &mine);
    store(&mut node, chunk(0, 1000), &mine);
    reconnect(&mut node, &mine);
    (node, mine)
}

#[test]
fn an_interrupted_snapshot_resumes() {
    let (mut node, mine) = interrupted_follower();
    // The leader has trimmed another segment meanwhile.
    let mut later = offer(1500);
    later.beginning.at = place(5, 50, 3);
    for _ in 0..5 {
        assert_eq!(requested_offset(&mut node, install_snapshot(later), &mine), 1000);
        reconnect(&mut node, &mine);
    }
    assert_eq!(requested_offset(&mut node, install_snapshot(later), &mine), 1000);
    let asked = store(&mut node, chunk(1000, 500), &mine);
    let [Action::Run(Operation::InstallSnapshot { beginning, .. })] = asked[..] else {
        panic!("{asked:?}")
    };
    assert_eq!(beginning, later.beginning);
}

#[test]
fn a_snapshot_that_is_interrupted_after_its_last_chunk_is_installed() {
    let (mut node, mine) = interrupted_follower();
    receive(&mut node, install_snapshot(offer(1500)), &mine);
    let (number, ..) =
        written_chunk(&receive(&mut node, chunk(1000, 500), &mine)).expect("the chunk is expected");
    reconnect(&mut node, &mine);
    node.handle_chunk_written(number, Outcome::Completed);
    let asked = receive(&mut node, install_snapshot(offer(1500)), &mine);
    let [Action::Run(Operation::InstallSnapshot { number, .. })] = asked[..] else {
        panic!("{asked:?}")
    };
    node.handle_truncated(number, Outcome::Refused);
    actions(&mut node);
    assert_eq!(requested_offset(&mut node, install_snapshot(offer(1500)), &mine), 0);
}

#[test]
fn an_interrupted_checkpoint_for_a_horizon_resumes() {
    let (mut node, mine) = follower(place(2, 10, 1));
    let state_lsn = Lsn::new(60);
    let mut asked = Vec::new();
    for offset in [0, 500, 1000] {
        reconnect(&mut node, &mine);
        let start = Message::StartFlow { flow: 8, promised: promise(3), at: mine.end };
        let [Action::Run(Operation::Truncate { number, .. })] =
            receive(&mut node, start, &mine)[..]
        else {
            panic!("the flow is refused")
        };
        node.handle_truncated(number, Outcome::Completed);
        actions(&mut node);
        let offer = GapMessage::OfferCheckpoint { flow: 8, state_lsn, state_bytes: 1500 };
        assert_eq!(requested_offset(&mut node, Message::Gap(offer), &mine), offset);
        asked = store(&mut node, chunk(offset, 500), &mine);
    }
    let [Action::Run(Operation::Horizon { received_lsn, .. })] = asked[..] else {
        panic!("{asked:?}")
    };
    assert_eq!(received_lsn, Some(state_lsn));
}

/// Invariant RESUME-1.
#[test]
fn only_the_same_checkpoint_is_resumed() {
    for other in [offer(1501), Offer { state_lsn: Lsn::new(61), ..offer(1500) }] {
        let (mut node, mine) = interrupted_follower();
        assert_eq!(requested_offset(&mut node, install_snapshot(other), &mine), 0);
        assert_eq!(requested_offset(&mut node, install_snapshot(offer(1500)), &mine), 0);
    }

    let (mut node, mine) = interrupted_follower();
    let promised = Promise { leader: LeaderId { node: 3, ..leader() }, ..promise(4) };
    let from_other = Message::InstallSnapshot { flow: 8, promised, offer: offer(1500) };
    node.handle_connected(node_id(3), &mine);
    node.handle_message(0, node_id(3), from_other.clone(), &mine);
    node.handle_promised(promised, &mine);
    actions(&mut node);
    node.handle_message(0, node_id(3), from_other, &mine);
    assert_eq!(sent(&actions(&mut node)), [Message::RequestChunk { flow: 8, offset: 0 }]);
}

/// Invariant RESUME-3.
#[test]
fn a_stored_checkpoint_is_resumed_only_in_its_epoch() {
    let requested_after_restart = |stored| {
        let (mut node, mine) = follower(place(2, 10, 1));
        node.handle_stored_checkpoint(stored);
        requested_offset(&mut node, install_snapshot(offer(6 << 30)), &mine)
    };
    let stored =
        StoredCheckpoint { epoch: Epoch::new(3), state_lsn: Lsn::new(60), received_bytes: 5 << 30 };
    assert_eq!(requested_after_restart(stored), 5 << 30);
    for other in [
        StoredCheckpoint { epoch: Epoch::new(2), ..stored },
        StoredCheckpoint { state_lsn: Lsn::new(59), ..stored },
        StoredCheckpoint { received_bytes: 1000, ..stored },
        StoredCheckpoint { received_bytes: 6 << 30, ..stored },
    ] {
        assert_eq!(requested_after_restart(other), 0, "{other:?}");
    }
}

/// Invariant RESUME-2.
#[test]
fn a_transfer_starts_over_if_the_sender_does_not_resume() {
    let (mut node, mine) = interrupted_follower();
    let offsets =
        [(); 3].map(|()| requested_offset(&mut node, install_snapshot(offer(1500)), &mine));
    assert_eq!(offsets, [1000, 1000, 0]);
    reconnect(&mut node, &mine);
    assert_eq!(requested_offset(&mut node, install_snapshot(offer(1500)), &mine), 0);
}

#[test]
fn a_write_that_fails_after_its_flow_restarts_the_transfer() {
    let (mut node, mine) = interrupted_follower();
    receive(&mut node, install_snapshot(offer(1500)), &mine);
    let (number, ..) =
        written_chunk(&receive(&mut node, chunk(1000, 100), &mine)).expect("the chunk is expected");
    reconnect(&mut node, &mine);
    node.handle_chunk_written(number, Outcome::Refused);
    assert_eq!(requested_offset(&mut node, install_snapshot(offer(1500)), &mine), 0);
}

#[test]
fn an_abandoned_checkpoint_is_discarded() {
    let (mut node, mine) = interrupted_follower();
    node.discard_abandoned_checkpoint(0);
    receive(&mut node, install_snapshot(offer(1500)), &mine);
    store(&mut node, chunk(1000, 100), &mine);
    for now_ms in [RESUME_WITHIN_MS, 2 * RESUME_WITHIN_MS - 1] {
        node.discard_abandoned_checkpoint(now_ms);
        assert_eq!(actions(&mut node), [], "a chunk has arrived since");
    }
    node.discard_abandoned_checkpoint(2 * RESUME_WITHIN_MS);
    assert_eq!(actions(&mut node), [Action::Run(Operation::DiscardCheckpoint)]);
    assert_eq!(requested_offset(&mut node, install_snapshot(offer(1500)), &mine), 0);
}
