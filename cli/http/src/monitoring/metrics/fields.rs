//! Tables of the Prometheus metrics whose values are read from the status of a node.
//! Dashboards and alerts depend on these names, so they must not change.
//!
//! Units: seconds, bytes and LSNs. True and false are 1 and 0.

use cairnlog_client::{
    CertificateReport, FollowerStatus, JobStatus, SlowConsumer, StandbyStatus, TransactionStatus,
};
use cairnlog_replication::Status;

use self::Source::{Flag, Millis, Number, SignedMillis};

/// A metric whose value comes from `T`, which is a status or a part of one.
pub(super) struct Metric<T> {
    pub(super) name: &'static str,
    pub(super) help: &'static str,
    source: Source<T>,
}

/// Reads the field that supplies the value of a metric.
enum Source<T> {
    Number(fn(&T) -> Option<u64>),
    Flag(fn(&T) -> Option<bool>),
    Millis(fn(&T) -> Option<u64>),
    SignedMillis(fn(&T) -> Option<i64>),
}

impl<T> Metric<T> {
    /// The value of the metric for `object`. `None` if the metric is left out, because its field
    /// has no value.
    pub(super) fn value_in(&self, object: &T) -> Option<String> {
        Some(match self.source {
            Number(field) => field(object)?.to_string(),
            Flag(field) => u8::from(field(object)?).to_string(),
            // `f64` is exact up to 2^53 milliseconds.
            Millis(field) => (field(object)? as f64 / 1000.0).to_string(),
            SignedMillis(field) => (field(object)? as f64 / 1000.0).to_string(),
        })
    }
}

/// Metrics that a node has even while it opens or closes its log.
pub(super) const PROBE_METRICS: &[Metric<Status>] = &[
    Metric { name: "node_id", source: Number(|log| Some(log.node_id)), help: "ID of this node." },
    Metric {
        name: "live",
        source: Flag(|log| Some(log.is_live)),
        help: "Liveness: 0 if the storage or a thread of this node has failed.",
    },
    Metric {
        name: "ready",
        source: Flag(|log| Some(log.is_ready)),
        help: "Whether this node can serve clients.",
    },
];

/// The other metrics that are read from the status of each log.
pub(super) const LOG_METRICS: &[Metric<Status>] = &[
    Metric {
        name: "forming",
        source: Flag(|log| Some(log.is_forming)),
        help: "Whether the cluster is still being created.",
    },
    Metric {
        name: "degraded",
        source: Flag(|log| Some(log.degraded)),
        help: "Whether records are stored on fewer nodes than usual.",
    },
    Metric {
        name: "refuses",
        source: Flag(|log| Some(log.refuses_because.is_some())),
        help: "Whether the log rejects appends, for example because the disk is full.",
    },
    Metric {
        name: "lacks_records",
        source: Flag(|log| Some(log.missing_lsn.is_some())),
        help: "Whether records that were durable on this node are corrupt or lost.",
    },
    Metric {
        name: "epoch",
        source: Number(|log| Some(log.epoch)),
        help: "Highest leader epoch (like Raft's term) in which this node has voted.",
    },
    Metric {
        name: "first_lsn",
        source: Number(|log| Some(log.first_lsn)),
        help: "Oldest retained LSN.",
    },
    Metric {
        name: "commit_lsn",
        source: Number(|log| Some(log.commit_lsn)),
        help: "Records below this LSN are durable on a majority.",
    },
    Metric {
        name: "durable_lsn",
        source: Number(|log| Some(log.durable_lsn)),
        help: "Records below this LSN are durable on this node.",
    },
    Metric {
        name: "end_lsn",
        source: Number(|log| Some(log.end_lsn)),
        help: "LSN of the next record.",
    },
    Metric {
        name: "log_bytes",
        source: Number(|log| Some(log.log_bytes)),
        help: "Total size of the log's segments on this node, before compression.",
    },
    Metric {
        name: "disk_free_bytes",
        source: Number(|log| log.disk_free_bytes),
        help: "Free space of the log's file system.",
    },
    Metric {
        name: "disk_total_bytes",
        source: Number(|log| log.disk_total_bytes),
        help: "Size of the log's file system.",
    },
    Metric {
        name: "headroom_bytes",
        source: Number(|log| log.headroom_bytes),
        help: "Free space that new segments may use.",
    },
    Metric {
        name: "archive_packed_segments",
        source: Number(|log| Some(log.archive.as_ref()?.packed)),
        help: "Number of compressed segments.",
    },
    Metric {
        name: "archive_waiting_segments",
        source: Number(|log| Some(log.archive.as_ref()?.waiting)),
        help: "Number of old segments that are not compressed.",
    },
    Metric {
        name: "archive_bytes",
        source: Number(|log| Some(log.archive.as_ref()?.bytes)),
        help: "Size of the compressed segments on disk.",
    },
    Metric {
        name: "archive_plain_bytes",
        source: Number(|log| Some(log.archive.as_ref()?.plain_bytes)),
        help: "Original size of the compressed segments, before compression.",
    },
    Metric {
        name: "archive_could_save_bytes",
        source: Number(|log| log.archive.as_ref()?.could_save_bytes),
        help: "Estimated disk space that compressing all old segments would free.",
    },
    Metric {
        name: "archive_fails",
        source: Flag(|log| Some(log.archive.as_ref()?.error.is_some())),
        help: "Whether compressing a segment has failed.",
    },
    Metric {
        name: "parity_backlog_bytes",
        source: Number(|log| log.parity_backlog_bytes),
        help: "Bytes of sealed segments that have no parity yet.",
    },
    Metric {
        name: "clock_ahead_seconds",
        source: SignedMillis(|log| Some(log.clock_ahead_ms)),
        help: "Clock skew: how far this node's clock is ahead of the majority's; negative if \
               behind.",
    },
    Metric {
        name: "dates_ahead_seconds",
        source: Millis(|log| Some(log.dates_ahead_ms)),
        help: "How far the timestamp of the newest record is in the future.",
    },
    Metric {
        name: "at_risk_records",
        source: Number(|log| log.at_risk_records),
        help: "Number of records that are not yet replicated to a majority of the nodes.",
    },
    Metric {
        name: "at_risk_bytes",
        source: Number(|log| log.at_risk_bytes),
        help: "Bytes of the log that are not yet replicated to a majority of the nodes.",
    },
    Metric {
        name: "at_risk_seconds",
        source: Millis(|log| log.at_risk_ms),
        help: "Time since a majority of the nodes last had all records.",
    },
    Metric {
        name: "failover_seconds",
        source: Millis(|log| log.failover_ms),
        help: "Estimated time for which appends would be unavailable if this leader failed now.",
    },
    Metric {
        name: "voters",
        source: Number(|log| Some(log.survival.as_ref()?.voters as u64)),
        help: "Number of voters that the log should have.",
    },
    Metric {
        name: "spare_nodes",
        source: Number(|log| Some(log.survival.as_ref()?.spare_nodes as u64)),
        help: "Number of nodes that may fail now, whichever they are.",
    },
    Metric {
        name: "pause_seconds",
        source: Millis(|log| log.survival.as_ref()?.pause_ms),
        help: "Estimated longest pause of appends if that many nodes failed now.",
    },
    Metric {
        name: "lost_with_leader_records",
        source: Number(|log| Some(log.survival.as_ref()?.lost_with_leader)),
        help: "Acknowledged records that would be lost with the leader's disk.",
    },
    Metric {
        name: "lost_with_cluster_records",
        source: Number(|log| log.survival.as_ref()?.lost_with_cluster),
        help: "Acknowledged records that are in no backup, and would be lost with all disks.",
    },
    Metric {
        name: "backup_age_seconds",
        source: Millis(|log| Some(log.backup.as_ref()?.age_ms)),
        help: "Backup lag: time since the backup last had every committed record.",
    },
    Metric {
        name: "backup_end_lsn",
        source: Number(|log| Some(log.backup.as_ref()?.end_lsn)),
        help: "Records below this LSN are in the backup.",
    },
    Metric {
        name: "backup_fails",
        source: Flag(|log| Some(log.backup.as_ref()?.error.is_some())),
        help: "Whether the backup cannot be written, read or pruned.",
    },
    Metric {
        name: "tiering_local_lsn",
        source: Number(|log| Some(log.tiering.as_ref()?.local_lsn)),
        help: "The oldest record on this disk.",
    },
    Metric {
        name: "tiering_archived_lsn",
        source: Number(|log| Some(log.tiering.as_ref()?.archived_lsn)),
        help: "The node drops no record from this LSN on.",
    },
    Metric {
        name: "tiering_cold_bytes",
        source: Number(|log| Some(log.tiering.as_ref()?.cold_bytes)),
        help: "An estimate of the live cold records.",
    },
    Metric {
        name: "tiering_droppable_bytes",
        source: Number(|log| Some(log.tiering.as_ref()?.droppable_bytes)),
        help: "Segments that may be dropped now.",
    },
    Metric {
        name: "tiering_waiting_bytes",
        source: Number(|log| Some(log.tiering.as_ref()?.waiting_bytes)),
        help: "Sealed segments that are not archived yet.",
    },
    Metric {
        name: "tiering_full_in_seconds",
        source: Millis(|log| log.tiering.as_ref()?.full_in_ms),
        help: "While tiering stands still: the estimated time until the disk is full.",
    },
    Metric {
        name: "tiering_cached_bytes",
        source: Number(|log| Some(log.tiering.as_ref()?.cold_reads.cached_bytes)),
        help: "The cache of cold reads, for all logs of the node.",
    },
    Metric {
        name: "tiering_downloads_total",
        source: Number(|log| Some(log.tiering.as_ref()?.cold_reads.downloads)),
        help: "Downloads into the cache of cold reads.",
    },
    Metric {
        name: "tiering_downloaded_bytes_total",
        source: Number(|log| Some(log.tiering.as_ref()?.cold_reads.downloaded_bytes)),
        help: "Bytes downloaded into the cache of cold reads.",
    },
    Metric {
        name: "tiering_download_failures_total",
        source: Number(|log| Some(log.tiering.as_ref()?.cold_reads.failures)),
        help: "Failed downloads into the cache of cold reads.",
    },
    Metric {
        name: "streams",
        source: Number(|log| Some(log.streams.as_ref()?.streams)),
        help: "Number of streams.",
    },
    Metric {
        name: "stream_bytes",
        source: Number(|log| Some(log.streams.as_ref()?.bytes)),
        help: "Total size of the records of all streams.",
    },
    Metric {
        name: "stream_dead_bytes",
        source: Number(|log| Some(log.streams.as_ref()?.dead_bytes)),
        help: "Size of deleted records that still use disk space, because their segments also \
               contain live records.",
    },
    Metric {
        name: "compaction_on",
        source: Flag(|log| Some(log.compaction.as_ref()?.is_on)),
        help: "Whether compaction is turned on for the log.",
    },
    Metric {
        name: "compaction_horizon_lsn",
        source: Number(|log| Some(log.compaction.as_ref()?.horizon_lsn)),
        help: "Compaction may have removed records below this LSN; 0 before it has.",
    },
    Metric {
        name: "compaction_erase_lsn",
        source: Number(|log| Some(log.compaction.as_ref()?.erase_lsn)),
        help: "What was deleted before this LSN is to be erased; 0 without an erasure.",
    },
    Metric {
        name: "compaction_erased_lsn",
        source: Number(|log| Some(log.compaction.as_ref()?.erased_lsn)),
        help: "What was deleted before this LSN is erased on this node.",
    },
    Metric {
        name: "compaction_round_segments",
        source: Number(|log| Some(log.compaction.as_ref()?.segments_total)),
        help: "Number of segments in the current round of compaction.",
    },
    Metric {
        name: "compaction_round_segments_done",
        source: Number(|log| Some(log.compaction.as_ref()?.segments_done)),
        help: "Number of segments that the current round of compaction has finished.",
    },
    Metric {
        name: "compaction_backlog_segments",
        source: Number(|log| Some(log.compaction.as_ref()?.backlog_segments)),
        help: "Number of segments that wait for compaction, in the current round or behind it.",
    },
    Metric {
        name: "compaction_segments_total",
        source: Number(|log| Some(log.compaction.as_ref()?.segments_compacted)),
        help: "Segment files that compaction has rewritten.",
    },
    Metric {
        name: "compaction_written_bytes_total",
        source: Number(|log| Some(log.compaction.as_ref()?.written_bytes)),
        help: "Bytes that compaction has written.",
    },
    Metric {
        name: "compaction_freed_bytes_total",
        source: Number(|log| Some(log.compaction.as_ref()?.freed_bytes)),
        help: "Disk space that compaction has freed.",
    },
    Metric {
        name: "stream_expiry_paused",
        source: Flag(|log| Some(log.streams.as_ref()?.expiry_paused_because.is_some())),
        help: "Whether stream expiry is paused, for example after a restore. `cairnlog stream \
               resume-expiry` resumes it.",
    },
    Metric {
        name: "cleaning_wait_seconds",
        source: Millis(|log| Some(log.streams.as_ref()?.cleaning_wait_ms)),
        help: "How long streams have been waiting for the removal of superseded records.",
    },
    Metric {
        name: "open_transactions",
        source: Number(|log| Some(log.streams.as_ref()?.open_transactions)),
        help: "Number of open Kafka transactions.",
    },
    Metric {
        name: "consumers",
        source: Number(|log| Some(log.streams.as_ref()?.consumers)),
        help: "Number of consumers.",
    },
    Metric {
        name: "consumers_lag_records",
        source: Number(|log| Some(log.streams.as_ref()?.lag)),
        help: "Total consumer lag: the records that consumers have not processed yet.",
    },
];

/// Metrics that are read from each entry of `jobs`.
pub(super) const JOB_METRICS: &[Metric<JobStatus>] = &[
    Metric {
        name: "job_round_age_seconds",
        source: Millis(|job| Some(job.round_age_ms)),
        help: "Time since the background job last completed a round without an error.",
    },
    Metric {
        name: "job_failing",
        source: Flag(|job| Some(job.is_failing)),
        help: "Whether every round of the background job has errors.",
    },
    Metric {
        name: "job_overdue",
        source: Flag(|job| Some(job.is_overdue)),
        help: "Whether the background job is due, but makes no progress.",
    },
];

/// Metrics that are read from each entry of `standbys`.
pub(super) const STANDBY_METRICS: &[Metric<StandbyStatus>] = &[
    Metric {
        name: "standby_connected",
        source: Flag(|standby| Some(standby.connected)),
        help: "Whether the standby is connected.",
    },
    Metric {
        name: "standby_behind_bytes",
        source: Number(|standby| standby.behind_bytes),
        help: "Bytes of the log that the standby does not have yet.",
    },
    Metric {
        name: "standby_behind_seconds",
        source: Millis(|standby| standby.behind_ms),
        help: "Time for which the standby has lacked a record while it was connected.",
    },
];

/// Metrics that are read from each entry of `followers`.
pub(super) const FOLLOWER_METRICS: &[Metric<FollowerStatus>] = &[
    Metric {
        name: "follower_durable_lsn",
        source: Number(|follower| Some(follower.durable_lsn)),
        help: "Records below this LSN are durable on the follower.",
    },
    Metric {
        name: "follower_behind_bytes",
        source: Number(|follower| Some(follower.behind_bytes)),
        help: "Replication lag: bytes of the log that the follower does not have yet.",
    },
    Metric {
        name: "follower_behind_seconds",
        source: Millis(|follower| Some(follower.behind_ms)),
        help: "Replication lag: the follower has all records that the leader had this long ago.",
    },
    Metric {
        name: "follower_catch_up_seconds",
        source: Millis(|follower| follower.catch_up_ms),
        help: "Estimated time until the follower has caught up. Absent if it does not gain.",
    },
    Metric {
        name: "follower_in_service",
        source: Flag(|follower| Some(follower.in_service)),
        help: "Whether the follower is in sync, so that the ack level `all` waits for it.",
    },
    Metric {
        name: "follower_connected",
        source: Flag(|follower| Some(follower.connected)),
        help: "Whether the follower is connected.",
    },
    Metric {
        name: "follower_retained",
        source: Flag(|follower| Some(follower.retained)),
        help: "Whether this node still has the records that the follower needs next.",
    },
];

/// Metrics that are read from each entry of `streams.slowest_consumers`.
pub(super) const CONSUMER_METRICS: &[Metric<SlowConsumer>] = &[Metric {
    name: "slow_consumer_lag_records",
    source: Number(|consumer| Some(consumer.lag)),
    help: "Consumer lag in records, for each of the ten slowest consumers.",
}];

/// Metrics that are read from each entry of `certificates`.
pub(super) const CERTIFICATE_METRICS: &[Metric<CertificateReport>] = &[
    Metric {
        name: "certificate_end_seconds",
        source: Millis(|certificate| Some(certificate.ends_ms)),
        help: "Expiry time of the certificate, in Unix seconds.",
    },
    Metric {
        name: "certificate_start_seconds",
        source: Millis(|certificate| certificate.starts_ms),
        help: "Start of the validity of the certificate, in Unix seconds.",
    },
];

/// Metrics of the oldest open transaction.
pub(super) const TRANSACTION_METRICS: &[Metric<TransactionStatus>] = &[Metric {
    name: "oldest_transaction_age_seconds",
    source: Millis(|oldest| Some(oldest.age_ms)),
    help: "Age of the oldest open Kafka transaction; 0 if none is open.",
}];
