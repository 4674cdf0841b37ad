//! Why an append is not acknowledged, and what the client may conclude from each reason.
//!
//! Invariant REJECTION-1. A failure with the outcome `Retryable` or `Final` promises that this
//! attempt has stored nothing. If there is any doubt, the outcome is `Unknown`. Test:
//! `no_promise_is_broken`.

use cairnlog_client::wire::request::{Failure, Outcome, Reason};
use cairnlog_engine::Lsn;
use cairnlog_engine::errors::AppendError;
use cairnlog_engine::streams::StreamError;

/// Why a leader does not acknowledge an append.
#[derive(Debug)]
pub(crate) enum Rejection {
    /// The request is invalid, regardless of the content of the log.
    Invalid(&'static str),
    /// This node does not lead the epoch in which the request arrived.
    NotLeading,
    /// The epoch ended after the admission. The next leader may or may not have the records.
    EpochEnded,
    /// The first record would get the given LSN instead of the one that the client expects.
    UnexpectedLsn(Lsn),
    /// The log lacks earlier records of the producer, from this sequence number on.
    SequenceGap(u64),
    /// The log cannot tell whether it has the records.
    UnknownProducer(String),
    /// The log has some of the records, from an append that was split differently.
    OverlapsEarlierAppend(String),
    /// A condition of a stream does not hold.
    Stream(StreamError),
    /// The log has refused the records, or has failed.
    Log(AppendError),
    /// The log has refused earlier records, on which the response depended.
    EarlierRecordsRefused(AppendError),
    /// The table of streams cannot decide about the append.
    StreamTable(StreamError),
}

impl From<AppendError> for Rejection {
    fn from(error: AppendError) -> Rejection {
        match error {
            AppendError::NotLeading => Rejection::NotLeading,
            error => Rejection::Log(error),
        }
    }
}

impl Rejection {
    /// Converts a stream error that the request did not cause, such as an I/O error.
    pub(crate) fn from_stream_table_error(error: StreamError) -> Rejection {
        match error {
            StreamError::Append(error) => error.into(),
            error => Rejection::StreamTable(error),
        }
    }

    /// Whether a leader with a longer log might accept the append.
    pub(super) fn depends_on_log(&self) -> bool {
        matches!(
            self,
            Rejection::UnexpectedLsn(_) | Rejection::SequenceGap(_) | Rejection::UnknownProducer(_)
        )
    }

    /// A gap tells a client at `quorum` that acknowledged records were lost. A leader in degraded
    /// mode cannot know that, because other nodes may have the records. So this function turns a
    /// gap into `UnknownProducer`, and leaves other rejections unchanged.
    pub(super) fn gap_as_unknown_producer(self) -> Rejection {
        match self {
            Rejection::SequenceGap(next) => Rejection::UnknownProducer(gap_text(next)),
            rejection => rejection,
        }
    }

    /// The failure for the client. A server treats two rejections specially: it adds the address of
    /// the leader to [`Rejection::NotLeading`], and sends the error in [`Rejection::Stream`] with
    /// all its fields.
    pub(crate) fn to_failure(&self) -> Failure {
        Failure { outcome: self.outcome(), reason: self.reason(), text: self.text() }
    }

    /// Whether the records may be stored, and whether a retry can succeed.
    pub(crate) fn outcome(&self) -> Outcome {
        match self {
            Rejection::EpochEnded
            | Rejection::Log(
                AppendError::Closed | AppendError::Poisoned(_) | AppendError::InDoubt(_),
            ) => Outcome::Unknown,
            Rejection::Log(error) if is_caused_by_request(error) => Outcome::Final,
            // After these errors, such as a full disk, nothing was stored.
            Rejection::Log(_)
            | Rejection::NotLeading
            | Rejection::EarlierRecordsRefused(_)
            | Rejection::StreamTable(
                StreamError::Read(_) | StreamError::Change(_) | StreamError::OldList,
            ) => Outcome::Retryable,
            // For other errors of the table, an operator has to act.
            Rejection::StreamTable(_)
            | Rejection::Invalid(_)
            | Rejection::UnexpectedLsn(_)
            | Rejection::SequenceGap(_)
            | Rejection::UnknownProducer(_)
            | Rejection::OverlapsEarlierAppend(_)
            | Rejection::Stream(_) => Outcome::Final,
        }
    }

    fn reason(&self) -> Reason {
        match self {
            Rejection::NotLeading | Rejection::EpochEnded => Reason::NotLeading(None),
            Rejection::UnexpectedLsn(next_lsn) => Reason::Unexpected(*next_lsn),
            Rejection::SequenceGap(next) => Reason::Gap(*next),
            Rejection::UnknownProducer(_) => Reason::UnknownProducer,
            Rejection::Invalid(_) | Rejection::OverlapsEarlierAppend(_) | Rejection::Stream(_) => {
                Reason::Invalid
            }
            Rejection::Log(error) if is_caused_by_request(error) => Reason::Invalid,
            Rejection::Log(AppendError::Closed) => Reason::ShuttingDown,
            // This log has a stale list of the cluster's logs, and will receive the current one
            // soon.
            Rejection::StreamTable(StreamError::OldList) => Reason::Busy,
            Rejection::Log(_) | Rejection::EarlierRecordsRefused(_) | Rejection::StreamTable(_) => {
                Reason::Storage
            }
        }
    }

    fn text(&self) -> String {
        match self {
            Rejection::Invalid(text) => (*text).to_owned(),
            Rejection::NotLeading => AppendError::NotLeading.to_string(),
            Rejection::EpochEnded => {
                "this node lost leadership before the records reached the requested ack level: \
                 they may or may not be stored"
                    .to_owned()
            }
            Rejection::UnexpectedLsn(next_lsn) => {
                format!(
                    "conditional append failed: the next LSN of the log is {next_lsn}, not the \
                     LSN that the request expected"
                )
            }
            Rejection::SequenceGap(next) => gap_text(*next),
            Rejection::UnknownProducer(text) | Rejection::OverlapsEarlierAppend(text) => {
                text.clone()
            }
            Rejection::Stream(error) | Rejection::StreamTable(error) => error.to_string(),
            Rejection::Log(error) | Rejection::EarlierRecordsRefused(error) => error.to_string(),
        }
    }
}

fn is_caused_by_request(error: &AppendError) -> bool {
    matches!(
        error,
        AppendError::Empty
            | AppendError::ReservedProducer { .. }
            | AppendError::RecordTooLarge { .. }
            | AppendError::BatchTooLarge { .. }
    )
}

fn gap_text(next_sequence: u64) -> String {
    format!(
        "gap in the producer's sequence numbers: the log expects {next_sequence} next. The records \
         in between were never sent, or were lost"
    )
}
