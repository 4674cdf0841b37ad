//! Tells a reader that records which it has read may be gone, and where to resume. A restore, a
//! rollback or a forced promotion changes the history of a log: new records get the LSNs of lost
//! ones. A failover does the same to uncommitted records.
//!
//! This error has no [`Reason`](super::request::Reason) of its own, because released clients could
//! not decode a new one. Instead, a client recognizes it by the beginning of its message, whose
//! last word is where to resume.

use cairnlog_engine::Lsn;
use cairnlog_protocol::history::History;
use serde::{Deserialize, Serialize};

use super::streams::StreamReadBegins;

const HISTORY_CHANGED: &str =
    "a restore, a rollback or a forced promotion has changed the history of the log";
const FAILED_OVER: &str = "a failover has removed records that were not committed";

/// The first response to a read of a stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadOpening {
    /// The stream's id, and the first sequence number.
    #[serde(flatten)]
    pub start: StreamReadBegins,
    /// The history of the log on the node that serves the read.
    pub history: History,
    /// An LSN after the creation of the stream, and after its records before the start of the read.
    pub next_lsn: Lsn,
}

/// Asks at which offset the reader of a stream resumes after the history has changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResumeOffset {
    /// The name of the stream.
    pub stream: String,
    /// The id of the stream in the reader's history.
    pub id: Lsn,
    /// The LSN from which on the log may differ from what the reader has seen.
    pub divergence_lsn: Lsn,
}

/// The message for a reader of the whole log.
pub(crate) fn log_changed_message(resume_lsn: Lsn) -> String {
    format!(
        "{HISTORY_CHANGED}: the records that were read from LSN {resume_lsn} on may be gone, and \
         new records may have their LSNs. Resume at LSN {resume_lsn}"
    )
}

/// The message for a reader of uncommitted records.
pub(crate) fn failed_over_message(resume_lsn: Lsn) -> String {
    format!(
        "{FAILED_OVER}: the records that were read from LSN {resume_lsn} on may be gone, and new \
         records may have their LSNs. Resume at LSN {resume_lsn}"
    )
}

/// The message for a reader of a stream.
pub fn stream_changed_message(stream: &str, resume_offset: u64) -> String {
    format!(
        "{HISTORY_CHANGED}: the records of {stream:?} that were read from offset {resume_offset} \
         on may be gone, and new records may have their offsets. Resume at offset {resume_offset}"
    )
}

/// The LSN or offset at which to resume, if `message` is one of those above.
pub(crate) fn resume_point(message: &str) -> Option<u64> {
    let rest = message.strip_prefix(HISTORY_CHANGED).or_else(|| message.strip_prefix(FAILED_OVER));
    let (_, last_word) = rest?.rsplit_once(' ')?;
    last_word.parse().ok()
}

#[cfg(test)]
mod tests {
    use cairnlog_engine::answers::{Epoch, EpochEntry};
    use cairnlog_format::batch::EpochStart;
    use cairnlog_protocol::epoch_list::EpochList;

    use super::*;
    use crate::golden_tests::assert_kept;
    use crate::wire::json::JsonRequest;

    fn opening() -> ReadOpening {
        let mut history = History::default();
        history.continue_in(3, Lsn::new(4));
        let start = StreamReadBegins { id: Lsn::new(1), first_sequence: 2 };
        ReadOpening { start, history, next_lsn: Lsn::new(5) }
    }

    fn json(value: impl Serialize + std::fmt::Debug) -> (String, Vec<u8>) {
        (format!("{value:?}"), serde_json::to_vec(&value).unwrap())
    }

    #[test]
    fn history_bytes_stay() {
        let stream = "a".to_owned();
        let resume = ResumeOffset { stream, id: Lsn::new(1), divergence_lsn: Lsn::new(2) };
        let epoch = EpochEntry::new(Epoch::new(2), Lsn::new(3), (1, 0), EpochStart::default());
        let examples = [
            json(JsonRequest::History { needs_leader: true }),
            json(JsonRequest::ResumeOffset(resume)),
            json(opening()),
            json(JsonRequest::Epochs { needs_leader: true }),
            json(EpochList::of_epochs(&[epoch])),
        ];
        assert_kept("history", examples);
    }

    #[test]
    fn the_marks_travel_in_the_list_of_the_last_release() {
        let start = EpochStart { lineage_id: 5, incarnation: 1, nonce: 100 };
        let mut log =
            History::of_epochs(&[EpochEntry::new(Epoch::new(1), Lsn::FIRST, (1, 0), start)]);
        log.set_commit_lsn(Lsn::new(30));
        log.set_level_10();
        let text = concat!(
            r#"[{"lineage":6,"first_lsn":1,"marks":{"epochs":[{"epoch":1,"first_lsn":1,"#,
            r#""mark":102}],"commit_lsn":30,"has_level_10":true}}]"#
        );
        assert_eq!(serde_json::to_string(&log).unwrap(), text);
        assert_eq!(serde_json::from_str::<History>(text).unwrap(), log);

        let released: History = serde_json::from_str(r#"[{"lineage":6,"first_lsn":1}]"#).unwrap();
        assert_eq!(released.divergence_from(&log, Lsn::new(30)), None);
        assert_eq!(released.marked_position(Lsn::new(30)).writer, 6);
    }

    #[test]
    fn a_message_tells_where_to_resume() {
        assert_eq!(resume_point(&log_changed_message(Lsn::new(7))), Some(7));
        assert_eq!(resume_point(&failed_over_message(Lsn::new(8))), Some(8));
        assert_eq!(resume_point(&stream_changed_message("a 9", 0)), Some(0));
        assert_eq!(resume_point("continue at LSN 7"), None);
    }
}
