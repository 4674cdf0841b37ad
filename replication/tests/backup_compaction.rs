//! Backups of logs with compaction: copies through gaps, prunes, erasures and restores.
//!
//! Unless a test says otherwise, the log has paused compaction. It keeps every record, and is the
//! twin with which each restored log is compared.

mod bundles;
mod copying;
mod erasing;
mod full;
mod indexing;
mod keys;
mod lacking;
mod outdated;
mod paged;
mod parallel;
mod pruning;
mod quota;
mod restoring;
mod surveying;
mod tiered;
mod tiering;
mod tight;

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use cairnlog_backup::{
    BackupErasure, BackupError, BackupUrl, Copied, Copier, DirectorySource, Kept, Manifest, Pruned,
    Replaced, RestoreError, RestoreOptions, Store, StoreError, Version, erase, open_store, prune,
    read_manifest, restore,
};
use cairnlog_datadir::wall_clock::now_ms;
use cairnlog_engine::streams::{StreamAppend, StreamLog, StreamReader, StreamSettings};
use cairnlog_engine::{Config, Lsn};
use cairnlog_format::packed::{unpack_object, unpacked_bytes};
use tempfile::TempDir;

/// In the name and in the records of the stream that is erased.
const MARKER: &str = "customer-4711";

/// For each stream, the offset, LSN, time and bytes of its records.
type Streams = BTreeMap<String, Vec<(u64, Lsn, u64, Vec<u8>)>>;

fn streams_in(directory: &Path) -> Streams {
    let reader = StreamReader::open(directory).unwrap();
    let mut streams = Streams::new();
    for info in reader.list("", None, 10_000).unwrap() {
        let records = reader.read(&info.name, info.sequences.start).unwrap().map(|read| {
            let read = read.unwrap();
            (read.sequence, read.record.lsn, read.record.time_ms, read.record.bytes().to_vec())
        });
        streams.insert(info.name.clone(), records.collect());
    }
    streams
}

fn store_at(folder: &Path) -> Arc<dyn Store> {
    open_store(&BackupUrl::Directory(folder.to_owned()), Duration::ZERO).unwrap()
}

fn config() -> Config {
    let mut config = Config::with_segment_bytes(64 << 10);
    config.fork_reserve_bytes = 0;
    config.parity = false;
    config
}

/// A log and its backup.
struct Fixture {
    log: StreamLog,
    store: Arc<dyn Store>,
    /// Whether [`Fixture::copy_to`] compresses.
    packs: bool,
    /// The number of directories that [`Fixture::new_path`] has named.
    paths: AtomicUsize,
    folder: TempDir,
}

impl Fixture {
    fn paused() -> Fixture {
        let mut config = config();
        config.compact = Some(false);
        Fixture::with(config)
    }

    /// For tests that damage a certain batch of an object, or need objects of a segment's length.
    fn uncompressed() -> Fixture {
        Fixture { packs: false, ..Fixture::paused() }
    }

    fn with(config: Config) -> Fixture {
        let folder = tempfile::tempdir().unwrap();
        let log = StreamLog::open(folder.path().join("log"), config).unwrap();
        let store = store_at(&folder.path().join("backup"));
        Fixture { log, store, packs: true, paths: AtomicUsize::new(0), folder }
    }

    /// A backup with two checkpoints. The stream [`MARKER`] lives in the first one, and is deleted
    /// in the second one, in which compaction is on.
    fn with_deleted_stream() -> Fixture {
        Fixture::paused().and_deleted_stream()
    }

    fn and_deleted_stream(self) -> Fixture {
        self.fill(MARKER, 8);
        self.back_up();
        self.fill(MARKER, 4);
        self.log.delete(MARKER).unwrap();
        self.turn_compaction_on();
        self.fill("later", 6);
        self.back_up();
        self
    }

    fn directory(&self) -> PathBuf {
        self.folder.path().join("log")
    }

    fn backup(&self) -> PathBuf {
        self.folder.path().join("backup")
    }

    fn new_path(&self) -> PathBuf {
        self.folder.path().join(self.paths.fetch_add(1, Ordering::Relaxed).to_string())
    }

    fn end_lsn(&self) -> Lsn {
        self.log.log().end_lsn()
    }

    fn append(&self, stream: &str, record: &[u8]) {
        let append = StreamAppend::to(stream).creating(StreamSettings::default());
        self.log.append_all(&[append.record(record)]).unwrap();
    }

    /// Appends long records to a stream and short ones to `kept`, in turns. Five turns fill a
    /// segment. The long records start with the stream's name, and cannot be compressed.
    fn fill(&self, stream: &str, turns: usize) {
        for turn in 0..turns {
            let mut record = vec![0; 7000];
            let mut hasher = blake3::Hasher::new();
            hasher.update(&self.end_lsn().get().to_le_bytes()).finalize_xof().fill(&mut record);
            record[..stream.len()].copy_from_slice(stream.as_bytes());
            self.append(stream, &record);
            self.append("kept", format!("turn {turn}").as_bytes());
        }
    }

    fn turn_compaction_on(&self) {
        self.log.append_all(&[StreamAppend::to_log().compacting()]).unwrap();
    }

    fn source(&self) -> DirectorySource {
        DirectorySource::open(&self.directory()).unwrap()
    }

    fn copy_to(&self, store: Arc<dyn Store>, with_checkpoint: bool) -> Result<Copied, BackupError> {
        let mut copier = Copier::new(store).with_packing(self.packs);
        copier.copy(&mut self.source(), with_checkpoint, &mut |_| ())
    }

    /// Takes a checkpoint, copies the log, and waits until the checkpoint lies in the past.
    fn back_up(&self) {
        self.log.checkpoint().unwrap();
        self.copy_to(Arc::clone(&self.store), true).unwrap();
        self.wait_past_checkpoint();
    }

    fn wait_past_checkpoint(&self) {
        let manifest = self.manifest();
        let newest = manifest.spans.last().unwrap().checkpoints.last().unwrap();
        while now_ms() <= newest.time_ms + 1 {
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    fn manifest(&self) -> Manifest {
        read_manifest(&*self.store).unwrap()
    }

    fn erase_in(&self, store: Arc<dyn Store>, end_lsn: Lsn) -> Result<BackupErasure, BackupError> {
        erase(store, &mut self.source(), end_lsn, &mut |_| ())
    }

    fn restore_from(
        &self,
        store: &dyn Store,
        options: RestoreOptions,
    ) -> Result<PathBuf, RestoreError> {
        let directory = self.new_path();
        restore(store, &directory, options, &mut |_| ()).map(|_| directory)
    }

    /// Checks that a restore of the whole backup has exactly the streams of the log.
    #[track_caller]
    fn assert_restores(&self, store: &dyn Store) {
        let restored = self.restore_from(store, RestoreOptions::default()).unwrap();
        assert!(streams_in(&restored) == streams_in(&self.directory()));
    }

    /// Copies the files of the backup, and returns the new directory.
    fn clone_backup(&self) -> PathBuf {
        let clone = self.new_path();
        for (name, bytes) in files_in(&self.backup()) {
            std::fs::create_dir_all(clone.join(&name).parent().unwrap()).unwrap();
            std::fs::write(clone.join(name), bytes).unwrap();
        }
        let target = store_at(&clone);
        for name in self.store.list("pages").unwrap() {
            let name = format!("pages/{name}");
            target.put(&name, self.store.get(&name).unwrap().unwrap().0).unwrap();
        }
        clone
    }
}

/// Prunes up to the newest checkpoint, and keeps the records that the log had then.
fn prune_all(store: &dyn Store) -> Result<Pruned, BackupError> {
    prune(store, Kept { checkpoints: 1, time: Some(Duration::ZERO) }, true, &mut |_| ())
}

/// Makes a prune to the newest `count` checkpoints drop the segments before the oldest of them,
/// although the log still had those. Version 0.1.5 did that.
fn doom_records_before(store: &dyn Store, count: usize) {
    let mut manifest = read_manifest(store).unwrap();
    let checkpoints = &mut manifest.spans.last_mut().unwrap().checkpoints;
    let oldest_kept = checkpoints.iter_mut().nth_back(count - 1).unwrap();
    oldest_kept.first_lsn = oldest_kept.lsn;
    store.put("manifest.json", manifest.encode()).unwrap();
}

/// The content of every file of a backup but the pages, whether a manifest lists it or not.
fn files_in(backup: &Path) -> BTreeMap<String, Vec<u8>> {
    let mut files = BTreeMap::new();
    for folder in ["", "segments/", "checkpoints/"] {
        for entry in std::fs::read_dir(backup.join(folder)).unwrap().map(Result::unwrap) {
            if entry.path().is_file() {
                let name = format!("{folder}{}", entry.file_name().display());
                files.insert(name, std::fs::read(entry.path()).unwrap());
            }
        }
    }
    files
}

fn files_with_marker(backup: &Path) -> Vec<String> {
    let mut files = files_in(backup);
    files.retain(|_, stored| {
        let unpacked = unpacked_bytes(stored).map(|bytes| unpack_object(stored, bytes).unwrap());
        let content = unpacked.as_ref().unwrap_or(stored);
        content.windows(MARKER.len()).any(|window| window == MARKER.as_bytes())
    });
    files.into_keys().collect()
}

/// Gets the operation, the object's name, and the bytes to write. Returns false to fail.
type Hook = dyn Fn(&str, &str, &mut [u8]) -> bool + Send + Sync;

/// A store that calls a hook before each operation.
struct Hooked {
    store: Arc<dyn Store>,
    hook: Box<Hook>,
    requests_max: usize,
}

fn hooked(
    store: &Arc<dyn Store>,
    hook: impl Fn(&str, &str, &mut [u8]) -> bool + Send + Sync + 'static,
) -> Arc<dyn Store> {
    Arc::new(Hooked { store: Arc::clone(store), hook: Box::new(hook), requests_max: 1 })
}

/// A store that fails from its write or deletion number `count` on. A failing read changes nothing,
/// so it leaves the same files as a failure of the next write.
fn failing_after(store: &Arc<dyn Store>, count: usize) -> Arc<dyn Store> {
    let changes = AtomicUsize::new(0);
    hooked(store, move |operation, _, _| {
        let step = usize::from(operation != "read");
        changes.fetch_add(step, Ordering::SeqCst) + step <= count
    })
}

impl Hooked {
    fn call(
        &self,
        operation: &'static str,
        name: &str,
        bytes: &mut [u8],
    ) -> Result<(), StoreError> {
        if (self.hook)(operation, name, bytes) {
            return Ok(());
        }
        Err(StoreError { operation, name: name.to_owned(), reason: "the store is down".to_owned() })
    }
}

impl fmt::Debug for Hooked {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.store.fmt(f)
    }
}

impl Store for Hooked {
    fn get(&self, name: &str) -> Result<Option<(Vec<u8>, Version)>, StoreError> {
        self.call("read", name, &mut [])?;
        self.store.get(name)
    }

    fn head(&self, name: &str) -> Result<Option<(u64, Version)>, StoreError> {
        self.call("read", name, &mut [])?;
        self.store.head(name)
    }

    fn list(&self, folder: &str) -> Result<Vec<String>, StoreError> {
        self.call("read", folder, &mut [])?;
        self.store.list(folder)
    }

    fn put(&self, name: &str, mut bytes: Vec<u8>) -> Result<(), StoreError> {
        self.call("write", name, &mut bytes)?;
        self.store.put(name, bytes)
    }

    fn replace(&self, name: &str, mut bytes: Vec<u8>, version: Option<&Version>) -> Replaced {
        self.call("write", name, &mut bytes)?;
        self.store.replace(name, bytes, version)
    }

    fn delete(&self, name: &str) -> Result<(), StoreError> {
        self.call("delete", name, &mut [])?;
        self.store.delete(name)
    }

    fn requests_max(&self) -> usize {
        self.requests_max
    }
}
