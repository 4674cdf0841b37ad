//! Deletes a basin (a group of streams, whose names begin with `BASIN/`) with its streams. The
//! basin's note is the hidden entry in log 1 that stores its configuration.
//!
//! The caller's request does all the work. A task in the background could resume after a rollback,
//! and delete streams that were created since.
//!
//! Invariants
//!  BASINDELETE-1. Streams are deleted only while their basin's note exists. Test:
//!      `only_a_created_basin_is_deleted` in tests/node_streams/basins.rs.
//!  BASINDELETE-2. The note is deleted last, so the client can retry after a failure. Test:
//!      `an_interrupted_deletion_can_be_retried`, in the same file.
//!  BASINDELETE-3. Creation on demand ends first, or busy clients would recreate their streams.
//!      Test: `busy_clients_leave_no_stream_in_a_deleted_basin` in cli/tests/http/s2/basins.rs.
//!  BASINDELETE-4. A deletion reaches no later basin or stream with the same name. Test:
//!      `a_slow_deletion_spares_the_next_basin` in tests/node_streams/basins.rs.
//!
//! Bounds: [`PAGE_STREAMS`] names in memory, and [`SINGLE_DELETIONS_MAX`] appends in flight.

use std::collections::BTreeMap;

use cairnlog_client::client::error::ClientError;
use cairnlog_client::client::options::Ack;
use cairnlog_engine::Lsn;
use cairnlog_engine::streams::{StreamAppend, StreamError, StreamInfo};
use futures_util::future::join_all;

use super::{BasinConfig, BasinError, FOLDER, prefix_of};
use crate::frontend::log_handle::LogHandle;
use crate::frontend::notes::Note;
use crate::frontend::{NodeStreams, Operation, Permissions};
use crate::traffic::changes::{Action, Change};

const PAGE_STREAMS: usize = 1000;
const SINGLE_DELETIONS_MAX: usize = 100;

/// What the deletion needs of a listed stream. The whole description is not kept, because it could
/// be large.
struct Listed {
    name: String,
    id: Lsn,
    log: u32,
}

impl Listed {
    fn of(info: StreamInfo) -> Listed {
        Listed { name: info.name, id: info.id, log: info.log }
    }
}

impl NodeStreams {
    /// Turns off the creation on demand of a created basin, deletes its streams in all logs, and
    /// then the basin. A stream that is created in the meantime may stay. A branch outside the
    /// basin keeps its records.
    ///
    /// # Errors
    /// The client lacks the permission, or the basin was not created: then nothing is deleted.
    /// After any other error, some streams may be deleted, and a retry deletes the rest.
    pub async fn delete_basin(
        &self,
        permissions: &Permissions,
        name: &str,
    ) -> Result<(), BasinError> {
        permissions.check_basin(Operation::DeleteBasin, name)?;
        let note = self.basin_note(name).await?;
        self.end_creation_on_demand(&note).await?;
        // After an error some streams may be deleted, so every early return has an unknown outcome.
        let deletion = self.begin_changes(vec![Change::of_basin(Action::Delete, name)]);

        let prefix = prefix_of(name);
        let mut after = None;
        loop {
            let page =
                self.list_summaries(&prefix, after.as_deref(), PAGE_STREAMS, Listed::of).await?;
            let Some(last) = page.last() else { break };
            after = Some(last.name.clone());

            // If another request has completed the deletion, these streams are not the basin's.
            if self.reread_basin_note(&note).await?.is_none() {
                deletion.succeed();
                return Ok(());
            }
            self.delete_streams(&page).await?;
        }
        self.notes(FOLDER).delete(&note).await?;
        deletion.succeed();
        Ok(())
    }

    /// Stops appends and reads from creating missing streams in the basin (BASINDELETE-3).
    async fn end_creation_on_demand(&self, note: &Note) -> Result<(), BasinError> {
        let turn_off = |config| BasinConfig {
            create_stream_on_append: false,
            create_stream_on_read: false,
            ..config
        };
        match self.change_basin(note.clone(), turn_off).await {
            // A basin whose configuration is unreadable creates no streams, and can be deleted.
            Ok(_) | Err(BasinError::Unreadable(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Deletes the streams with one append for each log, if the log accepts that.
    async fn delete_streams(&self, streams: &[Listed]) -> Result<(), ClientError> {
        let mut deletions_by_log: BTreeMap<u32, Vec<StreamAppend<'_>>> = BTreeMap::new();
        for stream in streams {
            let deletion = StreamAppend::to(&stream.name).identified(stream.id).deleting();
            deletions_by_log.entry(stream.log).or_default().push(deletion);
        }

        for (number, deletions) in &deletions_by_log {
            // A deletion must not follow a name to another log, where the id means another stream.
            let log = self.log(*number)?;
            match log.append(deletions, Ack::Quorum).await {
                Ok(_) => {}
                // One of the streams is gone, or they have different shard keys.
                Err(ClientError::Stream(_)) => log.delete_separately(deletions).await?,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

impl LogHandle {
    /// Sends each deletion as an append of its own. Concurrent appends share their fsync.
    async fn delete_separately(&self, deletions: &[StreamAppend<'_>]) -> Result<(), ClientError> {
        for group in deletions.chunks(SINGLE_DELETIONS_MAX) {
            let appends = group.chunks(1).map(|deletion| self.append(deletion, Ack::Quorum));
            for result in join_all(appends).await {
                match result {
                    Ok(_)
                    | Err(ClientError::Stream(
                        StreamError::Unknown(_)
                        | StreamError::Deleted(_)
                        | StreamError::Expired(_)
                        | StreamError::InLog { .. }
                        | StreamError::LeftToBranches(_),
                    )) => {}
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(())
    }
}
