//! What a compaction removes and keeps, and what it waits for.

use cairnlog_engine::errors::ReadError;
use cairnlog_engine::sim::{SimDisk, read_segment};
use cairnlog_engine::streams::{CompactionWait, StreamAppend, StreamLog, StreamSettings};
use cairnlog_engine::{Config, Log, Lsn};
use cairnlog_format::segment::file_name;

use super::{create, read_all};
use crate::common::{Random, config_of, sim};

const SEGMENT_BYTES: u64 = 256 << 10;
const DAY_MS: u64 = 24 * 3600 * 1000;

fn config() -> Config {
    let mut config = config_of(SEGMENT_BYTES);
    // These tests turn compaction on themselves. A log with this lineage does not.
    config.lineage_id = Some(7);
    config
}

fn open(disk: &SimDisk) -> StreamLog {
    StreamLog::open_on(sim(disk), config()).expect("the log opens")
}

/// Bytes that do not compress.
fn noise(random: &mut Random, bytes: usize) -> Vec<u8> {
    (0..bytes).map(|_| random.below(256).to_le_bytes()[0]).collect()
}

/// Fills four segments with records of `chat`, and a few of `kept` between them.
fn fill(log: &StreamLog) -> Vec<String> {
    create(log, &["chat", "kept"]);
    let mut random = Random(1);
    let mut kept = Vec::new();
    while log.log().stats().segments < 5 {
        kept.push(format!("kept {}", kept.len()));
        let parts = [
            StreamAppend::to("chat").record("beside a living record"),
            StreamAppend::to("kept").record(kept.last().expect("one was pushed")),
        ];
        log.append_all(&parts).expect("nothing fails");
        for _ in 0..3 {
            log.append("chat", &[noise(&mut random, 9000)]).expect("nothing fails");
        }
    }
    kept
}

/// Lets a day pass. The clock of the log trusts only small steps.
fn pass_a_day(disk: &SimDisk, log: &StreamLog) {
    for _ in 0..25 {
        disk.pass_ms(DAY_MS / 24);
        log.set("kept", StreamSettings::default()).expect("nothing fails");
    }
}

/// A log in which `chat` has been deleted for a day, with the records of `kept`.
fn log_with_dead_stream(disk: &SimDisk) -> (StreamLog, Vec<String>) {
    let log = open(disk);
    let kept = fill(&log);
    log.delete("chat").expect("it exists");
    log.checkpoint().expect("nothing fails");
    pass_a_day(disk, &log);
    (log, kept)
}

fn first_file_bytes(disk: &SimDisk) -> u64 {
    disk.read_file("00000000000000000001.seg").len() as u64
}

#[test]
fn dead_records_go_and_live_ones_stay() {
    let disk = SimDisk::new(1);
    let (log, kept) = log_with_dead_stream(&disk);
    assert_eq!(first_file_bytes(&disk), SEGMENT_BYTES);

    let status = log.compact().unwrap();
    assert_eq!((status.segments_compacted, &status.waits_for), (4, &None), "{status:?}");
    assert!(status.written_bytes < status.freed_bytes / 3, "{status:?}");
    assert!(first_file_bytes(&disk) <= 48 << 10);
    assert_eq!(log.log().first_lsn(), Lsn::FIRST);
    assert_eq!(read_all(&log, "kept"), kept);
    assert_eq!(log.compact().unwrap().segments_compacted, 4, "nothing more has died");

    log.close().unwrap();
    let log = open(&disk);
    log.log().scrub().unwrap();
    assert_eq!((read_all(&log, "kept"), log.log().damage()), (kept, Vec::new()));
}

/// COMPACTION-2.
#[test]
fn a_recent_deletion_is_not_compacted() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    fill(&log);
    log.checkpoint().unwrap();
    pass_a_day(&disk, &log);
    log.delete("chat").unwrap();
    let status = log.compact().unwrap();
    assert_eq!((status.segments_compacted, status.horizon_lsn), (0, Lsn::NONE), "{status:?}");
}

#[test]
fn a_reader_of_the_whole_log_is_told_of_gaps() {
    let disk = SimDisk::new(1);
    let (log, kept) = log_with_dead_stream(&disk);
    let plain_lsn = log.log().append(b"plain").unwrap();
    assert!(log.erase().unwrap().is_complete());

    let error = log.log().iter(..).unwrap().find_map(Result::err);
    assert!(matches!(error, Some(ReadError::Removed { range }) if range.start == Lsn::FIRST));
    let mut records = log.log().iter(..=plain_lsn).unwrap().skipping_removed();
    let texts: Vec<String> =
        (&mut records).map(|record| String::from_utf8(record.unwrap().to_vec()).unwrap()).collect();
    assert!(texts[0].starts_with(r#"{"operation":"create","stream":"kept""#), "{}", texts[0]);
    assert_eq!(texts[1..], [kept, vec!["plain".to_owned()]].concat());
    assert_eq!(records.skipped_records() + texts.len() as u64, plain_lsn.get());
}

#[test]
fn a_branch_keeps_only_what_it_inherits() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    create(&log, &["source"]);
    log.append("source", &["trimmed", "shared", "private"]).unwrap();
    log.trim("source", 1).unwrap();
    let branch = StreamAppend::to("branch").creating(StreamSettings::default());
    log.append_all(&[branch.branching("source", Some(2)).record("own")]).unwrap();
    log.delete("source").unwrap();
    let end_lsn = log.log().end_lsn();
    assert!(log.erase().unwrap().is_complete());

    assert_eq!(read_all(&log, "branch"), ["shared", "own"]);
    let records = log.log().iter(..end_lsn).unwrap().skipping_removed();
    assert_eq!(records.count(), 3, "these two, and the creation of the branch");
}

/// COMPACTION-3.
#[test]
fn a_consumer_of_the_log_holds_even_an_erasure_back() {
    let disk = SimDisk::new(1);
    let (log, _) = log_with_dead_stream(&disk);
    let mut file_consumer = log.log().consumer("mirror").unwrap();
    file_consumer.commit(Lsn::new(2)).unwrap();
    log.commit_log("archive", Lsn::new(2)).unwrap();
    let waits_for = || log.erase().unwrap().status.waits_for;
    assert_eq!(waits_for(), Some(CompactionWait::Consumer("archive".to_owned())));
    log.commit_log("archive", log.log().end_lsn()).unwrap();
    assert_eq!(waits_for(), Some(CompactionWait::Consumer("mirror".to_owned())));
    assert_eq!(first_file_bytes(&disk), SEGMENT_BYTES);
    file_consumer.commit(log.log().end_lsn()).unwrap();
    assert!(log.erase().unwrap().is_complete());
}

#[test]
fn a_paused_directory_removes_nothing() {
    let disk = SimDisk::new(1);
    log_with_dead_stream(&disk).0.close().unwrap();
    let mut config = config();
    config.compact = Some(false);
    let erasure = StreamLog::open_on(sim(&disk), config).unwrap().erase().unwrap();
    assert!(!erasure.is_complete());
    assert_eq!(erasure.status.waits_for, Some(CompactionWait::Paused));
    assert_eq!(first_file_bytes(&disk), SEGMENT_BYTES);
}

/// ROUND-1.
#[test]
fn a_wrong_checkpoint_does_not_become_the_horizon() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    fill(&log);
    log.close().unwrap();

    // As after a flipped bit in memory, the first 16 records of `kept` seem to be trimmed.
    let (log, _) = Log::open_on(sim(&disk), config()).unwrap();
    let mut checkpoint = log.newest_checkpoint().unwrap().unwrap();
    let mut table = Vec::new();
    std::io::copy(&mut checkpoint, &mut table).unwrap();
    let name_at = table.windows(4).position(|bytes| bytes == b"kept").unwrap();
    let first_sequence_at = name_at - 63 + 8;
    table[first_sequence_at] ^= 16;
    log.checkpoint(checkpoint.lsn(), |out| out.write_all(&table)).unwrap();
    log.close().unwrap();

    let status = open(&disk).erase().unwrap().status;
    assert!(matches!(status.waits_for, Some(CompactionWait::TableDiffers(_))), "{status:?}");
    assert_eq!((status.horizon_lsn, first_file_bytes(&disk)), (Lsn::NONE, SEGMENT_BYTES));
}

/// ROUND-2.
#[test]
fn a_file_that_would_hardly_shrink_is_not_rewritten() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    fill(&log);
    log.delete("kept").unwrap();
    log.create("kept", StreamSettings::default()).unwrap();
    log.checkpoint().unwrap();
    pass_a_day(&disk, &log);
    let status = log.compact().unwrap();
    assert_eq!((status.segments_compacted, status.waits_for), (0, None));
}

#[test]
fn an_erasure_pushes_no_record_out_of_retention() {
    let disk = SimDisk::new(1);
    let mut config = config();
    config.retain_bytes = Some(4 * SEGMENT_BYTES);
    let log = StreamLog::open_on(sim(&disk), config).unwrap();
    create(&log, &["kept"]);
    for round in 0..10 {
        log.append("kept", &[round.to_string()]).unwrap();
        assert!(log.erase().unwrap().is_complete());
    }
    assert_eq!(log.log().stats().segments, 11);
    assert_eq!(read_all(&log, "kept").len(), 10);
}

#[test]
fn freed_space_pushes_no_record_out_of_retention() {
    let disk = SimDisk::new(1);
    let (log, kept) = log_with_dead_stream(&disk);
    assert_eq!(log.compact().unwrap().segments_compacted, 4);
    log.close().unwrap();

    let open_with_limit = |segments: u64| {
        let mut config = config();
        config.retain_bytes = Some(segments * SEGMENT_BYTES);
        let log = StreamLog::open_on(sim(&disk), config).unwrap();
        log.log().scrub().unwrap();
        log.checkpoint().unwrap();
        pass_a_day(&disk, &log);
        log
    };
    let log = open_with_limit(4);
    assert_eq!(read_all(&log, "kept"), kept);
    log.close().unwrap();
    assert!(open_with_limit(1).log().first_lsn() > Lsn::FIRST, "the limit still applies");
}

#[test]
fn compacted_segments_that_are_plain_at_a_restart_push_no_record_out() {
    let disk = SimDisk::new(1);
    let (log, kept) = log_with_dead_stream(&disk);
    assert_eq!(log.compact().unwrap().segments_compacted, 4);
    log.close().unwrap();
    // This is how they arrive from another replica.
    for number in [3, 4] {
        disk.write_file(&file_name(number), &read_segment(&disk, number));
    }

    let mut config = config();
    config.retain_bytes = Some(5 * SEGMENT_BYTES / 2);
    config.scrub_bytes_per_second = 0;
    let log = StreamLog::open_on(sim(&disk), config).unwrap();
    log.checkpoint().unwrap();
    pass_a_day(&disk, &log);
    assert_eq!(log.log().first_lsn(), Lsn::FIRST);
    assert_eq!(read_all(&log, "kept"), kept);
}
