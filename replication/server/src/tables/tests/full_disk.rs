//! Checkpoints on a disk that another program has filled.

use cairnlog_engine::answers::JobStatus;

use super::*;

/// A leader that has a reserve, a prepared segment, and committed records without a checkpoint.
fn leader() -> (Node, Tables) {
    let mut leader = Node::with_streams(1);
    leader.lead(1);
    leader.append(first_order());
    leader.commit_all();
    let mut tables = Tables::new(SEGMENT_BYTES, Pacing { pause_factor: 20, ..EAGER });
    tables.apply_committed(&leader.state()).unwrap();
    assert!(has_reserve(&leader));
    (leader, tables)
}

fn reserve_bytes(node: &Node) -> usize {
    node.disk.read_file("fork.reserve").len()
}

fn has_reserve(node: &Node) -> bool {
    node.disk.files().iter().any(|name| name == "fork.reserve")
}

/// Takes a checkpoint if one is due, while `takes_ms` pass. Returns the time until the next one.
fn update(node: &mut Node, tables: &mut Tables, takes_ms: u64) -> Option<u64> {
    node.commit_all();
    tables.apply_committed(&node.state()).unwrap();
    tables.begin_checkpoint_if_due(&node.state());
    node.now_ms += takes_ms;
    match node.run(tables) {
        CheckpointStep::Idle { due_in_ms } => due_in_ms,
        step => panic!("{step:?}"),
    }
}

/// Lets time pass without an append. Returns the state of the job that takes checkpoints.
fn stay_idle(node: &mut Node, tables: &mut Tables, seconds: u64) -> JobStatus {
    for _ in 0..seconds {
        update(node, tables, 0);
        node.now_ms += 1000;
        node.disk.pass_ms(1000);
    }
    node.replica.log().jobs().into_iter().find(|job| job.name == "checkpoint").unwrap()
}

/// Appends to a full disk until the log fails to prepare a segment.
fn reach_last_segment(node: &Node) {
    node.disk.set_free_bytes(Some(0));
    while !node.replica.is_in_last_segment() {
        node.append(StreamAppend::to("orders").record("more"));
    }
}

/// CHECKPOINTS-6 of the engine.
#[test]
fn the_reserve_is_kept_until_the_log_needs_space() {
    let (mut leader, mut tables) = leader();
    let whole_bytes = reserve_bytes(&leader);
    leader.disk.set_free_bytes(Some(0));
    for _ in 0..5 {
        leader.append(StreamAppend::to("orders").record("more"));
        update(&mut leader, &mut tables, 0);
        assert_eq!(reserve_bytes(&leader), whole_bytes, "compaction needs its space");
    }
    assert_eq!(leader.checkpoints(), []);

    // The earlier failures do not delay this attempt.
    reach_last_segment(&leader);
    update(&mut leader, &mut tables, 0);
    assert_eq!(leader.checkpoints(), [leader.replica.log().end_lsn()]);
}

#[test]
fn a_skipped_checkpoint_fails_its_job_until_space_returns() {
    let (mut leader, mut tables) = leader();
    leader.disk.set_free_bytes(Some(0));
    let job = stay_idle(&mut leader, &mut tables, 20);
    assert!(has_reserve(&leader));
    assert_eq!(leader.checkpoints(), []);
    assert!(job.is_failing && job.rounds == 0, "{job:?}");

    leader.disk.set_free_bytes(None);
    let job = stay_idle(&mut leader, &mut tables, 20);
    assert_eq!(leader.checkpoints(), [leader.replica.log().end_lsn()]);
    assert!(!job.is_failing && job.rounds > 0, "{job:?}");
}

/// SAVED-TABLES-2.
#[test]
fn a_stalled_checkpoint_does_not_delay_the_one_that_frees_the_disk() {
    let (mut leader, mut tables) = leader();
    update(&mut leader, &mut tables, 5000);
    leader.append(StreamAppend::to("orders").record("more"));
    assert_eq!(update(&mut leader, &mut tables, 0), Some(100_000));

    reach_last_segment(&leader);
    assert_eq!(update(&mut leader, &mut tables, 0), Some(2000));
    leader.disk.set_free_bytes(Some(SEGMENT_BYTES - 1));
    leader.now_ms += 2000;
    update(&mut leader, &mut tables, 0);
    assert_eq!(leader.checkpoints()[0], leader.replica.log().end_lsn());
}

/// SAVED-TABLES-2.
#[test]
fn a_large_checkpoint_pauses_on_a_full_disk_unless_it_frees_space() {
    let (mut leader, mut tables) = leader();
    let metadata = "m".repeat(4000);
    for number in 0..300 {
        let name = format!("s{number}");
        leader.append(StreamAppend::to(&name).creating(StreamSettings::default()));
        leader.append(StreamAppend::to(&name).committing_with("g", 0, &metadata));
    }
    update(&mut leader, &mut tables, 5000);
    assert!(!leader.replica.log().can_afford_checkpoint());

    // A full disk makes any growth due.
    reach_last_segment(&leader);
    tables.set_checkpoint_interval(Some(0));
    assert_eq!(update(&mut leader, &mut tables, 0), Some(100_000));
    leader.append(StreamAppend::to("orders").deleting());
    assert_eq!(update(&mut leader, &mut tables, 0), Some(2000));
}
