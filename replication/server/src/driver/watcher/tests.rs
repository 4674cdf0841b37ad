//! Tests which events the watcher reports, and how often.

use cairnlog_client::status::report::FollowerStatus;
use cairnlog_engine::answers::Epoch;
use cairnlog_engine::replica::LeaderId;
use cairnlog_engine::{Lsn, LsnRange};
use cairnlog_protocol::members::Members;

use super::*;

const MISSED_MS: u64 = 2500;

fn node_id(number: u64) -> NodeId {
    NodeId::new(number).expect("not 0")
}

fn place(offset: u64) -> LogPosition {
    LogPosition { segment: 1, offset, ..LogPosition::START }
}

/// A watcher on node 1 of three.
fn watcher() -> Watcher {
    let settings = Settings {
        node: node_id(1),
        leader: LeaderId { node: 1, incarnation: 11, nonce: 7 },
        members: [(node_id(1), 11), (node_id(2), 22), (node_id(3), 33)].into(),
        histories: BTreeMap::new(),
        window_bytes: 4096,
        heartbeat_interval_ms: 100,
        lease_ms: 500,
        partner: None,
        idle_heartbeat_interval_ms: 0,
        campaign_ms_max: 1000,
    };
    Watcher::new(&settings, LogPosition::START, 0)
}

fn status(role: RoleKind) -> NodeStatus {
    NodeStatus { role, is_formed: true, ..NodeStatus::default() }
}

fn follower(number: u64, in_service: bool, retained: bool) -> (NodeId, FollowerStatus) {
    let seen = FollowerStatus { in_service, retained, connected: true, ..Default::default() };
    (node_id(number), seen)
}

/// The logged events: names and fields, without the texts.
fn logged(watcher: &mut Watcher) -> Vec<String> {
    let events = std::iter::from_fn(|| watcher.poll_report()).filter_map(|report| match report {
        Report::Event(event) | Report::Log(event) => Some(event),
        Report::Count(_) => None,
    });
    let text = |event: Event| {
        let fields: Vec<String> =
            event.fields.iter().map(|(name, value)| format!("{name}={value}")).collect();
        [&[event.kind.name().to_owned()], &fields[..]].concat().join(" ")
    };
    events.map(text).collect()
}

fn after(watcher: &mut Watcher, status: &NodeStatus, now_ms: u64) -> Vec<String> {
    watcher.handle_status(status, now_ms);
    logged(watcher)
}

/// WATCHER-2.
#[test]
fn a_start_is_no_event() {
    let mut watcher = watcher();
    let start = NodeStatus { epoch: Epoch::new(7), promised_to: 2, ..status(RoleKind::Follower) };
    assert_eq!(after(&mut watcher, &start, 0), [""; 0]);
    watcher.handle_log_progress(LogPosition::START, LogPosition::START, 90_000);
    watcher.handle_damaged(&[], 0);
    assert_eq!(logged(&mut watcher), [""; 0]);
}

#[test]
fn a_new_cluster_is_reported_once() {
    let settings = Settings {
        node: node_id(1),
        leader: LeaderId { node: 1, incarnation: 11, nonce: 7 },
        members: Members::default(),
        histories: BTreeMap::new(),
        window_bytes: 4096,
        heartbeat_interval_ms: 100,
        lease_ms: 500,
        partner: None,
        idle_heartbeat_interval_ms: 0,
        campaign_ms_max: 1000,
    };
    let mut watcher = Watcher::new(&settings, LogPosition::START, 0);
    let mut is = NodeStatus { is_formed: false, ..status(RoleKind::Learner) };
    assert_eq!(after(&mut watcher, &is, 0), [""; 0]);
    is.is_formed = true;
    is.role = RoleKind::Follower;
    is.members = vec![node_id(1), node_id(2)];
    assert_eq!(after(&mut watcher, &is, 10), ["cluster_founded members=1,2"]);
    assert_eq!(after(&mut watcher, &is, 20), [""; 0]);
    is.role = RoleKind::Learner;
    assert_eq!(after(&mut watcher, &is, 30), ["learns"]);
    assert_eq!(after(&mut watcher, &is, 40), [""; 0]);
}

#[test]
fn roles_and_promises_are_reported() {
    let mut watcher = watcher();
    let mut is = NodeStatus { epoch: Epoch::new(1), promised_to: 2, ..status(RoleKind::Follower) };
    after(&mut watcher, &is, 0);
    is.epoch = Epoch::new(2);
    is.promised_to = 3;
    assert_eq!(after(&mut watcher, &is, 10), ["promised node=3 epoch=2"]);
    is.role = RoleKind::Candidate;
    is.epoch = Epoch::new(3);
    is.promised_to = 1;
    assert_eq!(
        after(&mut watcher, &is, 20),
        ["stands epoch=3"],
        "a promise to itself is not reported"
    );
    watcher.handle_notice(Notice::Leads(Epoch::new(3)), 30);
    is.role = RoleKind::Leader;
    assert_eq!(after(&mut watcher, &is, 30), ["leads epoch=3"], "no leader was known before");
    watcher.handle_notice(Notice::StoppedLeading(Epoch::new(3)), 40);
    watcher.handle_notice(Notice::DidNotLead(Epoch::new(4), Reason::TooFewPromises), 40);
    let lines = logged(&mut watcher);
    assert_eq!(lines[0], "leadership_lost epoch=3");
    assert!(lines[1].starts_with("promotion_failed epoch=4 reason=\"too few"), "{lines:?}");
}

#[test]
fn the_time_without_leader_is_reported() {
    let mut watcher = watcher();
    let mut is = NodeStatus { heard_ms: Some(20), ..status(RoleKind::Follower) };
    after(&mut watcher, &is, 100);
    is.heard_ms = Some(270);
    after(&mut watcher, &is, 350);
    watcher.handle_notice(Notice::Leads(Epoch::new(3)), 360);
    is.role = RoleKind::Leader;
    assert_eq!(after(&mut watcher, &is, 900), ["leads epoch=3 leaderless_ms=280"]);
    watcher.handle_notice(Notice::Leads(Epoch::new(4)), 910);
    assert_eq!(
        after(&mut watcher, &is, 920),
        ["leads epoch=4 leaderless_ms=10"],
        "this node led before"
    );
}

#[test]
fn a_silent_leader_is_reported_once() {
    let mut watcher = watcher();
    let mut is = NodeStatus { leader: Some(node_id(2)), ..status(RoleKind::Follower) };
    // This is the age of the previous leader's last heartbeat.
    is.heard_ms = Some(50_000);
    watcher.handle_notice(Notice::Follows(node_id(2), Epoch::new(4)), 60_000);
    assert_eq!(after(&mut watcher, &is, 60_000 + MISSED_MS), ["follows node=2 epoch=4"]);
    is.heard_ms = Some(10);
    assert_eq!(after(&mut watcher, &is, 64_000), [""; 0]);
    is.heard_ms = Some(10 + MISSED_MS);
    assert_eq!(after(&mut watcher, &is, 67_000), ["leader_lost node=2 silent_ms=2510"]);
    is.heard_ms = Some(5500);
    assert_eq!(after(&mut watcher, &is, 69_990), [""; 0], "reported once");
    is.heard_ms = Some(3);
    assert_eq!(after(&mut watcher, &is, 70_000), ["leader_heard node=2"]);
    // This node leads, so the other leader is not lost.
    let leads = NodeStatus { leader: Some(node_id(1)), ..status(RoleKind::Leader) };
    assert_eq!(after(&mut watcher, &leads, 99_000), [""; 0]);
}

#[test]
fn changes_of_followers_are_reported() {
    let mut watcher = watcher();
    let mut is = status(RoleKind::Leader);
    is.followers = [follower(2, true, true), follower(3, true, true)].into();
    assert_eq!(after(&mut watcher, &is, 0), [""; 0]);
    is.followers = [follower(2, true, true), follower(3, false, true)].into();
    assert_eq!(after(&mut watcher, &is, 1), ["follower_out_of_service node=3"]);
    is.followers = [follower(2, true, true), follower(3, false, false)].into();
    assert_eq!(after(&mut watcher, &is, 2), ["follower_let_go node=3"]);
    assert_eq!(after(&mut watcher, &is, 3), [""; 0]);
    is.followers = [follower(2, true, true), follower(3, true, true)].into();
    assert_eq!(after(&mut watcher, &is, 4), ["follower_in_service node=3"]);
    // Only the leader knows the state of the followers.
    is.followers.clear();
    assert_eq!(after(&mut watcher, &is, 5), [""; 0]);
}

/// WATCHER-1.
#[test]
fn a_flapping_link_is_logged_seldom() {
    let mut watcher = watcher();
    let mut is = status(RoleKind::Follower);
    let mut lines = Vec::new();
    let mut counted = 0;
    // Two changes each 100 ms, for 100 s.
    for step in 0..1000 {
        for connected in [vec![node_id(2)], Vec::new()] {
            is.connected = connected;
            watcher.handle_status(&is, step * 100);
            for report in std::iter::from_fn(|| watcher.poll_report()) {
                match report {
                    Report::Count(_) => counted += 1,
                    Report::Log(event) => lines.push(event.to_string()),
                    Report::Event(event) => panic!("{event}"),
                }
            }
        }
    }
    assert_eq!(counted, 2000);
    assert!((10..=15).contains(&lines.len()), "{lines:#?}");
    assert!(lines[0].starts_with("connected: ") && lines[0].ends_with(" node=2"), "{}", lines[0]);
    assert!(lines[5].contains("changes="), "{}", lines[5]);
    // The last state is logged, even if later.
    is.connected = vec![node_id(2)];
    watcher.handle_status(&is, 100_000);
    let mut last = logged(&mut watcher);
    for step in 1..200 {
        last.extend(after(&mut watcher, &is, 100_000 + step * 100));
    }
    assert_eq!(last.len(), 1, "{last:?}");
    assert!(last[0].starts_with("connected node=2 changes="), "{last:?}");
}

#[test]
fn degradation_is_reported_with_its_reason() {
    let mut watcher = watcher();
    let mut is = NodeStatus { degraded: true, ..status(RoleKind::Leader) };
    let lines = after(&mut watcher, &is, 0);
    assert_eq!(lines.len(), 1);
    assert!(lines[0].starts_with("degraded_began reason=\"too few followers"), "{lines:?}");
    is.degraded = false;
    assert_eq!(after(&mut watcher, &is, 10), ["degraded_ended"]);
}

#[test]
fn refusals_are_reported_until_a_record_is_stored() {
    let mut watcher = watcher();
    let is = status(RoleKind::Leader);
    assert_eq!(after(&mut watcher, &is, 0), [""; 0]);
    for now_ms in 1..10 {
        watcher.handle_refused("the disk is full".to_owned(), now_ms);
        let events = ["storage_refuses reason=\"the disk is full\""];
        assert_eq!(after(&mut watcher, &is, now_ms), events[usize::from(now_ms > 1)..]);
        watcher.handle_log_progress(LogPosition::START, LogPosition::START, now_ms);
    }
    let durable = LogPosition { lsn: Lsn::new(7), ..LogPosition::START };
    watcher.handle_log_progress(durable, durable, 10);
    assert_eq!(after(&mut watcher, &is, 10), ["storage_takes"]);
}

/// A node that is not ready may get no records that could show that there is space.
#[test]
fn a_refusal_is_forgotten_when_there_is_space() {
    let mut watcher = watcher();
    watcher.handle_refused("the disk is full".to_owned(), 1000);
    watcher.handle_free_space(999 + REFUSAL_EXPIRY_MS);
    assert_eq!(watcher.refused(), Some("the disk is full"));
    watcher.handle_free_space(1000 + REFUSAL_EXPIRY_MS);
    assert_eq!(watcher.refused(), None);
}

#[test]
fn discarded_records_are_reported_with_their_fork() {
    let mut watcher = watcher();
    let lsns = Lsn::new(5)..Lsn::new(9);
    let fork = Some("a.fork".to_owned());
    let cut =
        Discarded { lsns: lsns.clone(), fork: fork.clone(), unsaved_records: 0, state_lsn: None };
    watcher.handle_discarded(&cut);
    watcher.handle_discarded(&Discarded {
        state_lsn: Some(Lsn::new(40)),
        unsaved_records: 2,
        ..cut
    });
    let none: LsnRange = Lsn::new(5)..Lsn::new(5);
    watcher.handle_discarded(&Discarded {
        lsns: none,
        fork: None,
        unsaved_records: 0,
        state_lsn: None,
    });
    assert_eq!(
        logged(&mut watcher),
        [
            "suffix_cut first_lsn=5 end_lsn=9 fork=a.fork",
            "log_begun_anew state_lsn=40 first_lsn=5 end_lsn=9 fork=a.fork unsaved_records=2"
        ]
    );
}

#[test]
fn damage_is_reported_until_its_repair() {
    let mut watcher = watcher();
    assert!(
        watcher.poll_damage_check(0) && !watcher.poll_damage_check(DAMAGE_CHECK_INTERVAL_MS - 1)
    );
    assert!(watcher.poll_damage_check(DAMAGE_CHECK_INTERVAL_MS));
    watcher.handle_damaged(&[3, 8], 0);
    watcher.handle_damaged(&[3, 8], 2);
    watcher.handle_repaired(3);
    watcher.handle_damaged(&[8], 2);
    watcher.handle_mismatch(Mismatch { segment: 4, node: None });
    watcher.handle_mismatch(Mismatch { segment: 4, node: Some(node_id(3)) });
    // Repaired before the next check for damage.
    watcher.handle_repaired(5);
    assert_eq!(
        logged(&mut watcher),
        [
            "segment_damaged segment=3",
            "segment_damaged segment=8",
            "blocks_mended blocks=2",
            "segment_mended segment=3",
            "digests_differ segment=4",
            "digests_differ segment=4 node=3",
            "segment_damaged segment=5",
            "segment_mended segment=5"
        ]
    );
}

#[test]
fn a_stalled_disk_is_reported_once() {
    let mut watcher = watcher();
    watcher.handle_log_progress(place(4096), place(8192), 0);
    watcher.handle_log_progress(place(4096), place(9000), DISK_STALL_TIMEOUT_MS - 1);
    assert_eq!(logged(&mut watcher), [""; 0]);
    watcher.handle_log_progress(place(4096), place(9000), DISK_STALL_TIMEOUT_MS);
    watcher.handle_log_progress(place(4096), place(9999), DISK_STALL_TIMEOUT_MS * 2);
    assert_eq!(logged(&mut watcher), ["disk_stalled stalled_ms=5000"]);
    watcher.handle_log_progress(place(8192), place(9999), DISK_STALL_TIMEOUT_MS * 3);
    assert_eq!(logged(&mut watcher), ["disk_answers stalled_ms=15000"]);
    // Without pending writes the disk is not stalled.
    watcher.handle_log_progress(place(9999), place(9999), DISK_STALL_TIMEOUT_MS * 9);
    watcher.handle_log_progress(place(9999), place(10_000), DISK_STALL_TIMEOUT_MS * 9 + 1);
    assert_eq!(logged(&mut watcher), [""; 0]);
}

#[test]
fn missing_records_are_reported_until_they_are_back() {
    let mut watcher = watcher();
    let lacking = |lsn: Option<u64>| NodeStatus {
        missing_lsn: lsn.map(Lsn::new),
        ..status(RoleKind::Learner)
    };
    watcher.handle_status(&lacking(Some(9)), 1);
    let events = logged(&mut watcher);
    assert!(events.contains(&"records_missing lsn=9".to_owned()), "{events:?}");
    watcher.handle_status(&lacking(Some(9)), 2);
    assert_eq!(logged(&mut watcher), Vec::<String>::new());
    watcher.handle_status(&lacking(None), 3);
    assert_eq!(logged(&mut watcher), ["records_refilled"]);
}
