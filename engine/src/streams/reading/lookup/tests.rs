//! Tests of reads and searches in a log with damaged segments or index files, and of open reads.

use std::ops::Range;

use super::*;
use crate::Config;
use crate::directory::file_names::{Name, classify};
use crate::disk::sim::SimDisk;
use crate::format::file_name;
use crate::offline::repair_on;
use crate::streams::reading::timestamp_search::sequence_at_timestamp;
use crate::streams::{NewRecord, StreamLog, StreamReader, StreamSettings};

const ROUNDS: u64 = 60;
const ROUND_MS: u64 = 10_000;
const NO_LIMITS: (usize, usize) = (usize::MAX, usize::MAX);

#[derive(Clone, Copy, Debug)]
enum Harm {
    FlippedBit,
    Unreadable,
    CutShort,
    Missing,
}

impl Harm {
    fn apply(self, disk: &SimDisk, name: &str, offset: u64) {
        match self {
            Harm::FlippedBit => disk.flip_bit(name, 8 * offset),
            Harm::Unreadable => disk.make_unreadable(name, offset..offset + 1),
            Harm::CutShort => disk.truncate_file(name, offset / 512 * 512),
            Harm::Missing => disk.remove_file(name),
        }
    }
}

fn open(disk: &SimDisk) -> StreamLog {
    let mut config = Config::with_segment_bytes(64 << 10);
    config.block_bytes = 512;
    config.record_bytes_max = 20 << 10;
    config.batch_bytes_max = 4 << 10;
    config.inflight_bytes_max = 512 << 10;
    config.hot_bytes_max = 2 << 10;
    config.parity = false;
    StreamLog::open_on(Arc::new(disk.clone()), config).unwrap()
}

/// Writes about ten segments and six index files. "busy" has a record in each round, "rare" in the
/// first and the last one, and "early" up to round 25. Returns the times of the records of "busy".
fn write_log(disk: &SimDisk) -> Vec<u64> {
    let log = open(disk);
    for name in ["busy", "rare", "early"] {
        log.create(name, StreamSettings::default()).unwrap();
    }
    for round in 0..ROUNDS {
        disk.pass_ms(ROUND_MS);
        log.append("busy", &[format!("busy {round:<9000}")]).unwrap();
        if round == 0 || round == ROUNDS - 1 {
            log.append("rare", &["rare"]).unwrap();
        }
        if round <= 25 {
            log.append("early", &[format!("early {round} ")]).unwrap();
        }
        if round % 10 == 9 {
            log.replica_streams().save_index().unwrap();
        }
    }
    let times = log.read("busy", 0).unwrap().map(|next| next.unwrap().record.time_ms).collect();
    log.close().unwrap();
    times
}

fn index_files(disk: &SimDisk) -> Vec<String> {
    let mut names = disk.files();
    names.retain(|name| matches!(classify(name), Name::StreamIndex(..)));
    names.sort();
    names
}

fn remove_index(disk: &SimDisk) {
    for name in index_files(disk) {
        disk.remove_file(&name);
    }
}

/// The segment and the offset of a text.
fn locate(disk: &SimDisk, text: &str) -> (u64, u64) {
    let in_segment = |number| {
        let bytes = disk.read_file(&file_name(number));
        let offset = bytes.windows(text.len()).position(|bytes| bytes == text.as_bytes())?;
        Some((number, offset as u64))
    };
    (1..10).find_map(in_segment).unwrap()
}

fn count_from(log: &StreamLog, name: &str, sequence: u64) -> Result<u64, StreamError> {
    log.read(name, sequence)?.try_fold(0, |count, next| next.map(|_| count + 1))
}

/// A log in which at least record 25 of "busy" is damaged.
struct Damaged {
    harm: Harm,
    disk: SimDisk,
    log: StreamLog,
    times: Vec<u64>,
    segment: u64,
    intact_bytes: Vec<u8>,
}

impl Damaged {
    /// Runs `test` for each harm, with and without an index from before the damage.
    fn for_each(test: impl Fn(Damaged)) {
        for harm in [Harm::FlippedBit, Harm::Unreadable, Harm::CutShort, Harm::Missing] {
            for is_indexed in [false, true] {
                println!("{harm:?}, indexed: {is_indexed}");
                let disk = SimDisk::new(1);
                let times = write_log(&disk);
                if !is_indexed {
                    remove_index(&disk);
                }
                let (segment, offset) = locate(&disk, "busy 25 ");
                let intact_bytes = disk.read_file(&file_name(segment));
                let log = open(&disk);
                harm.apply(&disk, &file_name(segment), offset);
                test(Damaged { harm, disk, log, times, segment, intact_bytes });
            }
        }
    }

    fn unreadable(&self) -> Range<u64> {
        let fails =
            |sequence: &u64| self.log.read("busy", *sequence).unwrap().next_record().is_err();
        let failing: Vec<u64> = (0..ROUNDS).filter(fails).collect();
        assert!(failing.contains(&25) && failing.len() < 8, "{failing:?}");
        failing[0]..failing[failing.len() - 1] + 1
    }
}

/// BLANKS-1.
#[test]
fn damage_fails_only_the_reads_that_need_it() {
    Damaged::for_each(|damaged| {
        let unreadable = damaged.unreadable();
        let Damaged { disk, log, segment, intact_bytes, .. } = damaged;
        assert_eq!(count_from(&log, "rare", 0), Ok(2));
        assert_eq!(count_from(&log, "busy", unreadable.end), Ok(ROUNDS - unreadable.end));
        let mut records = log.read("busy", 0).unwrap();
        let error = records.find_map(Result::err).unwrap().to_string();
        assert_eq!(records.next_sequence(), unreadable.start);
        let names = [format!("segment {segment}"), file_name(segment)];
        assert!(names.iter().any(|name| error.contains(name)), "{error}");

        let replica = log.replica_streams();
        assert_eq!(replica.read_folder("ra", Lsn::NONE, NO_LIMITS).unwrap().0.len(), 2);
        let (page, next_lsn) = replica.read_folder("bu", Lsn::NONE, NO_LIMITS).unwrap();
        assert_eq!(page.len() as u64, unreadable.start);
        replica.read_folder("bu", next_lsn, NO_LIMITS).unwrap_err();

        replica.save_index().unwrap();
        drop(records);
        if disk.files().contains(&file_name(segment)) {
            disk.remove_file(&file_name(segment));
        }
        disk.write_file(&file_name(segment), &intact_bytes);
        let other_process = StreamReader::open_on(Arc::new(disk.clone())).unwrap();
        assert_eq!(other_process.read("busy", 0).unwrap().flatten().count() as u64, ROUNDS);
        assert_eq!(count_from(&log, "busy", 0), Ok(ROUNDS));
    });
}

/// LOOKUP-1.
#[test]
fn searches_stop_at_damaged_records() {
    Damaged::for_each(|damaged| {
        let unreadable = damaged.unreadable();
        let log = &damaged.log;
        // After a failed read of the disk, a search continues at the next entry of the segment's
        // own index. That is up to 64 KiB, or 7 records, later.
        let near_end = match damaged.harm {
            Harm::Unreadable => unreadable.start + 7,
            _ => unreadable.end,
        };
        for (sequence, &time_ms) in (0..).zip(&damaged.times) {
            let is_near = (unreadable.start..=near_end).contains(&sequence);
            let allowed = if is_near { unreadable.start..=sequence } else { sequence..=sequence };
            let streams = &log.replica_streams().streams;
            let bisected = sequence_at_timestamp(streams, "busy", time_ms);
            for found in [log.sequence_at_time("busy", time_ms), bisected] {
                assert!(allowed.contains(found.as_ref().unwrap()), "{found:?} for {sequence}");
            }
            assert_eq!(log.sequence_at_time("rare", time_ms), Ok(sequence.min(1)));
            assert!(is_near || log.log().lsn_at_time(time_ms).is_ok(), "{sequence}");
        }
        assert_eq!(log.sequence_at_time("early", damaged.times[40]), Ok(26));

        log.trim("busy", 25).unwrap();
        count_from(log, "busy", 25).unwrap_err();
        log.trim("busy", 40).unwrap();
        assert_eq!(count_from(log, "busy", 40), Ok(20));
    });
}

#[test]
fn an_append_with_a_timestamp_follows_a_damaged_record() {
    let disk = SimDisk::new(1);
    let times = write_log(&disk);
    let (segment, offset) = locate(&disk, "early 25 ");
    Harm::FlippedBit.apply(&disk, &file_name(segment), offset);
    let log = open(&disk);
    let record = NewRecord::new("late").timestamp(7);
    assert_eq!(log.submit_whole("early", [record]).unwrap().wait(), Ok(26..27));
    let next = log.read("early", 26).unwrap().next_record().unwrap().unwrap();
    assert!(next.record.stream_time_ms() >= times[25]);
}

/// INDEX-2.
#[test]
fn a_bad_index_file_costs_only_its_range() {
    for harm in [Harm::FlippedBit, Harm::Unreadable, Harm::CutShort, Harm::Missing] {
        let disk = SimDisk::new(1);
        write_log(&disk);
        let files = index_files(&disk);
        harm.apply(&disk, &files[1], 4100);
        let log = open(&disk);

        let bytes_before = disk.bytes_read();
        assert_eq!(count_from(&log, "early", 15), Ok(11), "{harm:?}");
        log.replica_streams().save_index().unwrap();
        let bytes = disk.bytes_read() - bytes_before;
        assert!(bytes < 450_000, "{harm:?}: {bytes}");

        assert_eq!(count_from(&log, "busy", 0), Ok(ROUNDS));
        assert_eq!(index_files(&disk), files);
        let warnings = log.replica_streams().take_warnings();
        assert!(warnings.iter().any(|text| text.contains("stream index")), "{harm:?}");
    }
}

#[test]
fn a_read_does_not_wait_for_a_rebuild_that_it_does_not_need() {
    let disk = SimDisk::new(1);
    write_log(&disk);
    disk.remove_file(&index_files(&disk)[2]);
    let log = open(&disk);
    assert_eq!(count_from(&log, "rare", 0), Ok(2));
    assert_eq!(count_from(&log, "busy", 30), Ok(30));
    let index = log.replica_streams().streams.index.lock();
    assert_eq!(index.blanks_in(&(Lsn::NONE..Lsn::MAX)).len(), 1);
}

#[test]
fn a_lost_last_record_is_not_the_end_of_its_stream() {
    for is_indexed in [false, true] {
        let disk = SimDisk::new(1);
        write_log(&disk);
        let (segment, offset) = locate(&disk, "early 25 ");
        Harm::FlippedBit.apply(&disk, &file_name(segment), offset);
        repair_on(&disk, true).unwrap();
        if !is_indexed {
            remove_index(&disk);
        }
        let log = open(&disk);
        assert_eq!(
            count_from(&log, "early", 0),
            Err(StreamError::out_of_range("early", 25, 26..26))
        );
        assert_eq!(count_from(&log, "busy", 0), Ok(ROUNDS));
        let warnings = log.replica_streams().take_warnings();
        assert!(warnings.iter().any(|text| text.contains("\"early\"")), "{warnings:?}");
    }
}

/// STREAMRECORDS-1.
#[test]
fn an_open_read_stops_at_a_removal() {
    let log = open(&SimDisk::new(1));
    let [mut deleted, mut trimmed, mut ahead] = ["deleted", "trimmed", "ahead"].map(|name| {
        log.create(name, StreamSettings::default()).unwrap();
        log.append(name, &["x"; 9]).unwrap();
        let mut records = log.read(name, 0).unwrap();
        records.next_record().unwrap();
        records
    });
    log.delete("deleted").unwrap();
    log.create("deleted", StreamSettings::default()).unwrap();
    log.trim("trimmed", 4).unwrap();
    log.trim("ahead", 1).unwrap();
    assert_eq!(deleted.next_record().err(), Some(StreamError::Deleted("deleted".to_owned())));
    assert_eq!(trimmed.next_record().err(), Some(StreamError::out_of_range("trimmed", 1, 4..9)));
    assert_eq!(ahead.next_record().unwrap().unwrap().sequence, 1);
}
