//! Protects the readers that cannot ask a server whether `restore`, `rollback` or `promote --force`
//! has started a new history of the log.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use crate::exit::Failure;
use crate::output::print_message;

/// Tells the operator to restart the clients that cannot notice the new history by themselves.
pub(super) fn advise_client_restart() {
    print_message(
        "restart Kafka's clients and programs that use S2's SDKs before the log gets new records, \
         or they can skip records. Java's consumers need no restart, nor those of librdkafka that \
         have processed all that they have fetched",
    );
}

/// Like [`advise_client_restart`], for topics or streams that were restored under their own names.
pub(super) fn advise_consumer_restart() {
    print_message(
        "restart the Kafka consumers of what was restored, and readers that use S2's SDKs: they \
         keep their offsets, and would skip records if they have read beyond the restored end",
    );
}

/// The directory of a log that a reader follows. The reader keeps it open, so it would wait forever
/// in a directory that was moved away to make space for a restored log.
pub(super) struct FollowedDirectory<'a> {
    path: &'a Path,
    id: Option<DirectoryId>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct DirectoryId {
    device: u64,
    inode: u64,
}

impl DirectoryId {
    fn at(path: &Path) -> Option<DirectoryId> {
        let metadata = fs::metadata(path).ok()?;
        Some(DirectoryId { device: metadata.dev(), inode: metadata.ino() })
    }
}

impl FollowedDirectory<'_> {
    /// Call this before the log is opened, so that no replacement goes unnoticed.
    pub(super) fn at(path: &Path) -> FollowedDirectory<'_> {
        FollowedDirectory { path, id: DirectoryId::at(path) }
    }

    /// Fails if another directory has taken the path.
    pub(super) fn check_not_replaced(&self) -> Result<(), Failure> {
        match (self.id, DirectoryId::at(self.path)) {
            (Some(opened), Some(current)) if opened != current => Err(Failure::no(format!(
                "{} was replaced by another directory, for example by a restore: records that were \
                 read may be gone, and new records may have their places. Start the read again",
                self.path.display()
            ))),
            _ => Ok(()),
        }
    }
}
