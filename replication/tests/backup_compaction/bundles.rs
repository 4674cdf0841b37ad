//! Backups of logs with bundles.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use cairnlog_backup::{BackupErasure, RestoreOptions, Target, count_key, verify};
use cairnlog_engine::errors::ReadError;
use cairnlog_engine::replica::Replica;
use cairnlog_engine::streams::{StreamAppend, StreamLog, StreamSettings};
use cairnlog_engine::{Config, LogReader, Lsn, offline};
use cairnlog_format::bundle::BundleCodec;
use cairnlog_format::bundle::samples::{SampleRecord, bundle_of, records_that_resist_removal};

use super::{Fixture, MARKER, files_with_marker, prune_all, store_at, streams_in};

/// A log at level 10 with the empty stream `s`. Compaction is paused.
fn fixture() -> Fixture {
    let mut config = Config::with_segment_bytes(1 << 20);
    config.compact = Some(false);
    let folder = tempfile::tempdir().unwrap();
    let directory = folder.path().join("log");
    StreamLog::open(&directory, config.clone()).unwrap().close().unwrap();
    Replica::open(&directory, config.clone()).unwrap().0.raise_to_level_10().unwrap();
    let log = StreamLog::open(&directory, config).unwrap();
    log.create("s", StreamSettings::default()).unwrap();
    let store = store_at(&folder.path().join("backup"));
    Fixture { log, store, packs: true, paths: 0.into(), folder }
}

/// 50 records, with the keys `k0` to `k9` in turn.
fn orders() -> Vec<SampleRecord> {
    let order = |number: u64| SampleRecord {
        timestamp: 1000 + number * 37 % 101,
        key: Some(format!("k{}", number % 10).into_bytes()),
        value: Some(format!("order {number} {}", "of a plum ".repeat(30)).into_bytes()),
        headers: Vec::new(),
    };
    (0..50).map(order).collect()
}

fn append_bundle(fixture: &Fixture, records: &[SampleRecord], codec: BundleCodec) {
    let bundle = bundle_of(records, codec).unwrap();
    let mut append = StreamAppend::to("s");
    append.push_bundle(&bundle);
    let first_lsn = fixture.end_lsn();
    fixture.log.append_all(&[append]).unwrap();
    let checked = fixture.log.log().each_batch(first_lsn..fixture.end_lsn(), |batch| {
        assert!(batch.unwrap().0.has_bundles);
        Ok::<(), ReadError>(())
    });
    checked.unwrap();
}

/// Appends dead records until the next segment begins.
fn end_segment(fixture: &Fixture) {
    let segments = fixture.log.log().stats().segments;
    while fixture.log.log().stats().segments == segments {
        fixture.append("filler", &vec![7; 100_000]);
    }
    fixture.log.delete("filler").unwrap();
}

/// Erases what is dead now from the backup, and returns the result with the `end_lsn`.
fn erase(fixture: &Fixture) -> (BackupErasure, Lsn) {
    let end_lsn = fixture.end_lsn();
    fixture.log.append_all(&[StreamAppend::to_log().erasing(end_lsn)]).unwrap();
    end_segment(fixture);
    fixture.log.checkpoint().unwrap();
    (fixture.erase_in(Arc::clone(&fixture.store), end_lsn).unwrap(), end_lsn)
}

/// Restores the backup, and returns how many records with a key the result stores, live or dead.
fn restored_records(fixture: &Fixture, options: RestoreOptions) -> usize {
    assert!(verify(&*fixture.store, true, &mut |_| ()).unwrap().damaged.is_empty());
    let restored = fixture.restore_from(&*fixture.store, options).unwrap();
    assert!(streams_in(&restored) == streams_in(&fixture.directory()));
    let report = offline::verify(&restored, &mut |_, _| ()).unwrap();
    assert!(report.is_whole(), "{report:?}");
    let reader = LogReader::open(&restored).unwrap();
    let records = reader.iter(..).unwrap().skipping_removed().map(Result::unwrap);
    records.filter(|record| record.envelope().key().is_some()).count()
}

/// Zstd would halve the hexadecimal digits, which lz4 leaves as they are.
fn hexadecimal_records(count: u64) -> Vec<SampleRecord> {
    let record = |number: u64| {
        let digits = [number, !number].map(|seed| blake3::hash(&seed.to_le_bytes()).to_hex());
        let value = format!("{}{}{}", digits[0], digits[1], " ".repeat(150));
        SampleRecord { value: Some(value.into_bytes()), ..SampleRecord::default() }
    };
    (0..count).map(record).collect()
}

#[test]
fn an_object_is_compressed_unless_it_consists_of_bundles() {
    // Short bundles leave most of their blocks empty.
    for (count, is_compressed) in [(32, true), (300, false)] {
        let fixture = fixture();
        let records = hexadecimal_records(count);
        (0..8).for_each(|_| append_bundle(&fixture, &records, BundleCodec::Lz4));
        fixture.back_up();
        let name = fixture.manifest().spans[0].objects[0].name();
        let (stored, _) = fixture.store.get(&name).unwrap().unwrap();
        assert_eq!(stored.starts_with(b"CLpk"), is_compressed, "{count}");
    }
}

/// Without a trim the index decides, and with one the prune reads the object.
#[test]
fn a_prune_rewrites_an_object_of_bundles_only_for_its_dead_records() {
    let records = hexadecimal_records(300);
    for (first_sequence, is_rewritten) in [(None, false), (Some(1), false), (Some(3000), true)] {
        let fixture = fixture();
        fixture.turn_compaction_on();
        append_bundle(&fixture, &records, BundleCodec::Lz4);
        fixture.log.commit("s", "billing", 1).unwrap();
        let segments = fixture.log.log().stats().segments;
        while fixture.log.log().stats().segments == segments {
            append_bundle(&fixture, &records, BundleCodec::Lz4);
        }
        if let Some(first_sequence) = first_sequence {
            fixture.log.trim("s", first_sequence).unwrap();
        }
        fixture.back_up();
        prune_all(&*fixture.store).unwrap();
        let objects = fixture.manifest().spans.remove(0).objects;
        let longest = objects.iter().max_by_key(|object| object.bytes).unwrap();
        assert_eq!(longest.is_compacted(), is_rewritten, "{first_sequence:?}");
    }
}

#[test]
fn a_restore_to_an_lsn_inside_a_bundle_ends_before_it() {
    let fixture = fixture();
    append_bundle(&fixture, &orders(), BundleCodec::Lz4);
    let (lsn, expected) = (fixture.end_lsn(), streams_in(&fixture.directory()));
    append_bundle(&fixture, &orders(), BundleCodec::Zstd);
    fixture.back_up();
    assert_eq!(restored_records(&fixture, RestoreOptions::default()), 100);
    let options = RestoreOptions::default().with_target(Target::Lsn(lsn.plus(20)));
    assert!(streams_in(&fixture.restore_from(&*fixture.store, options).unwrap()) == expected);
}

#[test]
fn a_prune_and_a_tight_restore_remove_records_from_bundles() {
    let fixture = fixture();
    fixture.turn_compaction_on();
    append_bundle(&fixture, &orders(), BundleCodec::Lz4);
    append_bundle(&fixture, &orders(), BundleCodec::Zstd);
    fixture.fill("noise", 20);
    fixture.log.delete("noise").unwrap();
    fixture.log.trim("s", 70).unwrap();
    end_segment(&fixture);
    fixture.back_up();

    let mut tight = RestoreOptions::default();
    tight.free_bytes_max = Some(4 << 20);
    assert_eq!(restored_records(&fixture, tight), 30);
    assert_eq!(restored_records(&fixture, RestoreOptions::default()), 100);
    prune_all(&*fixture.store).unwrap();
    assert_eq!(restored_records(&fixture, RestoreOptions::default()), 30);
}

#[test]
fn an_erasure_removes_records_from_a_bundle_and_the_rest_is_searched() {
    let fixture = fixture();
    append_bundle(&fixture, &orders(), BundleCodec::Lz4);
    fixture.back_up();
    for (first_sequence, with_key) in [(1, 4), (25, 2)] {
        fixture.log.trim("s", first_sequence).unwrap();
        let (erasure, end_lsn) = erase(&fixture);
        assert!(erasure.restorable_from_lsn().is_some(), "{erasure:?}");
        let stored = restored_records(&fixture, RestoreOptions::default());
        assert_eq!(stored as u64, 50 - first_sequence);
        let count = count_key(&*fixture.store, &BTreeSet::from(["s"]), b"k0", end_lsn);
        assert_eq!(count.unwrap(), with_key);
    }
}

/// ERASE-4.
#[test]
fn a_backup_names_the_trim_for_a_bundle_that_does_not_fit() {
    let fixture = fixture();
    append_bundle(&fixture, &records_that_resist_removal(4000), BundleCodec::Zstd);
    fixture.append(MARKER, MARKER.as_bytes());
    fixture.back_up();
    fixture.log.delete(MARKER).unwrap();
    fixture.log.trim("s", 1).unwrap();

    let needed = BackupErasure::NeedsTrims(BTreeMap::from([("s".to_owned(), 4000)]));
    let (erasure, end_lsn) = erase(&fixture);
    assert_eq!(erasure, needed);
    assert_eq!(files_with_marker(&fixture.backup()), [""; 0]);
    // This attempt rewrites no object.
    assert_eq!(fixture.erase_in(Arc::clone(&fixture.store), end_lsn).unwrap(), needed);

    fixture.log.trim("s", 4000).unwrap();
    assert!(erase(&fixture).0.restorable_from_lsn().is_some());
    assert_eq!(restored_records(&fixture, RestoreOptions::default()), 0);
}
