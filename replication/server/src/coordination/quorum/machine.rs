//! The state machine for openraft: the register, and its snapshot in the file `register.json`.
//!
//! "The log" in this file is openraft's own log of changes to the register.
//!
//! The log contains all changes since the snapshot. A new snapshot is written to a temporary file,
//! synced and renamed, so a crash leaves the old or the new one. Opening fails if the snapshot
//! cannot be read, or does not match its checksum.
//!
//! openraft may build a snapshot while it installs another one, so writes of snapshots can race.
//!
//! Invariants
//!  REGISTER-MACHINE-1. Snapshot writes are serialized, and an older snapshot never replaces a
//!      newer one, because openraft purges the log up to the newest snapshot. Test:
//!      `an_older_snapshot_never_replaces_a_newer_one`.

use std::fs::File;
use std::io::{self, Cursor, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use cairnlog_engine::disk::sync_directory;
use openraft::storage::RaftStateMachine;
use openraft::{
    AnyError, Entry, EntryPayload, LogId, OptionalSend, RaftSnapshotBuilder, Snapshot,
    SnapshotMeta, StorageError, StorageIOError, StoredMembership,
};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::types::{RegisterValue, Types};

const FILE_NAME: &str = "register.json";
const TEMPORARY_NAME: &str = "register.json.tmp";
/// Starts the last field of the file: the CRC-32 of the bytes before it. Older versions neither
/// write nor read it.
const CHECKSUM_FIELD: &str = ",\"checksum\":";

type Meta = SnapshotMeta<u64, u64>;

/// The content of the snapshot file.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct SnapshotFile {
    meta: Meta,
    /// The content of the register, with its version.
    held: RegisterValue,
}

impl SnapshotFile {
    fn encode(&self) -> io::Result<String> {
        let json = serde_json::to_string(self)?;
        Ok(close_with_checksum(json.strip_suffix('}').expect("a struct becomes an object")))
    }

    fn decode(bytes: &[u8]) -> io::Result<SnapshotFile> {
        if let Some((fields, _)) = String::from_utf8_lossy(bytes).rsplit_once(CHECKSUM_FIELD)
            && close_with_checksum(fields).as_bytes() != bytes
        {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "checksum mismatch"));
        }
        serde_json::from_slice(bytes)
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
    }
}

/// Completes a JSON object that lacks its closing brace.
fn close_with_checksum(fields: &str) -> String {
    format!("{fields}{CHECKSUM_FIELD}{}}}", crc32fast::hash(fields.as_bytes()))
}

#[derive(Debug, Default)]
struct MachineState {
    applied: Option<LogId<u64>>,
    membership: StoredMembership<u64, u64>,
    held: RegisterValue,
    /// The newest snapshot on disk.
    saved: Option<SnapshotFile>,
}

/// The state machine. Clones share its state.
#[derive(Clone, Debug)]
pub(super) struct Machine {
    folder: PathBuf,
    state: Arc<Mutex<MachineState>>,
    /// Held while a snapshot is written.
    writing: Arc<tokio::sync::Mutex<()>>,
}

impl Machine {
    /// Restores the last snapshot. Without one, the register is empty.
    ///
    /// # Errors
    /// The file cannot be read, or is not a snapshot.
    pub(super) fn open(folder: &Path) -> io::Result<Machine> {
        let saved: Option<SnapshotFile> = match std::fs::read(folder.join(FILE_NAME)) {
            Ok(bytes) => Some(SnapshotFile::decode(&bytes)?),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => return Err(error),
        };
        let mut state = MachineState::default();
        if let Some(saved) = saved {
            state.restore(saved);
        }
        let state = Arc::new(Mutex::new(state));
        Ok(Machine { folder: folder.to_owned(), state, writing: Arc::default() })
    }

    /// Whether the folder still exists. Also true if the check itself fails.
    pub(super) async fn has_folder(&self) -> bool {
        let folder = self.folder.clone();
        let found = tokio::task::spawn_blocking(move || folder.try_exists()).await;
        !matches!(found, Ok(Ok(false)))
    }

    /// The last entry that was applied.
    pub(super) fn applied(&self) -> Option<LogId<u64>> {
        self.state.lock().applied
    }

    /// The content of the register as of the last entry that this node has applied.
    pub(super) fn register_value(&self) -> RegisterValue {
        self.state.lock().held.clone()
    }

    /// Writes a snapshot durably, in a thread that may block. If a newer snapshot is already on
    /// disk, returns that one and writes nothing (REGISTER-MACHINE-1).
    async fn save(&self, saved: SnapshotFile) -> io::Result<SnapshotFile> {
        let _writing = self.writing.lock().await;
        let newest = self.state.lock().saved.clone();
        if let Some(newest) = newest
            && newest.meta.last_log_id > saved.meta.last_log_id
        {
            return Ok(newest);
        }

        let folder = self.folder.clone();
        let written = tokio::task::spawn_blocking(move || {
            write_snapshot_file(&folder, &saved).map(|()| saved)
        });
        let saved = written.await.map_err(io::Error::other)??;
        self.state.lock().saved = Some(saved.clone());
        Ok(saved)
    }
}

fn write_snapshot_file(folder: &Path, saved: &SnapshotFile) -> io::Result<()> {
    let mut file = File::create(folder.join(TEMPORARY_NAME))?;
    file.write_all(saved.encode()?.as_bytes())?;
    file.sync_all()?;
    std::fs::rename(folder.join(TEMPORARY_NAME), folder.join(FILE_NAME))?;
    sync_directory(folder)
}

impl MachineState {
    fn restore(&mut self, saved: SnapshotFile) {
        self.applied = saved.meta.last_log_id;
        self.membership = saved.meta.last_membership.clone();
        self.held = saved.held.clone();
        self.saved = Some(saved);
    }

    /// Applies an entry, and returns whether it has changed the register.
    fn apply(&mut self, entry: Entry<Types>) -> bool {
        self.applied = Some(entry.log_id);
        match entry.payload {
            EntryPayload::Blank => false,
            EntryPayload::Membership(membership) => {
                self.membership = StoredMembership::new(Some(entry.log_id), membership);
                false
            }
            // Compare-and-set: a change applies only to the version that it was based on.
            EntryPayload::Normal(change) if change.version == self.held.version => {
                self.held = RegisterValue { version: change.version + 1, ..change };
                true
            }
            EntryPayload::Normal(_) => false,
        }
    }
}

fn snapshot_of(saved: &SnapshotFile) -> io::Result<Snapshot<Types>> {
    let bytes = serde_json::to_vec(&saved.held)?;
    Ok(Snapshot { meta: saved.meta.clone(), snapshot: Box::new(Cursor::new(bytes)) })
}

fn snapshot_error(error: &io::Error) -> StorageError<u64> {
    StorageIOError::write_snapshot(None, AnyError::new(error)).into()
}

impl RaftSnapshotBuilder<Types> for Machine {
    async fn build_snapshot(&mut self) -> Result<Snapshot<Types>, StorageError<u64>> {
        let saved = {
            let state = self.state.lock();
            let meta = Meta {
                last_log_id: state.applied,
                last_membership: state.membership.clone(),
                snapshot_id: format!("{:?}", state.applied),
            };
            SnapshotFile { meta, held: state.held.clone() }
        };
        let saved = self.save(saved).await.map_err(|error| snapshot_error(&error))?;
        snapshot_of(&saved).map_err(|error| snapshot_error(&error))
    }
}

impl RaftStateMachine<Types> for Machine {
    type SnapshotBuilder = Machine;

    async fn applied_state(
        &mut self,
    ) -> Result<(Option<LogId<u64>>, StoredMembership<u64, u64>), StorageError<u64>> {
        let state = self.state.lock();
        Ok((state.applied, state.membership.clone()))
    }

    async fn apply<I>(&mut self, entries: I) -> Result<Vec<bool>, StorageError<u64>>
    where
        I: IntoIterator<Item = Entry<Types>> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut state = self.state.lock();
        Ok(entries.into_iter().map(|entry| state.apply(entry)).collect())
    }

    async fn get_snapshot_builder(&mut self) -> Machine {
        self.clone()
    }

    async fn begin_receiving_snapshot(
        &mut self,
    ) -> Result<Box<Cursor<Vec<u8>>>, StorageError<u64>> {
        Ok(Box::default())
    }

    async fn install_snapshot(
        &mut self,
        meta: &Meta,
        snapshot: Box<Cursor<Vec<u8>>>,
    ) -> Result<(), StorageError<u64>> {
        let held = serde_json::from_slice(&snapshot.into_inner());
        let held = held.map_err(|error| snapshot_error(&error.into()))?;
        let saved = self.save(SnapshotFile { meta: meta.clone(), held }).await;
        self.state.lock().restore(saved.map_err(|error| snapshot_error(&error))?);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot<Types>>, StorageError<u64>> {
        let saved = self.state.lock().saved.clone();
        let Some(saved) = saved else { return Ok(None) };
        let snapshot = snapshot_of(&saved).map_err(|error| snapshot_error(&error))?;
        Ok(Some(snapshot))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use openraft::CommittedLeaderId;

    fn snapshot(index: u64) -> SnapshotFile {
        let last_log_id = Some(LogId::new(CommittedLeaderId::new(1, 1), index));
        let meta = Meta { last_log_id, ..Meta::default() };
        SnapshotFile { meta, held: RegisterValue { version: index, ..RegisterValue::default() } }
    }

    #[test]
    fn saved_bytes_stay() {
        let saved = serde_json::to_vec(&snapshot(7)).expect("it has numbers and texts");
        crate::golden_tests::assert_kept("register-snapshot", [("Saved", saved)]);
    }

    #[test]
    fn a_flipped_bit_never_changes_a_snapshot() {
        let without_checksum = |saved: SnapshotFile| serde_json::to_vec(&saved).unwrap();
        let expected = without_checksum(snapshot(46));
        let file = snapshot(46).encode().unwrap().into_bytes();
        for intact in [&expected, &file] {
            assert_eq!(without_checksum(SnapshotFile::decode(intact).unwrap()), expected);
        }
        for bit in 0..8 * file.len() {
            let mut damaged = file.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            match SnapshotFile::decode(&damaged) {
                Ok(saved) => assert_eq!(without_checksum(saved), expected, "bit {bit}"),
                Err(error) => assert_eq!(error.kind(), io::ErrorKind::InvalidData),
            }
        }
    }

    /// REGISTER-MACHINE-1.
    #[tokio::test]
    async fn an_older_snapshot_never_replaces_a_newer_one() {
        let folder = tempfile::tempdir().expect("a folder");
        let machine = Machine::open(folder.path()).expect("an empty folder");
        let saves = [3, 9, 5, 7, 1].map(|index| {
            let machine = machine.clone();
            tokio::spawn(async move { machine.save(snapshot(index)).await })
        });
        for save in saves {
            save.await.expect("no panic").expect("no other writer takes the temporary file");
        }
        let reopened = Machine::open(folder.path()).expect("a whole snapshot");
        assert_eq!(
            (reopened.register_value().version, machine.state.lock().saved.is_some()),
            (9, true)
        );
    }
}
