//! Checks the end of a run: when the cluster has recovered, and what every node must have.
//!
//! # Leases
//!
//! Checks the leases of the leaders. All simulated nodes share one clock.
//!
//! # States
//!
//! The application state of the simulated nodes: a function of the committed records, like the
//! table of producers on a real node. A node that installs a checkpoint continues from the state in
//! it.
//!
//! - K1. A node whose log does not start with the first record has a state, and that consists of
//!   exactly the committed records. Checked in `World::keep_state`.

use std::io::{BufReader, Read};

use cairnlog_engine::streams::{ReplicaStreams, skip_streams};
use cairnlog_engine::{Lsn, Replica};

use super::{LEASE_MS, Live, World};
use crate::protocol::NodeId;
use crate::sim::Broken;

impl World {
    /// Checks that the cluster has recovered. There must be one leader, and all nodes must have
    /// exactly its committed records. No node may lack records or have a damaged segment.
    pub(super) fn is_at_rest(&self) -> Result<(), Broken> {
        let leaders = self.lives().filter(|(_, live)| live.node().leads());
        let leaders: Vec<_> = leaders.map(|(id, live)| (id, live.node().commit_lsn())).collect();
        let [(_, commit_lsn)] = leaders[..] else {
            return Err(Broken(format!("in the end there is not one leader: {leaders:?}")));
        };
        for (id, machine) in &self.machines {
            let Some(live) = machine.live.as_ref() else {
                return Err(Broken(format!("node {id} did not come back")));
            };
            let replica = live.storage.replica();
            let ends = (replica.log().durable_lsn(), live.node().commit_lsn());
            if ends != (commit_lsn, commit_lsn) {
                let text = format!("in the end node {id} has {ends:?}, the leader {commit_lsn}");
                return Err(Broken(text));
            }
        }
        self.check_complete()?;
        self.is_whole()
    }

    /// Checks the logs and states of all nodes.
    pub(super) fn check_end(&mut self) -> Result<(), Broken> {
        self.is_at_rest()?;
        self.check_identical()?;
        for (id, machine) in &self.machines {
            let live = machine.live.as_ref().expect("it is at rest");
            let replica = live.storage.replica();
            let commit_lsn = live.node().commit_lsn();
            self.checker.handle_commit(*id, (replica, false), commit_lsn)?;
        }
        for id in self.ids() {
            self.check_state(id, false)?;
        }
        self.check_streams()?;
        for (id, machine) in &self.machines {
            let live = machine.live.as_ref().expect("it is at rest");
            if live.node().leads() {
                self.checker.handle_leads(*id, live.storage.replica(), false)?;
            }
            if self.kept.retain_bytes.is_none()
                && live.storage.replica().log().first_lsn() > Lsn::FIRST
            {
                return Err(Broken(format!("node {id} does not keep everything")));
            }
            self.checker.check_all(*id, live.storage.replica())?;
        }
        Ok(())
    }

    /// E1: while a leader holds a lease, no other node leads a later epoch of the same lineage.
    pub(super) fn check_leases(&self) -> Result<(), Broken> {
        if self.parting.is_some() {
            // Two clusters have leaders of their own.
            return Ok(());
        }
        let nodes = self.lives().map(|(_, live)| live.node());
        let leaders = nodes.filter_map(|node| Some((node.led_epoch()?, node)));
        let newest = leaders.clone().map(|(epoch, _)| epoch).max();
        for (epoch, node) in leaders {
            let until_ms = node.confirmed_ms(self.now_ms).map(|sent_ms| sent_ms + LEASE_MS);
            if Some(epoch) < newest && Some(self.now_ms) < until_ms {
                let text =
                    format!("the leader of epoch {epoch} holds a lease, and a later one began");
                return Err(Broken(text));
            }
        }
        Ok(())
    }
}

/// The state after all records below an LSN.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct AppState {
    pub(super) lsn: Lsn,
    pub(super) hash: u64,
}

impl Default for AppState {
    fn default() -> AppState {
        AppState { lsn: Lsn::FIRST, hash: 0 }
    }
}

impl AppState {
    /// Applies the next record.
    pub(super) fn apply(&mut self, record: &[u8]) {
        let number = record.first_chunk().map_or(0, |number| u64::from_le_bytes(*number));
        self.hash = (self.hash.rotate_left(7) ^ number).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        self.lsn = self.lsn.next();
    }

    /// Encodes the state, with padding so that some states need several chunks.
    fn encode(&self) -> Vec<u8> {
        let mut bytes = self.lsn.get().to_le_bytes().to_vec();
        bytes.extend_from_slice(&self.hash.to_le_bytes());
        let filler = usize::try_from(self.hash % 5).unwrap_or(0) * 700;
        bytes.resize(16 + filler, bytes[8]);
        bytes
    }

    fn decode(bytes: &[u8]) -> Option<AppState> {
        let (lsn, rest) = bytes.split_first_chunk()?;
        let hash = u64::from_le_bytes(*rest.first_chunk()?);
        let state = AppState { lsn: Lsn::new(u64::from_le_bytes(*lsn)), hash };
        (state.encode() == bytes).then_some(state)
    }

    /// Restores the state of the newest checkpoint.
    pub(super) fn restored(replica: &Replica) -> Option<AppState> {
        let checkpoint = replica.log().newest_checkpoint().ok()??;
        let lsn = checkpoint.lsn();
        let mut bytes = Vec::new();
        let mut checkpoint = BufReader::new(checkpoint);
        skip_streams(&mut checkpoint).ok()?;
        checkpoint.read_to_end(&mut bytes).ok()?;
        AppState::decode(&bytes).filter(|state| state.lsn == lsn)
    }
}

impl Live {
    /// Applies the committed records. Takes a checkpoint if the log has a new segment since the
    /// last one.
    fn keep_state(&mut self, is_rotten: bool) -> Result<(), String> {
        let replica = self.storage.replica();
        let log = replica.log();
        let first_lsn = log.first_lsn();
        if self.state.lsn < first_lsn {
            let restored = AppState::restored(replica).filter(|state| state.lsn >= first_lsn);
            self.state = restored.ok_or_else(|| {
                format!("has no state, and its log begins with {first_lsn}: {:?}", self.state)
            })?;
        }
        let end = replica.commit_lsn().min(log.durable_lsn());
        // After the installation of a checkpoint, the log may still end before it.
        if self.state.lsn < end {
            for read in log.iter(self.state.lsn..end).map_err(|error| error.to_string())? {
                match read {
                    Ok(record) => self.state.apply(record.bytes()),
                    // Continue after the repair.
                    Err(_) if is_rotten => break,
                    Err(error) => return Err(error.to_string()),
                }
            }
        }
        let segment = replica.durable_place().segment;
        if self.state_segment != segment && self.state.lsn > Lsn::FIRST {
            let bytes = self.state.encode();
            // The table of a leader has records that are not committed, so the streams are read
            // again.
            let streams = ReplicaStreams::are_on(replica).then(|| ReplicaStreams::open(replica));
            let streams = match streams.transpose() {
                Ok(streams) => streams,
                Err(_) if is_rotten => return Ok(()),
                Err(error) => return Err(error.to_string()),
            };
            let saved = streams.as_ref().map(ReplicaStreams::begin_saving);
            if saved.as_ref().is_some_and(|saved| saved.lsn() < self.state.lsn) {
                // The streams take whole batches, and not all of the last one is committed.
                return Ok(());
            }
            self.state_segment = segment;
            // Ignore errors: the disk may be full, and the newest checkpoint remains valid.
            let _ = log.checkpoint_unless_taken(self.state.lsn, |out| {
                saved.as_ref().map_or(Ok(()), |saved| saved.write(out))?;
                out.write_all(&bytes)
            });
        }
        Ok(())
    }
}

impl World {
    /// Updates the state of a node, and checks it against the committed records.
    pub(super) fn keep_state(&mut self, id: NodeId) -> Result<(), Broken> {
        // After damage, some committed records may not have been read yet.
        self.check_state(id, self.report.rotted > 0)
    }

    /// Like `keep_state`. `may_be_unread`: some committed records may not have been read yet.
    pub(super) fn check_state(&mut self, id: NodeId, may_be_unread: bool) -> Result<(), Broken> {
        let is_rotten = self.rotten.contains_key(&id);
        let live = self.machines.get_mut(&id).and_then(|machine| machine.live.as_mut());
        let Some(live) = live else { return Ok(()) };
        // This node may be the first from which the committed records are read.
        let replica = live.storage.replica();
        self.checker.handle_commit(id, (replica, is_rotten), replica.commit_lsn())?;
        live.keep_state(is_rotten).map_err(|text| Broken(format!("node {id} {text}")))?;
        let state = live.state;
        let mut all = AppState::default();
        let committed = self.checker.committed_below(state.lsn);
        let missing =
            |lsn| Broken(format!("node {id} has a state with {lsn}, which is not committed"));
        for (lsn, record) in committed {
            if lsn != all.lsn {
                return if may_be_unread { Ok(()) } else { Err(missing(all.lsn)) };
            }
            all.apply(record);
        }
        if all.lsn < state.lsn && may_be_unread {
            return Ok(());
        }
        if all != state {
            return Err(Broken(format!("node {id} has the state {state:?}, and {all:?} is right")));
        }
        Ok(())
    }

    /// Checks that the state of a new leader is not ahead of its log.
    pub(super) fn check_leads_with_state(&mut self, id: NodeId) -> Result<(), Broken> {
        self.keep_state(id)?;
        let Some(live) = self.live(id) else { return Ok(()) };
        let lsn = live.state.lsn;
        let end_lsn = live.storage.replica().log().durable_lsn();
        if lsn > end_lsn {
            return Err(Broken(format!("node {id} leads up to {end_lsn} with the state at {lsn}")));
        }
        Ok(())
    }
}
