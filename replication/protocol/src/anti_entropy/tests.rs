//! Tests of comparing digests, and of repairs with data of peers.

use std::collections::BTreeSet;

use cairnlog_engine::answers::Epoch;
use cairnlog_engine::replica::{Wanted, WantedCheckpoint};

use super::*;
use crate::anti_entropy::repair::RepairStep;
use crate::partial_checkpoint::RESUME_WITHIN_MS;

fn node(number: u64) -> NodeId {
    NodeId::new(number).expect("not 0")
}

fn place(offset: u64) -> LogPosition {
    let lsn = Lsn::new(1 + offset / 512);
    LogPosition { segment: 3, offset, lsn, epoch: Epoch::new(1), link: 9 }
}

fn wanted(from: u64, to: u64) -> Wanted {
    Wanted { at: place(from), to }
}

fn digest(segment: u64, content: u8) -> SealedDigest {
    SealedDigest { segment, end_lsn: Lsn::new(segment * 10), digest: [content; 32] }
}

fn tasks(anti_entropy: &mut AntiEntropy) -> Vec<RepairTask> {
    std::iter::from_fn(|| anti_entropy.poll_task()).collect()
}

/// Node 1 with this many peers, all in one set.
fn anti_entropy(peers: u64) -> AntiEntropy {
    let mut anti_entropy = AntiEntropy::new(node(1), 0);
    let all = 1..=peers + 1;
    anti_entropy
        .set_voters(Voters { set_size: all.clone().count(), connected: all.map(node).collect() });
    for peer in 2..=peers + 1 {
        anti_entropy.add_peer(0, node(peer));
    }
    anti_entropy.handle_timeout(0);
    let asked = tasks(&mut anti_entropy);
    let all =
        (2..=peers + 1).map(|peer| RepairTask::Send(node(peer), Message::AskDigests { from: 0 }));
    assert_eq!(asked, all.collect::<Vec<_>>());
    anti_entropy
}

/// The peer that is asked for a range, and the number of the request.
fn asked(tasks: &[RepairTask]) -> (NodeId, u64) {
    match tasks {
        [RepairTask::Send(to, Message::AskRange { number, .. })] => (*to, *number),
        other => panic!("{other:?}"),
    }
}

/// Starts to repair segment 3, and returns the first request.
fn start_repair(anti_entropy: &mut AntiEntropy, now_ms: u64) -> (NodeId, u64) {
    anti_entropy.handle_damaged(now_ms, &[3, 4]);
    assert_eq!(tasks(anti_entropy), [RepairTask::RunJob(Job::Open(3))]);
    anti_entropy.handle_damaged(now_ms, &[3, 4]);
    assert_eq!(tasks(anti_entropy), [], "one at a time");
    anti_entropy.handle_step(now_ms, RepairStep::Wants(wanted(512, 2048)));
    asked(&tasks(anti_entropy))
}

fn part(anti_entropy: &mut AntiEntropy, (from, number): (NodeId, u64), total: u64, bytes: &[u8]) {
    let message = Message::Range { number, total, bytes: bytes.to_vec() };
    anti_entropy.handle_message(5, from, message);
}

/// Invariant DIGEST-2.
#[test]
fn only_peers_with_the_same_log() {
    let mut anti_entropy = AntiEntropy::new(node(1), 0);
    anti_entropy.handle_disconnected(0, node(2));
    anti_entropy.handle_timeout(5000);
    anti_entropy.handle_damaged(5000, &[3]);
    let asks = Message::AskRange { number: 1, at: place(512), to: 1024, skip: 0 };
    for message in [Message::AskDigests { from: 1 }, asks.clone()] {
        anti_entropy.handle_message(5000, node(2), message);
    }
    anti_entropy.handle_message(5000, node(2), Message::Digests { from: 0, digests: Vec::new() });
    assert_eq!(tasks(&mut anti_entropy), []);
    anti_entropy.add_peer(5000, node(2));
    anti_entropy.handle_timeout(5000);
    let asked = RepairTask::Send(node(2), Message::AskDigests { from: 0 });
    assert_eq!(tasks(&mut anti_entropy), [asked]);
    anti_entropy.handle_message(5000, node(2), asks);
    assert!(matches!(tasks(&mut anti_entropy)[..], [RepairTask::RunJob(Job::ReadRange(..))]));
    anti_entropy.handle_disconnected(5000, node(2));
    anti_entropy.handle_timeout(99_000);
    assert_eq!(tasks(&mut anti_entropy), [], "the peer has another log now");
}

#[test]
fn a_request_to_seal_displaces_no_request_for_a_range() {
    let mut sender = anti_entropy(1);
    sender.request_seal(4);
    let Some(RepairTask::Send(_, seal)) = sender.poll_task() else { panic!("no message") };

    let mut receiver = anti_entropy(1);
    for number in [1, 2] {
        let message = Message::AskRange { number, at: place(512), to: 1024, skip: 0 };
        receiver.handle_message(5, node(2), message);
    }
    assert_eq!(tasks(&mut receiver).len(), 1);
    receiver.handle_message(5, node(2), seal);
    assert_eq!(tasks(&mut receiver), [RepairTask::EndSegment(4)]);
    receiver.handle_range_read(node(2));
    let queued = RangeRequest { number: 2, at: place(512), to: 1024, skip: 0 };
    assert_eq!(tasks(&mut receiver), [RepairTask::RunJob(Job::ReadRange(node(2), queued))]);
}

/// Invariant DIGEST-3.
#[test]
fn one_range_at_a_time() {
    let mut anti_entropy = anti_entropy(2);
    let ask = |anti_entropy: &mut AntiEntropy, from, number| {
        let message = Message::AskRange { number, at: place(512), to: 1024, skip: 0 };
        anti_entropy.handle_message(0, node(from), message);
        tasks(anti_entropy)
    };
    let told = |to, number| {
        let at = place(512);
        let to_offset = 1024;
        RepairTask::RunJob(Job::ReadRange(
            node(to),
            RangeRequest { number, at, to: to_offset, skip: 0 },
        ))
    };
    assert_eq!(ask(&mut anti_entropy, 2, 1), [told(2, 1)]);
    assert_eq!(ask(&mut anti_entropy, 2, 2), []);
    assert_eq!(ask(&mut anti_entropy, 2, 3), []);
    assert_eq!(ask(&mut anti_entropy, 3, 1), [told(3, 1)]);
    anti_entropy.handle_range_read(node(2));
    assert_eq!(tasks(&mut anti_entropy), [told(2, 3)], "only the last request is kept");
    anti_entropy.handle_range_read(node(2));
    assert_eq!(tasks(&mut anti_entropy), []);
}

/// Invariant FETCH-2.
#[test]
fn parts_of_one_range() {
    let mut anti_entropy = anti_entropy(1);
    let from = start_repair(&mut anti_entropy, 0);
    part(&mut anti_entropy, from, 5, &[1, 2]);
    let again = Message::AskRange { number: from.1, at: place(512), to: 2048, skip: 2 };
    assert_eq!(tasks(&mut anti_entropy), [RepairTask::Send(from.0, again)]);
    part(&mut anti_entropy, (from.0, from.1 + 1), 5, &[9, 9, 9]);
    assert_eq!(tasks(&mut anti_entropy), [], "response to another request");
    part(&mut anti_entropy, from, 5, &[3, 4, 5]);
    assert_eq!(tasks(&mut anti_entropy), [RepairTask::RunJob(Job::Supply(vec![1, 2, 3, 4, 5]))]);
    part(&mut anti_entropy, from, 5, &[3, 4, 5]);
    assert_eq!(tasks(&mut anti_entropy), [], "the range is complete");
    // The next range is requested from the same peer.
    anti_entropy.handle_step(0, RepairStep::Wants(wanted(1024, 2048)));
    let next = asked(&tasks(&mut anti_entropy));
    assert!(next.0 == from.0 && next.1 != from.1);
    part(&mut anti_entropy, next, 1, &[6]);
    assert_eq!(tasks(&mut anti_entropy), [RepairTask::RunJob(Job::Supply(vec![6]))]);
    anti_entropy.handle_step(0, RepairStep::Complete);
    assert_eq!(tasks(&mut anti_entropy), [RepairTask::RunJob(Job::Finish)]);
    anti_entropy.handle_step(7, RepairStep::Finished);
    assert!(anti_entropy.poll_timeout() <= 7, "other segments may be damaged");
    anti_entropy.handle_timeout(7);
    assert!(tasks(&mut anti_entropy).contains(&RepairTask::FindDamage));
}

/// All peers are asked in turn, and none twice for the same range.
#[test]
fn peers_are_asked_in_turn() {
    let mut anti_entropy = anti_entropy(4);
    let mut seen = vec![start_repair(&mut anti_entropy, 0)];
    // In turn, the peers lack the range, send an impossible length, send wrong bytes, and do not
    // respond.
    part(&mut anti_entropy, seen[0], 0, &[]);
    seen.push(asked(&tasks(&mut anti_entropy)));
    part(&mut anti_entropy, seen[1], 2, &[1, 2, 3]);
    seen.push(asked(&tasks(&mut anti_entropy)));
    part(&mut anti_entropy, seen[2], 2, &[1, 2]);
    assert_eq!(tasks(&mut anti_entropy), [RepairTask::RunJob(Job::Supply(vec![1, 2]))]);
    anti_entropy.handle_step(5, RepairStep::Refused(wanted(512, 2048)));
    seen.push(asked(&tasks(&mut anti_entropy)));
    let peers: BTreeSet<NodeId> = seen.iter().map(|(peer, _)| *peer).collect();
    assert_eq!(peers.len(), 4, "{seen:?}");
    assert!(anti_entropy.poll_timeout() > 1000);
    anti_entropy.handle_timeout(5005);
    let is_given_up =
        |task: &RepairTask| *task == RepairTask::RunJob(Job::GiveUp { was_denied: true });
    assert_eq!(tasks(&mut anti_entropy).iter().filter(|task| is_given_up(task)).count(), 1);
    anti_entropy.handle_damaged(5005, &[3]);
    assert_eq!(tasks(&mut anti_entropy), [], "the next attempt is later");
    anti_entropy.handle_damaged(5005, &[3, 4]);
    assert_eq!(
        tasks(&mut anti_entropy),
        [RepairTask::RunJob(Job::Open(4))],
        "other segments are repaired meanwhile"
    );
    anti_entropy.handle_step(5005, RepairStep::Failed);
    anti_entropy.handle_damaged(11_000, &[3]);
    assert_eq!(tasks(&mut anti_entropy), [RepairTask::RunJob(Job::Open(3))]);
    // No peer has denied the range, so the local copy is not in doubt.
    anti_entropy.handle_step(11_000, RepairStep::Wants(wanted(512, 2048)));
    for _ in 0..4 {
        let (peer, _) = asked(&tasks(&mut anti_entropy));
        anti_entropy.handle_disconnected(11_000, peer);
    }
    assert_eq!(tasks(&mut anti_entropy), [RepairTask::RunJob(Job::GiveUp { was_denied: false })]);
}

#[test]
fn no_range_is_longer_than_the_bound() {
    let mut anti_entropy = anti_entropy(1);
    let from = start_repair(&mut anti_entropy, 0);
    part(&mut anti_entropy, from, RANGE_BYTES_MAX + 1, &[1]);
    assert_eq!(tasks(&mut anti_entropy), [RepairTask::RunJob(Job::GiveUp { was_denied: true })]);
}

#[test]
fn digests_are_compared_in_order() {
    let mut anti_entropy = anti_entropy(1);
    let tell = |anti_entropy: &mut AntiEntropy, now_ms, from, told: &[(u64, OwnDigest)]| {
        let told: Vec<_> = told.iter().map(|(segment, own)| (digest(*segment, 1), *own)).collect();
        anti_entropy.handle_compared(now_ms, node(2), from, &told);
        assert_eq!(tasks(anti_entropy), []);
    };
    let own = |segment| (segment, OwnDigest::Known(digest(segment, 1)));
    tell(
        &mut anti_entropy,
        10,
        0,
        &[(1, OwnDigest::Trimmed), own(2), own(4), (5, OwnDigest::NotYet), own(6)],
    );
    anti_entropy.handle_timeout(1009);
    assert!(
        !tasks(&mut anti_entropy).iter().any(|task| matches!(task, RepairTask::Send(..))),
        "not yet"
    );
    anti_entropy.handle_timeout(1010);
    let asks = |from| RepairTask::Send(node(2), Message::AskDigests { from });
    assert!(tasks(&mut anti_entropy).contains(&asks(5)), "segment 5 is compared again");
    tell(&mut anti_entropy, 1020, 0, &[own(1)]);
    tell(&mut anti_entropy, 1020, 5, &[own(5), own(6)]);
    anti_entropy.handle_timeout(2020);
    assert!(tasks(&mut anti_entropy).contains(&asks(7)));
    tell(&mut anti_entropy, 2030, 7, &[]);
    // After a full response, the next request follows at once.
    anti_entropy.handle_timeout(3030);
    tasks(&mut anti_entropy);
    let full: Vec<_> = (7..7 + DIGESTS_MAX as u64).map(own).collect();
    tell(&mut anti_entropy, 3040, 7, &full);
    anti_entropy.handle_timeout(3040);
    assert!(tasks(&mut anti_entropy).contains(&asks(7 + DIGESTS_MAX as u64)));
    assert!(anti_entropy.mismatches().is_empty());
}

/// Invariant DIGEST-5. The peer has compacted segments 2 and 4, and this replica 1 and 5.
#[test]
fn compacted_segments_are_passed_over() {
    let mut anti_entropy = anti_entropy(1);
    let compared = [
        (digest(1, 1), OwnDigest::Compacted),
        (digest(3, 1), OwnDigest::Known(digest(3, 1))),
        (digest(5, 1), OwnDigest::Compacted),
        (digest(6, 1), OwnDigest::Known(digest(6, 2))),
    ];
    anti_entropy.handle_compared(10, node(2), 0, &compared);
    assert_eq!(anti_entropy.disputed_segments(), [6]);
    anti_entropy.handle_timeout(1010);
    let next_request = RepairTask::Send(node(2), Message::AskDigests { from: 7 });
    assert!(tasks(&mut anti_entropy).contains(&next_request));
}

/// Invariant DIGEST-4.
#[test]
fn a_majority_identifies_the_differing_node() {
    let mut anti_entropy = anti_entropy(2);
    let compare = |anti_entropy: &mut AntiEntropy, peer, theirs, own| {
        let compared = [(digest(3, theirs), OwnDigest::Known(digest(3, own)))];
        anti_entropy.handle_compared(0, node(peer), 3, &compared);
        tasks(anti_entropy)
    };
    let mismatch = |node| Mismatch { segment: 3, node };
    let asks = RepairTask::Send(node(3), Message::AskDigests { from: 3 });
    assert_eq!(compare(&mut anti_entropy, 2, 7, 1), [asks, RepairTask::Mismatched(mismatch(None))]);
    assert_eq!(compare(&mut anti_entropy, 2, 7, 1), [], "the mismatch is known");
    let named = mismatch(Some(node(2)));
    assert_eq!(compare(&mut anti_entropy, 3, 1, 1), [RepairTask::Mismatched(named)]);
    assert_eq!(anti_entropy.mismatches(), [named]);
    let own = mismatch(Some(node(1)));
    assert_eq!(
        compare(&mut anti_entropy, 3, 7, 1),
        [RepairTask::Mismatched(own)],
        "this node itself differs"
    );
    let nobody = mismatch(None);
    assert_eq!(
        compare(&mut anti_entropy, 3, 8, 1),
        [RepairTask::Mismatched(nobody)],
        "all three differ"
    );
    compare(&mut anti_entropy, 3, 1, 1);
    assert_eq!(compare(&mut anti_entropy, 2, 1, 1), []);
    assert!(anti_entropy.mismatches().is_empty(), "all replicas agree");
    // Two replicas have no majority, and only members count.
    for counting in [[1, 2].map(node).into(), [1].map(node).into()] {
        anti_entropy.set_voters(Voters { set_size: 2, connected: counting });
        compare(&mut anti_entropy, 2, 9, 1);
        assert_eq!(anti_entropy.mismatches(), [mismatch(None)]);
    }
}

/// The peer that is asked for a part of a checkpoint, and the request.
fn asked_for_checkpoint(anti_entropy: &mut AntiEntropy) -> (NodeId, CheckpointRequest) {
    match &tasks(anti_entropy)[..] {
        [RepairTask::Send(to, Message::AskCheckpoint(request))] => (*to, *request),
        other => panic!("{other:?}"),
    }
}

/// FETCH-3.
#[test]
fn a_checkpoint_comes_from_one_peer() {
    let mut anti_entropy = anti_entropy(3);
    let wanted =
        WantedCheckpoint { lsn_min: Lsn::new(10), lsn_max: Lsn::new(20), must_be_horizon: true };
    let part =
        |number, lsn| CheckpointPart { number, lsn: Lsn::new(lsn), total: 4, bytes: vec![7; 2] };
    anti_entropy.handle_wanted_checkpoint(0, wanted);
    anti_entropy.handle_damaged(0, &[3]);
    let (silent, _) = asked_for_checkpoint(&mut anti_entropy);

    // The second peer sends a part of another checkpoint after the first part.
    let now_ms = anti_entropy.poll_timeout();
    anti_entropy.handle_timeout(now_ms);
    let (changing, request) = asked_for_checkpoint(&mut anti_entropy);
    anti_entropy.handle_message(now_ms, silent, Message::Checkpoint(part(request.number, 12)));
    anti_entropy.handle_message(now_ms, changing, Message::Checkpoint(part(request.number, 15)));
    let job = Job::WriteCheckpoint { offset: 0, part: part(request.number, 15) };
    assert_eq!(tasks(&mut anti_entropy), [RepairTask::RunJob(job)]);
    anti_entropy.handle_checkpoint_written(now_ms, true);
    let continued = CheckpointRequest { offset: 2, ..request };
    assert_eq!(asked_for_checkpoint(&mut anti_entropy), (changing, continued));
    anti_entropy.handle_message(now_ms, changing, Message::Checkpoint(part(request.number, 16)));

    for offset in [0, 2] {
        let (peer, request) = asked_for_checkpoint(&mut anti_entropy);
        assert!(peer != silent && peer != changing && request.offset == offset);
        anti_entropy.handle_message(now_ms, peer, Message::Checkpoint(part(request.number, 20)));
        let job = Job::WriteCheckpoint { offset, part: part(request.number, 20) };
        assert_eq!(tasks(&mut anti_entropy), [RepairTask::RunJob(job)]);
        anti_entropy.handle_checkpoint_written(now_ms, true);
    }
    anti_entropy.handle_timeout(now_ms);
    assert_eq!(tasks(&mut anti_entropy), [RepairTask::FindDamage]);
}

/// The requests for a checkpoint at the next timeout, which moves `now_ms`.
fn asked_after_timeout(
    anti_entropy: &mut AntiEntropy,
    now_ms: &mut u64,
) -> Option<(NodeId, CheckpointRequest)> {
    *now_ms += repair::RESPONSE_TIMEOUT_MS;
    anti_entropy.handle_timeout(*now_ms);
    tasks(anti_entropy).into_iter().find_map(|task| match task {
        RepairTask::Send(to, Message::AskCheckpoint(request)) => Some((to, request)),
        _ => None,
    })
}

/// A node with two peers, of which node 3 has sent 2 of 6 bytes. Returns the open request.
fn fetching() -> (AntiEntropy, CheckpointRequest) {
    let mut anti_entropy = anti_entropy(2);
    let wanted =
        WantedCheckpoint { lsn_min: Lsn::new(10), lsn_max: Lsn::new(20), must_be_horizon: true };
    anti_entropy.handle_wanted_checkpoint(0, wanted);
    let (_, request) = asked_for_checkpoint(&mut anti_entropy);
    anti_entropy.handle_message(0, node(3), Message::Checkpoint(part_for(request)));
    tasks(&mut anti_entropy);
    anti_entropy.handle_checkpoint_written(0, true);
    let (_, request) = asked_for_checkpoint(&mut anti_entropy);
    (anti_entropy, request)
}

fn part_for(request: CheckpointRequest) -> CheckpointPart {
    CheckpointPart { number: request.number, lsn: Lsn::new(15), total: 6, bytes: vec![7; 2] }
}

/// FETCH-4.
#[test]
fn an_interrupted_fetch_resumes() {
    let (mut anti_entropy, first) = fetching();
    let mut now_ms = 0;
    for peer in [2, 3] {
        anti_entropy.handle_disconnected(now_ms, node(peer));
    }
    for _ in 0..10 {
        asked_after_timeout(&mut anti_entropy, &mut now_ms);
    }
    for peer in [2, 3] {
        anti_entropy.add_peer(now_ms, node(peer));
    }
    let (peer, again) = asked_after_timeout(&mut anti_entropy, &mut now_ms).expect("a request");
    assert_eq!((peer, again.offset), (node(3), 2));

    anti_entropy.handle_message(now_ms, peer, Message::Checkpoint(part_for(first)));
    assert_eq!(tasks(&mut anti_entropy), [], "the late response to the first request");
    anti_entropy.handle_message(now_ms, peer, Message::Checkpoint(part_for(again)));
    let job = Job::WriteCheckpoint { offset: 2, part: part_for(again) };
    assert_eq!(tasks(&mut anti_entropy), [RepairTask::RunJob(job)]);
}

#[test]
fn a_fetch_gives_up_on_a_silent_peer() {
    let (mut anti_entropy, _) = fetching();
    let mut now_ms = 0;
    for expected in [(node(3), 2), (node(3), 2), (node(2), 0)] {
        let (peer, request) = asked_after_timeout(&mut anti_entropy, &mut now_ms).expect("one");
        assert_eq!((peer, request.offset), expected);
    }

    let (mut alone, _) = fetching();
    let mut now_ms = 0;
    alone.handle_disconnected(now_ms, node(2));
    while asked_after_timeout(&mut alone, &mut now_ms).is_some() {
        assert!(now_ms < RESUME_WITHIN_MS);
    }
    assert!(now_ms == RESUME_WITHIN_MS && !alone.fetch.is_running());
}
