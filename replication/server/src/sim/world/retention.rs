//! Enforces the limits of streams on the simulated leaders, and drives the clients of such streams.
//!
//! A leader scans in one step, and appends the results in a later one. Appends are in flight during
//! the scan. Between the steps, clients recreate streams and change their limits, and any fault can
//! happen. `check::retention` judges what is removed.
//!
//! Invariant SIM-RETENTION-2. In the end, each node can read exactly the records of the model.

use cairnlog_client::wire::request::Ack;
use cairnlog_engine::Lsn;
use cairnlog_engine::answers::Epoch;
use cairnlog_engine::streams::StreamError;
use cairnlog_engine::streams::server::{DueOperation, ReplicaStreams};
use cairnlog_protocol::node_id::NodeId;

use super::request::{Change, Limit, Request};
use super::{APPENDS_END_MS, Process, Work, World};
use crate::sim::record::LIMITED_STREAMS;
use crate::sim::{Broken, RetentionReport};

/// The wall clock at the start of a run: a minute after that of a new disk.
const WALL_CLOCK_START_MS: u64 = 1_750_000_060_000;
/// The longest time between two attempts of a node to scan.
const SCAN_INTERVAL_MS_MAX: u64 = 400;
/// The longest time between a scan and its operations is one of these.
const APPLY_DELAYS_MS_MAX: [u64; 3] = [5, 100, 1500];
/// The share of streams that get a record just before an attempt to scan.
const APPEND_PER_MILLE: u64 = 170;
/// After a scan with results: the shares of streams that are recreated, and that get a new limit.
const RECREATE_PER_MILLE: u64 = 120;
const NEW_LIMIT_PER_MILLE: u64 = 120;
/// Each as often as it should be picked.
const LIMITS: [Limit; 8] = [
    Limit::None,
    Limit::AgeSeconds(1),
    Limit::AgeSeconds(1),
    Limit::AgeSeconds(1),
    Limit::AgeSeconds(4),
    Limit::Bytes(60),
    Limit::Bytes(400),
    Limit::IdleSeconds(1),
];

impl World {
    /// Runs the cluster to the end, with further streams that have limits. The log itself then has
    /// none. The run must not have a disaster.
    ///
    /// # Errors
    /// Returns the first guarantee that was violated.
    pub fn run_with_retention(mut self) -> Result<RetentionReport, Broken> {
        self.has_limited_streams = true;
        self.log_settings.retain_bytes = None;
        self.run_to_end()?;
        Ok(self.checker.retention_mut().report.clone())
    }

    /// Sets all clocks to the simulated time, by which the model measures ages.
    pub(super) fn synchronize_clocks(&mut self) {
        self.checker.retention_mut().handle_time(self.now_ms);
        for machine in self.machines.values_mut() {
            machine.disk.stop_clocks();
            machine.advance_clock(self.now_ms);
            machine.disk.set_now_ms(WALL_CLOCK_START_MS + self.now_ms);
        }
    }

    pub(super) fn schedule_retention_scan(&mut self, id: NodeId) {
        if self.has_limited_streams && self.now_ms < APPENDS_END_MS {
            let time_ms = self.now_ms + 1 + self.random.below(SCAN_INTERVAL_MS_MAX);
            self.schedule_work(id, time_ms, Work::ScanForRetention);
        }
    }

    pub(super) fn scan_for_retention(&mut self, id: NodeId) -> Result<(), Broken> {
        self.schedule_retention_scan(id);
        for stream in LIMITED_STREAMS {
            if self.random.per_mille(APPEND_PER_MILLE) {
                let limit = self.random.pick(&LIMITS);
                self.send_change(id, Change::LimitedStream(stream, limit))?;
            }
        }

        let Some(streams) = self.streams_of_leader(id) else { return Ok(()) };
        let epoch = streams.led();
        let operations = streams.due().map_err(|error| Broken(format!("node {id}: {error}")))?;
        if operations.is_empty() {
            return Ok(());
        }
        self.trace(id, || format!("finds {} due operations", operations.len()));
        let delay_ms_max = self.random.pick(&APPLY_DELAYS_MS_MAX);
        let time_ms = self.now_ms + self.random.below(delay_ms_max);
        self.schedule_work(id, time_ms, Work::ApplyRetention { epoch, operations });

        for stream in LIMITED_STREAMS {
            let limit = self.random.pick(&LIMITS);
            if self.random.per_mille(RECREATE_PER_MILLE) {
                self.send_change(id, Change::DeleteStream(stream))?;
                self.send_change(id, Change::LimitedStream(stream, limit))?;
            } else if self.random.per_mille(NEW_LIMIT_PER_MILLE) {
                self.send_change(id, Change::SetLimit(stream, limit))?;
            }
        }
        Ok(())
    }

    /// Appends the results of a scan in whatever epoch the node leads now.
    pub(super) fn apply_retention(
        &mut self,
        id: NodeId,
        scanned_epoch: Epoch,
        operations: &[DueOperation],
    ) -> Result<(), Broken> {
        let epoch = self.streams_of_leader(id).map_or(scanned_epoch, ReplicaStreams::led);
        let process = self.running(id);
        let has_failed_over = process.progress().led != Some(scanned_epoch);
        let Some(streams) = process.tables.streams() else { return Ok(()) };
        for operation in operations {
            // The node may no longer lead, or its disk may be full.
            let _ = streams.submit_due(epoch, operation);
        }
        self.running_mut(id).node_loop.log_wakeup.wake();
        self.checker.retention_mut().report.scans_before_failover += u64::from(has_failed_over);
        self.process_outputs(id)
    }

    pub(super) fn streams_of_leader(&self, id: NodeId) -> Option<&ReplicaStreams> {
        let process = self.process(id)?;
        process.tables.streams().filter(|streams| Some(streams.led()) == process.progress().led)
    }

    /// Sends a request of a client, if the node takes appends.
    pub(super) fn send_change(&mut self, id: NodeId, change: Change) -> Result<(), Broken> {
        if !self.process(id).is_some_and(Process::is_append_target) {
            return Ok(());
        }
        let mut request = Request::without_records(Ack::Quorum, change);
        if matches!(change, Change::LimitedStream(..)) {
            request.records.push(self.clients.short_record(change, &mut self.random));
        }
        for number in request.record_numbers() {
            self.checker.retention_mut().handle_sent(number);
        }
        self.open_lane(id, vec![request])
    }

    /// SIM-RETENTION-2.
    pub(super) fn check_limited_streams(&self, streams: &ReplicaStreams) -> Result<(), String> {
        for name in LIMITED_STREAMS {
            let expected = self.checker.history().retention().live(name);
            let found = read_lsns(streams, name);
            if found.as_ref() != Ok(&expected) {
                return Err(format!("reads {found:?} in {name}, and not {expected:?}"));
            }
        }
        Ok(())
    }
}

/// The LSNs of all records of a stream; none if there is no such stream.
fn read_lsns(streams: &ReplicaStreams, name: &str) -> Result<Vec<Lsn>, StreamError> {
    if !streams.has(name) {
        return Ok(Vec::new());
    }
    let first_sequence = streams.info(name).0?.sequences.start;
    streams.read(name, first_sequence)?.map(|found| Ok(found?.record.lsn)).collect()
}
