//! Reads the streams with transactions, and compares them with the oracle in `check::transactions`:
//! on running nodes, at the end of a run, and in each restored or rolled back log.
//!
//! Invariants
//!  SIM-TRANSACTIONS-3. A stable read on any replica has exactly the committed records before the
//!      first open one. So it has no record that is aborted later.
//!  SIM-TRANSACTIONS-4. The position of a consumer is the offset of its last committed transaction.

use std::collections::BTreeMap;

use cairnlog_engine::Lsn;
use cairnlog_engine::streams::StreamError;
use cairnlog_engine::streams::server::ReplicaStreams;

use super::World;
use crate::sim::Broken;
use crate::sim::transactional::TRANSACTIONAL_STREAMS;

impl World {
    /// Reads on a random node.
    pub(super) fn read_stable_records(&mut self) -> Result<(), Broken> {
        let id = self.random.pick(&self.node_ids());
        let Some(end_lsn) = self.readable_lsn(id) else { return Ok(()) };
        let Some(streams) = self.running(id).tables.streams() else { return Ok(()) };
        let open = self
            .check_transactions(streams, end_lsn)
            .map_err(|text| Broken(format!("node {id}, at LSN {end_lsn}: {text}")))?;
        self.transactional.report.reads_while_open += u64::from(open > 0);
        Ok(())
    }

    /// Checks a table that is committed up to `end_lsn`. Returns how many transactions are open.
    pub(super) fn check_transactions(
        &self,
        streams: &ReplicaStreams,
        end_lsn: Lsn,
    ) -> Result<usize, String> {
        let history = self.checker.history();
        if !self.transactional.is_on || end_lsn > history.end_lsn() {
            return Ok(0);
        }
        let oracle = history.transactions();
        // A leader also describes what it has not committed.
        let is_follower = streams.led().get() == 0;
        for (stream, name) in TRANSACTIONAL_STREAMS.into_iter().enumerate() {
            let info = streams.info(name).0.ok().filter(|info| info.id < end_lsn);
            let found = if info.is_some() { stable_lsns(streams, name) } else { Ok(Vec::new()) };
            let expected = oracle.stable_lsns_at(stream, end_lsn);
            if found.as_ref() != Ok(&expected) {
                return Err(format!("a stable read of {name} has {found:?}, not {expected:?}"));
            }

            let consumers = info.into_iter().flat_map(|info| info.consumers);
            let found: BTreeMap<String, u64> = consumers.map(|one| (one.name, one.next)).collect();
            let expected = oracle.positions_at(name, end_lsn);
            if is_follower && found != expected {
                return Err(format!("{name} has the positions {found:?}, not {expected:?}"));
            }
        }
        let found = streams.open_transaction_count();
        let expected = oracle.open_count_at(end_lsn);
        if is_follower && found != expected {
            return Err(format!("{found} transactions are open, not {expected}"));
        }
        Ok(expected)
    }
}

/// The records up to the stable end, without the markers.
fn stable_lsns(streams: &ReplicaStreams, name: &str) -> Result<Vec<Lsn>, StreamError> {
    let mut lsns = Vec::new();
    for next in streams.read_stable(name, 0)? {
        let record = next?.record;
        if record.envelope().command().is_none() {
            lsns.push(record.lsn);
        }
    }
    Ok(lsns)
}
