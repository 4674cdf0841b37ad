//! Background jobs resume where they stopped, and report what keeps them from working.

use std::time::{Duration, Instant};

use cairnlog_engine::answers::JobStatus;
use cairnlog_engine::offline::verify_on;
use cairnlog_engine::replica::{Job, Jobs, Replica};
use cairnlog_engine::sim::{JobControl, SimDisk};
use cairnlog_engine::streams::server::ReplicaStreams;
use cairnlog_engine::streams::{StreamLog, StreamSettings};
use cairnlog_engine::{Config, Log, Lsn};
use cairnlog_format::segment::file_name;

use crate::common::sim;

const SEGMENT_BYTES: u64 = 64 << 10;
const SEALED_SEGMENTS: u64 = 12;
const MINUTE_MS: u64 = 60_000;
const SCRUB_INTERVAL_MS: u64 = 5 * MINUTE_MS;
/// A round that is due at the open begins within this time.
const START_DELAY_MS: u64 = SCRUB_INTERVAL_MS / 1000;

fn config() -> Config {
    let mut config = Config::with_segment_bytes(SEGMENT_BYTES);
    config.pack = false;
    config.stall_deadline_ms = 0;
    config.scrub_interval_seconds = SCRUB_INTERVAL_MS / 1000;
    config
}

fn until(what: &str, mut is_done: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(120);
    while !is_done() {
        assert!(Instant::now() < deadline, "{what}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

fn status(log: &Log, job: Job) -> JobStatus {
    log.jobs().into_iter().find(|status| status.name == job.name()).expect("the job is on")
}

fn fill_segments(log: &Log) {
    while log.stats().segments <= SEALED_SEGMENTS {
        log.append_record([7; 3000]).unwrap();
    }
}

/// A closed log whose sealed segments are older than the interval of the scrub.
fn old_log() -> SimDisk {
    let disk = SimDisk::new(1);
    let (log, _) = Log::open_on(sim(&disk), config()).unwrap();
    fill_segments(&log);
    log.close().unwrap();
    disk.pass_ms(2 * SCRUB_INTERVAL_MS);
    disk
}

/// Opens a log, and returns when it has scrubbed what was due.
fn open_until_idle(disk: &SimDisk) -> Log {
    let (log, _) = Log::open_with_threads_on(sim(disk), config()).unwrap();
    disk.pass_ms(START_DELAY_MS);
    JobControl::of(&log).wait_idle();
    log
}

fn open_and_scrub(disk: &SimDisk) -> Log {
    let log = open_until_idle(disk);
    assert_eq!(log.stats().scrub_rounds, 1);
    log
}

#[test]
fn a_paused_job_runs_only_on_request() {
    let disk = SimDisk::new(1);
    let mut config = config();
    config.pack = true;
    config.retain_seconds = Some(3600);
    let (log, _) = Log::open_with_threads_on(sim(&disk), config).unwrap();
    let control = JobControl::of(&log);
    let jobs = [Job::Parity, Job::Packing, Job::Scrub, Job::LogRetention];
    let progress = |job| match job {
        Job::Parity => log.stats().segments_protected,
        Job::Packing => log.archive().packed,
        Job::Scrub => log.stats().scrub_rounds,
        _ => log.first_lsn().get(),
    };
    for job in jobs {
        control.pause(job);
    }
    for _ in 0..2 {
        let progress_at_start = jobs.map(progress);
        fill_segments(&log);
        disk.pass_ms(120 * MINUTE_MS);
        control.wait_idle();
        for (job, at_start) in jobs.into_iter().zip(progress_at_start) {
            assert_eq!(progress(job), at_start, "{job:?}");
            control.run_once(job);
            assert!(progress(job) > at_start, "{job:?}");
        }
    }
}

/// SCRUB-6.
#[test]
fn a_scrub_continues_after_a_crash() {
    let disk = old_log();
    disk.flip_bit(&file_name(SEALED_SEGMENTS), 90_000);
    let mut slow = config();
    slow.scrub_bytes_per_second = 2 * SEGMENT_BYTES;
    let (log, _) = Log::open_with_threads_on(sim(&disk), slow).unwrap();
    disk.pass_ms(START_DELAY_MS);
    until("three segments are checked", || log.stats().scrubbed_bytes > 3 * SEGMENT_BYTES);
    disk.kill_process();
    drop(log);

    let stats = open_and_scrub(&disk).stats();
    assert_eq!(stats.units_mended, 1);
    // One segment is begun twice if the wait for the scrub raises the priority of its thread.
    assert!(stats.scrubbed_bytes <= (SEALED_SEGMENTS - 3 + 1) * SEGMENT_BYTES, "{stats:?}");
}

/// SCRUB-6.
#[test]
fn a_scrub_is_due_by_the_time_of_its_last_round() {
    let disk = old_log();
    open_and_scrub(&disk).close().unwrap();
    disk.pass_ms(MINUTE_MS);
    let log = open_until_idle(&disk);
    assert_eq!(log.stats().scrub_rounds, 0);
    assert_eq!(status(&log, Job::Scrub).round_age_ms / MINUTE_MS, 1);
    log.close().unwrap();

    disk.pass_ms(SCRUB_INTERVAL_MS - MINUTE_MS);
    assert!(status(&open_and_scrub(&disk), Job::Scrub).round_age_ms < MINUTE_MS);
}

#[test]
fn a_lost_scrub_position_costs_one_round() {
    let disk = old_log();
    open_and_scrub(&disk).close().unwrap();
    let damages: [fn(&SimDisk); 3] = [
        |disk| disk.flip_bit("scrub", 70),
        |disk| disk.truncate_file("scrub", 20),
        |disk| disk.remove_file("scrub"),
    ];
    for damage in damages {
        damage(&disk);
        let report = verify_on(&disk, &mut |_, _| ()).unwrap();
        assert!(report.foreign.is_empty() && report.notes.is_empty(), "{report:?}");
        let log = open_and_scrub(&disk);
        assert_eq!(log.stats().scrubbed_bytes, SEALED_SEGMENTS * SEGMENT_BYTES);
        assert_eq!(status(&log, Job::Scrub).last_error, None);
        log.close().unwrap();
    }
}

#[test]
fn only_lasting_errors_and_silence_are_problems() {
    let disk = SimDisk::new(1);
    let (log, _) = Log::open_on(sim(&disk), config()).unwrap();
    let jobs = Jobs::of(&log);
    let problem = || status(&log, Job::Backup).problem();
    let warns = || jobs.take_warnings().iter().any(|job| job.name == "backup");

    jobs.record_round(Job::Backup, &Err::<(), _>("no bucket"));
    disk.pass_ms(MINUTE_MS);
    assert_eq!(problem(), None);
    jobs.record_round(Job::Backup, &Err::<(), _>("no route"));
    assert!(problem().unwrap().ends_with("is failing: no route"));
    assert_eq!([warns(), warns()], [true, false]);
    jobs.finish_round(Job::Backup);
    assert_eq!(problem(), None);
    assert_eq!(status(&log, Job::Backup).last_error.unwrap(), "no route");

    jobs.set_pause(Job::Backup, 60 * MINUTE_MS);
    disk.pass_ms(69 * MINUTE_MS);
    assert_eq!(problem(), None);
    disk.pass_ms(2 * MINUTE_MS);
    jobs.turn_on(Job::Backup);
    assert!(problem().unwrap().contains("is overdue"));
    assert!(warns());

    // As on a node that leads again.
    jobs.turn_off(Job::Backup);
    jobs.turn_on(Job::Backup);
    assert_eq!(problem(), None);
}

#[test]
fn a_forgotten_consumer_is_reported_with_compaction_on() {
    let disk = SimDisk::new(1);
    let held_back = || {
        let mut config = config();
        config.undo_seconds = Some(0);
        let (replica, _) = Replica::open_on(sim(&disk), config).unwrap();
        replica.set_commit_lsn(replica.log().durable_lsn());
        let streams = ReplicaStreams::open(&replica).unwrap();
        let _ = streams.drop_dead();
        assert!(streams.compaction().is_on);
        streams.keep_index().unwrap();
        streams.summary().held_back
    };
    let log = StreamLog::open_on(sim(&disk), config()).unwrap();
    log.create("traces", StreamSettings::default()).unwrap();
    log.compact().unwrap();
    log.commit_log("exporter", Lsn::FIRST).unwrap();
    for _ in 0..120 {
        log.append("traces", &["t".repeat(2500)]).unwrap();
    }
    log.delete("traces").unwrap();
    log.close().unwrap();
    assert!(held_back().unwrap().starts_with("consumer exporter, which reads the whole log"));
}
