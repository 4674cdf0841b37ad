//! Identifies the file system of a directory, so that a client can tell which logs share a disk.

use std::path::Path;

/// Equal for two directories if and only if they are on the same device of the same running
/// machine, also in different containers. `None` if the system does not tell.
#[cfg(target_os = "linux")]
#[must_use]
pub fn disk_id(directory: &Path) -> Option<String> {
    use std::os::unix::fs::MetadataExt;

    let boot_id = std::fs::read("/proc/sys/kernel/random/boot_id").ok()?;
    let device = std::fs::metadata(directory).ok()?.dev();
    let hash = blake3::Hasher::new().update(&boot_id).update(&device.to_le_bytes()).finalize();
    Some(hash.to_hex()[..16].to_owned())
}

/// Always `None`: only Linux identifies the running machine.
#[cfg(not(target_os = "linux"))]
#[must_use]
pub fn disk_id(_directory: &Path) -> Option<String> {
    None
}
