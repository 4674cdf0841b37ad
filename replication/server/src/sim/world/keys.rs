//! Runs the cleaner on the simulated nodes, and drives the writers of the streams that it cleans.
//!
//! A node takes a few steps of a pass at a time, and may append an operation long after it was
//! decided. Clients change the streams in between, and any fault can happen. `replays` compares the
//! nodes with the oracle.

use cairnlog_client::wire::request::Ack;
use cairnlog_engine::Lsn;
use cairnlog_engine::streams::StreamAppend;
use cairnlog_engine::streams::server::{CleaningLimits, CleaningStep, DueOperation};
use cairnlog_protocol::node_id::NodeId;
use cairnlog_protocol::view::RoleKind;

use super::erased_keys::KeyErasure;
use super::replays::MovingReader;
use super::request::{Change, Request};
use super::{APPENDS_END_MS, CLIENTS_START_MS, Event, LULL_WITHOUT_APPENDS_MS, Work, World};
use crate::sim::check::DiskState;
use crate::sim::keyed::{
    Action, Content, ERASED_KEY, KEYED_STREAMS, KeyedChange, LASTING_STREAM, Values,
};
use crate::sim::{Broken, KeysReport};

/// The longest time between two turns of the clients.
const CLIENT_INTERVAL_MS_MAX: u64 = 60;
/// Clients update this many keys at a time, and delete as many of the earlier ones.
const KEYS_IN_USE: u64 = 4;
/// After each such time, one key goes out of use for ever.
const KEY_TURNOVER_MS: u64 = 1500;
/// The longest time between two turns of a cleaner, and the most steps in a turn.
const STEP_INTERVAL_MS_MAX: u64 = 20;
const STEPS_PER_TURN_MAX: u64 = 6;
/// The longest time between the decision for an operation and its append is one of these.
const SUBMIT_DELAYS_MS_MAX: [u64; 8] = [2, 2, 2, 2, 2, 2, 20, 300];
/// The share of turns without a pass in which one is requested, although none may be due.
const REQUEST_PER_MILLE: u64 = 500;
/// The absent node leaves between these times, and returns at the second one.
const LEAVE_MS: u64 = 4000;
pub(super) const RETURN_MS: u64 = 18_000;
/// The share of faults that are left out until it leads.
const OMITTED_FAULTS_PER_MILLE: u64 = 900;
/// After its return, an operator promotes it at this interval.
const PROMOTION_INTERVAL_MS: u64 = 1000;

/// The state of a run of [`World::run_with_keys`].
#[derive(Default)]
pub(super) struct KeyedRun {
    pub(super) is_on: bool,
    pub(super) reader: Option<MovingReader>,
    pub(super) absence: Option<Absence>,
    pub(super) erasure: Option<KeyErasure>,
    pub(super) report: KeysReport,
    wants_absence: bool,
}

/// A node that is away while tombstones come and go, until it has been checked as the leader.
pub(super) struct Absence {
    pub(super) node: NodeId,
    /// What it had in the stream [`LASTING_STREAM`] when it left.
    pub(super) values: Values,
    /// Whether one of these keys lost its tombstone while the node was away.
    pub(super) has_missed_tombstone: bool,
    next_promotion_ms: u64,
}

/// With these limits, a few records fill the map, and need several steps and operations.
pub(super) fn small_limits(process_number: u64) -> CleaningLimits {
    // The small map cannot keep up with the clients, so only some processes have it.
    let is_tiny = process_number.is_multiple_of(3);
    CleaningLimits {
        keys_max: if is_tiny { 3 } else { 64 },
        records_per_step: 8,
        ranges_per_operation: if is_tiny { 1 } else { 3 },
        due_records_min: 4,
        ..CleaningLimits::default()
    }
}

impl World {
    /// Runs the cluster to the end, with further streams that keep the last record of each key. The
    /// log then has no retention. Without a disaster, one of three or more nodes stays away for
    /// longer than the tombstones' time, and then leads.
    ///
    /// # Errors
    /// Returns the first guarantee that was violated.
    pub fn run_with_keys(mut self) -> Result<KeysReport, Broken> {
        self.keyed.is_on = true;
        self.keyed.wants_absence = self.disaster.is_none() && self.machines.len() >= 3;
        self.log_settings.retain_bytes = None;
        self.schedule(CLIENTS_START_MS, Event::UseKeys);
        self.run_to_end()?;
        Ok(self.keyed.report)
    }

    /// One turn of the writers, the readers and the operator.
    pub(super) fn use_keys(&mut self) -> Result<(), Broken> {
        let next_ms = self.now_ms + 1 + self.random.below(CLIENT_INTERVAL_MS_MAX);
        self.schedule(next_ms, Event::UseKeys);
        self.read_keyed_streams()?;
        if self.now_ms >= APPENDS_END_MS || self.is_in_lull(LULL_WITHOUT_APPENDS_MS) {
            return Ok(());
        }
        for id in self.node_ids() {
            if self.is_awake(id) && self.running(id).is_append_target() {
                let stream = self.random.index(KEYED_STREAMS.len());
                let action = self.pick_action(stream);
                self.send_keyed_change(id, stream, action)?;
            }
            self.erase_key(id)?;
        }
        self.begin_absence();
        self.promote_returned_node()
    }

    pub(super) fn is_awake(&self, id: NodeId) -> bool {
        self.process(id).is_some_and(|process| process.paused_until_ms <= self.now_ms)
    }

    pub(super) fn send_keyed_change(
        &mut self,
        id: NodeId,
        stream: usize,
        action: Action,
    ) -> Result<(), Broken> {
        let keyed = KeyedChange { stream, action, sent_ms: self.now_ms };
        let change = Change::Keyed(keyed);
        let record = self.clients.short_record(change, &mut self.random);
        let mut request = Request::without_records(Ack::Quorum, change);
        request.records.push(keyed.describe(&record));
        self.open_lane(id, vec![request])
    }

    fn pick_action(&mut self, stream: usize) -> Action {
        let old_key = self.now_ms / KEY_TURNOVER_MS + self.random.below(KEYS_IN_USE);
        let key = old_key + KEYS_IN_USE;
        let value = self.random.number();
        let twin = self.checker.history().keys().twin_at(stream, Lsn::MAX);
        let start = twin.start + self.random.below(twin.end - twin.start + 1);
        let oldest_key = twin.values().keys().next().copied().unwrap_or(old_key);
        let disturbs = u64::from(stream != LASTING_STREAM);
        self.random.pick_weighted(&[
            (Action::Append(Content::Value { key, value }), 60),
            (Action::Append(Content::Tombstone { key }), 10),
            (Action::Append(Content::Tombstone { key: oldest_key.min(old_key) }), 15),
            (Action::Append(Content::Keyless { value }), 4),
            (Action::Append(Content::Value { key: ERASED_KEY, value }), 10),
            (Action::Append(Content::Tombstone { key: ERASED_KEY }), 2),
            (Action::Trim(start), 2 * disturbs),
            (Action::ClearOption, 3 * disturbs),
            (Action::SetOption, 12 * disturbs),
            (Action::Delete, 2 * disturbs),
        ])
    }

    /// Stops a follower that has values, if that is due.
    fn begin_absence(&mut self) {
        if !self.keyed.wants_absence || !(LEAVE_MS..RETURN_MS).contains(&self.now_ms) {
            return;
        }
        let node = self.random.pick(&self.node_ids());
        let Some(process) = self.process(node) else { return };
        let keys = self.checker.history().keys();
        let values = keys.twin_at(LASTING_STREAM, process.checked_lsn).values();
        if values.is_empty() || process.node().leads() || self.removable == Some(node) {
            return;
        }
        self.trace(node, || format!("leaves with the values {values:?}"));
        self.keyed.wants_absence = false;
        self.keyed.absence = Some(Absence {
            node,
            values,
            has_missed_tombstone: false,
            next_promotion_ms: RETURN_MS,
        });
        self.cut_power(node);
        self.schedule(RETURN_MS, Event::Start { node });
    }

    /// Whether a node must not start yet.
    pub(super) fn is_away(&self, id: NodeId) -> bool {
        self.now_ms < RETURN_MS && self.keyed.absence.as_ref().is_some_and(|away| away.node == id)
    }

    /// With all faults, the remaining nodes rarely have a quorum for the time of a tombstone.
    pub(super) fn omits_fault_during_absence(&mut self) -> bool {
        self.keyed.absence.is_some() && self.random.per_mille(OMITTED_FAULTS_PER_MILLE)
    }

    fn promote_returned_node(&mut self) -> Result<(), Broken> {
        let Some(absence) = &mut self.keyed.absence else { return Ok(()) };
        if self.now_ms < absence.next_promotion_ms {
            return Ok(());
        }
        absence.next_promotion_ms = self.now_ms + PROMOTION_INTERVAL_MS;
        let id = absence.node;
        // A candidate may need a long time to fetch its missing records.
        let role = self.process(id).map(|process| process.node().role());
        let may_lead = !self.lost.contains(&id) && self.removable != Some(id);
        if !may_lead || matches!(role, Some(RoleKind::Leader | RoleKind::Candidate)) {
            return Ok(());
        }
        self.promote(id)
    }

    pub(super) fn schedule_cleaning(&mut self, id: NodeId) {
        if self.keyed.is_on && self.now_ms < APPENDS_END_MS {
            let time_ms = self.now_ms + 1 + self.random.below(STEP_INTERVAL_MS_MAX);
            self.schedule_work(id, time_ms, Work::Clean);
        }
    }

    /// One turn of the cleaner of a node, whether it leads or not.
    pub(super) fn clean(&mut self, id: NodeId) -> Result<(), Broken> {
        self.resume_expiry(id)?;
        for _ in 0..=self.random.below(STEPS_PER_TURN_MAX) {
            match self.step_cleaner(id)? {
                CleaningStep::Worked => continue,
                CleaningStep::Submit(operation) => {
                    let delay_ms_max = self.random.pick(&SUBMIT_DELAYS_MS_MAX);
                    let time_ms = self.now_ms + self.random.below(delay_ms_max);
                    self.schedule_work(id, time_ms, Work::SubmitRemoval(Box::new(operation)));
                    return Ok(());
                }
                CleaningStep::Done { removed_records } => {
                    self.trace(id, || format!("has removed {removed_records} records in a pass"));
                    self.keyed.report.removed_records += removed_records;
                }
                CleaningStep::Cancelled => self.keyed.report.cancelled_passes += 1,
                _ => {}
            }
            break;
        }
        self.schedule_cleaning(id);
        Ok(())
    }

    fn step_cleaner(&mut self, id: NodeId) -> Result<CleaningStep, Broken> {
        let name = self.random.pick(&KEYED_STREAMS).name;
        let requests =
            self.random.per_mille(REQUEST_PER_MILLE) && self.streams_of_leader(id).is_some();
        let is_damaged = self.disk_state(id) == DiskState::Damaged;
        let process = self.running_mut(id);
        let Some((cleaner, streams)) = process.tables.cleaner(small_limits(process.number)) else {
            return Ok(CleaningStep::Idle);
        };
        if requests
            && !cleaner.has_pass()
            && streams.info(name).0.is_ok_and(|info| info.options.keys.is_some())
        {
            cleaner
                .request(streams, name)
                .map_err(|error| Broken(format!("node {id}: {error}")))?;
        }
        match cleaner.step(streams) {
            Ok(step) => Ok(step),
            Err(_) if is_damaged => Ok(CleaningStep::Idle),
            Err(error) => Err(Broken(format!("a pass of node {id} fails: {error}"))),
        }
    }

    /// Appends an operation of a pass in whatever epoch the node leads now.
    pub(super) fn submit_removal(
        &mut self,
        id: NodeId,
        operation: &DueOperation,
    ) -> Result<(), Broken> {
        self.schedule_cleaning(id);
        self.append_removal(id, operation)
    }

    pub(super) fn append_removal(
        &mut self,
        id: NodeId,
        operation: &DueOperation,
    ) -> Result<(), Broken> {
        let Some(streams) = self.running(id).tables.streams() else { return Ok(()) };
        // The node may no longer lead, or its disk may be full.
        let _ = streams.try_submit_due(streams.led(), operation);
        self.running_mut(id).node_loop.log_wakeup.wake();
        self.process_outputs(id)
    }

    /// Acts as the operator after a disaster, which pauses expiry and the cleaner with it.
    fn resume_expiry(&mut self, id: NodeId) -> Result<(), Broken> {
        let Some(streams) = self.streams_of_leader(id) else { return Ok(()) };
        let (expires, _) = streams.expires();
        let mut parts = [StreamAppend::to_log().resuming_expiry()];
        if expires || streams.prepare(&mut parts).is_err() {
            return Ok(());
        }
        // After a failure, the next turn tries again.
        let _ = streams.submit(streams.led(), &parts, None);
        self.running_mut(id).node_loop.log_wakeup.wake();
        self.process_outputs(id)
    }
}
