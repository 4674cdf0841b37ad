//! Classifies the error codes of the operating system that [`io::ErrorKind`] does not distinguish.

use std::io;

#[cfg(unix)]
mod codes {
    use rustix::io::Errno;

    pub(super) const DEVICE: i32 = Errno::IO.raw_os_error();
    pub(super) const MEDIUM: &[i32] = &[
        DEVICE,
        #[cfg(target_os = "linux")]
        Errno::NODATA.raw_os_error(),
        #[cfg(target_os = "linux")]
        Errno::ILSEQ.raw_os_error(),
    ];
    pub(super) const PROCESS: &[i32] = &[
        Errno::MFILE.raw_os_error(),
        Errno::NFILE.raw_os_error(),
        Errno::NOMEM.raw_os_error(),
        Errno::ACCESS.raw_os_error(),
        Errno::PERM.raw_os_error(),
    ];
}

#[cfg(windows)]
mod codes {
    use windows_sys::Win32::Foundation as win;

    pub(super) const DEVICE: i32 = win::ERROR_IO_DEVICE.cast_signed();
    pub(super) const MEDIUM: &[i32] = &[
        DEVICE,
        win::ERROR_CRC.cast_signed(),
        win::ERROR_DATA_CHECKSUM_ERROR.cast_signed(),
        win::ERROR_DEVICE_HARDWARE_ERROR.cast_signed(),
        win::ERROR_READ_FAULT.cast_signed(),
        win::ERROR_SECTOR_NOT_FOUND.cast_signed(),
        win::ERROR_WRITE_FAULT.cast_signed(),
    ];
    pub(super) const PROCESS: &[i32] = &[
        win::ERROR_ACCESS_DENIED.cast_signed(),
        win::ERROR_LOCK_VIOLATION.cast_signed(),
        win::ERROR_NOT_ENOUGH_MEMORY.cast_signed(),
        win::ERROR_NO_SYSTEM_RESOURCES.cast_signed(),
        win::ERROR_OUTOFMEMORY.cast_signed(),
        win::ERROR_SHARING_VIOLATION.cast_signed(),
        win::ERROR_TOO_MANY_OPEN_FILES.cast_signed(),
        win::ERROR_WORKING_SET_QUOTA.cast_signed(),
    ];
}

/// The error with which this system reports a failed read or write of a device: `EIO` on Unix.
pub(crate) fn device_error() -> io::Error {
    io::Error::from_raw_os_error(codes::DEVICE)
}

/// Whether the device could not read or write the data.
pub(crate) fn is_medium_error(error: &io::Error) -> bool {
    error.raw_os_error().is_some_and(|code| codes::MEDIUM.contains(&code))
}

/// Whether the process lacks permissions, file descriptors or memory. Such an error says nothing
/// about the content of a file.
pub(crate) fn is_process_error(error: &io::Error) -> bool {
    error.raw_os_error().is_some_and(|code| codes::PROCESS.contains(&code))
}

/// Why a file cannot be created although bytes may be free. The system reports a full disk then.
#[derive(Debug, thiserror::Error)]
#[error("the file system has no free inodes (see `df -i`): delete files of other programs")]
pub(super) struct NoInodes;

/// Whether the disk is full because it has no free inodes, so that free bytes do not help.
pub(crate) fn is_lack_of_inodes(error: &io::Error) -> bool {
    error.get_ref().is_some_and(|cause| cause.downcast_ref::<NoInodes>().is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_of_the_process_are_not_errors_of_the_medium() {
        assert!(is_medium_error(&device_error()) && !is_process_error(&device_error()));
        for code in codes::PROCESS {
            let error = io::Error::from_raw_os_error(*code);
            assert!(is_process_error(&error) && !is_medium_error(&error), "{error}");
        }
    }
}
