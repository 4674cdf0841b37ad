//! Opens and inspects a log whose server is stopped, for a rollback and its undo.
//!
//! These operations destroy records. So if something that they depend on, such as the members,
//! cannot be read, that is an error, and never an empty result.

use std::io;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use cairnlog_engine::disk::{Access, BackendChoice, Disk, EntryKind, OsDisk};
use cairnlog_engine::errors::{Fault, IoFailure, OpenError};
use cairnlog_engine::offline::{Inspected, inspect_on};
use cairnlog_engine::replica::Replica;
use cairnlog_engine::streams::{StreamError, StreamReader};
use cairnlog_engine::{Config, Log, LogReader};
use cairnlog_format::packed::{HEADER_BYTES, PackedHeader};
use cairnlog_protocol::members::{Members, is_same_directory};

use crate::cluster_state;

/// A log in a directory, or on a simulated disk.
#[derive(Debug)]
pub struct StoppedLog {
    directory: PathBuf,
    disk: Arc<dyn Disk>,
    /// False in tests, where `disk` is simulated, and `directory` has only the server's own files.
    is_in_directory: bool,
}

/// The voting members that a log's superblock names.
pub(super) struct StoredMembers {
    pub(super) members: Members,
    /// The random id of this log's own directory, by which `members` names it.
    pub(super) incarnation: u128,
}

impl StoppedLog {
    /// The log in a directory.
    ///
    /// # Errors
    /// The directory cannot be opened.
    pub fn at(directory: &Path) -> Result<StoppedLog, OpenError> {
        let target = directory.display().to_string();
        let disk = match OsDisk::open(directory, false, BackendChoice::Blocking) {
            Ok(disk) => Arc::new(disk),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Err(OpenError::NotFound(target));
            }
            Err(error) => {
                return Err(IoFailure { operation: "open", target, source: error.into() }.into());
            }
        };
        Ok(StoppedLog { directory: directory.to_owned(), disk, is_in_directory: true })
    }

    /// The log on any disk. `directory` gets the files that a server keeps beside its log.
    #[cfg(test)]
    pub(super) fn on(disk: Arc<dyn Disk>, directory: &Path) -> StoppedLog {
        StoppedLog { directory: directory.to_owned(), disk, is_in_directory: false }
    }

    /// The number of other voting members. Works even if the log cannot be opened, and is 0 if its
    /// superblock is corrupt or missing.
    ///
    /// # Errors
    /// The superblock cannot be read.
    pub fn other_members(&self) -> Result<usize, OpenError> {
        let Some(StoredMembers { members, incarnation }) = self.members()? else { return Ok(0) };
        let directories = members.directories.values();
        Ok(directories.filter(|member| !is_same_directory(**member, incarnation)).count())
    }

    /// The members in the newest superblock. `None` if it is corrupt or missing.
    pub(super) fn members(&self) -> Result<Option<StoredMembers>, OpenError> {
        let mut newest_sequence = 0;
        let mut stored = None;
        let mut is_unreadable = false;
        let inspected = inspect_on(&*self.disk, &mut |found| {
            let Inspected::Superblock { content, .. } = found else {
                return ControlFlow::Break(());
            };
            match content {
                Ok(superblock) if superblock.sequence > newest_sequence => {
                    newest_sequence = superblock.sequence;
                    let members =
                        cluster_state::decode(&superblock.cell).unwrap_or_default().members;
                    stored = Some(StoredMembers { members, incarnation: superblock.incarnation });
                }
                Err(Fault::Unreadable) => is_unreadable = true,
                _ => {}
            }
            ControlFlow::Continue(())
        });
        match inspected {
            _ if stored.is_some() => Ok(stored),
            _ if is_unreadable => {
                let file = "superblock".to_owned();
                Err(OpenError::Superblock { file, fault: Fault::Unreadable })
            }
            Ok(()) | Err(OpenError::NotFound(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    pub(super) fn directory(&self) -> &Path {
        &self.directory
    }

    pub(super) fn disk(&self) -> &dyn Disk {
        &*self.disk
    }

    pub(super) fn reader(&self) -> Result<LogReader, OpenError> {
        LogReader::open_on(Arc::clone(&self.disk))
    }

    pub(super) fn stream_reader(&self) -> Result<StreamReader, StreamError> {
        StreamReader::open_on(Arc::clone(&self.disk))
    }

    pub(super) fn open(&self, config: Config) -> Result<Log, OpenError> {
        let (log, _) = if self.is_in_directory {
            Log::open(&self.directory, config)?
        } else {
            Log::open_on(Arc::clone(&self.disk), config)?
        };
        Ok(log)
    }

    pub(super) fn open_replica(&self, config: Config) -> Result<Replica, OpenError> {
        let (replica, _) = if self.is_in_directory {
            Replica::open(&self.directory, config)?
        } else {
            Replica::open_on(Arc::clone(&self.disk), config)?
        };
        Ok(replica)
    }

    /// The uncompressed length of the largest segment; `None` if there is none.
    pub(super) fn segment_bytes(&self) -> io::Result<Option<u64>> {
        let mut largest = None;
        for entry in self.disk.list_matching(&|name| name.ends_with(".seg"))? {
            let EntryKind::File(file_bytes) = entry.kind else { continue };
            let mut block = [0; HEADER_BYTES];
            let file = self.disk.open(&entry.name, Access::Read);
            // A packed (compressed) segment has its uncompressed length in its header. An
            // unreadable file is skipped: only the size of new segments depends on the result, and
            // opening the log reports the damage.
            let header = match file.and_then(|file| file.read_at(&mut block, 0)) {
                Ok(_) => PackedHeader::decode(&block).ok(),
                Err(_) => continue,
            };
            largest = largest.max(Some(header.map_or(file_bytes, |header| header.segment_bytes)));
        }
        Ok(largest)
    }
}
