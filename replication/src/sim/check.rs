//! Verifies what clients were told, and what nodes reported as committed. The numbers are those of
//! the promises:
//!
//! - P1. A record that was acknowledged at `quorum` is in the log at the end, at its LSN. A record
//!   that was acknowledged at `local` is in the logs of later leaders, unless another node led in
//!   between.
//! - P6. All replicas have the same records.
//! - P7. Every LSN that was ever committed, or shown to a client as committed, has one value.
//! - P10. The log contains no refused record, and no record twice.
//!
//! # Statistics
//!
//! Statistics of simulated runs.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use cairnlog_engine::streams::is_operation;
use cairnlog_engine::{Epoch, Lsn, Replica};

use crate::protocol::{EPOCHS_MAX, NodeId};

/// A violated promise.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Broken(pub String);

/// A record that was acknowledged at `local`, and the directory of its leader.
#[derive(Debug)]
struct Local {
    record: Vec<u8>,
    incarnation: u128,
}

/// What clients and nodes know of the log.
#[derive(Debug, Default)]
pub(super) struct Checker {
    /// Records that a node reported as committed.
    committed: BTreeMap<Lsn, Vec<u8>>,
    /// Records that were acknowledged at `quorum`.
    acknowledged: BTreeMap<Lsn, Vec<u8>>,
    /// Records that were acknowledged at `local`, until they are committed or truncated.
    local: BTreeMap<(Lsn, Epoch), Local>,
    local_count: u64,
    /// Epochs that started, with the directory of the leader.
    led: BTreeSet<(Epoch, u128)>,
    /// Numbers of the records that were refused.
    refused: BTreeSet<u64>,
    /// For each node, the LSN up to which its log was checked since its last start.
    checked: BTreeMap<NodeId, Lsn>,
}

impl Checker {
    pub(super) fn handle_restart(&mut self, node: NodeId) {
        self.checked.remove(&node);
    }

    pub(super) fn acknowledged(&self) -> usize {
        self.acknowledged.len()
    }

    pub(super) fn local(&self) -> u64 {
        self.local_count
    }

    /// A node reports all records below `lsn` as committed. If its disk has damage, some may be
    /// unreadable.
    pub(super) fn handle_commit(
        &mut self,
        node: NodeId,
        (replica, is_rotten): (&Replica, bool),
        lsn: Lsn,
    ) -> Result<(), Broken> {
        let from = self.checked.get(&node).copied().unwrap_or(Lsn::FIRST);
        let mut next = from.max(replica.log().first_lsn());
        // Committed records that are not durable on this node yet are checked later.
        let end = lsn.min(replica.log().durable_lsn());
        let failed = |next, error| Broken(format!("node {node}, LSN {next}: {error}"));
        // Use one reader, because opening it needs a lookup.
        for read in replica.log().iter(next..end.max(next)).map_err(|e| failed(next, e))? {
            let record = match read {
                Ok(record) => record,
                // Check it after the repair.
                Err(_) if is_rotten => {
                    self.checked.insert(node, next);
                    return Ok(());
                }
                Err(error) => return Err(failed(next, error)),
            };
            let known = self.committed.entry(next).or_insert_with(|| record.bytes().to_vec());
            if record.lsn != next || known != record.bytes() {
                let text = format!("LSN {next} is committed twice: node {node} has another record");
                return Err(Broken(text));
            }
            let same =
                self.local.range(all_at(next)).filter(|(_, local)| local.record == record.bytes());
            let same: Vec<_> = same.map(|(at, _)| *at).collect();
            for at in same {
                self.local.remove(&at);
            }
            next = next.next();
        }
        if next < end {
            return Err(Broken(format!("node {node} does not have LSN {next}, which is durable")));
        }
        self.checked.insert(node, next);
        Ok(())
    }

    /// The committed records below an LSN.
    pub(super) fn committed_below(&self, lsn: Lsn) -> impl Iterator<Item = (Lsn, &[u8])> {
        self.committed.range(..lsn).map(|(lsn, record)| (*lsn, record.as_slice()))
    }

    /// A record was acknowledged at `quorum`.
    pub(super) fn handle_acknowledged(&mut self, lsn: Lsn, record: Vec<u8>) -> Result<(), Broken> {
        match self.acknowledged.insert(lsn, record.clone()) {
            Some(before) if before != record => {
                Err(Broken(format!("LSN {lsn} was given to two acknowledged records")))
            }
            _ => Ok(()),
        }
    }

    /// A directory was lost, and with it what it acknowledged at `local`.
    pub(super) fn handle_lost(&mut self, incarnation: u128) {
        self.local.retain(|_, local| local.incarnation != incarnation);
    }

    /// A record was acknowledged at `local` by the leader of an epoch.
    pub(super) fn handle_local(&mut self, at: (Lsn, Epoch), record: Vec<u8>, incarnation: u128) {
        self.local_count += 1;
        if self.committed.get(&at.0) != Some(&record) {
            self.local.insert(at, Local { record, incarnation });
        }
    }

    /// An epoch start is durable. Its leader may not know it yet.
    pub(super) fn handle_began(&mut self, epoch: Epoch, incarnation: u128) {
        self.led.insert((epoch, incarnation));
    }

    /// A node became leader. Its log must contain all records acknowledged at `local`, unless
    /// another node led since.
    pub(super) fn handle_leads(
        &mut self,
        node: NodeId,
        replica: &Replica,
        is_rotten: bool,
    ) -> Result<(), Broken> {
        let present = match self.local_records(node, replica) {
            // An unreadable record may be there.
            Err(_) if is_rotten => return Ok(()),
            present => present?,
        };
        // Include epochs whose leader lost power before it reported them.
        let begun = replica.epochs(EPOCHS_MAX);
        let begun = begun.iter().map(|begun| (begun.epoch, begun.start.incarnation));
        self.led.extend(begun);
        let own = replica.identity().incarnation;
        let led = replica.promised().epoch;
        let missing = |lsn: &Lsn, local: &Local| present.get(lsn) != Some(&local.record);
        // If one vote is enough, two nodes may start the same epoch, or one may start a lower epoch
        // than another leads.
        let is_before =
            |epoch: Epoch, local: &Local| epoch < led || (epoch == led && local.incarnation == own);
        for ((lsn, epoch), local) in &self.local {
            let mut later = self.led.range((*epoch, 0)..);
            let is_taken_over = later.any(|(_, incarnation)| *incarnation != local.incarnation);
            let is_lost = is_before(*epoch, local) && missing(lsn, local);
            if is_lost && !is_taken_over {
                let text = format!(
                    "node {node} leads without LSN {lsn} of epoch {epoch}, which its leader had \
                     acknowledged, and nobody took over"
                );
                return Err(Broken(text));
            }
        }
        self.local.retain(|(lsn, epoch), local| !(is_before(*epoch, local) && missing(lsn, local)));
        Ok(())
    }

    /// The node's records at the LSNs that were acknowledged at `local`.
    fn local_records(
        &self,
        node: NodeId,
        replica: &Replica,
    ) -> Result<BTreeMap<Lsn, Vec<u8>>, Broken> {
        let mut there = BTreeMap::new();
        let Some(((first, _), _)) = self.local.first_key_value() else { return Ok(there) };
        let failed = |error| Broken(format!("node {node} leads, and does not read: {error}"));
        let end = replica.log().durable_lsn();
        let kept_lsn = replica.log().first_lsn();
        // Trimmed records were committed.
        for (lsn, record) in self.committed.range(*first..kept_lsn.max(*first)) {
            there.insert(*lsn, record.clone());
        }
        let first = first.max(&kept_lsn);
        for read in replica.log().iter(*first.min(&end)..end).map_err(failed)? {
            let record = read.map_err(failed)?;
            if self.local.range(all_at(record.lsn)).next().is_some() {
                there.insert(record.lsn, record.bytes().to_vec());
            }
        }
        Ok(there)
    }

    /// A client read a record as committed.
    pub(super) fn handle_shown(
        &mut self,
        node: NodeId,
        lsn: Lsn,
        record: &[u8],
    ) -> Result<(), Broken> {
        let known = self.committed.entry(lsn).or_insert_with(|| record.to_vec());
        if known != record {
            return Err(Broken(format!("node {node} shows another record at LSN {lsn}")));
        }
        Ok(())
    }

    /// An append was refused because the disk was full.
    pub(super) fn handle_refused(&mut self, number: u64) {
        self.refused.insert(number);
    }

    /// At the end of a run, all nodes work and have the whole log. `replica` must have every
    /// acknowledged and committed record that it has not trimmed. It must have no refused record,
    /// and none twice.
    pub(super) fn check_all(&self, node: NodeId, replica: &Replica) -> Result<(), Broken> {
        let what = [("acknowledged", &self.acknowledged), ("committed", &self.committed)];
        let failed = |error| Broken(format!("in the end node {node}: {error}"));
        let mut next = replica.log().first_lsn();
        let mut numbers = BTreeSet::new();
        for read in replica.log().iter(..).map_err(failed)? {
            let record = read.map_err(failed)?;
            let number = number_of(record.bytes());
            if !is_operation(record.bytes()) && !numbers.insert(number) {
                return Err(Broken(format!("record {number} is on node {node} twice")));
            }
            if self.refused.contains(&number) {
                return Err(Broken(format!("record {number} was refused, and is on node {node}")));
            }
            for (what, records) in what {
                if records.get(&next).is_some_and(|known| known != record.bytes()) {
                    let text = format!("{what} record {next} is another one on node {node}");
                    return Err(Broken(text));
                }
            }
            next = next.next();
        }
        for (what, records) in what {
            if let Some((lsn, _)) = records.range(next..).next() {
                return Err(Broken(format!("{what} record {lsn} is not on node {node}")));
            }
        }
        Ok(())
    }
}

/// All epochs at one LSN.
fn all_at(lsn: Lsn) -> Range<(Lsn, Epoch)> {
    (lsn, Epoch::NONE)..(lsn.next(), Epoch::NONE)
}

/// Records of the simulated clients start with a unique number.
fn number_of(record: &[u8]) -> u64 {
    record.first_chunk().map_or(0, |number| u64::from_le_bytes(*number))
}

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
        self.trace = self.trace.wrapping_add(other.trace);
    }
}
