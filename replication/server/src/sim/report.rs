//! Statistics of simulated runs. Tests use them to check that a run has reached its cases.

/// Statistics of one or more runs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// Simulated time.
    pub milliseconds: u64,
    /// Number of events.
    pub events: u64,
    /// All faults, for example power cuts, kills, cut links, pauses, slow, full and damaged disks,
    /// failed lookups, and lost requests to the register.
    pub faults: u64,
    /// Replicas that installed a checkpoint, because the leader had trimmed what they needed.
    pub begun_anew: u64,
    /// Those of them that were candidates.
    pub begun_anew_to_lead: u64,
    /// Epochs that had a leader.
    pub epochs: u64,
    /// Epochs that a register granted.
    pub given: u64,
    /// Epochs that nodes requested to change the members, or to accept the new directory of a
    /// member.
    pub changed: u64,
    /// Handovers by leaders with a full or slow disk.
    pub handed_over: u64,
    /// Records acknowledged at `quorum`.
    pub acknowledged: u64,
    /// Records acknowledged at `local`.
    pub local: u64,
    /// Committed records that clients read.
    pub reads: u64,
    /// Sealed segments that were damaged.
    pub rotted: u64,
    /// Sealed segments that were repaired with data of peers.
    pub spliced: u64,
    /// Damaged segments in logs that had been trimmed.
    pub rotted_behind_trims: u64,
    /// Logs whose last segment was damaged.
    pub rotted_at_end: u64,
    /// Nodes that lost records and got all of them back.
    pub refilled: u64,
    /// Batches with bundles that the nodes had in the end.
    pub bundled_batches: u64,
    /// A hash of the run, to compare runs.
    pub trace: u64,
}

impl Report {
    /// Adds the statistics of another run. The order does not matter.
    pub fn add(&mut self, other: &Report) {
        self.milliseconds += other.milliseconds;
        self.events += other.events;
        self.faults += other.faults;
        self.begun_anew += other.begun_anew;
        self.begun_anew_to_lead += other.begun_anew_to_lead;
        self.epochs += other.epochs;
        self.given += other.given;
        self.changed += other.changed;
        self.handed_over += other.handed_over;
        self.acknowledged += other.acknowledged;
        self.local += other.local;
        self.reads += other.reads;
        self.rotted += other.rotted;
        self.spliced += other.spliced;
        self.rotted_behind_trims += other.rotted_behind_trims;
        self.rotted_at_end += other.rotted_at_end;
        self.refilled += other.refilled;
        self.bundled_batches += other.bundled_batches;
        self.trace = self.trace.wrapping_add(other.trace);
    }
}

/// Statistics of the responses to appends in one or more runs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct AppendReport {
    /// Appends that were acknowledged at `buffered`.
    pub at_buffered: u64,
    /// Appends that were acknowledged at `all`.
    pub at_all: u64,
    /// Appends that were acknowledged below their level, in degraded mode.
    pub degraded: u64,
    /// Retries of appends to the log that were acknowledged as duplicates.
    pub duplicates: u64,
    /// Retries of appends to streams that were acknowledged as duplicates.
    pub duplicates_in_streams: u64,
    /// Duplicates of both kinds whose first attempt was in an earlier epoch.
    pub duplicates_after_failover: u64,
    /// Appends that were refused because a stream or its consumer was at another position.
    pub failed_conditions: u64,
    /// Appends that have committed the position of a consumer.
    pub committed_positions: u64,
    /// Appends that the log has refused, for example because the disk was full.
    pub refused_by_log: u64,
    /// Lanes of appends that have reached an idle log while its heartbeats were paused.
    pub lanes_in_pauses: u64,
    /// Lanes of appends that have reached a log which reuses the files of dropped segments.
    pub lanes_after_reuse: u64,
}

impl AppendReport {
    /// Adds the statistics of another run. The order does not matter.
    pub fn add(&mut self, other: &AppendReport) {
        self.at_buffered += other.at_buffered;
        self.at_all += other.at_all;
        self.degraded += other.degraded;
        self.duplicates += other.duplicates;
        self.duplicates_in_streams += other.duplicates_in_streams;
        self.duplicates_after_failover += other.duplicates_after_failover;
        self.failed_conditions += other.failed_conditions;
        self.committed_positions += other.committed_positions;
        self.refused_by_log += other.refused_by_log;
        self.lanes_in_pauses += other.lanes_in_pauses;
        self.lanes_after_reuse += other.lanes_after_reuse;
    }
}

/// Statistics of compaction in one or more runs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CompactionReport {
    /// The statistics that every run has.
    pub cluster: Report,
    /// Segments that nodes have compacted after the undo window, or on a full disk.
    pub compacted_routinely: u64,
    /// Segments that nodes have compacted while an erasure was due.
    pub compacted_to_erase: u64,
    /// Power cuts in the middle of compaction.
    pub power_cuts: u64,
    /// Records that were searched for in the files of a node that had erased them.
    pub erased_records: u64,
    /// Compacted segments that nodes have received while they caught up.
    pub received_with_gaps: u64,
    /// Repairs with data of peers that have left a compacted segment.
    pub repaired_with_gaps: u64,
    /// Copies of a directory that have continued alone.
    pub forced_promotions: u64,
    /// Copies of a directory that were rolled back.
    pub rollbacks: u64,
    /// Rollbacks that were refused because of the horizon.
    pub refused_rollbacks: u64,
    /// Forced promotions and rollbacks of a node that had not reached a received checkpoint.
    pub disasters_in_catch_up: u64,
    /// Those of `received_with_gaps` that a standby has received.
    pub received_by_standbys: u64,
    /// Checkpoints that nodes have received before their logs had reached the previous one.
    pub horizons_moved_in_catch_up: u64,
    /// Copies that have added compacted objects to a backup.
    pub copied_with_gaps: u64,
    /// Copies, prunes and erasures that a failure of the store has interrupted.
    pub interrupted_backups: u64,
    /// Objects that prunes have compacted.
    pub compacted_by_prunes: u64,
    /// Records that were searched for in a backup that had erased them.
    pub erased_in_backups: u64,
    /// Restores of a backup that have yielded a compacted log.
    pub restores: u64,
    /// Clusters that have continued after a forced promotion.
    pub continued_after_promotion: u64,
    /// Clusters that have continued after a rollback.
    pub continued_after_rollback: u64,
    /// Clusters that have continued with a restored log.
    pub continued_after_restore: u64,
    /// Epochs in which such a cluster required a majority, although a node had not joined yet.
    pub epochs_with_late_nodes: u64,
}

impl CompactionReport {
    /// Adds the statistics of another run. The order does not matter.
    pub fn add(&mut self, other: &CompactionReport) {
        self.cluster.add(&other.cluster);
        self.compacted_routinely += other.compacted_routinely;
        self.compacted_to_erase += other.compacted_to_erase;
        self.power_cuts += other.power_cuts;
        self.erased_records += other.erased_records;
        self.received_with_gaps += other.received_with_gaps;
        self.repaired_with_gaps += other.repaired_with_gaps;
        self.forced_promotions += other.forced_promotions;
        self.rollbacks += other.rollbacks;
        self.refused_rollbacks += other.refused_rollbacks;
        self.disasters_in_catch_up += other.disasters_in_catch_up;
        self.received_by_standbys += other.received_by_standbys;
        self.horizons_moved_in_catch_up += other.horizons_moved_in_catch_up;
        self.copied_with_gaps += other.copied_with_gaps;
        self.interrupted_backups += other.interrupted_backups;
        self.compacted_by_prunes += other.compacted_by_prunes;
        self.erased_in_backups += other.erased_in_backups;
        self.restores += other.restores;
        self.continued_after_promotion += other.continued_after_promotion;
        self.continued_after_rollback += other.continued_after_rollback;
        self.continued_after_restore += other.continued_after_restore;
        self.epochs_with_late_nodes += other.epochs_with_late_nodes;
    }
}

/// Statistics of the streams with limits in one or more runs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RetentionReport {
    /// Records that were trimmed because of their age.
    pub trimmed_by_age: u64,
    /// Records that were trimmed because of the size of their stream.
    pub trimmed_by_size: u64,
    /// Streams that were deleted because they were idle.
    pub expired_streams: u64,
    /// Scans whose epoch had ended when their results were to be appended.
    pub scans_before_failover: u64,
}

impl RetentionReport {
    /// Adds the statistics of another run. The order does not matter.
    pub fn add(&mut self, other: &RetentionReport) {
        self.trimmed_by_age += other.trimmed_by_age;
        self.trimmed_by_size += other.trimmed_by_size;
        self.expired_streams += other.expired_streams;
        self.scans_before_failover += other.scans_before_failover;
    }
}

/// Statistics of the streams that keep the last record of each key, in one or more runs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeysReport {
    /// Records that finished passes have removed.
    pub removed_records: u64,
    /// Passes that a change of their stream or of the leader has ended.
    pub cancelled_passes: u64,
    /// Erasures of a key that have reached their end.
    pub erased_keys: u64,
    /// Their removals that began between two steps of a pass.
    pub erasures_in_passes: u64,
    /// Replays on running nodes that have skipped records.
    pub replays_across_holes: u64,
    /// Those of them in which a deleted key had lost its tombstone.
    pub replays_without_tombstones: u64,
    /// Readers that have reached the end in time, on another node than their first one.
    pub moved_readers: u64,
    /// Logs with holes that were restored, rolled back, or promoted by force.
    pub recoveries_with_holes: u64,
    /// Those of them that were restored from a backup.
    pub restores_with_holes: u64,
    /// Leaders that were away while a tombstone for one of their values came and went.
    pub leaders_after_absence: u64,
}

impl KeysReport {
    /// Adds the statistics of another run. The order does not matter.
    pub fn add(&mut self, other: &KeysReport) {
        self.removed_records += other.removed_records;
        self.cancelled_passes += other.cancelled_passes;
        self.erased_keys += other.erased_keys;
        self.erasures_in_passes += other.erasures_in_passes;
        self.replays_across_holes += other.replays_across_holes;
        self.replays_without_tombstones += other.replays_without_tombstones;
        self.moved_readers += other.moved_readers;
        self.recoveries_with_holes += other.recoveries_with_holes;
        self.restores_with_holes += other.restores_with_holes;
        self.leaders_after_absence += other.leaders_after_absence;
    }
}

/// Statistics of the transactions in one or more runs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TransactionsReport {
    /// Commits that were acknowledged.
    pub commits: u64,
    /// Aborts that were acknowledged.
    pub aborts: u64,
    /// Those of both whose transaction began in an earlier epoch.
    pub ends_after_failover: u64,
    /// Requests that were refused after a timeout, on the server or in their producer.
    pub fenced_by_timeouts: u64,
    /// Requests that were refused because of a new instance.
    pub fenced_by_instances: u64,
    /// Requests that were refused because their producer is from before a disaster.
    pub fenced_by_disasters: u64,
    /// Late requests that would have ended the next transaction.
    pub late_ends: u64,
    /// Stable reads while a transaction was open.
    pub reads_while_open: u64,
    /// Logs with an open transaction that were restored, rolled back, or promoted by force.
    pub recoveries_while_open: u64,
}

impl TransactionsReport {
    /// Adds the statistics of another run. The order does not matter.
    pub fn add(&mut self, other: &TransactionsReport) {
        self.commits += other.commits;
        self.aborts += other.aborts;
        self.ends_after_failover += other.ends_after_failover;
        self.fenced_by_timeouts += other.fenced_by_timeouts;
        self.fenced_by_instances += other.fenced_by_instances;
        self.fenced_by_disasters += other.fenced_by_disasters;
        self.late_ends += other.late_ends;
        self.reads_while_open += other.reads_while_open;
        self.recoveries_while_open += other.recoveries_while_open;
    }
}

/// Statistics of the records that failovers have lost, in one or more runs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct LossReport {
    /// Appends that were acknowledged below `quorum`, and committed.
    pub kept_appends: u64,
    /// Appends that were acknowledged at `local`, and lost.
    pub lost_at_local: u64,
    /// Appends that were acknowledged at `buffered`, and lost.
    pub lost_at_buffered: u64,
    /// Waits for the commit that have found all appends.
    pub waits_without_losses: u64,
    /// Losses of which a writer learned by the refusal of its next append.
    pub losses_reported_by_appends: u64,
    /// Losses of which a writer learned only by waiting for the commit.
    pub losses_reported_by_waits: u64,
    /// Errors that told a reader at `durable` where to resume.
    pub changed_histories: u64,
    /// Records that readers dropped after these errors.
    pub withdrawn_records: u64,
    /// Linearizable reads that have started.
    pub linearizable_reads: u64,
    /// Those of them on a degraded leader that no quorum had confirmed.
    pub linearizable_reads_while_degraded: u64,
}

impl LossReport {
    /// Adds the statistics of another run. The order does not matter.
    pub fn add(&mut self, other: &LossReport) {
        self.kept_appends += other.kept_appends;
        self.lost_at_local += other.lost_at_local;
        self.lost_at_buffered += other.lost_at_buffered;
        self.waits_without_losses += other.waits_without_losses;
        self.losses_reported_by_appends += other.losses_reported_by_appends;
        self.losses_reported_by_waits += other.losses_reported_by_waits;
        self.changed_histories += other.changed_histories;
        self.withdrawn_records += other.withdrawn_records;
        self.linearizable_reads += other.linearizable_reads;
        self.linearizable_reads_while_degraded += other.linearizable_reads_while_degraded;
    }
}

/// Statistics of one or more runs with fixed disks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SpaceReport {
    /// How often the disks were full.
    pub fillings: u64,
    /// Those of them with a packed segment.
    pub fillings_with_packing: u64,
    /// Followers that lacked the newest segment then.
    pub lagging_followers: u64,
    /// Deletions while a node was down.
    pub deletions_without_a_node: u64,
    /// Epochs that had a leader.
    pub epochs: u64,
    /// Segments that were compacted.
    pub compacted_segments: u64,
    /// Records that retention has removed.
    pub trimmed_records: u64,
    /// New segments of a leader that were compared with the files of its followers.
    pub checked_segments: u64,
    /// The longest time without faults until a deletion was committed.
    pub deletion_ms_max: u64,
    /// The longest time without faults from then until appends had resumed.
    pub resumption_ms_max: u64,
}

impl SpaceReport {
    /// Adds the statistics of another run. The order does not matter.
    pub fn add(&mut self, other: &SpaceReport) {
        self.fillings += other.fillings;
        self.fillings_with_packing += other.fillings_with_packing;
        self.lagging_followers += other.lagging_followers;
        self.deletions_without_a_node += other.deletions_without_a_node;
        self.epochs += other.epochs;
        self.compacted_segments += other.compacted_segments;
        self.trimmed_records += other.trimmed_records;
        self.checked_segments += other.checked_segments;
        self.deletion_ms_max = self.deletion_ms_max.max(other.deletion_ms_max);
        self.resumption_ms_max = self.resumption_ms_max.max(other.resumption_ms_max);
    }
}

/// Statistics of a tiered log in one or more runs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TieringReport {
    /// The statistics of compaction, and of the backup.
    pub compaction: CompactionReport,
    /// Archived segments that the nodes lacked in the end.
    pub dropped_segments: u64,
    /// Cold records that were read while the faults lasted.
    pub cold_reads: u64,
    /// Cold reads that have failed, because the store was down.
    pub reads_in_outages: u64,
    /// Installed snapshots that omitted segments which their sender had.
    pub short_snapshots: u64,
}

impl TieringReport {
    /// Adds the statistics of another run. The order does not matter.
    pub fn add(&mut self, other: &TieringReport) {
        self.compaction.add(&other.compaction);
        self.dropped_segments += other.dropped_segments;
        self.cold_reads += other.cold_reads;
        self.reads_in_outages += other.reads_in_outages;
        self.short_snapshots += other.short_snapshots;
    }
}
