//! The methods of [`NodeStreams`] from version 0.1.0, which use tuples where their successors use
//! structs. They keep working, and are hidden from the documentation. Each one calls its successor.

use std::ops::ControlFlow;
use std::sync::Arc;

use cairnlog_engine::Lsn;
use cairnlog_engine::streams::{StreamInfo, StreamRecord};
use tokio::time::Instant;

use super::{NodeStreams, PrefixPosition, PrefixReader, ReadCursor, ReadProgress};
use crate::client::error::ClientError;
use crate::node::read::cursor::RecordCursor;
use crate::wire::streams::Claim;

/// A record with the name of its stream, and the position after it.
pub type FolderRecord = (Arc<str>, StreamRecord, PrefixPosition);

/// A record: its sequence number, its LSN, its time in milliseconds since 1970, and its content.
type RecordTuple<'a> = (u64, Lsn, u64, &'a [u8]);

impl NodeStreams {
    /// Use [`read_records`](Self::read_records).
    ///
    /// # Errors
    /// As for [`read_records`](Self::read_records).
    #[doc(hidden)]
    pub async fn read<T: Send + 'static>(
        &self,
        info: &StreamInfo,
        from: u64,
        state: T,
        visit: impl FnMut(&mut T, RecordTuple<'_>) -> ControlFlow<()> + Send + 'static,
    ) -> Result<(T, ReadProgress), ClientError> {
        let (state, progress, _) = self.read_on(info, (from, None), state, visit).await?;
        Ok((state, progress))
    }

    /// Use [`read_records`](Self::read_records).
    ///
    /// # Errors
    /// As for [`read_records`](Self::read_records).
    #[doc(hidden)]
    pub async fn read_on<T: Send + 'static>(
        &self,
        info: &StreamInfo,
        start: (u64, Option<RecordCursor>),
        state: T,
        mut visit: impl FnMut(&mut T, RecordTuple<'_>) -> ControlFlow<()> + Send + 'static,
    ) -> Result<(T, ReadProgress, Option<RecordCursor>), ClientError> {
        let (next_sequence, open) = start;
        let mut cursor = ReadCursor { open, ..ReadCursor::at(next_sequence) };
        let read = self.read_records(info, &mut cursor, state, move |state, record| {
            visit(state, (record.sequence, record.lsn, record.time_ms, record.bytes))
        });
        let (state, progress) = read.await?;
        Ok((state, progress, cursor.open))
    }

    /// Use [`open_prefix`](Self::open_prefix). Returns whether a read can resume at `position`.
    ///
    /// # Errors
    /// As for [`open_prefix`](Self::open_prefix).
    #[doc(hidden)]
    pub async fn find_place(
        &self,
        prefix: &str,
        position: &PrefixPosition,
    ) -> Result<bool, ClientError> {
        Ok(self.open_prefix(prefix, position.clone()).await?.is_some())
    }

    /// Use [`PrefixReader::next_batch`]. `limits` is the maximum number of records and of bytes.
    ///
    /// # Errors
    /// As for [`PrefixReader::next_batch`].
    #[doc(hidden)]
    pub async fn read_folder(
        &self,
        prefix: &str,
        position: &mut PrefixPosition,
        limits: (usize, usize),
        wait_until: Instant,
    ) -> Result<(Vec<FolderRecord>, bool), ClientError> {
        let (records_max, bytes_max) = limits;
        let mut reader = PrefixReader::new(self, prefix, position.clone()).await?;
        let batch = reader.next_batch(records_max, bytes_max, wait_until).await?;
        position.clone_from(reader.position());
        let records =
            batch.records.into_iter().map(|next| (next.stream, next.record, next.position));
        Ok((records.collect(), batch.may_have_more))
    }

    /// Use [`claims_of`](Self::claims_of).
    ///
    /// # Errors
    /// As for [`claims_of`](Self::claims_of).
    #[doc(hidden)]
    pub async fn open_claims(&self, info: &StreamInfo) -> Result<Vec<(Claim, u64)>, ClientError> {
        let claims = self.claims_of(info).await?;
        Ok(claims.into_iter().map(|open| (open.claim, open.left_ms)).collect())
    }
}
