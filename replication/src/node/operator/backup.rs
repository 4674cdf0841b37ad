//! Copies the log to a backup all the time.
//!
//! The leader copies, and the others read the manifest, so that each node knows how old the backup
//! is, and what it still needs from the log. A node that takes over the lead continues where the
//! last one stopped.
//!
//! Invariants
//!  K1. Retention waits for the backup, also after a restart, as long as that costs at most
//!      `retain_for_followers_bytes`.
//!                                                            test `retention_waits_for_the_backup`
//!                                                            in tests/backup_server.rs
//!  K2. No append waits for the store.                        same test
//!  K3. A backup that is gone is reported, and not begun again, whichever node leads: each keeps
//!      the addresses that had one, and tells the others.
//!      test `a_backup_that_is_gone_is_not_begun_again` in tests/backup_server.rs
//!
//! Threads: one of its own with a low priority, which may wait for the disk and the store. It ends
//! with the server.

use std::sync::{Arc, Weak};
use std::thread::sleep;
use std::time::{Duration, Instant};

use cairnlog_engine::LogPosition;
use rustix::process::setpriority_process;

use crate::backup::{
    BackupError, BackupPlace, BackupUrl, Copied, Copier, LogStore, Reading, Source,
    SourceCheckpoint, SourceError, SourceState, has_log, open_store, state_of,
};
use crate::driver::storage::Storage;
use crate::events::{Event, EventKind, now_ms};
use crate::node::Log;

/// A node that does not lead reads the manifest after this many pauses of the leader.
const LOOK_PAUSES: u32 = 5;
/// Longest interval between two looks at the state of the server.
const STEP_MAX: Duration = Duration::from_millis(100);
/// A request to the store is repeated for this long. Then the error is reported, and the next copy
/// tries again.
const PATIENCE: Duration = Duration::from_secs(2);
/// The nice value of the thread: other work comes first.
const NICE: i32 = 10;

/// What this node knows of the backup.
#[derive(Clone, Debug, Default)]
pub(in crate::node) struct BackupState {
    pub(in crate::node) copied: Copied,
    /// When the server began to back up.
    pub(in crate::node) since_ms: u64,
    pub(in crate::node) error: Option<String>,
}

/// Starts the thread, if the server has a backup.
pub(in crate::node) fn spawn(log: &Arc<Log>) -> std::io::Result<()> {
    let Some(url) = log.site.config.backup.clone() else { return Ok(()) };
    log.backup.lock().since_ms = now_ms();
    let weak = Arc::downgrade(log);
    let interval = log.site.config.backup_interval;
    let thread = std::thread::Builder::new().name("cairnlog-backup".to_owned());
    thread.spawn(move || run(&weak, &url, interval)).map(drop)
}

fn run(weak: &Weak<Log>, url: &BackupUrl, interval: Duration) {
    // Without it the copies take time from appends on a busy machine.
    let _ = setpriority_process(None, NICE);
    let mut source = ServerSource { log: Weak::clone(weak), reading: Reading::default() };
    let mut copier = None::<Copier>;
    let mut due = Instant::now();
    let mut led = false;
    loop {
        sleep(interval.min(STEP_MAX));
        let Some(log) = running(weak) else { return };
        let leads = log.leads();
        if Instant::now() < due && (leads == led || !leads) {
            continue;
        }
        led = leads;
        let place = BackupPlace::new(log.storage.identity().lineage_id, url);
        let directory = log.site.config.directory.clone();
        let number = log.site.log_number();
        let packs = log.site.config.engine.pack;
        let is_told = log.site.peers.know_backup(&place.mark());
        drop(log);
        // A file that cannot be read may name the backup.
        let is_known = is_told || place.is_known_in(&directory).unwrap_or(true);
        let copied = step(&mut copier, (url, number, packs), is_known, &mut source, leads);
        let pause = copier.as_ref().map_or(interval, |copier| copier.pause(interval));
        due = Instant::now() + if leads { pause } else { pause * LOOK_PAUSES };
        let Some(log) = running(weak) else { return };
        if is_told || copier.as_ref().is_some_and(Copier::has_backup) {
            log.site.peers.tell_backup(&place.mark());
            // If the directory was emptied or its disk unmounted, nothing belongs there any more.
            if has_log(&directory) {
                // After an error, the next step tries again.
                let _ = place.note_in(&directory);
            }
        }
        for note in copier.iter_mut().flat_map(Copier::take_notes) {
            log.site.event_sink.emit(Event::new(EventKind::Warning).text("reason", note));
        }
        log.note_backup(copied);
    }
}

/// The log, unless the server ends.
fn running(log: &Weak<Log>) -> Option<Arc<Log>> {
    log.upgrade().filter(|log| !log.site.is_ending())
}

/// Copies or looks. `is_known`: there is or was a backup.
fn step(
    copier: &mut Option<Copier>,
    (url, log, packs): (&BackupUrl, u32, bool),
    is_known: bool,
    source: &mut ServerSource,
    leads: bool,
) -> Result<Copied, BackupError> {
    let is_new = copier.is_none();
    let copier = match copier {
        Some(copier) => copier,
        none => {
            let store = open_store(url, PATIENCE)?;
            if log > 1 {
                // It begins beside that of log 1. Without that, the disk may not be mounted.
                let mut first = Copier::new(Arc::clone(&store));
                if is_known {
                    first.expect_backup();
                }
                first.look(&mut source.of_first())?;
            }
            none.insert(Copier::new(Arc::new(LogStore::new(store, log))).with_packing(packs))
        }
    };
    // A follower that was just told of the first copy may not see it yet on a network disk.
    if is_known && (leads || is_new) {
        copier.expect_backup();
    }
    if leads { copier.copy(source, false, &mut |_| ()) } else { copier.look(source) }
}

impl Log {
    fn note_backup(&self, copied: Result<Copied, BackupError>) {
        let mut known = self.backup.lock();
        let before = known.error.take();
        match copied {
            Ok(copied) => {
                known.copied = copied;
                self.storage.set_backup_segment(copied.next_segment);
                if before.is_some() {
                    self.site.event_sink.emit(Event::new(EventKind::BackupWorks));
                }
            }
            // Followers start before the first copy.
            Err(BackupError::Missing) => {}
            Err(error) => {
                let error = error.to_string();
                if before.is_none() {
                    let event = Event::new(EventKind::BackupFails);
                    self.site.event_sink.emit(event.text("reason", error.clone()));
                }
                known.error = Some(error);
            }
        }
    }
}

/// The log of this server. It is not kept open for the backup.
struct ServerSource {
    log: Weak<Log>,
    reading: Reading,
}

impl ServerSource {
    /// Log 1 of the same server.
    fn of_first(&self) -> ServerSource {
        let first = self.log.upgrade().and_then(|log| log.site.sibling(1));
        let log = first.and_then(|node| node.log().map(Arc::downgrade)).unwrap_or_default();
        ServerSource { log, reading: Reading::default() }
    }

    fn storage(&self) -> Result<Arc<Storage>, SourceError> {
        let storage = running(&self.log).map(|log| Arc::clone(&log.storage));
        storage.ok_or_else(|| SourceError::Server("the log is closed".to_owned()))
    }
}

impl Source for ServerSource {
    fn state(&mut self) -> Result<SourceState, SourceError> {
        let now_ms = self.log.upgrade().map_or(0, |log| log.site.peers.clocks.now_ms());
        Ok(state_of(&*self.storage()?, now_ms))
    }

    fn read(
        &mut self,
        from: LogPosition,
        bytes_max: usize,
    ) -> Result<Option<Vec<u8>>, SourceError> {
        let storage = self.storage()?;
        self.reading.read(from, bytes_max, || storage.replica().read_raw(from))
    }

    fn checkpoint(&mut self) -> Result<Option<SourceCheckpoint>, SourceError> {
        let newest = self.storage()?.replica().log().newest_checkpoint()?;
        Ok(newest.map(SourceCheckpoint::from))
    }
}
