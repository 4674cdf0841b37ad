//! Reads the server's own log for its backup.

use std::sync::{Arc, Weak};

use cairnlog_backup::{
    CachedRawReader, Source, SourceCheckpoint, SourceError, SourceState, server_source_state,
};
use cairnlog_engine::replica::LogPosition;

use crate::driver::storage::Storage;
use crate::node::Log;

/// The log of this server, as the source of a backup. It does not keep the log open.
pub(super) struct ServerSource {
    pub(super) log: Weak<Log>,
    reading: CachedRawReader,
}

impl ServerSource {
    pub(super) fn new(log: Weak<Log>) -> ServerSource {
        ServerSource { log, reading: CachedRawReader::default() }
    }

    /// The source of log 1 of the same server. Its reads fail if that log is not open.
    pub(super) fn of_first_log(&self) -> ServerSource {
        if let Some(log) = self.log.upgrade()
            && let Some(first_node) = log.context.sibling(1)
            && let Some(first_log) = first_node.log()
        {
            return ServerSource::new(Arc::downgrade(first_log));
        }
        ServerSource::new(Weak::new())
    }

    /// Closes the segment of the last read. An open one keeps its disk space after it is replaced
    /// or deleted.
    pub(super) fn close_segment(&mut self) {
        self.reading = CachedRawReader::default();
    }

    /// `None` if the server is shutting down, and does not wait for a last copy.
    pub(super) fn open_log(&self) -> Option<Arc<Log>> {
        let log = self.log.upgrade()?;
        let is_open = !log.context.is_shutting_down() || log.backup.state.lock().is_stop_planned;
        is_open.then_some(log)
    }

    pub(super) fn required_log(&self) -> Result<Arc<Log>, SourceError> {
        self.open_log().ok_or_else(|| SourceError::Server("the log is closed".to_owned()))
    }

    fn storage(&self) -> Result<Arc<Storage>, SourceError> {
        Ok(Arc::clone(&self.required_log()?.storage))
    }
}

impl Source for ServerSource {
    fn state(&mut self) -> Result<SourceState, SourceError> {
        let now_ms = self.now_ms();
        Ok(server_source_state(self.storage()?.served(), now_ms))
    }

    fn is_tiered(&self) -> bool {
        self.storage().is_ok_and(|storage| storage.replica().log().tiering().is_some())
    }

    fn now_ms(&self) -> u64 {
        let log = self.log.upgrade();
        log.map_or_else(cairnlog_datadir::wall_clock::now_ms, |log| {
            log.context.peers.clocks.now_ms()
        })
    }

    fn read(
        &mut self,
        from: LogPosition,
        bytes_max: usize,
    ) -> Result<Option<Vec<u8>>, SourceError> {
        let storage = self.storage()?;
        self.reading.read(from, bytes_max, || storage.replica().read_raw(from))
    }

    fn checkpoint(&mut self) -> Result<Option<SourceCheckpoint>, SourceError> {
        let newest = self.storage()?.replica().log().newest_checkpoint()?;
        Ok(newest.map(SourceCheckpoint::from))
    }

    fn horizon_checkpoint(&mut self) -> Result<Option<SourceCheckpoint>, SourceError> {
        Ok(self.storage()?.replica().horizon_checkpoint().map(SourceCheckpoint::from))
    }
}
