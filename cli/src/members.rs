//! What the directory of a stopped node knows about the members of its cluster.

use std::path::Path;

use cairnlog_datadir::lineage::StoppedLog;

use crate::exit::Failure;

/// The number of voters besides the node of this directory.
pub(crate) fn count_others(directory: &Path) -> Result<usize, Failure> {
    let count = StoppedLog::at(directory).and_then(|log| log.other_members());
    count.map_err(|error| Failure::open(directory, &error))
}
