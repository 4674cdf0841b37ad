//! What the index saves, that it changes no result, and prunes that go on after a stop.

use std::collections::BTreeSet;
use std::io::Read;
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::sync::Arc;

use cairnlog_backup::{
    BackupError, Copier, Kept, LogBackup, Object, Progress, Replaced, Replayed, ScrubHost,
    ScrubRound, ScrubSettings, Span, Store, StoreError, Target, Version, count_key, erase_copied,
    prune, prune_before, read_manifest,
};
use cairnlog_datadir::wall_clock::now_ms;
use cairnlog_engine::Lsn;
use cairnlog_engine::replica::LogPosition;
use cairnlog_engine::streams::server::StreamHistory;
use cairnlog_engine::streams::{NewRecord, StreamAppend, StreamSettings};
use parking_lot::Mutex;
use serde_json::json;

use super::{Fixture, MARKER, files_in, files_with_marker, hooked, prune_all, store_at};

/// A segment has space for one record of this length.
const LONG_BYTES: usize = 45_000;

/// A store that notes the name and the length of each download.
#[derive(Debug)]
struct Counting {
    store: Arc<dyn Store>,
    downloads: Mutex<Vec<(String, usize)>>,
}

impl Counting {
    fn new(store: &Arc<dyn Store>) -> Counting {
        Counting { store: Arc::clone(store), downloads: Mutex::default() }
    }

    fn count(&self, prefix: &str) -> usize {
        self.downloads.lock().iter().filter(|(name, _)| name.starts_with(prefix)).count()
    }

    fn bytes(&self) -> usize {
        self.downloads.lock().iter().map(|(_, bytes)| bytes).sum()
    }
}

impl Store for Counting {
    fn get(&self, name: &str) -> Result<Option<(Vec<u8>, Version)>, StoreError> {
        let found = self.store.get(name)?;
        let bytes = found.as_ref().map_or(0, |(content, _)| content.len());
        self.downloads.lock().push((name.to_owned(), bytes));
        Ok(found)
    }

    fn head(&self, name: &str) -> Result<Option<(u64, Version)>, StoreError> {
        self.store.head(name)
    }

    fn list(&self, folder: &str) -> Result<Vec<String>, StoreError> {
        self.store.list(folder)
    }

    fn put(&self, name: &str, bytes: Vec<u8>) -> Result<(), StoreError> {
        self.store.put(name, bytes)
    }

    fn replace(&self, name: &str, bytes: Vec<u8>, version: Option<&Version>) -> Replaced {
        self.store.replace(name, bytes, version)
    }

    fn delete(&self, name: &str) -> Result<(), StoreError> {
        self.store.delete(name)
    }
}

/// A server that has nothing to repair.
struct Host;

impl ScrubHost for Host {
    fn may_continue(&self) -> bool {
        true
    }

    fn now_ms(&self) -> u64 {
        now_ms()
    }

    fn batches(&self, _: LogPosition, _: usize) -> Option<Vec<u8>> {
        None
    }

    fn checkpoint(&self, _: u64) -> Option<Box<dyn Read>> {
        None
    }

    fn report_repair(&self, _: &str, _: &str) {}

    fn report_damage(&self, name: &str, fault: &str) {
        panic!("{name} is {fault}");
    }
}

/// The name and the bytes of each file of an index.
type IndexFiles = Vec<(String, Vec<u8>)>;

fn index_in(store: &dyn Store) -> IndexFiles {
    let mut files = IndexFiles::new();
    for file_name in store.list("index").unwrap() {
        let name = format!("index/{file_name}");
        let bytes = store.get_content(&name).unwrap().unwrap();
        files.push((name, bytes));
    }
    files.sort();
    files
}

/// Verifies the backup as a server does, and returns the index that this has written.
fn verified_index(store: &dyn Store) -> IndexFiles {
    ScrubRound::load(store, &Host, ScrubSettings::default()).unwrap().run().unwrap();
    index_in(store)
}

/// A copy of the backup with this index. Its newest checkpoint counts as checked, because the check
/// would read the objects, and correct the index.
fn clone_with(fixture: &Fixture, index: &[(String, Vec<u8>)]) -> PathBuf {
    let clone = fixture.clone_backup();
    let store = store_at(&clone);
    for (name, bytes) in index {
        store.put(name, bytes.clone()).unwrap();
    }
    let newest = fixture.manifest().spans.remove(0).checkpoints.pop().unwrap();
    let checked = json!({"lsn": newest.lsn, "time_ms": newest.time_ms});
    let round = json!({"lsn": 0, "time_ms": 0, "segment": 0, "checked": checked});
    store.put("compacted.json", round.to_string().into_bytes()).unwrap();
    clone
}

fn back_up_compressed(fixture: &Fixture) {
    fixture.log.checkpoint().unwrap();
    let mut copier = Copier::new(Arc::clone(&fixture.store)).with_packing(true);
    copier.copy(&mut fixture.source(), true, &mut |_| ()).unwrap();
    fixture.wait_past_checkpoint();
}

fn object_of_segment(fixture: &Fixture, segment: u64) -> Object {
    let objects = fixture.manifest().spans.remove(0).objects;
    objects.into_iter().find(|object| object.end.segment == segment).unwrap()
}

fn spans_in(store: &dyn Store) -> Vec<Span> {
    read_manifest(store).unwrap().spans
}

fn erase_before(store: &dyn Store, end_lsn: Lsn) {
    let erasure = erase_copied(store, end_lsn, &mut |_| Ok(())).unwrap();
    assert!(erasure.restorable_from_lsn().is_some(), "{erasure:?}");
}

/// Prunes up to the newest checkpoint as a leader does, which is deposed once `is_deposed` says so.
/// Returns whether the prune has finished.
fn prune_until(store: &dyn Store, mut is_deposed: impl FnMut(Progress) -> bool) -> bool {
    let result = prune_before(store, now_ms(), &mut |progress| {
        if is_deposed(progress) { Err(BackupError::Busy) } else { Ok(()) }
    });
    assert!(matches!(result, Ok(None) | Err(BackupError::Busy)), "{result:?}");
    result.is_ok()
}

/// A backup of about 12 segments with three checkpoints, and an LSN after its last deletion. Most
/// segments have only live records of `old` and `kept`. A `rare` stream has two records. It is
/// deleted if it is [`MARKER`].
fn with_rare_stream(rare: &str) -> (Fixture, Lsn) {
    let fixture = Fixture::paused();
    fixture.turn_compaction_on();
    fixture.fill("brief", 4);
    fixture.log.trim("brief", 4).unwrap();
    fixture.fill("old", 8);
    fixture.append(rare, rare.as_bytes());
    let keyed = StreamAppend::to("keyed").creating(StreamSettings::default());
    fixture.log.append_all(&[keyed.whole(NewRecord::new(b"value").key("key"))]).unwrap();
    fixture.back_up();
    fixture.fill("old", 20);
    fixture.back_up();
    fixture.fill("old", 6);
    fixture.append(rare, rare.as_bytes());
    if rare == MARKER {
        fixture.log.delete(MARKER).unwrap();
    }
    fixture.log.trim("old", 6).unwrap();
    let end_lsn = fixture.end_lsn();
    fixture.fill("old", 20);
    fixture.back_up();
    (fixture, end_lsn)
}

/// All that a restore learns from a replay.
fn describe(Replayed { history, damaged, is_whole }: &Replayed) -> String {
    let mut text = format!("{} {} {damaged:?} {is_whole}", history.end_lsn(), history.time_ms());
    for one in history.ended().iter().cloned().chain(history.list("")) {
        let end = (one.end_lsn, one.end_ms, one.end_ms_lsn);
        text += &format!("\n{:?} {:?} {end:?} {:?}", one.info, one.fate, one.unseen);
    }
    text
}

/// Finds and reads the deleted stream, and counts a key. Returns how many objects each step reads.
fn read_rare_records(store: &Arc<dyn Store>, expected: &str) -> [usize; 3] {
    let store = Counting::new(store);
    let backup = LogBackup::all(&store, false).unwrap().remove(0);
    let history = StreamHistory::new(|_: &str| true);
    let replayed = backup.search(history, Target::End, &mut |_| ()).unwrap();
    assert_eq!(describe(&replayed), expected, "LEAP-1");
    let searched = store.count("segments/");

    let mut records = Vec::new();
    let absent = backup.extract(
        &[&replayed.history.ended()[0]],
        &mut |_, read| {
            records.push(read.record.bytes().to_vec());
            Ok(())
        },
        &mut |_| (),
    );
    assert!(absent.unwrap()[0].is_empty());
    assert_eq!(records, vec![MARKER.as_bytes().to_vec(); 2]);
    let extracted = store.count("segments/") - searched;

    let count = count_key(&store, &BTreeSet::from(["keyed"]), b"key", backup.end_lsn());
    assert_eq!(count.unwrap(), 1);
    [searched, extracted, store.count("segments/") - searched - extracted]
}

/// Reads the deleted stream as a period. Returns how many objects the second pass reads.
fn read_rare_period(store: &Arc<dyn Store>) -> usize {
    let store = Counting::new(store);
    let backup = LogBackup::all(&store, false).unwrap().remove(0);
    let is_watched = |name: &str| name == MARKER;
    let newest = backup.history_near(Target::End, is_watched).unwrap();
    let period = backup.search_period(&(0..u64::MAX), &newest, is_watched, &mut |_| ()).unwrap();
    let searched = store.count("segments/");

    let mut offsets = Vec::new();
    let lacks = period.read(
        &mut |records| {
            offsets.extend(records.iter().map(|(_, record)| record.sequence));
            ControlFlow::Continue(())
        },
        &mut |_| (),
    );
    assert_eq!((offsets, lacks.unwrap()), (vec![0, 1], Vec::new()));
    store.count("segments/") - searched
}

/// CONTENTS-1, BACKUPINDEX-1, LEAP-1.
#[test]
fn no_state_of_the_index_changes_a_result() {
    let (fixture, end_lsn) = with_rare_stream(MARKER);
    let backup = LogBackup::all(&*fixture.store, false).unwrap().remove(0);
    let replayed = backup.replay(StreamHistory::new(|_: &str| true), Target::End, &mut |_| ());
    let expected = describe(&replayed.unwrap());
    let without_index = read_rare_records(&fixture.store, &expected);
    let pruned = store_at(&clone_with(&fixture, &[]));
    assert!(prune_all(&*pruned).unwrap().compacted_objects > 0);
    let erased = store_at(&clone_with(&fixture, &[]));
    erase_before(&*erased, end_lsn);

    let intact = verified_index(&*store_at(&fixture.clone_backup()));
    let mut corrupt = intact.clone();
    corrupt[0].1[40] ^= 1;
    // Both have entries for the same places in the log, and show no dead record of the marker.
    let stale = index_in(&*erased);
    let undone = verified_index(&*with_rare_stream("kept").0.store);
    for (state, index) in [
        ("intact", &intact),
        ("unreachable", &intact),
        ("corrupt", &corrupt),
        ("stale", &stale),
        ("undone", &undone),
    ] {
        println!("the index is {state}");
        assert!(!index.is_empty());
        let folders = [(); 2].map(|()| clone_with(&fixture, index));
        let [to_prune, to_erase] = folders.each_ref().map(|folder| {
            hooked(&store_at(folder), move |_, name, _| {
                state != "unreachable" || !name.starts_with("index")
            })
        });
        let reads = read_rare_records(&to_prune, &expected);
        let period_reads = read_rare_period(&to_prune);
        if state == "intact" {
            assert_eq!(period_reads, 2);
            assert!(reads[0] + 3 <= without_index[0], "{reads:?} {without_index:?}");
            assert_eq!(reads[1..], [2, 1], "{without_index:?}");
        }
        prune_all(&*to_prune).unwrap();
        assert_eq!(spans_in(&*to_prune), spans_in(&*pruned));
        erase_before(&*to_erase, end_lsn);
        assert_eq!(spans_in(&*to_erase), spans_in(&*erased));
        assert_eq!(files_with_marker(&folders[1]), [""; 0]);
    }
}

/// LEAP-1.
#[test]
fn a_search_ends_where_a_replay_does() {
    let (fixture, _) = with_rare_stream(MARKER);
    // The first object is compacted, so the search begins with a table that is not exact.
    let kept = Kept { checkpoints: 3, time: None };
    assert!(prune(&*fixture.store, kept, true, &mut |_| ()).unwrap().compacted_objects > 0);
    assert!(!verified_index(&*fixture.store).is_empty());
    let backup = LogBackup::all(&*fixture.store, false).unwrap().remove(0);
    for object in fixture.manifest().spans[0].objects.iter().step_by(2) {
        for target in [Target::Lsn(object.end.lsn), Target::Time(object.last_ms)] {
            let history = || StreamHistory::new(|_: &str| true);
            let searched = backup.search(history(), target, &mut |_| ()).unwrap();
            let replayed = backup.replay(history(), target, &mut |_| ()).unwrap();
            assert_eq!(describe(&searched), describe(&replayed), "{target:?}");
        }
    }
}

#[test]
fn a_second_erasure_downloads_under_a_twentieth() {
    let fixture = Fixture::paused();
    fixture.turn_compaction_on();
    let mut random = blake3::Hasher::new().finalize_xof();
    let mut record = vec![0; LONG_BYTES];
    for number in 1..=160_u64 {
        random.fill(&mut record);
        fixture.append("orders", &record);
        // The first erasure rewrites the objects with an operation.
        if number.is_multiple_of(8) {
            fixture.log.commit("orders", "billing", number).unwrap();
        }
        if number == 70 {
            fixture.append(MARKER, MARKER.as_bytes());
        }
    }
    let erase_what_is_dead = || {
        let end_lsn = fixture.end_lsn();
        fixture.append("orders", &vec![0_u8; LONG_BYTES]);
        fixture.append("orders", &vec![0_u8; LONG_BYTES]);
        back_up_compressed(&fixture);
        let store = Counting::new(&fixture.store);
        erase_before(&store, end_lsn);
        store.bytes()
    };
    let first_bytes = erase_what_is_dead();
    fixture.log.delete(MARKER).unwrap();
    let second_bytes = erase_what_is_dead();

    let stored_bytes: usize = files_in(&fixture.backup()).values().map(Vec::len).sum();
    assert!(first_bytes < stored_bytes / 2 * 3, "{first_bytes} of {stored_bytes}");
    assert!(second_bytes < stored_bytes / 20, "{second_bytes} of {stored_bytes}");
    assert_eq!(files_with_marker(&fixture.backup()), [""; 0]);
    fixture.assert_restores(&*fixture.store);
}

/// CONTENTS-2. Each object has a dead operation, as with idempotent producers.
#[test]
fn a_prune_skips_what_it_would_leave_as_it_is() {
    let fixture = Fixture::paused();
    fixture.turn_compaction_on();
    for stream in ["old", MARKER] {
        for next in 1..=8 {
            fixture.fill(stream, 2);
            fixture.log.commit("kept", "billing", next).unwrap();
        }
    }
    fixture.log.delete(MARKER).unwrap();
    fixture.fill("later", 6);
    back_up_compressed(&fixture);
    let mostly_alive = object_of_segment(&fixture, 2).name();

    let without_index = Counting::new(&store_at(&clone_with(&fixture, &[])));
    assert!(prune_all(&without_index).unwrap().compacted_objects >= 2);
    let index = verified_index(&*store_at(&fixture.clone_backup()));
    let with_index = Counting::new(&store_at(&clone_with(&fixture, &index)));
    prune_all(&with_index).unwrap();
    assert_eq!(spans_in(&with_index), spans_in(&without_index));
    assert_eq!([without_index.count(&mostly_alive), with_index.count(&mostly_alive)], [1, 0]);
}

#[test]
fn a_stopped_check_goes_on_at_a_later_checkpoint() {
    let (fixture, _) = with_rare_stream(MARKER);
    let twin = store_at(&fixture.clone_backup());
    prune_all(&*twin).unwrap();
    let between_checkpoints = object_of_segment(&fixture, 5).name();

    assert!(!prune_until(&*fixture.store, |read| read.done_bytes > read.total_bytes / 4 * 3));
    let store = Counting::new(&fixture.store);
    assert!(prune_until(&store, |_| false));
    assert_eq!(store.count(&between_checkpoints), 0);
    assert_eq!(spans_in(&store), spans_in(&*twin));
}

/// RESUMING-1.
#[test]
fn a_stopped_prune_forgets_no_object() {
    let fixture = Fixture::paused();
    fixture.fill("old", 16);
    fixture.fill(MARKER, 12);
    fixture.log.delete(MARKER).unwrap();
    fixture.turn_compaction_on();
    fixture.fill("later", 6);
    fixture.back_up();
    let twin = store_at(&clone_with(&fixture, &[]));
    assert!(prune_all(&*twin).unwrap().compacted_objects >= 2);
    let second = object_of_segment(&fixture, 2).name();

    for last_object in 3.. {
        let backup = clone_with(&fixture, &[]);
        let mut objects = 0;
        let is_deposed = |_: Progress| {
            objects += 1;
            objects == last_object
        };
        if prune_until(&*store_at(&backup), is_deposed) {
            assert!(last_object > 5, "{last_object}");
            break;
        }
        // The next prune does not depend on the index.
        std::fs::remove_dir_all(backup.join("index")).unwrap();
        let store = Counting::new(&store_at(&backup));
        assert!(prune_until(&store, |_| false));
        assert_eq!(store.count(&second), 0, "{last_object}");
        assert_eq!(spans_in(&store), spans_in(&*twin), "{last_object}");
    }
}

#[test]
fn a_prune_deletes_the_index_of_what_it_cuts() {
    let fixture = Fixture::paused();
    let record = vec![0; LONG_BYTES];
    (0..20).for_each(|_| fixture.append("early", &record));
    fixture.back_up();
    fixture.log.delete("early").unwrap();
    let first_lsn = fixture.end_lsn();
    (0..3).for_each(|_| fixture.append("late", &record));
    fixture.log.checkpoint().unwrap();
    assert!(fixture.log.log().trim(first_lsn).unwrap() > Lsn::FIRST);
    fixture.back_up();

    let before = verified_index(&*fixture.store);
    assert_eq!(before.len(), 2);
    prune_all(&*fixture.store).unwrap();
    assert_eq!(index_in(&*fixture.store), before[1..]);
}
