//! An append as a client requests it, and as it waits for its response after admission.

use cairnlog_client::wire::request::{Ack, Sequence};
use cairnlog_datadir::producers::Admitted;
use cairnlog_engine::answers::Epoch;
use cairnlog_engine::streams::{StreamAppend, StreamError, StreamPlace};
use cairnlog_engine::{Lsn, OrderedAppender, Ticket};

use super::level::AckTarget;

/// The request to append records atomically.
#[derive(Clone, Copy)]
pub(crate) struct Append<'a> {
    pub(crate) ack: Ack,
    /// The producer and its sequence number, if the append is idempotent.
    pub(crate) sequence: Option<Sequence>,
    pub(crate) content: Content<'a>,
    /// The memory that the log needs for the records until they are durable.
    pub(crate) bytes: usize,
}

/// What an append adds to the log.
#[derive(Clone, Copy)]
pub(crate) enum Content<'a> {
    /// Records that belong to no stream. Each consumes one sequence number of the producer.
    Records {
        records: &'a [Vec<u8>],
        /// Append only if the first record gets this LSN.
        expected_lsn: Option<Lsn>,
    },
    /// One part for each stream. Together they consume one sequence number of the producer.
    Streams(&'a [StreamAppend<'a>]),
}

impl<'a> Content<'a> {
    /// The parts of an append to streams. Other appends have none.
    pub(crate) fn parts(&self) -> &'a [StreamAppend<'a>] {
        match self {
            Content::Records { .. } => &[],
            Content::Streams(parts) => parts,
        }
    }

    /// The number of records in each of [`Content::parts`].
    pub(crate) fn records_per_part(&self) -> Vec<u32> {
        let counts = self.parts().iter().map(StreamAppend::record_count);
        counts.map(|count| u32::try_from(count).unwrap_or(u32::MAX)).collect()
    }
}

/// An admitted append. Its response is known, but may not be sent before `target` is reached.
#[derive(Debug)]
pub(crate) struct PendingAppend {
    pub(super) target: AckTarget,
    pub(super) effect: Effect,
    pub(super) basis: Basis,
}

/// What the response to an append reports besides the LSNs.
#[derive(Debug)]
pub(super) enum Effect {
    /// Nothing: the records belong to no stream.
    Records,
    /// The position of each part in its stream.
    Streams(Vec<StreamPlace>),
    /// A stream refuses the append.
    Refusal(StreamError),
}

/// The records on which the response to an append depends.
#[derive(Debug)]
pub(super) enum Basis {
    /// The append's own records, which are being written.
    Write(Write),
    /// Earlier records that are durable.
    DurableRecords,
    /// The durable records of an earlier attempt, which were appended at this time.
    FirstAttempt { time_ms: u64 },
    /// Earlier records that may not be durable yet. The handle fails if the log refuses records
    /// after the admission, for example because the disk is full.
    RecordsInFlight(OrderedAppender),
}

/// The write of the records of an append.
#[derive(Debug)]
pub(super) struct Write {
    pub(super) ticket: Ticket,
    /// The entry of an idempotent append in the table of producers.
    pub(super) admitted: Option<Admitted>,
    /// The memory that the records occupy until they are durable, from [`Append::bytes`].
    pub(super) bytes: usize,
}

impl PendingAppend {
    /// The response to the retry of an append to streams that is already in the log. `target`
    /// contains the LSNs of the first attempt.
    pub(crate) fn duplicate_in_streams(target: AckTarget, positions: Vec<StreamPlace>) -> Self {
        PendingAppend { target, effect: Effect::Streams(positions), basis: Basis::DurableRecords }
    }

    /// Makes the response to a duplicate report when its first attempt was appended.
    pub(crate) fn first_appended_at(self, time_ms: u64) -> Self {
        PendingAppend { basis: Basis::FirstAttempt { time_ms }, ..self }
    }

    /// An append that is refused before admission, because one of its streams belongs to another
    /// log of the cluster.
    pub(crate) fn for_another_log(epoch: Epoch, committed_lsn: Lsn, error: StreamError) -> Self {
        PendingAppend {
            target: AckTarget::records_before(committed_lsn, Ack::Quorum, epoch),
            effect: Effect::Refusal(error),
            basis: Basis::DurableRecords,
        }
    }

    /// Whether the append has added records to the log.
    pub(crate) fn has_write(&self) -> bool {
        matches!(self.basis, Basis::Write(_))
    }

    /// Why a stream refuses the append, if one does.
    pub(crate) fn refusal(&self) -> Option<&StreamError> {
        match &self.effect {
            Effect::Refusal(error) => Some(error),
            Effect::Records | Effect::Streams(_) => None,
        }
    }

    /// Replaces the reason of a refusal: a stream that this log lacks may belong to another log.
    pub(crate) fn replace_refusal(&mut self, error: StreamError) {
        assert!(self.refusal().is_some(), "only a refused append has a refusal");
        if matches!(error, StreamError::InLog { .. }) {
            // The client will send the append to the other log. That is safe only if no later
            // leader of this log can have the stream, so the response waits for at least a quorum.
            self.target.ack = self.target.ack.max(Ack::Quorum);
        }
        self.effect = Effect::Refusal(error);
    }
}
