//! Tests of reading a prefix: its records against a plain scan, and the bytes that it reads.

use std::sync::Arc;

use super::*;
use crate::Config;
use crate::directory::file_names::{Name, classify};
use crate::disk::sim::SimDisk;
use crate::error::ReadError;
use crate::format::file_name;
use crate::offline::repair_on;
use crate::read::LogItem;
use crate::record::BatchBytes;
use crate::streams::batch::for_each_record;
use crate::streams::index::{Key, Query};
use crate::streams::replica_streams::IndexFlush;
use crate::streams::test_random::Random;
use crate::streams::{StreamAppend, StreamLog, StreamSettings};

const NAMES: [&str; 8] = ["a", "a/1", "a/2", "a/b/1", "a/b/2", "ab", "b/1", "busy"];
const PREFIXES: [&str; 6] = ["", "a", "a/", "a/b/", "b/1", "none/"];
const NO_LIMITS: (usize, usize) = (usize::MAX, usize::MAX);
const HTTP_LIMITS: (usize, usize) = (1000, 1 << 20);

#[derive(Debug, PartialEq, Eq)]
struct Found {
    stream: Arc<str>,
    sequence: u64,
    lsn: Lsn,
    bytes: Vec<u8>,
}

fn found((stream, record): FolderRecord) -> Found {
    Found { stream, sequence: record.sequence, lsn: record.record.lsn, bytes: record.to_vec() }
}

fn config(segment_bytes: u64) -> Config {
    let mut config = Config::with_segment_bytes(segment_bytes);
    config.block_bytes = 512;
    config.record_bytes_max = 20 << 10;
    config.batch_bytes_max = 4 << 10;
    config.inflight_bytes_max = 512 << 10;
    config.hot_bytes_max = 2 << 10;
    config
}

fn open(disk: &SimDisk, config: &Config) -> StreamLog {
    StreamLog::open_on(Arc::new(disk.clone()), config.clone()).unwrap()
}

fn append(log: &StreamLog, name: &str, record: &[u8]) {
    let append = StreamAppend::to(name).creating(StreamSettings::default()).record(record);
    log.append_all(&[append]).unwrap();
}

fn write_index(log: &StreamLog) {
    log.replica_streams().update_index(IndexFlush::Now).unwrap();
}

fn index_files(disk: &SimDisk) -> Vec<String> {
    let is_index = |name: &String| matches!(classify(name), Name::StreamIndex(..));
    disk.files().into_iter().filter(is_index).collect()
}

/// The records of a prefix, from every batch of the log.
fn scan(replica: &ReplicaStreams, prefix: &str, from_lsn: Lsn) -> Vec<Found> {
    replica.follow().unwrap();
    let view = replica.streams.view();
    let lsns = view.first_lsn()..replica.committed_lsn();
    let select = |id| {
        let stream = replica.streams.with_table(|table| table.find_by_id(id).cloned())?;
        (stream.name.starts_with(prefix) && !stream.is_left_to_branches()).then_some(stream)
    };

    let mut records = Vec::new();
    let scanned = view.each_batch(lsns, |item| {
        let LogItem::Batch { header, bytes } = item else { return Ok(()) };
        for_each_record(header, &BatchBytes::Read(bytes.into()), select, |stream, record| {
            if record.sequence >= stream.first_sequence && record.record.lsn >= from_lsn {
                records.push(found((stream.name, record)));
            }
        })
    });
    scanned.unwrap();
    records
}

/// The records of a prefix, page by page.
fn read(
    replica: &ReplicaStreams,
    prefix: &str,
    mut from_lsn: Lsn,
    limits: (usize, usize),
) -> Vec<Found> {
    let (records_max, _) = limits;
    let mut records = Vec::new();
    while from_lsn < replica.committed_lsn() {
        let (page, next_lsn) = replica.read_folder(prefix, from_lsn, limits).unwrap();
        assert!(next_lsn > from_lsn && page.len() <= records_max);
        records.extend(page.into_iter().map(found));
        from_lsn = next_lsn;
    }
    records
}

fn bytes_read_by<T>(disk: &SimDisk, action: impl FnOnce() -> T) -> u64 {
    let before = disk.bytes_read();
    action();
    disk.bytes_read() - before
}

/// Makes a random change. The log may refuse it, for example because the stream does not exist.
fn change_streams(log: &StreamLog, random: &mut Random) {
    let name = random.pick(&NAMES);
    let other = random.pick(&NAMES);
    let sequence_in = |name, random: &mut Random| {
        log.info(name).map_or(0, |info| random.below(info.sequences.end + 1))
    };
    let text = format!("record {} ", random.below(1000)).repeat(random.pick(&[1, 1, 30, 400]));
    let creating = |name| StreamAppend::to(name).creating(StreamSettings::default());

    match random.below(24) {
        0 => drop(log.delete(name)),
        1 | 2 => drop(log.trim(name, sequence_in(name, random))),
        3 | 4 => {
            let branch = StreamAppend::to(name).creating_new(StreamSettings::default());
            drop(log.append_all(&[branch.branching(other, Some(sequence_in(other, random)))]));
        }
        5 => drop(log.log().append(text.as_bytes())),
        6..=9 => {
            // These appends share batches.
            let names = [name, other, name, other];
            let tickets = names.map(|name| log.submit(name, &[text.as_str(), "x"]));
            for ticket in tickets.into_iter().flatten() {
                ticket.wait().unwrap();
            }
        }
        10..=13 => {
            let first = creating(name).record(&text).record("y");
            drop(log.append_all(&[first, creating(other).record("z")]));
        }
        _ => drop(log.append_all(&[creating(name).record(&text)])),
    }
}

/// Removes or damages a random index file, if there is one.
fn damage_index(disk: &SimDisk, random: &mut Random) {
    let files = index_files(disk);
    if files.is_empty() {
        return;
    }
    let name = random.pick(&files.iter().collect::<Vec<_>>());
    if random.below(3) == 0 {
        disk.remove_file(name);
    } else {
        disk.flip_bit(name, random.below(8 * disk.read_file(name).len() as u64));
    }
}

fn check_random_reads(replica: &ReplicaStreams, random: &mut Random, seed: u64) {
    for _ in 0..3 {
        let prefix = random.pick(&PREFIXES);
        let lsns = replica.streams.view().range();
        let any_lsn = lsns.start.plus(random.below(lsns.end.since(lsns.start) + 1));
        let from_lsn = random.pick(&[Lsn::NONE, any_lsn]);
        let limits = (random.pick(&[1, 3, 20, usize::MAX]), random.pick(&[0, 5000, usize::MAX]));
        assert!(
            read(replica, prefix, from_lsn, limits) == scan(replica, prefix, from_lsn),
            "seed {seed}: {prefix:?} from {from_lsn} with {limits:?}"
        );
    }
}

/// PREFIXREAD-1, SEARCH-1.
#[test]
fn a_prefix_read_equals_a_scan() {
    let mut has_packed = false;
    for seed in 0..12 {
        let mut random = Random(seed);
        let disk = SimDisk::new(seed);
        let mut config = config(64 << 10);
        config.pack = seed % 3 == 1;
        config.retain_bytes = (seed % 3 == 2).then_some(256 << 10);
        let mut log = open(&disk, &config);

        for _ in 0..20 {
            for _ in 0..random.below(30) {
                change_streams(&log, &mut random);
            }
            match random.below(10) {
                0 | 1 => {
                    log.close().unwrap();
                    if random.below(2) == 0 {
                        damage_index(&disk, &mut random);
                    }
                    log = open(&disk, &config);
                }
                2..=6 => write_index(&log),
                _ => {}
            }
            check_random_reads(log.replica_streams(), &mut random, seed);
            // A follower has its own table. Its index lacks the batches after the last file.
            check_random_reads(&ReplicaStreams::of(log.log()).unwrap(), &mut random, seed);
        }
        has_packed |= disk.files().iter().any(|name| disk.read_file(name).starts_with(b"CLpk"));
    }
    assert!(has_packed);
}

/// SEARCH-1 for a file in which each stream is looked up, and for more entries in memory than one
/// search copies.
#[test]
fn a_large_index_is_searched_in_steps() {
    let mut random = Random(1);
    let log = open(&SimDisk::new(1), &config(1 << 20));
    let others: Vec<String> = (0..10).map(|number| format!("other/{number}")).collect();
    for _ in 0..600 {
        let names = others.iter().map(String::as_str).chain([random.pick(&["a/1", "a/1", "a/2"])]);
        let creating = |name| StreamAppend::to(name).creating(StreamSettings::default());
        let appends: Vec<_> = names.map(|name| creating(name).record("x").record("y")).collect();
        log.append_all(&appends).unwrap();
    }
    log.trim("a/2", 51).unwrap();

    let replica = log.replica_streams();
    for _ in 0..2 {
        for from_lsn in (0..replica.committed_lsn().get()).step_by(1777).map(Lsn::new) {
            for limits in [(7, usize::MAX), NO_LIMITS] {
                assert!(read(replica, "a/", from_lsn, limits) == scan(replica, "a/", from_lsn));
            }
        }
        write_index(&log);
    }
}

/// A log of about 8 MB, with 20 records in turn in `stream_count` streams of `orders/`.
fn busy_log(disk: &SimDisk, config: &Config, stream_count: usize) -> StreamLog {
    let log = open(disk, config);
    for round in 0..20 {
        append(&log, &format!("orders/{}", round % stream_count), b"an order");
        for _ in 0..25 {
            append(&log, "busy", &[7; 16_000]);
        }
        if round % 2 == 0 {
            write_index(&log);
        }
    }
    log
}

/// PREFIXREAD-2.
#[test]
fn a_quiet_prefix_costs_what_its_streams_cost() {
    for stream_count in [1, 10] {
        let disk = SimDisk::new(1);
        let mut config = config(1 << 20);
        let check = |replica: &ReplicaStreams| {
            // This opens the segments, so that neither measurement includes that.
            read(replica, "orders/", Lsn::NONE, HTTP_LIMITS);
            let by_prefix = bytes_read_by(&disk, || {
                assert_eq!(read(replica, "orders/", Lsn::NONE, HTTP_LIMITS).len(), 20);
            });
            // A read by name takes only its runs, so the measure is a read of the same batches.
            let streams = &replica.streams;
            let mut entries = Vec::new();
            for number in 0..stream_count {
                let stream = streams.stream(&format!("orders/{number}")).unwrap();
                let lsns = stream.first_lsn..stream.records_end();
                let query =
                    Query { stream_id: stream.id, key: Key::Sequence(0), lsns, entries_max: 20 };
                entries.extend(streams.search_index(&query).unwrap().entries);
            }
            assert_eq!(entries.len(), 20);
            let by_batch = bytes_read_by(&disk, || {
                for next in &entries {
                    streams.read_batch((&next.entry).into()).unwrap();
                }
            });
            let index_bytes: usize =
                index_files(&disk).iter().map(|name| disk.read_file(name).len()).sum();
            assert!(
                by_prefix <= by_batch + index_bytes as u64,
                "{by_prefix} bytes, and {by_batch} for the batches"
            );
        };

        let mut log = busy_log(&disk, &config, stream_count);
        check(log.replica_streams());
        for pack in [false, true] {
            log.close().unwrap();
            config.pack = pack;
            log = open(&disk, &config);
            check(log.replica_streams());
            check(&ReplicaStreams::of(log.log()).unwrap());
        }
    }
}

#[test]
fn a_prefix_with_many_streams_scans_until_the_index_is_cheaper() {
    let disk = SimDisk::new(1);
    let log = busy_log(&disk, &config(1 << 20), 1);
    for number in 0..1100 {
        append(&log, &format!("orders/new/{number}"), b"an order");
    }
    write_index(&log);

    let replica = log.replica_streams();
    let expected = scan(replica, "orders/", Lsn::NONE);
    let by_scan = bytes_read_by(&disk, || scan(replica, "orders/", Lsn::NONE));
    let by_prefix = bytes_read_by(&disk, || {
        assert!(read(replica, "orders/", Lsn::NONE, NO_LIMITS) == expected);
    });
    assert!(by_prefix > 1 << 20, "the streams were listed without a budget: {by_prefix} bytes");
    assert!(by_prefix < by_scan * 3 / 4, "{by_prefix} bytes, and {by_scan} for a scan");
}

#[test]
fn a_damaged_index_is_scanned_past_and_rebuilt() {
    let disk = SimDisk::new(1);
    let log = busy_log(&disk, &config(1 << 20), 1);
    for name in index_files(&disk) {
        disk.flip_bit(&name, 8 * 4096);
    }
    let read_orders = || {
        assert_eq!(read(log.replica_streams(), "orders/", Lsn::NONE, HTTP_LIMITS).len(), 20);
    };
    assert!(bytes_read_by(&disk, read_orders) > 4 << 20);
    // A read that scans does not notice each damaged file.
    for _ in 0..4 {
        write_index(&log);
        read_orders();
    }
    assert!(bytes_read_by(&disk, read_orders) < 256 << 10);
}

#[test]
fn streams_that_are_created_during_a_read_are_on_the_next_page() {
    let log = busy_log(&SimDisk::new(1), &config(1 << 20), 2);
    let replica = log.replica_streams();
    let page = Page::new(Lsn::FIRST, usize::MAX, usize::MAX);
    let mut first_read = PrefixRead::new(&replica.streams, "orders/", page, replica.table_lsn());
    first_read.step().unwrap();

    append(&log, "orders/new", b"in a new stream");
    append(&log, "orders/0", b"in an old stream");
    write_index(&log);
    let (records, next_lsn) = first_read.finish().unwrap();
    assert_eq!(records.len(), 20);

    let mut records: Vec<_> = records.into_iter().map(found).collect();
    records.extend(read(replica, "orders/", next_lsn, NO_LIMITS));
    assert_eq!(records, scan(replica, "orders/", Lsn::NONE));
}

#[test]
fn removed_and_damaged_records_are_errors() {
    let disk = SimDisk::new(1);
    let mut config = config(1 << 20);
    config.parity = false;
    let log = busy_log(&disk, &config, 1);
    let replica = log.replica_streams();

    let segment = disk.read_file(&file_name(1));
    let offset = segment.windows(8).position(|bytes| bytes == b"an order").unwrap();
    disk.flip_bit(&file_name(1), 8 * offset as u64);
    let result = replica.read_folder("orders/", Lsn::NONE, NO_LIMITS);
    assert!(matches!(result, Err(StreamError::Read(ReadError::Corrupt(_)))), "{result:?}");

    log.checkpoint().unwrap();
    append(&log, "busy", b"x");
    log.checkpoint().unwrap();
    assert!(log.log().trim(Lsn::new(300)).unwrap() > Lsn::FIRST);
    for prefix in ["orders/", "none/"] {
        let result = replica.read_folder(prefix, Lsn::FIRST, NO_LIMITS);
        assert!(matches!(result, Err(StreamError::Read(ReadError::OutOfRange { .. }))));
    }
}

/// The sequence numbers of lost records are assigned again, so their entries must not stay.
#[test]
fn the_index_forgets_the_records_that_a_repair_has_discarded() {
    let disk = SimDisk::new(1);
    let mut config = config(64 << 10);
    config.parity = false;
    let log = open(&disk, &config);
    append(&log, "a", b"intact");
    for _ in 0..5 {
        append(&log, "a", b"damaged");
    }
    for _ in 0..20 {
        append(&log, "busy", &[7; 16_000]);
    }
    log.close().unwrap();

    let segment = disk.read_file(&file_name(1));
    for offset in (0..segment.len()).filter(|&at| segment[at..].starts_with(b"damaged")) {
        disk.flip_bit(&file_name(1), 8 * offset as u64);
    }
    for name in disk.files().iter().filter(|name| matches!(classify(name), Name::Checkpoint(..))) {
        disk.remove_file(name);
    }
    repair_on(&disk, true).unwrap();

    let log = open(&disk, &config);
    log.accept_loss().unwrap();
    assert_eq!(log.append("a", &["new"; 10]).unwrap(), 1..11);
    // Eight files are merged into one.
    for _ in 0..8 {
        append(&log, "busy", b"x");
        write_index(&log);
    }
    assert_eq!(log.read("a", 3).unwrap().map(Result::unwrap).count(), 8);
    assert_eq!(read(log.replica_streams(), "a", Lsn::NONE, (2, usize::MAX)).len(), 11);
}
