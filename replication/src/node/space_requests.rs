//! Lets a log that a node is still copying ask the node's other logs for disk space.
//!
//! Each log prepares its next segment ahead. On a new disk, the logs that are copied first could
//! so take space that another log needs for its records, although the same records fit onto the
//! equal disks of the other nodes. With full disks, the cluster would then stay without a quorum.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// A log repeats its request each second. The other logs look for one just as often.
const REQUEST_LIFETIME: Duration = Duration::from_secs(2);

/// The requests of all logs of a process.
#[derive(Debug, Default)]
pub(crate) struct SpaceRequests {
    /// The time of the last request, by the device of the file system.
    made_at: Mutex<BTreeMap<u64, Instant>>,
}

impl SpaceRequests {
    /// Requests space on the file system of `directory`.
    pub(super) fn request(&self, directory: &Path) {
        if let Some(device) = device_of(directory) {
            self.made_at.lock().insert(device, Instant::now());
        }
    }

    /// Whether a log has recently requested space on the file system of `directory`.
    pub(super) fn is_requested(&self, directory: &Path) -> bool {
        let mut made_at = self.made_at.lock();
        made_at.retain(|_, at| at.elapsed() < REQUEST_LIFETIME);
        if made_at.is_empty() {
            return false;
        }
        drop(made_at);
        device_of(directory).is_some_and(|device| self.made_at.lock().contains_key(&device))
    }
}

#[cfg(unix)]
fn device_of(directory: &Path) -> Option<u64> {
    use std::os::unix::fs::MetadataExt;

    std::fs::metadata(directory).ok().map(|metadata| metadata.dev())
}

#[cfg(not(unix))]
fn device_of(_directory: &Path) -> Option<u64> {
    None
}
