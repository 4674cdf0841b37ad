//! Tests of data loss: node 3 of three had acknowledged epoch 1 up to offset 4096.

use std::collections::BTreeMap;

use cairnlog_engine::Lsn;
use cairnlog_engine::answers::Epoch;
use cairnlog_engine::replica::{LeaderId, LogPosition, Promise};

use super::*;
use crate::action::Notice;
use crate::message::Message;
use crate::node::Settings;
use crate::node_id::NodeId;
use crate::rollback_detection::MemberHistory;
use crate::view::RoleKind;

fn node(number: u64) -> NodeId {
    NodeId::new(number).expect("not 0")
}

fn promise(epoch: u64, number: u64) -> Promise {
    let leader = LeaderId { node: number, incarnation: number.into(), nonce: 7 };
    Promise { epoch: Epoch::new(epoch), leader }
}

fn place(epoch: u64, offset: u64) -> LogPosition {
    LogPosition { segment: 1, offset, lsn: Lsn::new(offset), epoch: Epoch::new(epoch), link: 5 }
}

fn summary(number: u64, epoch: u64, end: LogPosition) -> Summary {
    Summary { promised: promise(epoch, 1), end, nonce: 7, ..Summary::empty(number.into()) }
}

/// The summary of node 3 while it lacks records.
fn with_data_loss(epoch: u64, end: LogPosition) -> Summary {
    let missing = Missing { end_lsn: Lsn::new(4096), epoch: Epoch::new(1) };
    Summary { missing: Some(missing), ..summary(3, epoch, end) }
}

fn new_node(number: u64, mine: &Summary) -> Node {
    let settings = Settings {
        node: node(number),
        leader: LeaderId { node: number, incarnation: number.into(), nonce: 7 },
        members: (1..=3).map(|number| (node(number), number.into())).collect(),
        histories: BTreeMap::new(),
        window_bytes: 4096,
        heartbeat_interval_ms: 50,
        lease_ms: 250,
        partner: None,
        idle_heartbeat_interval_ms: 0,
        campaign_ms_max: 1000,
    };
    let mut new = Node::new(settings, mine, 0);
    for peer in (1..=3).filter(|peer| *peer != number) {
        new.handle_connected(node(peer), mine);
    }
    actions(&mut new);
    new
}

fn actions(node: &mut Node) -> Vec<Action> {
    std::iter::from_fn(|| node.poll_action()).collect()
}

fn hello(said: &Summary) -> Message {
    Message::Hello { summary: said.clone(), wants_summary: false }
}

/// Invariant LOSS-1: the replica does not campaign, but promises epochs to others.
#[test]
fn data_loss_allows_promises_but_no_campaign() {
    let mine = with_data_loss(1, place(1, 1024));
    let mut third = new_node(3, &mine);
    third.campaign(0);
    assert_eq!((third.role(), actions(&mut third)), (RoleKind::Learner, Vec::new()));
    let asks = promise(5, 2);
    third.handle_message(0, node(2), hello(&summary(2, 1, place(1, 4096))), &mine);
    third.handle_message(0, node(2), Message::RequestVote(asks), &mine);
    assert_eq!(actions(&mut third), [Action::Run(Operation::Promise(asks))]);
    let mine = Summary { promised: asks, ..mine };
    third.handle_promised(asks, &mine);
    let sealed = actions(&mut third);
    let [Action::Send { message: Message::Vote { promised, summary, .. }, .. }] = &sealed[..]
    else {
        panic!("{sealed:?}")
    };
    assert!(*promised == asks && summary.missing == mine.missing);
}

/// Invariant LOSS-1: a candidate ignores its vote, and a leader its acknowledgements.
#[test]
fn data_loss_invalidates_votes_and_acks() {
    for missing in [None, with_data_loss(1, place(1, 1024)).missing] {
        let mine = summary(1, 1, place(1, 4096));
        let mut first = new_node(1, &mine);
        let said = Summary { missing, ..summary(3, 1, place(1, 4096)) };
        first.handle_message(0, node(3), hello(&said), &mine);
        first.campaign(0);
        let own = first.promised();
        let mine = Summary { promised: own, ..mine };
        first.handle_promised(own, &mine);
        actions(&mut first);
        let sealed = Message::Vote { promised: own, summary: said.clone(), leader_lease: None };
        first.handle_message(9, node(3), sealed, &mine);
        first.handle_timeout(600);
        let begins = actions(&mut first).contains(&Action::Run(Operation::Begin(own)));
        assert_eq!(begins, missing.is_none());
        assert_eq!(first.counts(node(3)), missing.is_none());
        assert_eq!(first.voters().connected.contains(&node(3)), missing.is_none());
    }
}

/// Invariant LOSS-1: nodes that remember its acknowledgements do not mistake it for an older copy.
#[test]
fn data_loss_is_not_a_rollback() {
    let mine = summary(2, 1, place(1, 4096));
    for says_so in [true, false] {
        let mut second = new_node(2, &mine);
        second.record_ack(node(3), Epoch::new(1), (1, 4096).into());
        let said = with_data_loss(1, place(1, 1024));
        let said = if says_so { said } else { Summary { missing: None, ..said } };
        second.handle_message(0, node(3), hello(&said), &mine);
        assert!(!second.counts(node(3)));
        let asked = actions(&mut second).into_iter().find_map(|action| match action {
            Action::Send { message: Message::Question { number }, .. } => Some(number),
            _ => None,
        });
        assert_eq!(asked.is_none(), says_so);
        if let Some(number) = asked {
            second.handle_message(0, node(3), Message::Answer { number, summary: said }, &mine);
            assert!(actions(&mut second).contains(&Action::Notice(Notice::RolledBack(node(3)))));
            continue;
        }
        // It has every record again.
        second.handle_message(0, node(3), hello(&summary(3, 1, place(1, 4096))), &mine);
        assert!(second.counts(node(3)));
    }
}

/// Node 3 follows node 1, and its log is durable up to `durable`.
fn follows(epoch: u64, theirs: &Summary, durable: LogPosition) -> Vec<Action> {
    let mine = with_data_loss(epoch, place(1, 1024));
    let mut third = new_node(3, &mine);
    third.handle_message(0, node(1), hello(theirs), &mine);
    let promised = promise(epoch, 1);
    let commit_lsn = Lsn::NONE;
    let heartbeat = Message::Heartbeat { promised, commit_lsn, sequence: 1, acked: Vec::new() };
    third.handle_message(0, node(1), heartbeat, &mine);
    actions(&mut third);
    third.handle_durable(durable, &Summary { end: durable, ..mine.clone() });
    let done = actions(&mut third);
    let is_refilled = done.contains(&Action::Run(Operation::Refilled));
    assert_eq!(third.role(), RoleKind::Learner, "before the end of the data loss is durable");
    if is_refilled {
        third.handle_durable(durable, &Summary { end: durable, ..mine.clone() });
        assert!(!actions(&mut third).contains(&Action::Run(Operation::Refilled)), "once");
        let whole = Summary { missing: None, end: durable, ..mine };
        third.handle_refilled(&whole);
        assert_eq!((third.role(), third.missing()), (RoleKind::Follower, None));
        let told = actions(&mut third);
        let tells = |action: &Action| matches!(action, Action::Send { message: Message::Hello { summary, .. }, .. } if summary.missing.is_none());
        assert_eq!(told.iter().filter(|action| tells(action)).count(), 2, "{told:?}");
    }
    done
}

/// Invariant LOSS-2.
#[test]
fn data_loss_ends_with_all_acknowledged_records() {
    let is_whole = |epoch, theirs: &Summary, durable| {
        follows(epoch, theirs, durable).contains(&Action::Run(Operation::Refilled))
    };
    // In a later epoch: everything up to the end that the leader's log had, and the epoch start.
    let leader = summary(1, 2, place(2, 3072));
    assert!(is_whole(2, &leader, place(2, 3072)));
    assert!(!is_whole(2, &leader, place(2, 2560)), "records are missing");
    assert!(!is_whole(2, &leader, place(1, 3072)), "the log has no batch of this epoch");
    let before = Summary { end: place(1, 3072), ..leader.clone() };
    assert!(!is_whole(2, &before, place(2, 3072)), "the summary is from before it led");
    // In the same epoch: also the records that the leader knows it acknowledged. Later ones were
    // never committed.
    let leader = summary(1, 1, place(1, 3072));
    assert!(is_whole(1, &leader, place(1, 3072)));
    let seen = MemberHistory {
        acked_epoch: Epoch::new(1),
        acked: (1, 5120).into(),
        ..MemberHistory::default()
    };
    let leader = Summary { histories: [(node(3), seen)].into(), ..leader };
    assert!(!is_whole(1, &leader, place(1, 4608)));
    assert!(is_whole(1, &leader, place(1, 5120)));
}

/// The replica had every record when it started, so no write triggers the check.
#[test]
fn data_loss_ends_at_a_heartbeat() {
    let mine = with_data_loss(2, place(2, 3072));
    let mut third = new_node(3, &mine);
    third.handle_message(0, node(1), hello(&summary(1, 2, place(2, 3072))), &mine);
    assert_eq!(actions(&mut third), [], "it knows no leader");
    let promised = promise(2, 1);
    let commit_lsn = Lsn::NONE;
    let heartbeat = Message::Heartbeat { promised, commit_lsn, sequence: 1, acked: Vec::new() };
    third.handle_message(0, node(1), heartbeat, &mine);
    assert!(actions(&mut third).contains(&Action::Run(Operation::Refilled)));
}
