//! Describes a transactional id, the name under which a Kafka producer runs transactions, and its
//! open transaction. A `Share` is the part of that transaction in one stream.

use std::collections::BTreeSet;

use super::{IdState, Phase, Share, Stream, StreamTable};
use crate::Lsn;
use crate::streams::names::transactional_id_of;
use crate::streams::operation::transaction::{ProducerEpoch, TransactionOutcome};

/// A description lists this many streams of its transaction, and this many waiting consumers.
const LISTED_MAX: usize = 16;

/// A transactional id.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TransactionInfo {
    /// The id.
    pub id: String,
    /// The instance that may use it.
    pub producer: ProducerEpoch,
    /// A transaction is aborted when one leader has seen it open for this long.
    pub timeout_ms: u32,
    /// How the last transaction of this epoch has ended, unless another one is open.
    pub outcome: Option<TransactionOutcome>,
    /// Its open transaction.
    pub open: Option<OpenTransaction>,
}

/// A transaction that has not ended.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct OpenTransaction {
    /// The LSN at which it began.
    pub first_lsn: Lsn,
    /// When it began, in milliseconds since 1970.
    pub began_ms: u64,
    /// The number of streams in which it has records or offsets.
    pub stream_count: usize,
    /// Up to 16 streams in which it has records, each with the first of these.
    pub streams: Vec<(String, u64)>,
    /// Up to 16 consumers of those streams that have not passed these records, or that have an
    /// offset in the transaction. No new member of their group can start before its end.
    pub waiting: BTreeSet<String>,
}

impl OpenTransaction {
    fn add(&mut self, stream: &Stream, share: &Share) {
        self.add_waiting(share.offsets.iter().map(|offset| offset.consumer.as_str()));
        if self.streams.len() < LISTED_MAX
            && let Some(first) = share.first_sequence_in(stream)
        {
            self.streams.push((stream.name.to_string(), first));
            let behind = stream.consumers.iter().filter(|one| one.position.next <= first);
            self.add_waiting(behind.map(|one| one.name.as_str()));
        }
    }

    fn add_waiting<'a>(&mut self, consumers: impl Iterator<Item = &'a str>) {
        let remaining = LISTED_MAX - self.waiting.len();
        self.waiting.extend(consumers.take(remaining).map(str::to_owned));
    }
}

/// Describes an id. Its open transaction lists only the streams of `shares`.
pub(in crate::streams) fn describe<'t>(
    table: &StreamTable,
    id_stream: &Stream,
    state: &IdState,
    shares: impl Iterator<Item = (&'t Stream, &'t Share)>,
) -> TransactionInfo {
    let mut info = TransactionInfo {
        id: transactional_id_of(&id_stream.name).to_owned(),
        producer: state.owner.current,
        timeout_ms: state.owner.timeout_ms,
        outcome: None,
        open: None,
    };
    match state.phase {
        Phase::Unused => {}
        Phase::Ended(outcome) => info.outcome = Some(outcome),
        Phase::Open { time_ms, .. } => {
            let open = info.open.insert(OpenTransaction {
                first_lsn: state.since_lsn,
                began_ms: time_ms,
                stream_count: table.participants(id_stream.id).stream_ids.len(),
                streams: Vec::new(),
                waiting: BTreeSet::new(),
            });
            for (stream, share) in shares {
                open.add(stream, share);
            }
        }
    }
    info
}
