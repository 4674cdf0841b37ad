//! The id under which a node holds the lease of its backup.
//!
//! A snapshot of a disk has every byte of its original, so no stored id tells the two apart. This
//! id names where the directory is instead: the running kernel, the device and the inode. Only one
//! process can lock that directory. So a server that finds its own id in a lease knows that the
//! earlier writer has ended.
//!
//! The id changes with a reboot. A clone of a running machine, with its memory, has the same id.

use std::io;
use std::path::Path;

use cairnlog_datadir::lineage::random;

/// Where the location is unknown, the id is random, and so differs after each restart.
pub(super) fn writer_id(directory: &Path) -> io::Result<String> {
    location_of(directory).or_else(|_| Ok(format!("{:032x}", random()?)))
}

#[cfg(target_os = "linux")]
fn location_of(directory: &Path) -> io::Result<String> {
    use std::os::unix::fs::MetadataExt;

    let boot_id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id")?;
    let metadata = std::fs::metadata(directory)?;
    Ok(format!("{}-{:x}-{:x}", boot_id.trim(), metadata.dev(), metadata.ino()))
}

#[cfg(not(target_os = "linux"))]
fn location_of(_directory: &Path) -> io::Result<String> {
    Err(io::ErrorKind::Unsupported.into())
}
