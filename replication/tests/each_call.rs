//! Each I/O call of a backup, a restore, a verification and a prune fails: those of the log's disk,
//! and those of the backup's store. `sweep` has the rule.

mod content;
mod fixture;
mod store;
#[path = "../../engine/tests/common/sweep.rs"]
mod sweep;

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use cairnlog_backup::recovery::backup_extents;
use cairnlog_backup::{
    BackupError, Kept, LogBackup, RestoreError, RestoreOptions, Restored, Store, Target, prune,
    read_manifest, restore, restore_first_log_on, verify,
};
use cairnlog_engine::Lsn;
use cairnlog_engine::sim::{PowerCut, SimDisk};
use tempfile::TempDir;

use self::content::{Content, Streams};
use self::fixture::{Fixture, Form, back_up};
use self::store::{FailingStore, MANIFEST, THROTTLED};
use self::sweep::{Faults, sweep};

const FORMS: [Form; 3] = [Form::Plain, Form::Packed, Form::Compacted];

/// Whose calls fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Failing {
    Disk,
    Store,
    /// The store, which applies a change before it reports the error.
    Responses,
}

/// The disk and the store of a backup.
struct Pair {
    disk: SimDisk,
    store: Arc<FailingStore>,
    failing: Failing,
}

impl Pair {
    fn faults(&self) -> &dyn Faults {
        if self.failing == Failing::Disk { &self.disk } else { &*self.store }
    }
}

impl Faults for Pair {
    fn calls(&self) -> u64 {
        self.faults().calls()
    }

    fn fail_calls(&self, numbers: Range<u64>) {
        self.faults().fail_calls(numbers);
    }
}

/// A store, and the real directory to which it is restored.
struct Destination {
    store: FailingStore,
    folder: TempDir,
}

impl Destination {
    fn new(store: FailingStore) -> Destination {
        Destination { store, folder: tempfile::tempdir().unwrap() }
    }

    fn restore(&self, options: RestoreOptions) -> Result<Restored, RestoreError> {
        restore(&self.store, self.folder.path(), options, &mut |_| ())
    }
}

impl Faults for Destination {
    fn calls(&self) -> u64 {
        self.store.calls()
    }

    fn fail_calls(&self, numbers: Range<u64>) {
        self.store.fail_calls(numbers);
    }
}

/// What a restore of the backup contains. The backup must be intact, and have these streams.
fn content_of(store: &FailingStore, streams: &Streams) -> Content {
    let verified = verify(store, true, &mut |_| ()).unwrap();
    assert!(verified.damaged.is_empty() && verified.unlisted_objects == 0, "{verified:?}");
    let disk = SimDisk::new(2);
    restore_first_log_on(store, &disk, RestoreOptions::default()).unwrap();
    with_streams(Content::on(&disk), streams)
}

fn with_streams(content: Content, streams: &Streams) -> Content {
    assert_eq!(content.streams.as_ref(), Ok(streams));
    content
}

/// Continues the backup in `earlier`, which may be empty.
fn sweep_backup(name: &str, fixture: &Fixture, earlier: &FailingStore, failing: Failing) {
    sweep(
        &format!("{name} backup, {:?}, {failing:?}", fixture.form),
        || {
            let mut store = earlier.copy();
            store.applies_failed_changes = failing == Failing::Responses;
            Pair { disk: fixture.disk.after(PowerCut::KeepingAll), store: Arc::new(store), failing }
        },
        |pair| back_up(&pair.disk, &pair.store, fixture.form),
        |pair, copied| (copied.end_lsn, copied.last_ms, content_of(&pair.store, &fixture.streams)),
    );
}

fn sweep_backups(failing: Failing) {
    for fixture in FORMS.map(Fixture::new) {
        sweep_backup("first", &fixture, &FailingStore::default(), failing);
        sweep_backup("incremental", &fixture, &fixture.early_backup, failing);
    }
}

#[test]
#[ignore = "long"]
fn each_call_of_the_disk_fails_in_a_backup() {
    sweep_backups(Failing::Disk);
}

#[test]
#[ignore = "slow"]
fn each_call_of_the_store_fails_in_a_backup() {
    sweep_backups(Failing::Store);
}

#[test]
#[ignore = "slow"]
fn each_response_of_the_store_is_lost_in_a_backup() {
    sweep_backups(Failing::Responses);
}

/// Calls `run` for each kind of restore, with its name and the streams that it must yield.
fn for_each_restore(run: impl Fn(&str, &FailingStore, RestoreOptions, &Streams)) {
    let whole = RestoreOptions::default();
    for Fixture { form, backup, streams, point, .. } in FORMS.map(Fixture::new) {
        run(&format!("restore, {form:?}"), &backup, whole, &streams);
        let (target, name) = match form {
            Form::Plain => (Target::Lsn(point.lsn), "an LSN"),
            Form::Packed | Form::Compacted => (Target::Time(point.time_ms), "a time"),
        };
        let options = whole.with_target(target);
        run(&format!("restore to {name}, {form:?}"), &backup, options, &point.streams);
        if form == Form::Plain {
            let mut tight = whole;
            tight.free_bytes_max = Some(400 << 10);
            run("tight restore", &backup, tight, &streams);
        }
    }
}

#[test]
#[ignore = "long"]
fn each_call_of_the_disk_fails_in_a_restore() {
    for_each_restore(|name, store, options, streams| {
        sweep(
            &format!("{name}, Disk"),
            || SimDisk::new(2),
            |disk| restore_first_log_on(store, disk, options),
            |disk, restored| {
                assert_eq!(restored.thinned_lsn.is_some(), options.free_bytes_max.is_some());
                // The cache, because this disk makes no name durable after a failed sync.
                let copy = SimDisk::new(3);
                disk.files().iter().for_each(|name| copy.write_file(name, &disk.read_file(name)));
                (with_streams(Content::on(&copy), streams), restored)
            },
        );
    });
}

#[test]
#[ignore = "long"]
fn each_call_of_the_store_fails_in_a_restore() {
    for_each_restore(|name, store, options, streams| {
        sweep(
            &format!("{name}, Store"),
            || Destination::new(store.copy()),
            |destination| destination.restore(options),
            |Destination { folder, .. }, restored| {
                (with_streams(Content::in_directory(folder.path()), streams), restored)
            },
        );
    });
}

/// A backup whose manifest and last object are corrupt.
fn damaged_backup(fixture: &Fixture) -> FailingStore {
    let store = fixture.backup.copy();
    let last = read_manifest(&store).unwrap().spans.remove(0).objects.pop().unwrap();
    for name in [MANIFEST, &last.name()] {
        let (mut bytes, _) = store.get(name).unwrap().unwrap();
        bytes.truncate(bytes.len() - 512);
        store.put(name, bytes).unwrap();
    }
    store
}

#[test]
#[ignore = "long"]
fn each_call_of_the_store_fails_in_a_salvage() {
    let fixture = Fixture::new(Form::Plain);
    for (name, store) in [
        ("intact", fixture.backup.copy()),
        ("damaged", damaged_backup(&fixture)),
        ("outdated", fixture.outdated_backup(true)),
    ] {
        sweep(
            &format!("salvage, {name}"),
            || Destination::new(store.copy()),
            |destination| destination.restore(RestoreOptions::default().with_salvage(true)),
            |Destination { folder, .. }, restored| {
                assert_eq!(restored.has_salvaged_manifest, name == "damaged");
                assert_eq!(restored.lost.is_empty(), name != "damaged");
                assert_eq!(restored.has_outdated_manifest, name == "outdated");
                (Content::in_directory(folder.path()), restored)
            },
        );
    }
}

#[test]
fn each_call_of_the_store_fails_with_an_outdated_manifest() {
    let fixture = Fixture::new(Form::Plain);
    for both in [false, true] {
        let store = fixture.outdated_backup(both);
        sweep(
            "refusal of an outdated manifest",
            || Destination::new(store.copy()),
            |destination| match destination.restore(RestoreOptions::default()) {
                Ok(_) => Ok(None),
                Err(RestoreError::Outdated { lsns, .. }) => Ok(Some(lsns)),
                Err(error) => Err(error),
            },
            |_, omitted| omitted.expect("the restore is refused"),
        );
        sweep(
            "verification of an outdated manifest",
            || store.copy(),
            |store| verify(store, true, &mut |_| ()),
            |_, verified| {
                assert!(verified.damaged[0].fault.starts_with("outdated"), "{verified:?}");
                verified
            },
        );
    }
}

#[test]
fn each_call_of_the_store_fails_in_the_restore_of_a_stream() {
    let fixture = Fixture::new(Form::Compacted);
    let extract = |store: &FailingStore| -> Result<_, RestoreError> {
        let backup = LogBackup::all(store, true)?.remove(0);
        let history = backup.history_near(Target::End, |name: &str| name == "kept")?;
        let replayed = backup.replay(history, Target::End, &mut |_| ())?;
        let generation = replayed.history.find("kept").unwrap();
        let mut checksum = crc32fast::Hasher::new();
        let absent = backup.extract(
            &[&generation],
            &mut |_, read| {
                content::add(&mut checksum, &read.record);
                Ok(())
            },
            &mut |_| (),
        )?;
        let is_whole =
            !backup.is_manifest_salvaged && replayed.damaged.is_empty() && absent[0].is_empty();
        Ok((is_whole, (generation.info.sequences, checksum.finalize())))
    };
    sweep(
        "restore of a stream",
        || fixture.backup.copy(),
        extract,
        |_, found| assert_eq!(found, (true, fixture.streams["kept"].clone())),
    );
}

#[test]
#[ignore = "slow"]
fn each_call_of_the_store_fails_in_a_prune() {
    let fixture = Fixture::new(Form::Plain);
    for failing in [Failing::Store, Failing::Responses] {
        sweep(
            &format!("prune, {failing:?}"),
            || {
                let mut store = fixture.backup.copy();
                store.applies_failed_changes = failing == Failing::Responses;
                store
            },
            |store| {
                prune(store, Kept { checkpoints: 1, time: Some(Duration::ZERO) }, true, &mut |_| ())
            },
            |store, _| {
                let span = read_manifest(store).unwrap().spans.remove(0);
                assert!(span.horizon_lsn() > Lsn::NONE && span.checkpoints.len() == 1);
                (content_of(store, &fixture.streams), span)
            },
        );
    }
}

/// OMITTED-3.
#[test]
fn a_refused_listing_is_reported() {
    let mut destination = Destination::new(Fixture::new(Form::Plain).outdated_backup(true));
    destination.store.listing_error = Some(THROTTLED);
    let failed = verify(&destination.store, true, &mut |_| ());
    assert!(matches!(failed, Err(BackupError::Store(_))), "{failed:?}");
    assert!(destination.restore(RestoreOptions::default()).unwrap_err().may_pass());

    destination.store.listing_error = Some("AccessDenied: no");
    let verified = verify(&destination.store, true, &mut |_| ()).unwrap();
    let restored = destination.restore(RestoreOptions::default()).unwrap();
    let extent = backup_extents(&destination.store, Target::End).unwrap().remove(&1).unwrap();
    for refusal in [verified.refused_listing, restored.refused_listing, extent.refused_listing] {
        assert_eq!(refusal.unwrap(), "cannot list segments: AccessDenied: no");
    }
}

#[test]
fn a_restore_that_stops_while_it_moves_its_files_reports_the_same() {
    let fixture = Fixture::new(Form::Plain);
    for store in [damaged_backup(&fixture), fixture.outdated_backup(true)] {
        let destination = Destination::new(store);
        let options = RestoreOptions::default().with_salvage(true);
        let first = destination.restore(options).unwrap();
        assert!(first.has_outdated_manifest || !first.lost.is_empty());

        let directory = destination.folder.path();
        std::fs::create_dir(directory.join("restored")).unwrap();
        std::fs::rename(directory.join("superblock"), directory.join("restored/superblock"))
            .unwrap();
        assert_eq!(destination.restore(options).unwrap(), first);
        assert!(!directory.join("restored").exists());
    }
}
