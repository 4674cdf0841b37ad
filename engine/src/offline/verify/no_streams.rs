//! Takes the place of `compacted` in a build without the feature `streams`. Such a build cannot
//! tell whether a stream lacks records, so it verifies only logs without streams.

use std::io;

use super::VerifyReport;
use crate::directory::superblock::{FILE_NAME, SuperblockStore, check_streams_supported};
use crate::disk::Disk;
use crate::format::{BatchHeader, Superblock};
use crate::{IoFailure, OpenError};

/// Fails if the log has streams.
pub(super) fn refuse_streams(disk: &dyn Disk) -> Result<(), OpenError> {
    let requirements = SuperblockStore::read_requirements(disk)
        .map_err(|error| IoFailure::new("read", FILE_NAME, error))?;
    check_streams_supported(disk, requirements.level)
}

/// After [`refuse_streams`], there are no streams to check.
pub(super) struct StreamsCheck;

impl StreamsCheck {
    pub(super) fn begin(
        _disk: &dyn Disk,
        _superblock: &Superblock,
        _report: &mut VerifyReport,
    ) -> io::Result<StreamsCheck> {
        Ok(StreamsCheck)
    }

    pub(super) fn add(&mut self, _header: &BatchHeader, _batch: &[u8]) {}

    pub(super) fn finish(self, _disk: &dyn Disk, _report: &mut VerifyReport) -> io::Result<()> {
        Ok(())
    }
}
