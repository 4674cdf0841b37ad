//! A full disk can still be compacted, although a live record keeps every segment.

use cairnlog_engine::Config;
use cairnlog_engine::answers::Epoch;
use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::streams::server::{ReplicaStreams, StreamSubmission};
use cairnlog_engine::streams::{
    Command, OptionsChange, StreamAppend, StreamError, StreamLog, StreamSettings,
};

use super::fixture::{DOOMED, MARKER, assert_intact, assert_unmarked, content_of, erase};
use crate::common::replicas::{LOG, Node};
use crate::common::{Random, config_of, sim};

fn config() -> Config {
    let mut config = config_of(1 << 20);
    config.compact = Some(true);
    config
}

/// Appends to a doomed stream, and now and then to a live one, until the disk is full.
fn fill(
    disk: &SimDisk,
    free_bytes: u64,
    append: &dyn Fn(StreamAppend<'_>) -> Result<(), StreamError>,
) {
    let text = MARKER.repeat(1000);
    let to = |name| StreamAppend::to(name).creating(StreamSettings::default());
    for round in 0.. {
        if round == 200 {
            disk.set_free_bytes(Some(free_bytes));
        }
        let is_taken =
            append(to("kept").record("living")).is_ok() && append(to(DOOMED).record(&text)).is_ok();
        if !is_taken {
            assert!(round > 200);
            break;
        }
    }
    while append(to("kept").record("living")).is_ok() {}
}

fn full_stream_log(free_bytes: u64) -> (SimDisk, StreamLog) {
    let disk = SimDisk::new(1);
    let log = StreamLog::open_on(sim(&disk), config()).unwrap();
    fill(&disk, free_bytes, &|append| log.append_all(&[append]).map(drop));
    log.delete(DOOMED).expect("it frees space");
    (disk, log)
}

#[test]
fn a_stream_log_takes_appends_again_after_one_deletion() {
    for free_bytes in [200_000, 0] {
        let (disk, log) = full_stream_log(free_bytes);
        let content = content_of(&log).unwrap();
        // Without threads, only an append drives the background work.
        for _ in 0..6 {
            disk.pass_ms(11_000);
            log.set("kept", StreamSettings::default()).expect("it may free space");
        }
        assert!(content_of(&log).unwrap() == content);
        for _ in 0..80 {
            let appended = log.append("kept", &["x".repeat(16_000)]);
            appended.unwrap_or_else(|error| panic!("{error}: {:?}", log.compaction()));
        }
        assert_intact(&disk);
    }
}

#[test]
fn a_full_disk_can_be_erased() {
    let (disk, log) = full_stream_log(0);
    let content = content_of(&log).unwrap();
    erase(&log);
    assert_unmarked(&disk);
    assert!(content_of(&log).unwrap() == content);
}

#[test]
fn a_replica_takes_appends_again_after_one_deletion() {
    let mut config = config();
    config.log_id = Some(LOG);
    config.trim_needs_checkpoint = true;
    let leader = Node::open_with(1, SimDisk::new(1), config);
    leader.lead(1);
    ReplicaStreams::switch_on(&leader.replica).unwrap();
    let streams = ReplicaStreams::open(&leader.replica).unwrap();
    let epoch = Epoch::new(1);
    streams.lead(epoch).unwrap();
    let append = |append: StreamAppend<'_>| {
        let appends = [append];
        let ticket = loop {
            match streams.submit(epoch, &appends, None) {
                Ok(StreamSubmission::New(ticket, _)) => break ticket,
                Ok(StreamSubmission::NoRoom) => leader.log().wait_for_room()?,
                Ok(other) => panic!("{other:?}"),
                Err(StreamError::Unprepared(needed)) => streams.fulfill(needed)?,
                Err(error) => return Err(error),
            }
        };
        ticket.wait()?;
        leader.replica.set_commit_lsn(leader.log().durable_lsn());
        streams.follow()
    };
    append(StreamAppend::to_log().compacting()).unwrap();
    fill(&leader.disk, 0, &append);
    append(StreamAppend::to(DOOMED).deleting()).expect("it frees space");

    // What a node does in the background.
    for _ in 0..6 {
        leader.disk.pass_ms(11_000);
        let _ = streams.drop_dead();
        if leader.log().needs_checkpoint() {
            let saved = streams.begin_saving();
            // The first attempt finds no space, and deletes the reserve.
            let _ = leader.log().checkpoint(saved.lsn(), |out| saved.write(out));
        }
    }
    let text = "x".repeat(16_000);
    for _ in 0..80 {
        let appended = append(StreamAppend::to("kept").record(&text));
        appended.unwrap_or_else(|error| panic!("{error}: {:?}", streams.compaction()));
    }
    assert!(streams.read("kept", 0).unwrap().all(|record| record.is_ok()));
    assert_intact(&leader.disk);
}

/// A log without compaction on a full disk. Half of each segment belongs to the doomed stream.
fn half_doomed_log() -> (SimDisk, StreamLog) {
    let disk = SimDisk::new(1);
    let log = StreamLog::open_on(sim(&disk), config_of(1 << 20)).unwrap();
    let mut random = Random(1);
    for (round, name) in ["kept", DOOMED].into_iter().cycle().enumerate() {
        if round == 220 {
            disk.set_free_bytes(Some(200_000));
        }
        let noise: Vec<u8> = (0..2000).flat_map(|_| random.next().to_le_bytes()).collect();
        let append = StreamAppend::to(name).creating(StreamSettings::default()).record(&noise);
        if log.append_all(&[append]).is_err() {
            break;
        }
    }
    while log.append("kept", &["x"]).is_ok() {}
    (disk, log)
}

/// RESERVE-2.
#[test]
fn half_live_segments_are_compacted_on_a_full_disk() {
    let (disk, log) = half_doomed_log();
    log.delete(DOOMED).unwrap();
    let content = content_of(&log).unwrap();
    let status = log.compact().unwrap();
    assert!(content_of(&log).unwrap() == content);
    let appended = log.append("kept", &["x".repeat(16_000)]);
    appended.unwrap_or_else(|error| panic!("{error}: {status:?}"));
    assert_intact(&disk);
}

/// RESERVE-3.
#[test]
fn a_short_log_gives_up_the_larger_reserve() {
    let disk = SimDisk::new(1);
    let reserve_bytes = || disk.read_file("fork.reserve").len();
    let mut config = config_of(1 << 20);
    config.spare_segments_max = 0;
    let log = StreamLog::open_on(sim(&disk), config).unwrap();
    log.create(DOOMED, StreamSettings::default()).unwrap();
    let text = ["x".repeat(16_000)];
    for _ in 0..50 {
        log.append(DOOMED, &text).unwrap();
    }
    // The second segment is prepared. This is enough for the larger reserve, but not for a third.
    disk.set_free_bytes(Some(950_000));
    while log.append(DOOMED, &text).is_ok() {}
    assert_eq!(reserve_bytes(), 640 << 10);

    // Records are kept from the second newest checkpoint on.
    log.checkpoint().unwrap();
    log.trim(DOOMED, log.info(DOOMED).unwrap().sequences.end).unwrap();
    log.drop_unused().unwrap();
    log.append(DOOMED, &text).unwrap();
    assert_eq!(reserve_bytes(), 256 << 10);
}

/// FULL-3.
#[test]
fn a_repeated_operation_leaves_space_for_the_stronger_ones() {
    let (_disk, log) = half_doomed_log();
    let kept = || StreamAppend::to("kept");
    let trim = || kept().command(Command::Trim(1), None);
    assert!(log.append_all(&[trim().record("")]).is_err());
    log.append_all(&[kept().configuring(OptionsChange::default().note("a", "b"))]).unwrap();
    for append in [
        kept().committing("reader", 1),
        kept().setting(StreamSettings::default()),
        trim(),
        kept().removing_consumer("reader"),
    ] {
        let appends = [append];
        log.append_all(&appends).unwrap_or_else(|error| panic!("{appends:?}: {error}"));
        assert!((0..1000).any(|_| log.append_all(&appends).is_err()));
    }
    log.append_all(&[StreamAppend::to_log().compacting()]).unwrap();
}

#[test]
fn an_erasure_without_space_for_its_trims_fails() {
    let (disk, log) = half_doomed_log();
    log.set(DOOMED, StreamSettings::default().retain_seconds(600)).unwrap();
    while log.trim("kept", 0).is_ok() {}
    disk.pass_ms(900_000);
    log.remove_consumer("kept", "nobody").unwrap();
    let error = log.erase().unwrap_err();
    assert!(error.to_string().contains("the disk is full"), "{error}");
}

#[test]
fn a_lower_size_limit_frees_a_full_disk() {
    let (disk, log) = half_doomed_log();
    for bytes in [1_000_000_u64, 40_000] {
        log.set(DOOMED, StreamSettings::default().retain_bytes(bytes)).unwrap();
    }
    // Without threads, only an append drives the background work.
    disk.pass_ms(2000);
    log.remove_consumer("kept", "nobody").unwrap();
    log.log().sync().unwrap();
    let sequences = log.info(DOOMED).unwrap().sequences;
    assert_eq!(sequences.end - sequences.start, 3);

    let status = log.compact().unwrap();
    let appended = log.append("kept", &["x".repeat(16_000)]);
    appended.unwrap_or_else(|error| panic!("{error}: {status:?}"));
}
