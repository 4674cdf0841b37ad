//! Decides whether retention explains that records are gone, which `verify --against` would
//! otherwise report as deleted. Each line of a digest file covers a range of records, and has the
//! time when it was written.
//!
//! The times and lengths of removed records are unknown, so the check is generous. An age limit
//! explains a removal if the previous line is old enough, and a size limit if the stream is nearly
//! at that limit.

use cairnlog_replication::{Status, StreamInfo};

/// Where records of a line are missing.
#[derive(Clone, Copy)]
pub(super) enum Removal {
    /// Before the oldest kept record. The records were appended after the previous line's time.
    AtStart { appended_after_ms: u64 },
    /// Between kept records.
    InTheMiddle,
}

/// The limits of a log that can have removed records of a stream. Only a server knows them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct LogRetention {
    seconds: Option<u64>,
    /// Whether the log has reached a limit of its size.
    is_full: bool,
}

impl LogRetention {
    /// `created_lsn` is where the stream begins. `is_overruled` is whether the server warns that
    /// the log removes records which the stream would keep.
    pub(super) fn of(status: &Status, created_lsn: u64, is_overruled: bool) -> LogRetention {
        if status.first_lsn <= created_lsn {
            return LogRetention::default();
        }
        let configured = status.streams.as_ref().and_then(|streams| streams.log_retain_seconds);
        let listed = status.listed.clone().unwrap_or_default();
        let seconds = listed.retain_seconds.into_iter().chain(configured).min();
        let next_bytes = status.segment_bytes.unwrap_or(0);
        let bytes = status.log_bytes.saturating_add(next_bytes);
        // The status lacks the size limits of log 1. If `is_overruled` is set and there is no age
        // limit, one of them must be the cause.
        let is_full = listed.retain_bytes.is_some_and(|limit| bytes >= limit)
            || (is_overruled && configured.is_none());
        LogRetention { seconds, is_full }
    }
}

/// Whether retention or compaction may have made this removal. A stream that keeps the last record
/// per key explains any. `info` is `None` for the records without a stream, whose retention the log
/// does not store.
pub(super) fn is_explained(
    removal: Removal,
    info: Option<&StreamInfo>,
    log: LogRetention,
    now_ms: u64,
) -> bool {
    match (removal, info) {
        (_, Some(info)) if info.options.keys.is_some() => true,
        (Removal::AtStart { appended_after_ms }, Some(info)) => {
            let age_max_ms = now_ms.saturating_sub(appended_after_ms.max(info.created_ms));
            let may_have_expired = |seconds: u64| age_max_ms >= seconds.saturating_mul(1000);
            info.settings.retain_seconds.is_some_and(may_have_expired)
                || info.settings.retain_bytes.is_some_and(|limit| is_about_full(info, limit))
                || log.seconds.is_some_and(may_have_expired)
                || log.is_full
        }
        (Removal::AtStart { .. }, None) | (Removal::InTheMiddle, Some(_)) => false,
        // Compaction removes operations on streams, and never a plain record.
        (Removal::InTheMiddle, None) => true,
    }
}

/// Whether a stream has as many bytes as a size limit leaves: with one more record, at least three
/// quarters of the limit. The size is an estimate after a trim.
fn is_about_full(info: &StreamInfo, limit_bytes: u64) -> bool {
    let record_bytes = info.bytes / info.kept_records().max(1);
    info.bytes.saturating_add(record_bytes) >= limit_bytes - limit_bytes / 4
}

#[cfg(test)]
mod tests {
    use cairnlog_health::samples;
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn a_log_explains_a_removal_only_by_a_limit_that_has_acted() {
        let of = |mut status: Value, created_lsn, is_overruled| {
            status["first_lsn"] = 100.into();
            LogRetention::of(&samples::status(status), created_lsn, is_overruled)
        };
        let aged = json!({"streams": {"log_retain_seconds": 60}});
        assert_eq!(of(aged.clone(), 5, true), LogRetention { seconds: Some(60), is_full: false });
        assert_eq!(of(aged, 100, true), LogRetention::default());

        let sized = |log_bytes: u64| json!({"log": 2, "retain_bytes": 50, "segment_bytes": 8, "log_bytes": log_bytes});
        assert!(of(sized(48), 5, false).is_full);
        assert!(!of(sized(16), 5, false).is_full);
        assert!(of(json!({}), 5, true).is_full);
    }
}
