//! Stream time follows the timestamps of clients, and never goes back.

use cairnlog_engine::disk::Disk as _;
use cairnlog_engine::offline::ForkReader;
use cairnlog_engine::sim::{PowerCut, SimDisk};
use cairnlog_engine::streams::{
    NewRecord, OptionsChange, StreamAppend, StreamError, StreamLog, StreamSettings, TimestampMode,
};
use cairnlog_engine::{Log, Lsn, Record};

use super::{append_whole, configure, create, open, records_of};
use crate::common::{Random, config, sim};

const NOW_MS: u64 = 1_800_000_000_000;

/// A log with the stream `a`, on a disk whose clock starts at [`NOW_MS`]. Each operation of the
/// disk advances the clock.
fn start() -> (SimDisk, StreamLog) {
    let disk = SimDisk::new(1);
    disk.set_now_ms(NOW_MS);
    let log = open(&disk);
    create(&log, &["a"]);
    (disk, log)
}

fn at(timestamp: u64) -> NewRecord<'static> {
    NewRecord::new("x").timestamp(timestamp)
}

fn times(log: &StreamLog, stream: &str) -> Vec<u64> {
    records_of(log, stream).iter().map(Record::stream_time_ms).collect()
}

/// The time of the batch of a record of the stream `a`.
fn arrival_ms(log: &StreamLog, index: usize) -> u64 {
    records_of(log, "a")[index].time_ms
}

fn timestamps(log: &StreamLog) -> Vec<Option<u64>> {
    records_of(log, "a").iter().map(|record| record.envelope().timestamp()).collect()
}

#[test]
fn a_timestamp_is_stored_as_sent_and_its_stream_time_is_corrected() {
    let (disk, log) = start();
    append_whole(&log, "a", [at(9), at(3)]).unwrap();
    append_whole(&log, "a", [at(5), at(12)]).unwrap();
    log.close().unwrap();
    let log = open(&disk);
    let before_ms = disk.now_ms();
    append_whole(&log, "a", [at(10), at(u64::MAX)]).unwrap();
    assert_eq!(timestamps(&log), [9, 3, 5, 12, 10, u64::MAX].map(Some));
    let times = times(&log, "a");
    assert_eq!(times[..5], [9, 9, 9, 12, 12]);
    assert!((before_ms..=arrival_ms(&log, 5)).contains(&times[5]), "it is capped: {times:?}");
}

#[test]
fn a_timestamp_follows_the_arrival_of_a_plain_record() {
    let (disk, log) = start();
    log.append("a", &["plain"]).unwrap();
    disk.pass_ms(5000);
    append_whole(&log, "a", [at(1), at(NOW_MS + 1000)]).unwrap();
    let plain_ms = arrival_ms(&log, 0);
    assert_eq!(times(&log, "a"), [plain_ms, plain_ms, NOW_MS + 1000]);
}

#[test]
fn a_stream_that_was_uncapped_stays_in_the_future() {
    let (disk, log) = start();
    let future_ms = NOW_MS + 60_000;
    configure(&log, "a", OptionsChange::default().uncapped(true)).unwrap();
    append_whole(&log, "a", [at(future_ms)]).unwrap();
    configure(&log, "a", OptionsChange::default().uncapped(false)).unwrap();
    let branch = StreamAppend::to("b").creating_new(StreamSettings::default());
    log.append_all(&[branch.branching("a", None)]).unwrap();
    log.close().unwrap();

    let log = open(&disk);
    for name in ["a", "b"] {
        log.append(name, &["plain"]).unwrap();
        append_whole(&log, name, [at(u64::MAX)]).unwrap();
        assert_eq!(times(&log, name), [future_ms; 3]);
    }
    disk.pass_ms(100_000);
    log.append("a", &["plain"]).unwrap();
    assert_eq!(times(&log, "a")[3], arrival_ms(&log, 3));
}

#[test]
fn a_stream_may_drop_or_require_timestamps() {
    let (_, log) = start();
    let mode = |mode| configure(&log, "a", OptionsChange::default().timestamps(mode)).unwrap();
    mode(TimestampMode::ClientRequire);
    for refused in [log.append("a", &["plain"]), append_whole(&log, "a", [NewRecord::tombstone()])]
    {
        assert!(matches!(refused, Err(StreamError::InvalidRecord { .. })), "{refused:?}");
    }
    append_whole(&log, "a", [at(5)]).unwrap();
    mode(TimestampMode::Arrival);
    append_whole(&log, "a", [at(6), at(7).key("k")]).unwrap();
    assert_eq!(timestamps(&log), [Some(5), None, None]);
    assert_eq!(times(&log, "a"), [5, arrival_ms(&log, 1), arrival_ms(&log, 2)]);
    assert_eq!(records_of(&log, "a")[2].envelope().key(), Some(&b"k"[..]));
}

/// A bisection of the timestamps themselves would miss the 9.
#[test]
fn a_search_uses_stream_time() {
    let (_, log) = start();
    let search = |timestamp| log.sequence_at_timestamp("a", timestamp).unwrap();
    assert_eq!(search(8), 0);
    append_whole(&log, "a", [9, 3, 5, 20, 20, 30].map(at)).unwrap();
    assert_eq!([0, 8, 9, 10, 20, 21, 31].map(search), [0, 0, 0, 3, 3, 5, 6]);
    assert_eq!(log.sequence_at_time("a", 31), Ok(0), "all have arrived later");
    log.trim("a", 4).unwrap();
    assert_eq!([0, 20, 21].map(search), [4, 4, 5]);
}

#[test]
fn a_search_by_time_finds_the_first_run_in_a_batch() {
    let (disk, log) = start();
    create(&log, &["b"]);
    disk.pass_ms(1000);
    for name in ["a", "b", "a"] {
        drop(log.submit(name, &["record"]).unwrap());
    }
    log.log().sync().unwrap();
    assert_eq!(log.sequence_at_time("a", arrival_ms(&log, 0)), Ok(0));
}

/// Submits up to three records without waiting for them. Large ones close the open batch.
fn submit_some(log: &StreamLog, stream: &str, now_ms: u64, random: &mut Random) {
    let large = [0; 2500];
    let records: Vec<_> = (0..=random.below(3))
        .map(|_| {
            let record = NewRecord::new(if random.below(6) == 0 { &large[..] } else { &[] });
            match random.below(3) {
                0 => record,
                _ => record.timestamp(now_ms - 100 + random.below(200)),
            }
        })
        .collect();
    drop(log.submit_whole(stream, records).unwrap());
}

/// Appends to streams and their branches, while the clock steps and the process crashes.
fn random_history(seed: u64) -> StreamLog {
    let (disk, mut log) = start();
    let mut random = Random(seed);
    for step in 0..60 {
        let streams = log.stream_count() as u64;
        let name = match random.below(streams) {
            0 => "a".to_owned(),
            number => format!("branch {number}"),
        };
        match random.below(20) {
            0..=2 => disk.pass_ms(random.below(100)),
            3 | 4 => disk.set_now_ms(disk.now_ms() - random.below(100)),
            5 | 6 => drop(log.log().sync().unwrap()),
            7 if seed.is_multiple_of(2) => {
                let change = OptionsChange::default().uncapped(random.below(2) == 0);
                configure(&log, &name, change).unwrap();
            }
            8 if streams < 3 => {
                let sequence = random.below(log.info(&name).unwrap().sequences.end + 1);
                let branch = format!("branch {streams}");
                let part = StreamAppend::to(&branch).creating_new(StreamSettings::default());
                log.append_all(&[part.branching(&name, Some(sequence))]).unwrap();
            }
            9 if step % 3 == 0 => {
                disk.kill_process();
                drop(log);
                disk.restart_keeping_all();
                log = open(&disk);
            }
            10 | 11 => drop(log.submit(&name, &["plain"]).unwrap()),
            _ => submit_some(&log, &name, disk.now_ms(), &mut random),
        }
    }
    log.log().sync().unwrap();
    log
}

/// STAMPING-1, and STAMPING-2 on which it rests. A search also agrees with a scan.
#[test]
#[ignore = "slow"]
fn stream_time_never_goes_back() {
    for seed in 0..150 {
        let log = random_history(seed);
        for info in log.list("", None, 9).unwrap() {
            let times = times(&log, &info.name);
            assert!(times.is_sorted(), "seed {seed}, {}: {times:?}", info.name);
            for wanted in times.iter().step_by(9).flat_map(|time| [*time, time + 1]) {
                let expected = times.partition_point(|time| *time < wanted) as u64;
                let found = log.sequence_at_timestamp(&info.name, wanted);
                assert_eq!(found, Ok(expected), "seed {seed}, {}", info.name);
            }
        }
    }
}

/// The append after the truncation starts an epoch. A power cut may keep only that start.
#[test]
fn an_undo_keeps_stream_time_after_a_later_epoch() {
    let (prepared, log) = start();
    log.append("a", &["plain"]).unwrap();
    let after_plain = log.log().end_lsn();
    prepared.pass_ms(5000);
    log.append("a", &["plain"]).unwrap();
    prepared.pass_ms(5000);
    append_whole(&log, "a", [at(NOW_MS + 7000)]).unwrap();
    let before = times(&log, "a");
    log.close().unwrap();

    let mut later_epochs = 0;
    for (lsn, seed) in [after_plain, Lsn::FIRST].into_iter().cycle().zip(0..40) {
        let disk = prepared.after(PowerCut::KeepingAll);
        disk.set_now_ms(NOW_MS + 60_000);
        let (plain, _) = Log::open_on(sim(&disk), config()).unwrap();
        plain.truncate(lsn).unwrap();
        disk.cut_at(disk.operations() + 1 + seed / 2 % 4);
        let _ = plain.append(&[7; 5000]);
        drop(plain);
        disk.restart(seed);

        let (plain, _) = Log::open_on(sim(&disk), config()).unwrap();
        if plain.end_lsn() > lsn {
            continue;
        }
        later_epochs += usize::from(plain.newest_time_ms() >= NOW_MS + 60_000);
        let forks = ForkReader::list_on(&disk).unwrap();
        ForkReader::open_on(&disk, lsn, forks[0].1).unwrap().append_to(&plain).unwrap();
        plain.close().unwrap();
        assert_eq!(ForkReader::list_on(&disk).unwrap(), forks);
        assert_eq!(times(&open(&disk), "a"), before, "seed {seed}");
    }
    assert!(later_epochs > 0, "no power cut kept only the epoch start");
}
