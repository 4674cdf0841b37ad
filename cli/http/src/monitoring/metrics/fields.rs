//! Tables of the Prometheus metrics whose values are read from the JSON status of a node.
//! Dashboards and alerts depend on these names, so they must not change.
//!
//! In the help texts, a *packed* segment is an old segment file that was compressed, and a *plain*
//! file is an uncompressed one. A follower is *in service* if the ack level `all` waits for it.
//!
//! Units: seconds, bytes and LSNs. True and false are 1 and 0.

use serde_json::Value;

use self::Source::{Field, IsSet, Millis};

/// A metric, and the field of the JSON status that supplies its value.
pub(super) struct Metric {
    pub(super) name: &'static str,
    pub(super) help: &'static str,
    source: Source,
}

/// A JSON pointer to a field, and how the field becomes the value of a metric.
enum Source {
    /// A number or a boolean, without conversion.
    Field(&'static str),
    /// Milliseconds, which become seconds.
    Millis(&'static str),
    /// Whether the field is not `null`.
    IsSet(&'static str),
}

impl Metric {
    /// The value of the metric for `object`. `None` if the metric is left out, because its field is
    /// missing or has no value.
    pub(super) fn value_in(&self, object: &Value) -> Option<String> {
        match self.source {
            Field(pointer) => match object.pointer(pointer)? {
                Value::Null => None,
                Value::Bool(flag) => Some(u8::from(*flag).to_string()),
                number => Some(number.to_string()),
            },
            Millis(pointer) => {
                // `f64` is exact up to 2^53 milliseconds.
                let milliseconds = object.pointer(pointer)?.as_f64()?;
                Some((milliseconds / 1000.0).to_string())
            }
            IsSet(pointer) => {
                let is_set = !object.pointer(pointer)?.is_null();
                Some(u8::from(is_set).to_string())
            }
        }
    }
}

/// Metrics that are read from the status of each log.
pub(super) const LOG_METRICS: &[Metric] = &[
    Metric { name: "node_id", source: Field("/node_id"), help: "ID of this node." },
    Metric {
        name: "live",
        source: Field("/live"),
        help: "Liveness: 0 if the storage or a thread of this node has failed.",
    },
    Metric { name: "ready", source: Field("/ready"), help: "Whether this node can serve clients." },
    Metric {
        name: "forming",
        source: Field("/forming"),
        help: "Whether the cluster is still being created.",
    },
    Metric {
        name: "degraded",
        source: Field("/degraded"),
        help: "Whether records are stored on fewer nodes than usual.",
    },
    Metric {
        name: "refuses",
        source: IsSet("/refuses_because"),
        help: "Whether the log rejects appends, for example because the disk is full.",
    },
    Metric {
        name: "lacks_records",
        source: IsSet("/missing_lsn"),
        help: "Whether records that were durable on this node are corrupt or lost.",
    },
    Metric {
        name: "epoch",
        source: Field("/epoch"),
        help: "Highest leader epoch (like Raft's term) in which this node has voted.",
    },
    Metric { name: "first_lsn", source: Field("/first_lsn"), help: "Oldest retained LSN." },
    Metric {
        name: "commit_lsn",
        source: Field("/commit_lsn"),
        help: "Records below this LSN are durable on a majority.",
    },
    Metric {
        name: "durable_lsn",
        source: Field("/durable_lsn"),
        help: "Records below this LSN are durable on this node.",
    },
    Metric { name: "end_lsn", source: Field("/end_lsn"), help: "LSN of the next record." },
    Metric {
        name: "log_bytes",
        source: Field("/log_bytes"),
        help: "Total size of the log's segments on this node, before compression.",
    },
    Metric {
        name: "archive_packed_segments",
        source: Field("/archive/packed"),
        help: "Number of compressed segments.",
    },
    Metric {
        name: "archive_waiting_segments",
        source: Field("/archive/waiting"),
        help: "Number of old segments that are not compressed.",
    },
    Metric {
        name: "archive_bytes",
        source: Field("/archive/bytes"),
        help: "Size of the compressed segments on disk.",
    },
    Metric {
        name: "archive_plain_bytes",
        source: Field("/archive/plain_bytes"),
        help: "Original size of the compressed segments, before compression.",
    },
    Metric {
        name: "archive_could_save_bytes",
        source: Field("/archive/could_save_bytes"),
        help: "Estimated disk space that compressing all old segments would free.",
    },
    Metric {
        name: "archive_fails",
        source: IsSet("/archive/error"),
        help: "Whether compressing a segment has failed.",
    },
    Metric {
        name: "clock_ahead_seconds",
        source: Millis("/clock_ahead_ms"),
        help: "Clock skew: how far this node's clock is ahead of the majority's; negative if \
               behind.",
    },
    Metric {
        name: "dates_ahead_seconds",
        source: Millis("/dates_ahead_ms"),
        help: "How far the timestamp of the newest record is in the future.",
    },
    Metric {
        name: "at_risk_records",
        source: Field("/at_risk_records"),
        help: "Number of records that are not yet replicated to a majority of the nodes.",
    },
    Metric {
        name: "at_risk_bytes",
        source: Field("/at_risk_bytes"),
        help: "Bytes of the log that are not yet replicated to a majority of the nodes.",
    },
    Metric {
        name: "at_risk_seconds",
        source: Millis("/at_risk_ms"),
        help: "Time since a majority of the nodes last had all records.",
    },
    Metric {
        name: "failover_seconds",
        source: Millis("/failover_ms"),
        help: "Estimated time for which appends would be unavailable if this leader failed now.",
    },
    Metric {
        name: "backup_age_seconds",
        source: Millis("/backup/age_ms"),
        help: "Backup lag: time since the backup last had every committed record.",
    },
    Metric {
        name: "backup_end_lsn",
        source: Field("/backup/end_lsn"),
        help: "Records below this LSN are in the backup.",
    },
    Metric {
        name: "backup_fails",
        source: IsSet("/backup/error"),
        help: "Whether the backup cannot be written, read or pruned.",
    },
    Metric { name: "streams", source: Field("/streams/streams"), help: "Number of streams." },
    Metric {
        name: "stream_bytes",
        source: Field("/streams/bytes"),
        help: "Total size of the records of all streams.",
    },
    Metric {
        name: "stream_dead_bytes",
        source: Field("/streams/dead_bytes"),
        help: "Size of deleted records that still use disk space, because their segments also \
               contain live records.",
    },
    Metric {
        name: "compaction_on",
        source: Field("/compaction/on"),
        help: "Whether compaction is turned on for the log.",
    },
    Metric {
        name: "compaction_horizon_lsn",
        source: Field("/compaction/horizon_lsn"),
        help: "Compaction may have removed records below this LSN; 0 before it has.",
    },
    Metric {
        name: "compaction_erase_lsn",
        source: Field("/compaction/erase_lsn"),
        help: "What was deleted before this LSN is to be erased; 0 without an erasure.",
    },
    Metric {
        name: "compaction_erased_lsn",
        source: Field("/compaction/erased_lsn"),
        help: "What was deleted before this LSN is erased on this node.",
    },
    Metric {
        name: "compaction_round_segments",
        source: Field("/compaction/segments_total"),
        help: "Number of segments in the current round of compaction.",
    },
    Metric {
        name: "compaction_round_segments_done",
        source: Field("/compaction/segments_done"),
        help: "Number of segments that the current round of compaction has finished.",
    },
    Metric {
        name: "compaction_segments_total",
        source: Field("/compaction/segments_compacted"),
        help: "Segment files that compaction has rewritten.",
    },
    Metric {
        name: "compaction_written_bytes_total",
        source: Field("/compaction/written_bytes"),
        help: "Bytes that compaction has written.",
    },
    Metric {
        name: "compaction_freed_bytes_total",
        source: Field("/compaction/freed_bytes"),
        help: "Disk space that compaction has freed.",
    },
    Metric {
        name: "stream_expiry_paused",
        source: IsSet("/streams/expiry_paused_because"),
        help: "Whether stream expiry is paused, for example after a restore. `cairnlog stream \
               resume-expiry` resumes it.",
    },
    Metric { name: "consumers", source: Field("/streams/consumers"), help: "Number of consumers." },
    Metric {
        name: "consumers_lag_records",
        source: Field("/streams/lag"),
        help: "Total consumer lag: the records that consumers have not processed yet.",
    },
];

/// Metrics that are read from each entry of `jobs`.
pub(super) const JOB_METRICS: &[Metric] = &[
    Metric {
        name: "job_round_age_seconds",
        source: Millis("/round_age_ms"),
        help: "Time since the background job last completed a round without an error.",
    },
    Metric {
        name: "job_failing",
        source: Field("/failing"),
        help: "Whether every round of the background job has errors.",
    },
    Metric {
        name: "job_overdue",
        source: Field("/overdue"),
        help: "Whether the background job is due, but makes no progress.",
    },
];

/// Metrics that are read from each entry of `followers`.
pub(super) const FOLLOWER_METRICS: &[Metric] = &[
    Metric {
        name: "follower_durable_lsn",
        source: Field("/durable_lsn"),
        help: "Records below this LSN are durable on the follower.",
    },
    Metric {
        name: "follower_behind_bytes",
        source: Field("/behind_bytes"),
        help: "Replication lag: bytes of the log that the follower does not have yet.",
    },
    Metric {
        name: "follower_behind_seconds",
        source: Millis("/behind_ms"),
        help: "Replication lag: time since the follower last had all records.",
    },
    Metric {
        name: "follower_in_service",
        source: Field("/in_service"),
        help: "Whether the follower is in sync, so that the ack level `all` waits for it.",
    },
    Metric {
        name: "follower_connected",
        source: Field("/connected"),
        help: "Whether the follower is connected.",
    },
    Metric {
        name: "follower_retained",
        source: Field("/retained"),
        help: "Whether this node still has the records that the follower needs next.",
    },
];

/// Metrics that are read from each entry of `streams.slowest_consumers`.
pub(super) const CONSUMER_METRICS: &[Metric] = &[Metric {
    name: "slow_consumer_lag_records",
    source: Field("/lag"),
    help: "Consumer lag in records, for each of the ten slowest consumers.",
}];

/// Metrics that are read from each entry of `certificates`.
pub(super) const CERTIFICATE_METRICS: &[Metric] = &[Metric {
    name: "certificate_end_seconds",
    source: Millis("/ends_ms"),
    help: "Expiry time of the certificate, in Unix seconds.",
}];
