//! The format does not change: the directory `fixtures/v1` opens and contains the original records,
//! and the same appends write the same bytes. `streams` does the same for a log with streams, and
//! `level_10` for a log that a server has raised.
//!
//! For an intended change, raise the version (FORMAT.md, "Versions"), keep the old directory, and
//! create a new one:
//!
//! ```text
//! cargo test -p cairnlog-engine --test all write_the_fixture -- --ignored
//! ```
//!
//! The disk is simulated, with its own clock and ids. So the bytes depend only on the appends, not
//! on the number of operations.

mod disk;
mod level_10;
mod streams;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use cairnlog_engine::disk::{BackendChoice, Disk};
use cairnlog_engine::offline::verify_on;
use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::{Config, Log, LogReader, Lsn, Records, Verdict};
use cairnlog_format::segment::file_name;
use cairnlog_format::superblock::Superblock;
use cairnlog_format::version::VERSION;
use cairnlog_format::watermark::Watermark;

use disk::FixedDisk;

/// Bytes of a copy of the superblock, and of a block of the watermark.
const COPY_BYTES: usize = 4096;
const CELL: &[u8] = b"golden";
/// The last segment is being written; the others are sealed.
const SEGMENTS: u64 = 2;

/// Sets everything that affects the bytes, because defaults can change.
fn config() -> Config {
    let mut config = Config::default();
    config.segment_bytes = 64 << 10;
    config.block_bytes = 512;
    config.record_bytes_max = 32 << 10;
    config.batch_bytes_max = 16 << 10;
    config.inflight_bytes_max = 1 << 20;
    config.log_id = Some(disk::fixed_id(1));
    config.lineage_id = Some(disk::fixed_id(2));
    config
}

/// A record that starts with its LSN.
fn record(lsn: u64, bytes: usize) -> Vec<u8> {
    let mut record = format!("record {lsn} ").into_bytes();
    while record.len() < bytes {
        let next = (lsn + record.len() as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        record.push(next.to_le_bytes()[7]);
    }
    record.truncate(bytes);
    record
}

/// An appended record: its epoch, time and bytes.
struct Appended {
    epoch: u64,
    time_ms: u64,
    bytes: Vec<u8>,
}

/// Opens the log twice and appends in every way: an empty record, a large one, and enough for a
/// second segment.
fn append_all(still: &Arc<FixedDisk>) -> Vec<Appended> {
    let mut appended: Vec<Appended> = Vec::new();
    for epoch in 1..=2 {
        let (log, report) =
            Log::open_on(Arc::clone(still) as Arc<dyn Disk>, config()).expect("it opens");
        assert_eq!(report.epoch.get(), epoch);
        let groups: [&[usize]; 6] =
            [&[0], &[11, 0, 300], &[20_000], &[5000, 1, 700], &[100, 100], &[9000]];
        for (method, sizes) in groups.iter().enumerate() {
            still.step();
            let group: Vec<Vec<u8>> = (appended.len() as u64 + 1..)
                .zip(*sizes)
                .map(|(lsn, bytes)| record(lsn, *bytes))
                .collect();
            append(&log, method, &group);
            let time_ms = still.now_ms();
            appended.extend(group.into_iter().map(|bytes| Appended { epoch, time_ms, bytes }));
            assert_eq!(log.durable_lsn().get(), appended.len() as u64 + 1);
        }
        log.set_cell(CELL).expect("nothing fails");
        assert_eq!(log.stats().segments, epoch.min(SEGMENTS));
        log.close().expect("nothing fails");
    }
    appended
}

/// Each batch has the records of one call, because the format does not define how calls are
/// grouped.
fn append(log: &Log, method: usize, group: &[Vec<u8>]) {
    if method.is_multiple_of(3) {
        log.append_batch(group).expect("nothing fails");
        return;
    }
    for record in group {
        if method % 3 == 1 {
            log.submit(record).expect("nothing fails").wait().expect("nothing fails");
        } else {
            log.append_buffered(record).expect("nothing fails");
            log.sync().expect("nothing fails");
        }
    }
}

/// The bytes that the current code writes.
fn written_now() -> (SimDisk, Vec<Appended>) {
    let still = Arc::new(FixedDisk::new(&SimDisk::new(1)));
    let appended = append_all(&still);
    (still.disk.clone(), appended)
}

fn fixture() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/fixtures/v{VERSION}"))
}

/// The files of the fixture: all except prepared segments.
fn names() -> Vec<String> {
    let names = ["superblock", "watermark"].map(str::to_owned);
    names.into_iter().chain((1..=SEGMENTS).map(file_name)).collect()
}

fn read_fixture(name: &str) -> Vec<u8> {
    let path = fixture().join(name);
    std::fs::read(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

fn check_records(records: Records, appended: &[Appended]) {
    let mut lsn = Lsn::FIRST;
    for record in records {
        let record = record.expect("nothing is damaged");
        let expected = &appended[usize::try_from(lsn.get()).expect("64-bit targets") - 1];
        assert_eq!(record.lsn, lsn);
        assert_eq!((record.epoch.get(), record.time_ms), (expected.epoch, expected.time_ms));
        assert!(record.bytes() == expected.bytes, "LSN {lsn}");
        lsn = lsn.next();
    }
    assert_eq!(lsn.get(), appended.len() as u64 + 1);
}

#[test]
fn the_old_format_can_be_read() {
    let (_, appended) = written_now();
    let disk = SimDisk::new(2);
    for name in names() {
        disk.write_file(&name, &read_fixture(&name));
    }
    let verified = verify_on(&disk, &mut |_, _| {}).expect("there is a log");
    assert!(verified.is_whole() && verified.notes.is_empty(), "{verified:?}");
    assert_eq!((verified.segments, verified.records), (SEGMENTS, appended.len() as u64));
    let reader = LogReader::open_on(Arc::new(disk.clone())).expect("there is a log");
    check_records(reader.iter(..).expect("the range is the log's own"), &appended);

    let (log, report) = Log::open_on(Arc::new(disk), config()).expect("nothing is damaged");
    assert_eq!(report.verdict, Verdict::Clean);
    assert_eq!((report.segments, report.segments_scanned), (SEGMENTS, 1));
    assert_eq!((report.epoch.get(), report.start_counter), (3, 3));
    assert_eq!(report.end_lsn.get(), appended.len() as u64 + 1);
    assert_eq!(report.evidence_lsn, report.end_lsn, "the watermark is understood");
    assert_eq!(log.cell(), CELL);
    check_records(log.iter(..).expect("the range is the log's own"), &appended);
    let times: Vec<u64> = appended.iter().map(|a| a.time_ms).collect();
    for (time_ms, lsn) in times.iter().zip(1..) {
        let first = times.partition_point(|t| t < time_ms) as u64 + 1;
        assert_eq!(log.lsn_at_time(*time_ms).expect("nothing is damaged").get(), first, "{lsn}");
    }
    assert_eq!(log.append(b"more").expect("the log goes on"), report.end_lsn);
}

#[test]
fn the_old_format_can_be_read_on_a_real_disk() {
    let (_, appended) = written_now();
    let name = format!("golden-{}", std::process::id());
    let directory = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
    std::fs::create_dir_all(&directory).expect("the target directory can be written");
    for name in names() {
        std::fs::write(directory.join(&name), read_fixture(&name)).expect("there is space");
    }
    let mut config = config();
    config.backend = BackendChoice::Blocking;
    let reader = LogReader::open(&directory).expect("there is a log");
    check_records(reader.iter(..).expect("the range is the log's own"), &appended);
    let (log, report) = Log::open(&directory, config).expect("nothing is damaged");
    assert_eq!(report.verdict, Verdict::Clean);
    check_records(log.iter(..).expect("the range is the log's own"), &appended);
    log.close().expect("nothing fails");
    std::fs::remove_dir_all(&directory).expect("it is ours");
}

/// Compares headers, batches, index, trailer and the zeros between them.
#[test]
fn the_format_of_segments_is_unchanged() {
    let (disk, _) = written_now();
    for name in (1..=SEGMENTS).map(file_name) {
        let old = read_fixture(&name);
        let new = disk.read_file(&name);
        assert_eq!(old.len(), new.len(), "{name}");
        let differs = old.iter().zip(&new).position(|(old, new)| old != new);
        assert_eq!(differs, None, "{name} differs at this byte");
    }
}

/// Compares superblock and watermark without their counters and checksums: the format does not
/// define how often they are written.
#[test]
fn the_format_of_superblock_and_watermark_is_unchanged() {
    let (disk, _) = written_now();
    for name in ["superblock", "watermark"] {
        let old = newest(name, &read_fixture(name));
        let new = newest(name, &disk.read_file(name));
        let differs = old.iter().zip(&new).position(|(old, new)| old != new);
        assert_eq!(differs, None, "{name} differs at this byte");
    }
}

/// The newest block of the file, without its counter and checksum.
fn newest(name: &str, content: &[u8]) -> Vec<u8> {
    let sequence = |block: &[u8]| match name {
        "superblock" => Superblock::decode(block).map(|superblock| superblock.sequence),
        _ => Watermark::decode(block).map(|watermark| watermark.sequence),
    };
    let newest = content.chunks(COPY_BYTES).max_by_key(|block| sequence(block).unwrap_or_default());
    let mut block = newest.expect("the file has two blocks").to_vec();
    assert!(sequence(&block).is_ok(), "{name} has a whole block");
    block[8..16].fill(0);
    block[COPY_BYTES - 4..].fill(0);
    block
}

#[test]
#[ignore = "tool: creates the fixture; run it only for a new format version"]
fn write_the_fixture() {
    let (disk, _) = written_now();
    std::fs::create_dir_all(fixture()).expect("the source can be written");
    for name in names() {
        std::fs::write(fixture().join(&name), disk.read_file(&name)).expect("there is space");
    }
}
