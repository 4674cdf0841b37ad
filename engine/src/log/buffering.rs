//! Appends buffered records, which no caller waits for. They do not touch the commit of their
//! batch, whose cache line many threads would otherwise share.

use super::commit_thread::PIPELINE_BYTES;
use super::shared::{LogShared, StateGuard, WritingThread};
use crate::{AppendError, Lsn};

impl LogShared {
    /// Appends a buffered record; may wait for room.
    pub(crate) fn buffer(&self, record: &[u8], refusals: Option<u64>) -> Result<Lsn, AppendError> {
        let _turn = self.begin(&[record], &[])?;
        let (state, lsn) = self.push(&[record], &[], refusals)?;
        self.leave_buffered(state);
        Ok(lsn)
    }

    /// Like `buffer`, but returns `None` if it would have to wait.
    pub(crate) fn try_buffer(
        &self,
        record: &[u8],
        refusals: Option<u64>,
    ) -> Result<Option<Lsn>, AppendError> {
        let _turn = self.begin(&[record], &[])?;
        let Some((state, lsn)) = self.try_push(&[record], &[], refusals)? else { return Ok(None) };
        self.leave_buffered(state);
        Ok(Some(lsn))
    }

    /// Wakes the commit thread if enough records are buffered for a write.
    #[inline]
    fn leave_buffered(&self, mut state: StateGuard<'_>) {
        state.writer.mark_unheard();
        let waits = state.driver != WritingThread::Appender
            && state.writer.pending_bytes() >= PIPELINE_BYTES;
        drop(state);
        self.replication_buffer.announce();
        if waits {
            self.commit_waker.wake_sleeper();
        }
    }
}
