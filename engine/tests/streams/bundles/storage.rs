//! Batches, truncations and packing with bundles.

use cairnlog_engine::disk::Disk as _;
use cairnlog_engine::offline::ForkReader;
use cairnlog_engine::replica::Replica;
use cairnlog_engine::streams::StreamReader;
use cairnlog_engine::{Log, Lsn};

use super::{RECORDS, Seen, Sent, bundled_batches, config, new_log, open};
use crate::common::{Random, config_of, sim};

#[test]
fn a_truncation_and_its_fork_keep_bundles_whole() {
    let (disk, log) = new_log(&config());
    let sent = Sent::new(&mut Random(1), disk.now_ms());
    log.append_all(&[sent.to("a")]).unwrap();
    // These two appends share a batch.
    let plain = log.submit("b", &["kept"]).unwrap();
    let bundle_lsn = log.log().end_lsn();
    log.append_all(&[sent.to("a")]).unwrap();
    plain.wait().unwrap();
    let all = Seen::all(log.log().iter(..).unwrap());
    let removed = Seen::all(log.log().iter(bundle_lsn..).unwrap());
    log.close().unwrap();

    let (log, _) = Log::open_on(sim(&disk), config()).unwrap();
    log.truncate(Lsn::new(bundle_lsn.get() + 5)).unwrap();
    assert_eq!(log.end_lsn(), bundle_lsn);
    let (lsn, epoch) = ForkReader::list_on(&disk).unwrap()[0];
    let mut fork = ForkReader::open_on(&disk, lsn, epoch).unwrap();
    assert_eq!(Seen::of(&fork.next_record().unwrap().unwrap()), removed[0]);
    ForkReader::open_on(&disk, lsn, epoch).unwrap().append_to(&log).unwrap();
    assert!(Seen::all(log.iter(..).unwrap()) == all);
    log.close().unwrap();

    let log = open(&disk);
    assert_eq!(log.info("a").unwrap().sequences, 0..u64::from(2 * RECORDS));
    assert_eq!(bundled_batches(&log), 2);
}

#[test]
fn the_limit_of_a_batch_counts_expanded_bundles() {
    let mut config = config();
    config.batch_bytes_max = 8 << 10;
    let (disk, log) = new_log(&config);
    let sent = Sent::new(&mut Random(1), disk.now_ms());
    let batches = log.log().stats().batches;
    let plain = log.submit("a", &["x"]).unwrap();
    log.append_all(&[sent.to("a")]).unwrap();
    plain.wait().unwrap();
    assert_eq!(log.log().stats().batches, batches + 2);
}

#[test]
fn dead_bytes_count_expanded_bundles() {
    let (disk, log) = new_log(&config());
    let sent = Sent::new(&mut Random(1), disk.now_ms());
    log.append_all(&[sent.to("a"), sent.to("b")]).unwrap();
    let bytes = log.info("a").unwrap().bytes;
    log.delete("a").unwrap();
    let usage = StreamReader::open_on(sim(&disk)).unwrap().usage().unwrap();
    assert_eq!((usage.living_bytes, usage.dead_bytes), (bytes, bytes));

    log.checkpoint().unwrap();
    log.close().unwrap();
    assert!(disk.files().iter().any(|name| name.ends_with(".streams")));
    let usage = StreamReader::open_on(sim(&disk)).unwrap().usage().unwrap();
    assert!(usage.dead_bytes > bytes / 2, "{} of {bytes}", usage.dead_bytes);
}

/// An index file spreads its bytes evenly over its LSNs, and here most of these bytes are dropped.
#[test]
fn dead_bytes_without_bundles_are_capped_by_the_segments() {
    let (disk, log) = new_log(&config_of(64 << 10));
    for _ in 0..40 {
        log.append("a", &[[b'x'; 15_000]]).unwrap();
    }
    log.append("b", &["x"; 400]).unwrap();
    log.checkpoint().unwrap();
    log.delete("a").unwrap();
    log.drop_unused().unwrap();
    let segments = log.log().stats().segments;
    log.close().unwrap();
    let usage = StreamReader::open_on(sim(&disk)).unwrap().usage().unwrap();
    assert!(
        usage.dead_bytes <= segments * (64 << 10),
        "{} in {segments} segments",
        usage.dead_bytes
    );
}

/// Fills three segments with appends of so many bundles each, packs them if that is worthwhile, and
/// returns how many are packed.
fn packed_segments(bundles: usize, block_bytes: u32) -> u64 {
    let mut config = config_of(256 << 10);
    config.block_bytes = block_bytes;
    config.batch_bytes_max = 200 << 10;
    let (disk, log) = new_log(&config);
    // Equal bundles would shrink to almost nothing if they were compressed again.
    let sent = Sent::new(&mut Random(1), disk.now_ms());
    let part = (1..bundles).fold(sent.to("a"), |part, _| sent.add_bundle(part));
    while log.log().stats().segments < 4 {
        log.append_all(std::slice::from_ref(&part)).unwrap();
    }
    let end_lsn = log.log().end_lsn();
    log.close().unwrap();

    let (replica, _) = Replica::open_on(sim(&disk), config).unwrap();
    replica.pack_sealed_segments().unwrap();
    let first = replica.log().iter(..end_lsn).unwrap().take(500);
    assert_eq!(Seen::all(first).len(), 500);
    replica.log().archive().packed
}

#[test]
fn a_segment_of_bundles_is_packed_only_to_remove_much_padding() {
    // In the first of these short segments, a quarter of the samples find the first operation.
    assert_eq!(packed_segments(16, 512), 1);
    assert_eq!(packed_segments(1, 4096), 3);
}

#[test]
fn one_long_batch_of_bundles_does_not_keep_a_segment_plain() {
    let mut config = config_of(1 << 20);
    config.batch_bytes_max = 900 << 10;
    config.inflight_bytes_max = 2 << 20;
    let (disk, log) = new_log(&config);
    let sent = Sent::new(&mut Random(1), disk.now_ms());
    let long = (1..70).fold(sent.to("a"), |part, _| sent.add_bundle(part));
    // Only the first batch in each 64 KiB can be sampled, which the second of these is.
    for _ in 0..2 {
        log.append_all(std::slice::from_ref(&long)).unwrap();
    }
    while log.log().stats().segments < 2 {
        log.append("b", &[[b'x'; 800]]).unwrap();
    }
    log.close().unwrap();

    let (replica, _) = Replica::open_on(sim(&disk), config).unwrap();
    replica.pack_sealed_segments().unwrap();
    assert_eq!(replica.log().archive().packed, 1);
}
