//! A small log with streams and checkpoints on a simulated disk, and its backups.

use std::sync::Arc;

use cairnlog_backup::{BackupError, Copied, Copier, DirectorySource, Store, read_manifest};
use cairnlog_engine::disk::Disk;
use cairnlog_engine::sim::{PowerCut, SimDisk};
use cairnlog_engine::streams::{StreamAppend, StreamLog, StreamSettings};
use cairnlog_engine::{Config, Lsn};

use super::content::{Content, Streams};
use super::store::{FailingStore, MANIFEST, MANIFEST_COPY};

/// How the log stores its old segments.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Form {
    /// Compaction is on but paused, so a prune and a tight restore have records to remove.
    Plain,
    /// The backup is compressed too.
    Packed,
    /// The first segment is dropped, and later ones have gaps.
    Compacted,
}

pub(super) struct Fixture {
    pub(super) form: Form,
    /// The log after a crash, so that only a sync proves its last records durable.
    pub(super) disk: SimDisk,
    pub(super) streams: Streams,
    /// The first backup, from before the deletion of a stream.
    pub(super) early_backup: FailingStore,
    /// The same backup after a copy of the whole log.
    pub(super) backup: FailingStore,
    /// A point after the newest checkpoint.
    pub(super) point: Point,
}

pub(super) struct Point {
    pub(super) lsn: Lsn,
    pub(super) time_ms: u64,
    pub(super) streams: Streams,
}

impl Fixture {
    pub(super) fn new(form: Form) -> Fixture {
        let disk = SimDisk::new(1);
        let log = StreamLog::open_on(Arc::new(disk.clone()), config(form)).unwrap();
        let store = Arc::new(FailingStore::default());
        (0..5).for_each(|_| append(&log, "dead", 15_000));
        fill(&log, 1);
        log.checkpoint().unwrap();
        back_up(&disk.after(PowerCut::KeepingAll), &store, form).unwrap();
        let early_backup = store.copy();

        fill(&log, 4);
        log.delete("dead").unwrap();
        log.append_all(&[StreamAppend::to_log().compacting()]).unwrap();
        if form == Form::Compacted {
            assert!(log.drop_unused().unwrap() > Lsn::FIRST);
            assert!(log.erase().unwrap().is_complete());
        }
        append(&log, "late", 100);
        log.checkpoint().unwrap();
        append(&log, "kept", 100);
        disk.pass_ms(1000);
        let point =
            Point { lsn: log.log().end_lsn(), time_ms: disk.now_ms(), streams: streams_on(&disk) };
        disk.pass_ms(1000);
        append(&log, "late", 100);
        append(&log, "last", 100);
        assert_eq!(log.log().archive().packed > 0, form != Form::Plain);

        let disk = disk.after(PowerCut::KeepingAll);
        back_up(&disk.after(PowerCut::KeepingAll), &store, form).unwrap();
        let horizon_lsn = read_manifest(&*store).unwrap().spans[0].horizon_lsn();
        assert_eq!(horizon_lsn > Lsn::NONE, form == Form::Compacted);
        let streams = streams_on(&disk);
        Fixture { form, disk, streams, early_backup, backup: store.copy(), point }
    }

    /// The backup, after its first manifest was put back. With `both`, so was the spare copy.
    pub(super) fn outdated_backup(&self, both: bool) -> FailingStore {
        let mut store = self.backup.copy();
        let (old, _) = self.early_backup.get(MANIFEST).unwrap().unwrap();
        store.put(MANIFEST, old.clone()).unwrap();
        if both {
            store.put(MANIFEST_COPY, old).unwrap();
            store.has_late_manifest = true;
        }
        store
    }
}

/// Does what `cairnlog backup --dir` does for one log.
pub(super) fn back_up(
    disk: &SimDisk,
    store: &Arc<FailingStore>,
    form: Form,
) -> Result<Copied, BackupError> {
    let mut source = DirectorySource::open_on(Arc::new(disk.clone()))?;
    let mut copier = Copier::new(store.clone()).with_packing(form == Form::Packed);
    copier.copy(&mut source, true, &mut |_| ())
}

/// Short segments and blocks, so that a log with few calls has several segments.
fn config(form: Form) -> Config {
    let mut config = Config::with_segment_bytes(64 << 10);
    config.block_bytes = 512;
    config.pack = form == Form::Packed;
    config.compact = (form != Form::Compacted).then_some(false);
    config
}

fn append(log: &StreamLog, stream: &str, bytes: usize) {
    let mut record = format!("{stream} at {}", log.log().end_lsn()).into_bytes();
    record.resize(bytes, b'.');
    let append = StreamAppend::to(stream).creating(StreamSettings::default());
    log.append_all(&[append.record(&record)]).unwrap();
}

/// Appends long records that die, and short ones that stay, in turns.
fn fill(log: &StreamLog, turns: usize) {
    for _ in 0..turns {
        append(log, "dead", 15_000);
        append(log, "kept", 100);
    }
}

fn streams_on(disk: &SimDisk) -> Streams {
    Content::on(disk).streams.unwrap()
}
