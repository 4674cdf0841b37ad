//! Decides from the statuses of the voters whether their disks can hold a copy. No I/O.
//!
//! A log takes space in steps: when it begins a segment, it creates the file of the next one. A
//! copy must never make that fail, because the log would soon refuse the records of all streams.
//! So the *margin* of a replica is the next file that it is going to create.
//!
//! Dead records (deleted, expired or trimmed, but still on disk) do not count as free: a node frees
//! them only when it is about to refuse appends.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use cairnlog_health::{ClusterHealth, Replica, replicas_of};
use cairnlog_replication::{Role, Status};
use indicatif::BinaryBytes;

/// Segments double from this length on, until they have their full length.
const FIRST_SEGMENT_BYTES: u64 = 1 << 20;
/// The newest segments of a log are never compressed.
const PLAIN_SEGMENTS: u64 = 2;
/// Parity adds one byte for this many.
const PARITY_DIVISOR: u64 = 30;

/// The size of the records that a copy adds to a log.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct CopySize {
    pub(super) plain_bytes: u64,
    pub(super) packed_bytes: u64,
}

/// A file system on which voters store logs.
#[derive(Debug)]
pub(super) struct VoterDisk {
    /// `None` if the node does not report it.
    pub(super) id: Option<String>,
    total_bytes: Option<u64>,
    free_bytes: u64,
    /// The part of the free space that records may use.
    pub(super) usable_bytes: u64,
    replicas: Vec<ReplicaSpace>,
}

/// One log of one voter.
#[derive(Debug)]
struct ReplicaSpace {
    node_id: u64,
    log: u32,
    /// The length of its segments before compression.
    log_bytes: u64,
    /// The length of a full segment.
    segment_bytes: u64,
    /// Whether it compresses (packs) its older segments.
    packs: bool,
    has_segments_to_pack: bool,
    /// How much it has yet to receive from the leader.
    behind_bytes: u64,
    dead_bytes: u64,
}

/// The disks of the voters that report their free space.
pub(super) fn disks_of<'a>(nodes: impl IntoIterator<Item = &'a Status>) -> Vec<VoterDisk> {
    let health = ClusterHealth::of(nodes);
    let mut disks: Vec<VoterDisk> = Vec::new();
    for node in health.nodes() {
        for replica in replicas_of(node) {
            let Some(own) = VoterDisk::of(node, replica, &health) else { continue };
            match disks.iter_mut().find(|disk| disk.is_same_as(&own)) {
                Some(disk) => disk.add(own),
                None => disks.push(own),
            }
        }
    }
    disks
}

impl VoterDisk {
    fn of(node: &Status, replica: Replica<'_>, health: &ClusterHealth<'_>) -> Option<VoterDisk> {
        let Replica { log, status } = replica;
        // No append waits for a learner.
        if status.role == Role::Learner {
            return None;
        }
        let node_id = node.node_id;
        let free_bytes = status.disk_free_bytes?;
        let packs = status.jobs.iter().any(|job| job.name == "packing");
        let waiting_segments = status.archive.as_ref().map(|archive| archive.waiting);
        let replica = ReplicaSpace {
            node_id,
            log,
            log_bytes: status.log_bytes,
            segment_bytes: status.segment_bytes?.max(1),
            packs,
            has_segments_to_pack: packs && waiting_segments > Some(0),
            behind_bytes: health.progress(node_id, log).map_or(0, |progress| progress.behind_bytes),
            dead_bytes: status.streams.as_ref().map_or(0, |streams| streams.dead_bytes),
        };
        Some(VoterDisk {
            id: status.disk_id.clone(),
            total_bytes: status.disk_total_bytes,
            free_bytes,
            usable_bytes: status.headroom_bytes?,
            replicas: vec![replica],
        })
    }

    /// Without an ID, the disks of a node count as one if they have the same size.
    fn is_same_as(&self, other: &VoterDisk) -> bool {
        if self.id.is_some() || other.id.is_some() {
            return self.id == other.id;
        }
        self.replicas[0].node_id == other.replicas[0].node_id
            && self.total_bytes == other.total_bytes
    }

    fn add(&mut self, other: VoterDisk) {
        self.free_bytes = self.free_bytes.min(other.free_bytes);
        self.usable_bytes = self.usable_bytes.min(other.usable_bytes);
        self.replicas.extend(other.replicas);
    }

    /// The space that a whole copy needs, with the margins at its end. `sizes` is by log.
    pub(super) fn bytes_for_copy(&self, sizes: &BTreeMap<u32, CopySize>) -> u64 {
        sum(self.replicas.iter().filter_map(|one| Some(one.bytes_for_copy(*sizes.get(&one.log)?))))
    }

    /// The space that recent and imminent appends need, with what each replica has yet to receive.
    /// `pending_bytes` is by log.
    pub(super) fn bytes_for_pending(&self, pending_bytes: &BTreeMap<u32, u64>) -> u64 {
        sum(self.replicas.iter().filter_map(|replica| {
            let bytes = pending_bytes.get(&replica.log)?.saturating_add(replica.behind_bytes);
            Some(replica.growth(bytes).file_bytes)
        }))
    }

    /// The free space that other files must leave to the voters.
    pub(super) fn reserved_bytes(&self) -> u64 {
        let margins = self.replicas.iter().map(|replica| replica.margin(replica.log_bytes));
        sum(margins).saturating_add(self.free_bytes.saturating_sub(self.usable_bytes))
    }

    /// Whether compression or a follower is behind, so that waiting may help.
    pub(super) fn has_backlog(&self) -> bool {
        self.replicas.iter().any(|replica| replica.has_segments_to_pack || replica.behind_bytes > 0)
    }

    /// For example `the disk of node 2`.
    pub(super) fn describe(&self) -> String {
        let ids: BTreeSet<u64> = self.replicas.iter().map(|replica| replica.node_id).collect();
        let ids: Vec<String> = ids.iter().map(u64::to_string).collect();
        format!("the disk of node{} {}", if ids.len() > 1 { "s" } else { "" }, ids.join(", "))
    }

    /// How to get more space.
    pub(super) fn advice(&self) -> String {
        const ADVICE: &str = "Enlarge the disk, or delete any unfinished copy and what you can \
                              spare, and run `cairnlog compact`";
        match sum(self.replicas.iter().map(|replica| replica.dead_bytes)) {
            0 => ADVICE.to_owned(),
            bytes => format!("{ADVICE}. {} of records are already dead", BinaryBytes(bytes)),
        }
    }
}

/// What new records do to a log at most.
struct Growth {
    /// The length of the files that it creates.
    file_bytes: u64,
    /// The length of its segments afterwards.
    log_bytes: u64,
}

impl ReplicaSpace {
    fn bytes_for_copy(&self, size: CopySize) -> u64 {
        let Growth { file_bytes, log_bytes } = self.growth(size.plain_bytes);
        let stored_bytes = file_bytes.saturating_sub(self.saved_bytes(size));
        sum([stored_bytes, stored_bytes / PARITY_DIVISOR, self.margin(log_bytes)])
    }

    /// What compression frees during the copy.
    fn saved_bytes(&self, size: CopySize) -> u64 {
        if !self.packs {
            return 0;
        }
        let old_bytes =
            size.plain_bytes.saturating_sub(self.segment_bytes.saturating_mul(PLAIN_SEGMENTS));
        let gain_bytes = size.plain_bytes.saturating_sub(size.packed_bytes);
        let saved_bytes =
            u128::from(old_bytes) * u128::from(gain_bytes) / u128::from(size.plain_bytes.max(1));
        u64::try_from(saved_bytes).expect("it is at most `old_bytes`")
    }

    /// How the log grows for these records, if its newest segment is used up.
    fn growth(&self, record_bytes: u64) -> Growth {
        let mut growth = Growth { file_bytes: 0, log_bytes: self.log_bytes };
        let mut left_bytes = record_bytes;
        while left_bytes > 0 {
            let next_bytes = self.segment_after(growth.log_bytes);
            let count =
                if next_bytes < self.segment_bytes { 1 } else { left_bytes.div_ceil(next_bytes) };
            let added_bytes = count.saturating_mul(next_bytes);
            let file_bytes = count.saturating_mul(self.margin(growth.log_bytes));
            growth.file_bytes = growth.file_bytes.saturating_add(file_bytes);
            growth.log_bytes = growth.log_bytes.saturating_add(added_bytes);
            left_bytes = left_bytes.saturating_sub(added_bytes);
        }
        growth
    }

    /// The length of the segment that a log of this length has prepared.
    fn segment_after(&self, log_bytes: u64) -> u64 {
        log_bytes.saturating_add(FIRST_SEGMENT_BYTES).min(self.segment_bytes)
    }

    /// The length of the next file that a log of this length creates: the segment after the
    /// prepared one.
    fn margin(&self, log_bytes: u64) -> u64 {
        self.segment_after(log_bytes.saturating_add(self.segment_after(log_bytes)))
    }
}

fn sum(sizes: impl IntoIterator<Item = u64>) -> u64 {
    sizes.into_iter().fold(0, u64::saturating_add)
}
