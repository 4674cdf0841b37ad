//! Measures this node's replica of a log that cannot be opened, for the status.

use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::time::timeout;

use crate::node::UNKNOWN_BYTES;

const MEASURING_TIME_MAX: Duration = Duration::from_millis(200);

/// The size of this node's replica of a closed log. If the disk hangs, returns `UNKNOWN_BYTES`, so
/// that the log is not mistaken for lost.
pub(super) async fn local_copy_bytes(directory: PathBuf) -> u64 {
    let measuring = tokio::task::spawn_blocking(move || segment_bytes(&directory));
    match timeout(MEASURING_TIME_MAX, measuring).await {
        Ok(bytes) => bytes.unwrap_or_default(),
        Err(_) => UNKNOWN_BYTES,
    }
}

/// The total size of the segment files in a directory. Entries that cannot be read are skipped.
fn segment_bytes(directory: &Path) -> u64 {
    let files = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let segments = files.filter(|file| file.path().extension().is_some_and(|end| end == "seg"));
    segments.filter_map(|file| Some(file.metadata().ok()?.len())).sum()
}
