//! Segments at the front of the log go when all their records are dead, and a rollback still finds
//! what it needs.

use cairnlog_engine::answers::DropReason;
use cairnlog_engine::disk::Disk;
use cairnlog_engine::offline::ForkReader;
use cairnlog_engine::replica::Replica;
use cairnlog_engine::sim::{Explorer, PowerCut, Scenario, SimDisk};
use cairnlog_engine::streams::server::ReplicaStreams;
use cairnlog_engine::streams::{StreamAppend, StreamError, StreamLog, StreamSettings};
use cairnlog_engine::{Config, Log, Lsn};

use super::model::{Content, content_of};
use super::{create, read_all};
use crate::common::{config_of, sim};

const HOUR: u64 = 3600 * 1000;

fn config() -> Config {
    let mut config = crate::common::config();
    config.undo_seconds = Some(24 * 3600);
    // Compaction would free the dead records that these tests expect to stay.
    config.compact = Some(false);
    config
}

fn open(disk: &SimDisk) -> StreamLog {
    StreamLog::open_on(sim(disk), config()).expect("the log opens")
}

/// Appends to a stream until the log has this many more segments.
fn fill(log: &StreamLog, stream: &str, segments: u64) {
    let goal = log.log().stats().segments + segments;
    while log.log().stats().segments < goal {
        log.append(stream, &[stream.repeat(9000 / stream.len())]).expect("nothing fails");
    }
}

/// Lets hours pass. Only operations are appended meanwhile.
fn pass(disk: &SimDisk, log: &StreamLog, hours: u64) {
    for _ in 0..hours {
        disk.pass_ms(HOUR);
        // One call takes a checkpoint, the next one looks at the front with it.
        for _ in 0..2 {
            log.set("clock", StreamSettings::default()).expect("nothing fails");
            disk.pass_ms(61_000);
        }
    }
}

fn first_lsn(log: &StreamLog) -> Lsn {
    log.log().first_lsn()
}

/// Rolls the log back, and returns what its streams have then.
fn rolled_back(disk: &SimDisk, lsn: Lsn) -> Result<Content, StreamError> {
    let (log, _) = Log::open_on(sim(disk), config())?;
    log.truncate(lsn)?;
    log.close()?;
    content_of(&StreamLog::open_on(sim(disk), config())?)
}

#[test]
fn the_default_undo_window_is_a_day_unless_one_is_set() {
    for (undo_seconds, uses_default, drops) in
        [(None, true, true), (None, false, false), (Some(u64::MAX), true, false)]
    {
        let disk = SimDisk::new(1);
        let mut config = config();
        config.undo_seconds = undo_seconds;
        let log = StreamLog::open_on(sim(&disk), config).unwrap();
        if uses_default {
            log.log().use_default_undo_window();
        }
        create(&log, &["clock", "old"]);
        fill(&log, "old", 4);
        log.delete("old").unwrap();
        pass(&disk, &log, 20);
        assert_eq!(first_lsn(&log), Lsn::FIRST);
        pass(&disk, &log, 8);
        assert_eq!(first_lsn(&log) > Lsn::FIRST, drops, "{undo_seconds:?} {uses_default}");
    }
}

#[test]
fn a_new_log_frees_the_dead_records_after_an_old_one_by_default() {
    // Versions before 0.1.6 have created logs with a lineage like the second one.
    for (lineage_id, compacts) in [(None, true), (Some(7), false)] {
        let disk = SimDisk::new(1);
        // A shorter segment would not shrink enough.
        let mut config = config_of(256 << 10);
        config.lineage_id = lineage_id;
        let log = StreamLog::open_on(sim(&disk), config).unwrap();
        create(&log, &["clock", "kept", "old"]);
        log.append("kept", &["stays"]).unwrap();
        fill(&log, "old", 4);
        log.delete("old").unwrap();
        pass(&disk, &log, 20);
        assert!(!log.compaction().is_on, "nothing can be removed within the undo window");
        pass(&disk, &log, 60);
        assert_eq!(log.compaction().segments_compacted >= 3, compacts, "{:?}", log.compaction());
        assert_eq!(log.read("kept", 0).unwrap().count(), 1);
    }
}

/// RECLAIM-1.
#[test]
fn a_rollback_brings_deleted_streams_back() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    create(&log, &["clock", "old", "chat"]);
    fill(&log, "old", 4);
    log.delete("old").unwrap();
    pass(&disk, &log, 20);
    fill(&log, "chat", 4);
    let before = log.log().end_lsn();
    let content = content_of(&log).unwrap();
    log.delete("chat").unwrap();
    pass(&disk, &log, 2);
    assert_eq!(first_lsn(&log), Lsn::FIRST, "all of it was deleted in the last day");
    pass(&disk, &log, 20);
    let dropped = log.log().take_dropped();
    assert!(first_lsn(&log) > Lsn::FIRST && log.log().stats().segments < 8, "{dropped:?}");
    assert_eq!(dropped[0].reason, DropReason::Dead);
    log.close().unwrap();
    assert_eq!(rolled_back(&disk, before).unwrap(), content);
    // Without a rollback, the rest goes too.
    let log = open(&disk);
    log.delete("chat").unwrap();
    pass(&disk, &log, 50);
    assert!(log.log().stats().segments <= 2, "{:?}", log.log().stats());
}

/// RECLAIM-2.
#[test]
fn a_branch_keeps_its_source() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    create(&log, &["clock", "main"]);
    fill(&log, "main", 3);
    let new = StreamAppend::to("b").creating_new(StreamSettings::default());
    log.append_all(&[new.branching("main", Some(2))]).unwrap();
    let kept = read_all(&log, "b");
    fill(&log, "main", 3);
    log.delete("main").unwrap();
    pass(&disk, &log, 60);
    assert_eq!((read_all(&log, "b"), kept.len()), (kept, 2));
    log.delete("b").unwrap();
    pass(&disk, &log, 60);
    assert!(log.log().stats().segments <= 2, "{:?}", log.log().stats());
}

/// RECLAIM-3. So does a consumer of the whole log that has not read the records.
#[test]
fn plain_records_stay() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    create(&log, &["clock", "chat"]);
    fill(&log, "chat", 3);
    log.commit_log("audit", Lsn::FIRST).unwrap();
    fill(&log, "chat", 2);
    let plain = log.log().append(b"plain").unwrap();
    fill(&log, "chat", 3);
    log.delete("chat").unwrap();
    pass(&disk, &log, 60);
    assert_eq!(first_lsn(&log), Lsn::FIRST);
    log.commit_log("audit", log.log().end_lsn()).unwrap();
    pass(&disk, &log, 60);
    assert!((Lsn::new(2)..=plain).contains(&first_lsn(&log)), "{}", first_lsn(&log));
    assert_eq!(log.log().read(plain).unwrap().bytes(), b"plain");
}

/// A log whose stream `idle` is empty, expires after ten days, and was used before dead segments.
fn log_with_idle_stream(disk: &SimDisk) -> StreamLog {
    let log = open(disk);
    create(&log, &["clock", "chat"]);
    log.create("idle", StreamSettings::default().expire_idle_seconds(240 * 3600))
        .expect("it is new");
    log.append("idle", &["used"]).expect("nothing fails");
    log.trim("idle", 1).expect("nothing fails");
    fill(&log, "chat", 6);
    log.delete("chat").expect("nothing fails");
    log
}

/// The warning about what keeps the oldest segment of a closed log.
fn held_back(disk: &SimDisk) -> Option<String> {
    let copy = disk.after(PowerCut::KeepingAll);
    let (replica, _) = Replica::open_on(sim(&copy), config()).expect("the log opens");
    replica.set_commit_lsn(replica.log().durable_lsn());
    let streams = ReplicaStreams::open(&replica).expect("nothing fails");
    streams.keep_index().expect("nothing fails");
    streams.summary().held_back
}

/// RECLAIM-5. After a restart, only the log knows when the stream was used.
#[test]
fn an_empty_stream_keeps_its_last_use() {
    let disk = SimDisk::new(1);
    let log = log_with_idle_stream(&disk);
    pass(&disk, &log, 60);
    log.drop_unused().unwrap();
    log.close().unwrap();
    let held_back = held_back(&disk);

    let log = open(&disk);
    pass(&disk, &log, 160);
    assert!(log.info("idle").is_ok());
    assert!(held_back.unwrap().starts_with("stream idle, which expires by the time of its last"));
    pass(&disk, &log, 80);
    assert!(log.info("idle").is_err());
    assert!(log.log().stats().segments <= 2, "{:?}", log.log().stats());
}

/// RECLAIM-5.
#[test]
fn a_full_disk_gives_up_the_last_use() {
    let disk = SimDisk::new(1);
    let log = log_with_idle_stream(&disk);
    pass(&disk, &log, 60);
    assert_eq!(first_lsn(&log), Lsn::FIRST);
    disk.set_free_bytes(Some(40 << 10));
    while first_lsn(&log) == Lsn::FIRST && log.append("clock", &["x".repeat(9000)]).is_ok() {}
    for _ in 0..4 {
        disk.pass_ms(10_000);
        log.set("clock", StreamSettings::default()).expect("it may free space");
    }
    assert!(first_lsn(&log) > Lsn::FIRST);
}

/// EXPIRY-8.
#[test]
fn a_dropped_use_is_not_older_than_it_was() {
    let disk = SimDisk::new(1);
    let open_limited = || {
        let mut config = config();
        config.retain_bytes = Some(3 * config.segment_bytes);
        StreamLog::open_on(sim(&disk), config).unwrap()
    };
    let log = open_limited();
    create(&log, &["clock", "busy"]);
    log.create("idle", StreamSettings::default().expire_idle_seconds(24 * 3600)).unwrap();
    let drop_a_segment = |log: &StreamLog| {
        let before = first_lsn(log);
        while first_lsn(log) == before {
            log.append("busy", &["x".repeat(9000)]).unwrap();
            log.checkpoint().unwrap();
        }
    };
    drop_a_segment(&log);
    log.close().unwrap();

    let log = open_limited();
    // The start of the log moves on, and the stream expires nevertheless.
    for _ in 0..5 {
        pass(&disk, &log, 4);
        assert!(log.info("idle").is_ok());
        drop_a_segment(&log);
    }
    pass(&disk, &log, 5);
    assert!(log.info("idle").is_err());
}

#[test]
fn retention_does_not_wait_for_a_rollback() {
    let disk = SimDisk::new(1);
    let mut config = config();
    config.retain_bytes = Some(6 * config.segment_bytes);
    let log = StreamLog::open_on(sim(&disk), config).unwrap();
    create(&log, &["clock", "busy"]);
    pass(&disk, &log, 30);
    for _ in 0..5 {
        fill(&log, "busy", 2);
        log.checkpoint().unwrap();
    }
    log.append("busy", &["x"]).unwrap();
    assert!(log.log().stats().segments <= 7, "{:?}", log.log().stats());
    // A trim does not either.
    log.delete("busy").unwrap();
    log.checkpoint().unwrap();
    log.append_all(&[StreamAppend::to("new").creating_new(StreamSettings::default())]).unwrap();
    log.drop_unused().unwrap();
    assert!(log.log().stats().segments <= 2, "{:?}", log.log().stats());
}

/// FULL-3. What was deleted goes at once, so that there is space again.
#[test]
fn a_full_disk_takes_deletions() {
    // Too little for a segment. Checkpoints find the space of the reserve.
    [200_000, 0].into_iter().for_each(delete_on_a_full_disk);
}

fn delete_on_a_full_disk(free_bytes: u64) {
    let disk = SimDisk::new(1);
    let mut config = config_of(1 << 20);
    config.undo_seconds = Some(24 * 3600);
    // Compaction would free the dead records that these tests expect to stay.
    config.compact = Some(false);
    let log = StreamLog::open_on(sim(&disk), config).unwrap();
    create(&log, &["clock", "chat", "other"]);
    fill(&log, "chat", 3);
    disk.set_free_bytes(Some(free_bytes));
    for length in [9000, 700, 1] {
        while log.append("other", &["x".repeat(length)]).is_ok() {}
    }
    assert!(log.create("one more", StreamSettings::default()).is_err());
    log.delete("chat").expect("it frees space");
    for _ in 0..4 {
        disk.pass_ms(10_000);
        log.set("clock", StreamSettings::default()).expect("it may free space");
    }
    assert!(first_lsn(&log) > Lsn::FIRST, "{:?}", log.log().stats());
    log.append("other", &["x".repeat(9000)]).expect("there is space again");
}

/// FULL-3. No segment goes before a consumer has stored many positions.
#[test]
fn a_backlog_is_worked_off_on_a_full_disk() {
    let disk = SimDisk::new(1);
    let mut config = config_of(1 << 20);
    config.undo_seconds = Some(24 * 3600);
    // Compaction would free the dead records that these tests expect to stay.
    config.compact = Some(false);
    let log = StreamLog::open_on(sim(&disk), config).unwrap();
    create(&log, &["clock", "jobs"]);
    fill(&log, "jobs", 3);
    disk.set_free_bytes(Some(200_000));
    for length in [9000, 1] {
        while log.append("jobs", &["x".repeat(length)]).is_ok() {}
    }
    let with_result =
        [StreamAppend::to("jobs").committing("doer", 1), StreamAppend::to("clock").record("done")];
    assert!(log.append_all(&with_result).is_err());
    let mut next = 0;
    while log.commit("jobs", "doer", next + 1).is_ok() {
        next += 1;
    }
    assert!(next > 200 && next < log.info("jobs").unwrap().sequences.end, "{next}");
    log.trim("jobs", next).expect("positions leave space for it");
    for _ in 0..4 {
        disk.pass_ms(10_000);
        log.set("clock", StreamSettings::default()).expect("it may free space");
    }
    assert!(first_lsn(&log) > Lsn::FIRST, "{:?}", log.log().stats());
    log.commit("jobs", "doer", next + 1).expect("there is space again");
}

/// FULL-3. Records from a fork were in their segment before, so no reserve keeps them out.
#[test]
fn records_return_from_a_fork_into_the_reserve() {
    let disk = SimDisk::new(1);
    let mut config = config_of(1 << 20);
    config.undo_seconds = Some(24 * 3600);
    // Compaction would free the dead records that these tests expect to stay.
    config.compact = Some(false);
    let log = StreamLog::open_on(sim(&disk), config.clone()).unwrap();
    create(&log, &["jobs"]);
    fill(&log, "jobs", 3);
    disk.set_free_bytes(Some(0));
    for length in [9000, 1] {
        while log.append("jobs", &["x".repeat(length)]).is_ok() {}
    }
    let cut_lsn = log.log().end_lsn();
    for next in 1..=3 {
        log.commit("jobs", "doer", next).expect("positions have a reserve");
    }
    let end_lsn = log.log().end_lsn();
    drop(log);

    let (plain, _) = Log::open_on(sim(&disk), config).unwrap();
    plain.truncate(cut_lsn).unwrap();
    disk.set_free_bytes(Some(0));
    let (lsn, epoch) = ForkReader::list_on(&disk).unwrap()[0];
    ForkReader::open_on(&disk, lsn, epoch).unwrap().append_to(&plain).unwrap();
    assert_eq!(plain.end_lsn(), end_lsn);
}

/// The front is longer than what one pass reads.
#[test]
fn compaction_rewrites_no_segment_that_can_be_dropped() {
    let disk = SimDisk::new(1);
    let mut config = config_of(1 << 20);
    config.undo_seconds = Some(3600);
    config.scrub_bytes_per_second = 0;
    let log = StreamLog::open_on(sim(&disk), config).unwrap();
    create(&log, &["clock", "old", "kept", "later"]);
    fill(&log, "old", 2);
    pass(&disk, &log, 2);
    log.compact().unwrap();

    fill(&log, "old", 50);
    let end_lsn = log.log().durable_lsn();
    log.append("kept", &["stays"]).unwrap();
    fill(&log, "later", 4);
    log.delete("old").unwrap();
    log.delete("later").unwrap();
    pass(&disk, &log, 5);
    assert!(first_lsn(&log).plus(300) > end_lsn, "{} of {end_lsn}", first_lsn(&log));
    let compacted = log.compaction().segments_compacted;
    assert!((3..=5).contains(&compacted), "{compacted}: only those behind the living record");
}

#[test]
fn records_that_go_with_the_front_make_no_round_of_compaction_due() {
    let disk = SimDisk::new(1);
    let mut config = config();
    config.undo_seconds = Some(60);
    config.scrub_bytes_per_second = 0;
    let log = StreamLog::open_on(sim(&disk), config).unwrap();
    create(&log, &["clock", "events"]);
    fill(&log, "events", 20);
    pass(&disk, &log, 1);
    log.compact().unwrap();
    let kept = log.info("events").unwrap().sequences.end;

    let read_bytes = log.log().stats().scrubbed_bytes;
    for _ in 0..15 {
        fill(&log, "events", 3);
        let end = log.info("events").unwrap().sequences.end;
        log.trim("events", end - kept).unwrap();
        pass(&disk, &log, 1);
    }
    assert!(log.log().stats().segments < 30);
    assert_eq!(log.log().stats().scrubbed_bytes, read_bytes);
}

#[test]
fn a_stream_that_retention_has_emptied_keeps_nothing() {
    let disk = SimDisk::new(1);
    let mut config = config();
    config.retain_seconds = Some(10 * 24 * 3600);
    let log = StreamLog::open_on(sim(&disk), config).unwrap();
    create(&log, &["clock", "old", "chat"]);
    log.append("old", &["x"]).unwrap();
    fill(&log, "chat", 2);
    pass(&disk, &log, 11 * 24);
    assert!(log.info("old").unwrap().sequences.is_empty());
    fill(&log, "chat", 4);
    log.delete("chat").unwrap();
    pass(&disk, &log, 60);
    assert!(log.log().stats().segments <= 2, "{:?}", log.log().stats());
}

/// The clock was wrong when the log began, so the dates of its records say nothing about their age.
#[test]
fn a_log_from_1970_frees_its_space() {
    let disk = SimDisk::new(1);
    let now_ms = disk.now_ms();
    disk.set_now_ms(1000);
    let log = open(&disk);
    create(&log, &["clock", "chat"]);
    disk.set_now_ms(now_ms);
    fill(&log, "chat", 4);
    log.delete("chat").unwrap();
    pass(&disk, &log, 20);
    assert_eq!(first_lsn(&log), Lsn::FIRST);
    pass(&disk, &log, 60);
    assert!(log.log().stats().segments <= 2, "{:?}", log.log().stats());
}

/// Without spare files, dropped records are nowhere once the two files that were made before are
/// full.
#[test]
fn dropped_text_is_gone() {
    let disk = SimDisk::new(1);
    let mut config = config();
    config.spare_segments_max = 0;
    let log = StreamLog::open_on(sim(&disk), config).unwrap();
    create(&log, &["clock", "secret", "filler", "next"]);
    fill(&log, "secret", 4);
    // The last secret shares its segment with others.
    fill(&log, "filler", 1);
    log.delete("secret").unwrap();
    log.delete("filler").unwrap();
    pass(&disk, &log, 60);
    assert!(first_lsn(&log) > Lsn::FIRST);
    fill(&log, "next", 3);
    pass(&disk, &log, 60);
    let has_text = |name: &String| disk.read_file(name).windows(12).any(|at| at == b"secretsecret");
    let found: Vec<String> = disk.files().into_iter().filter(has_text).collect();
    assert!(found.is_empty(), "{found:?}");
}

/// Streams come and go over days.
struct ComeAndGo;

/// The state of the log at the end of a day.
struct Day {
    end_lsn: Lsn,
    time_ms: u64,
    content: Content,
}

/// The days that a run has completed.
#[derive(Default)]
struct Days {
    known: Vec<Day>,
    /// Whether the log has dropped its first segment.
    has_dropped: bool,
}

impl ComeAndGo {
    fn work(disk: &SimDisk, seed: u64, days: &mut Days) -> Result<(), StreamError> {
        let log = StreamLog::open_on(sim(disk), config())?;
        log.create("clock", StreamSettings::default())?;
        for day in 0..5_u64 {
            let name = format!("day {day}");
            log.create(&name, StreamSettings::default())?;
            for part in 0..5 + (day + seed) % 3 {
                log.append(&name, &[format!("{part}").repeat(16_000)])?;
            }
            if day > 0 {
                log.delete(&format!("day {}", day - 1))?;
            }
            days.known.push(Day {
                end_lsn: log.log().end_lsn(),
                time_ms: log.log().newest_time_ms(),
                content: content_of(&log)?,
            });
            for _ in 0..3 {
                disk.pass_ms(8 * HOUR);
                log.set("clock", StreamSettings::default())?;
            }
            days.has_dropped |= first_lsn(&log) > Lsn::FIRST;
        }
        log.close()
    }
}

impl Scenario for ComeAndGo {
    type Evidence = Days;

    fn run(&self, disk: &SimDisk, seed: u64) -> Days {
        let mut days = Days::default();
        if ComeAndGo::work(disk, seed, &mut days).is_ok() {
            assert!(days.has_dropped, "the front went");
        }
        days
    }

    fn recover(&self, disk: &SimDisk) {
        if let Ok(log) = StreamLog::open_on(sim(disk), config()) {
            let _ = log.close();
        }
    }

    fn check(&self, disk: &SimDisk, days: &Days) -> Result<(), String> {
        let log = StreamLog::open_on(sim(disk), config()).map_err(|error| error.to_string())?;
        // Every record that is listed can be read.
        content_of(&log).map_err(|error| error.to_string())?;
        let now_ms = log.log().newest_time_ms();
        log.close().map_err(|error| error.to_string())?;
        let in_time = |day: &&Day| day.time_ms + 24 * HOUR > now_ms;
        let Some(Day { end_lsn: lsn, content, .. }) = days.known.iter().find(in_time) else {
            return Ok(());
        };
        let found = rolled_back(disk, *lsn).map_err(|error| format!("to {lsn}: {error}"))?;
        let names = |content: &Content| content.keys().cloned().collect::<Vec<_>>();
        let is_same = found == *content;
        is_same
            .then_some(())
            .ok_or_else(|| format!("{:?}, not {:?}", names(&found), names(content)))
    }
}

#[test]
#[ignore = "slow"]
fn a_power_cut_while_the_front_goes() {
    let test = "a_power_cut_while_the_front_goes";
    let command = format!("cargo test -p cairnlog-engine --test all {test} -- --include-ignored");
    let asked = std::env::var("CAIRNLOG_STATES").ok().and_then(|text| text.parse().ok());
    let wanted: u64 = asked.unwrap_or(600);
    let spread = if wanted < 50_000 { 3 } else { 1 };
    let explorer = Explorer::new(&command).seeds(1..10_000).outcomes(4).second_cuts(1);
    let explored = explorer.states_wanted(wanted).cut_every(spread).explore(&ComeAndGo);
    println!("{}", explored.unwrap_or_else(|failure| panic!("{failure}")));
}
