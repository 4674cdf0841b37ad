//! Unreleased names that the HTTP server still uses.
#![expect(missing_docs, clippy::missing_errors_doc)]

use tokio::time::Instant;

use super::released::FolderRecord;
use super::{NodeStreams, PrefixPosition, PrefixReader};
use crate::client::error::ClientError;
use crate::client::streams::AppendedToStreams;

#[derive(Debug)]
pub struct FolderReader(PrefixReader);

impl FolderReader {
    #[must_use]
    pub fn place(&self) -> &PrefixPosition {
        self.0.position()
    }

    pub async fn next(
        &mut self,
        records_max: usize,
        bytes_max: usize,
        until: Instant,
    ) -> Result<(Vec<FolderRecord>, bool), ClientError> {
        let batch = self.0.next_batch(records_max, bytes_max, until).await?;
        let records =
            batch.records.into_iter().map(|next| (next.stream, next.record, next.position));
        Ok((records.collect(), batch.may_have_more))
    }
}

#[doc(hidden)]
impl NodeStreams {
    pub async fn open_folder(
        &self,
        prefix: &str,
        position: PrefixPosition,
    ) -> Result<Option<FolderReader>, ClientError> {
        Ok(self.open_prefix(prefix, position).await?.map(FolderReader))
    }

    pub async fn time_of_append(&self, appended: &AppendedToStreams) -> Option<u64> {
        super::receipt::superseded_time(self, appended, false).await
    }

    pub async fn time_of_creation(&self, appended: &AppendedToStreams) -> Option<u64> {
        super::receipt::superseded_time(self, appended, true).await
    }
}
