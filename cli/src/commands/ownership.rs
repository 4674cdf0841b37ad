//! Chooses the owner and the mode of the files that a command creates.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, absolute};

use rustix::fs::Mode;
use rustix::process::{Gid, Uid, geteuid, umask};

/// Sets the umask so that new files are private, if only its owner can read the log or backup in
/// `source`. The file `lock` tells: logs and backups have one, with the mode of their other files.
pub(super) fn keep_as_private_as(source: &Path) {
    if source.join("lock").metadata().is_ok_and(|lock| lock.mode() & 0o044 == 0) {
        umask(Mode::RWXG | Mode::RWXO);
    }
}

/// When running as root, switches this thread to the user and group that own `path` (or its nearest
/// existing ancestor), so that new files belong to them. Otherwise the server, which runs as that
/// user, could not read those files.
///
/// Root keeps its capabilities. Call this before other threads start, because they inherit the
/// user and the group from this thread.
pub(super) fn switch_to_owner_of(path: &Path) {
    let path = absolute(path).unwrap_or_default();
    let Some(metadata) = path.ancestors().find_map(|path| path.metadata().ok()) else { return };
    if !geteuid().is_root() || metadata.uid() == 0 {
        return;
    }

    // Some containers forbid the switch. Errors are ignored, and the files then belong to root.
    let _ = switch_to(Uid::from_raw(metadata.uid()), Gid::from_raw(metadata.gid()));
}

#[cfg(target_os = "linux")]
fn switch_to(user: Uid, group: Gid) -> io::Result<()> {
    use rustix::thread::{
        CapabilitiesSecureBits, capabilities_secure_bits, set_capabilities_secure_bits,
        set_thread_res_gid, set_thread_res_uid,
    };

    // This keeps the kernel from dropping the capabilities of root when the user id changes.
    let bits = capabilities_secure_bits()?;
    set_capabilities_secure_bits(bits | CapabilitiesSecureBits::NO_SETUID_FIXUP)?;
    let switched_group = set_thread_res_gid(None, Some(group), None);
    set_thread_res_uid(None, Some(user), None)?;
    Ok(switched_group?)
}

/// Other systems cannot change the user and keep the capabilities of root.
#[cfg(not(target_os = "linux"))]
fn switch_to(_user: Uid, _group: Gid) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}
