//! Creates, finds and removes the empty file `fence`, which asks the server to fence all
//! transactional producers: to refuse further requests of their current sessions. It is created
//! when the log may have lost its end, and with it a part of a transaction. It is removed once the
//! producers are fenced. Older versions leave it alone.
//!
//! Crash: the file is durable before the end is dropped. If its removal is lost, the producers may
//! be fenced once more.

use std::io;

use crate::IoFailure;
use crate::directory::file_names::FENCE_FILE_NAME as FILE_NAME;
use crate::directory::files::remove_if_exists;
use crate::disk::{Access, Disk};

pub(crate) fn is_requested(disk: &dyn Disk) -> Result<bool, IoFailure> {
    match disk.open(FILE_NAME, Access::Read) {
        Ok(_) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(IoFailure::new("open", FILE_NAME, error)),
    }
}

pub(crate) fn request(disk: &dyn Disk) -> Result<(), IoFailure> {
    let failed = |error| IoFailure::new("create", FILE_NAME, error);
    if !is_requested(disk)? {
        disk.create(FILE_NAME, 0).and_then(|file| file.sync()).map_err(failed)?;
    }
    disk.sync_directory().map_err(failed)
}

pub(crate) fn withdraw(disk: &dyn Disk) -> Result<(), IoFailure> {
    remove_if_exists(disk, FILE_NAME).map_err(|error| IoFailure::new("remove", FILE_NAME, error))
}
