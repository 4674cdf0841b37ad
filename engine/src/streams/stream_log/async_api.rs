//! The methods of [`StreamLog`] that change or close it from async code. A worker thread of the log
//! submits a change, which may block. The task then awaits the write, so many changes share a sync.

use std::sync::Arc;

use super::{StreamLog, Writing};
use crate::streams::append::{Admitted, StreamAppend};
use crate::streams::error::StreamError;

/// A change of a stream that owns its data, so that it can move to a worker.
enum Change {
    Commit { consumer: String, next: u64 },
    Trim { first_sequence: u64 },
}

impl Change {
    fn of<'a>(&'a self, stream: &'a str) -> StreamAppend<'a> {
        match self {
            Change::Commit { consumer, next } => {
                StreamAppend::to(stream).committing(consumer, *next)
            }
            Change::Trim { first_sequence } => StreamAppend::to(stream).trimming(*first_sequence),
        }
    }
}

impl StreamLog {
    /// Like [`StreamLog::commit`], for async code. If the future is dropped after its first poll,
    /// the commit still happens, possibly after a later one.
    ///
    /// # Errors
    /// As for [`StreamLog::commit`].
    pub async fn commit_async(
        &self,
        stream: &str,
        consumer: &str,
        next: u64,
    ) -> Result<(), StreamError> {
        let consumer = consumer.to_owned();
        self.change_async(stream, Change::Commit { consumer, next }).await
    }

    /// Like [`StreamLog::trim`], for async code. If the future is dropped after its first poll, the
    /// trim still happens.
    ///
    /// # Errors
    /// As for [`StreamLog::trim`].
    pub async fn trim_async(&self, stream: &str, first_sequence: u64) -> Result<(), StreamError> {
        self.change_async(stream, Change::Trim { first_sequence }).await
    }

    /// Like [`StreamLog::close`], for async code. If the future is dropped after its first poll,
    /// the log is still closed, and its directory stays locked until then.
    ///
    /// # Errors
    /// As for [`StreamLog::close`].
    pub async fn close_async(self) -> Result<(), StreamError> {
        let shared = Arc::clone(self.log().shared());
        shared.close_in_task(move || self.close()).await
    }

    async fn change_async(&self, stream: &str, change: Change) -> Result<(), StreamError> {
        let shared = self.log().shared();
        if !shared.has_threads {
            return self.append_all(&[change.of(stream)]).map(drop);
        }

        let log = self.clone();
        let stream = stream.to_owned();
        let submit = move || log.admit_all(&[change.of(&stream)], Writing::ByCommitThread);
        if let Admitted::Appended { ticket, .. } = shared.offload(submit).finish().await? {
            ticket.await?;
        }
        Ok(())
    }
}
