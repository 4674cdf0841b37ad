//! Describes the transactional ids of Kafka's producers and their open transactions. Also reads a
//! stream up to its stable end: its first record in an open transaction, or else its end.

use crate::Lsn;
use crate::streams::error::StreamError;
use crate::streams::names::{TRANSACTIONS_PREFIX, stream_of_transactional_id};
use crate::streams::reading::StreamRecords;
use crate::streams::replica_streams::ReplicaStreams;
use crate::streams::table::transaction_info::{TransactionInfo, describe};
use crate::streams::table::{IdState, Stream, StreamTable};

/// Selects transactional ids.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TransactionQuery {
    /// This id.
    Id(String),
    /// The ids that sort after this one, in that order.
    After(String),
    /// The open transactions that began after this LSN, oldest first.
    OpenAfter(Lsn),
    /// The transactions with open records in these streams, oldest first. The descriptions list no
    /// other stream.
    OpenIn(Vec<String>),
}

impl ReplicaStreams {
    /// Describes up to `max` ids. Also returns an LSN, as [`ReplicaStreams::info`] does.
    #[must_use]
    pub fn transactions(
        &self,
        query: &TransactionQuery,
        max: usize,
    ) -> (Vec<TransactionInfo>, Lsn) {
        let live = self.streams.lock();
        let table = &live.table;
        let whole = |(stream, state): (&Stream, &IdState)| {
            describe(table, stream, state, table.shares_of(stream.id))
        };
        let found = match query {
            TransactionQuery::Id(id) => table.transactional_id(id).map(whole).into_iter().collect(),
            TransactionQuery::After(id) => {
                let after = stream_of_transactional_id(id);
                let streams = table.list(TRANSACTIONS_PREFIX, Some(&after), usize::MAX);
                streams
                    .filter_map(|stream| Some((stream, stream.id_state()?)))
                    .take(max)
                    .map(whole)
                    .collect()
            }
            TransactionQuery::OpenAfter(lsn) => {
                table.open_transactions(lsn.next()).take(max).map(whole).collect()
            }
            TransactionQuery::OpenIn(names) => open_in(table, names, max),
        };
        (found, table.end_lsn())
    }

    /// The number of open transactions.
    #[must_use]
    pub fn open_transaction_count(&self) -> usize {
        self.streams.with_table(StreamTable::open_transaction_count)
    }

    /// Like [`ReplicaStreams::read`], up to the stable end that is committed now. An uncommitted
    /// end would admit records that the next leader may abort.
    ///
    /// # Errors
    /// As for [`ReplicaStreams::read`].
    pub fn read_stable(&self, stream: &str, sequence: u64) -> Result<StreamRecords, StreamError> {
        let mut records = self.read(stream, sequence)?;
        records.end_before(records.stable_end());
        Ok(records)
    }
}

/// Answers `TransactionQuery::OpenIn`. A share is the part of one transaction in one stream.
fn open_in(table: &StreamTable, names: &[String], max: usize) -> Vec<TransactionInfo> {
    let mut shares = Vec::new();
    for stream in names.iter().filter_map(|name| table.find(name).ok()) {
        for (key, share) in stream.shares().iter() {
            if let Some(owner) = table.transactional_id_by_key(key)
                && share.first_sequence_in(stream).is_some()
            {
                shares.push((owner, (stream, share)));
            }
        }
    }
    shares.sort_by_key(|((_, state), _)| state.since_lsn);
    let mut found = Vec::new();
    for own in shares.chunk_by(|((one, _), _), ((other, _), _)| one.id == other.id).take(max) {
        let ((id_stream, state), _) = own[0];
        found.push(describe(table, id_stream, state, own.iter().map(|(_, share)| *share)));
    }
    found
}
