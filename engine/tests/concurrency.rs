//! Many threads on one log, on a real disk, with each I/O backend.
//!  P1. Every acknowledged record is read once, in the order of its thread.
//!  P2. Tails and readers see every record once, in LSN order, while the log is written.
//!  P8. A slow reader does not stop the log from recycling segments. It gets its records or a typed
//!      error.
//!
//! `edges` tests the lock, the limits, and tickets that outlive the log. If the kernel has no
//! io_uring, `BackendChoice::Auto` is the blocking backend again.

mod edges;
mod mixed_load;
mod retention;

use std::collections::BTreeMap;
use std::future::Future;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::Thread;
use std::time::{Duration, Instant};

use cairnlog_engine::disk::BackendChoice;
use cairnlog_engine::sim::JobControl;
use cairnlog_engine::{Config, Log};

const LOAD: Duration = Duration::from_millis(1000);
/// A wait that takes this long fails the test.
const SILENCE: Duration = Duration::from_secs(20);

/// A temporary directory, removed at the end.
pub(crate) struct Scratch(pub(crate) PathBuf);

impl Scratch {
    pub(crate) fn new(name: &str) -> Scratch {
        let name = format!("concurrency-{name}-{}", std::process::id());
        let path = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
        let _ = std::fs::remove_dir_all(&path);
        Scratch(path)
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

fn config(backend: BackendChoice) -> Config {
    let mut config = Config::with_segment_bytes(1 << 20);
    config.backend = backend;
    config.batch_bytes_max = 128 << 10;
    // Small, so that readers at the tail also read from the disk.
    config.hot_bytes_max = 512 << 10;
    config
}

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// A minimal runtime. The test fails if the task is not woken within [`SILENCE`].
pub(crate) fn block_on<F: Future>(future: F) -> F::Output {
    let waker = Waker::from(Arc::new(Unpark(std::thread::current())));
    let mut context = Context::from_waker(&waker);
    let mut future = pin!(future);
    loop {
        if let Poll::Ready(output) = future.as_mut().poll(&mut context) {
            return output;
        }
        let parked = Instant::now();
        std::thread::park_timeout(SILENCE);
        assert!(parked.elapsed() < SILENCE, "the task was not woken");
    }
}

/// The record number `sequence` of a writer.
pub(crate) fn record(writer: u32, sequence: u64) -> Vec<u8> {
    let mut record = writer.to_le_bytes().to_vec();
    record.extend_from_slice(&sequence.to_le_bytes());
    let mixed = (sequence + u64::from(writer)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let bytes = usize::try_from(mixed >> 53).expect("11 bits");
    record.resize(12 + bytes, mixed.to_le_bytes()[3]);
    record
}

/// The writer and the sequence number of a record.
pub(crate) fn origin(bytes: &[u8]) -> (u32, u64) {
    let (writer, rest) = bytes.split_first_chunk().expect("a record has a writer");
    let sequence = rest.first_chunk().expect("a record has a sequence");
    let writer = u32::from_le_bytes(*writer);
    let sequence = u64::from_le_bytes(*sequence);
    assert!(bytes == record(writer, sequence), "writer {writer}, record {sequence}");
    (writer, sequence)
}

/// Names, lengths and modification times of the files.
fn directory(path: &Path) -> BTreeMap<PathBuf, (u64, std::time::SystemTime)> {
    let entries = std::fs::read_dir(path).expect("it is a directory");
    let file = |entry: std::io::Result<std::fs::DirEntry>| {
        let entry = entry.expect("it can be read");
        // A file without metadata was removed since it was listed.
        let metadata = entry.metadata().ok()?;
        Some((entry.path(), (metadata.len(), metadata.modified().expect("the system has times"))))
    };
    entries.filter_map(file).filter(|(path, _)| !path.ends_with("watermark")).collect()
}

/// Like [`directory`], after the background work has finished.
fn settled(log: &Log, path: &Path) -> BTreeMap<PathBuf, (u64, std::time::SystemTime)> {
    JobControl::of(log).wait_idle();
    directory(path)
}
