//! Drives the transactional producers, and the leaders' search for overdue transactions.
//!
//! Requests arrive late, and responses are lost. Producers pause beyond their timeout, are fenced
//! by new instances, and outlive a disaster. In the end they stop in the middle of their work.
//!
//! Invariants
//!  SIM-TRANSACTIONS-5. An outcome is committed when it is acknowledged.
//!  SIM-TRANSACTIONS-6. No transaction stays open. Checked in `World::check_recovered`.

use cairnlog_client::wire::request::Ack;
use cairnlog_engine::streams::StreamError;
use cairnlog_engine::streams::server::{TransactionFault, TransactionOutcome};
use cairnlog_protocol::node_id::NodeId;

use super::transactional_producer::{Step, TRANSACTION_TIMEOUT_MS, TransactionalProducer};
use super::{APPENDS_END_MS, CLIENTS_START_MS, Event, LULL_WITHOUT_APPENDS_MS, Work, World};
use crate::admission::{Acknowledgement, Rejection};
use crate::sim::transactional::{Call, TRANSACTIONAL_IDS};
use crate::sim::{Broken, TransactionsReport};

/// The longest time between two turns of the clients.
const CLIENT_INTERVAL_MS_MAX: u64 = 20;
/// The share of turns with a stable read.
const READ_PER_MILLE: u64 = 100;
/// The longest delays of a request, and of the abort of an overdue transaction, with their weights.
const DELAYS_MS_MAX: [(u64, u64); 2] = [(3, 94), (1000, 6)];
const LOST_RESPONSES_PER_MILLE: u64 = 20;
/// The shares of requests before which the producer pauses, and another instance starts.
const PAUSE_PER_MILLE: u64 = 10;
const NEW_INSTANCE_PER_MILLE: u64 = 10;

/// The state of a run of [`World::run_with_transactions`].
#[derive(Default)]
pub(super) struct TransactionalRun {
    pub(super) is_on: bool,
    pub(super) report: TransactionsReport,
    producers: [TransactionalProducer; TRANSACTIONAL_IDS.len()],
    last_call_number: u64,
}

impl World {
    /// Runs the cluster to the end, with further clients that use transactions. The log then has no
    /// retention, and no degraded mode.
    ///
    /// # Errors
    /// Returns the first guarantee that was violated.
    pub fn run_with_transactions(mut self) -> Result<TransactionsReport, Broken> {
        self.transactional.is_on = true;
        self.log_settings.retain_bytes = None;
        self.degrade_after_ms = None;
        self.schedule(CLIENTS_START_MS, Event::UseTransactions);
        self.run_to_end()?;
        Ok(self.transactional.report)
    }

    /// One turn of the readers, the leaders and the producers.
    pub(super) fn use_transactions(&mut self) -> Result<(), Broken> {
        let next_ms = self.now_ms + 1 + self.random.below(CLIENT_INTERVAL_MS_MAX);
        self.schedule(next_ms, Event::UseTransactions);
        if self.random.per_mille(READ_PER_MILLE) {
            self.read_stable_records()?;
        }
        for id in self.node_ids() {
            self.scan_for_overdue(id)?;
        }

        let targets = self.processes().filter(|(_, process)| process.is_append_target());
        let leaders: Vec<NodeId> = targets.map(|(id, _)| id).collect();
        if leaders.is_empty()
            || self.now_ms >= APPENDS_END_MS
            || self.is_in_lull(LULL_WITHOUT_APPENDS_MS)
        {
            return Ok(());
        }
        for client in 0..TRANSACTIONAL_IDS.len() {
            let leader = self.random.pick(&leaders);
            self.send_call_if_due(client, leader);
        }
        Ok(())
    }

    fn scan_for_overdue(&mut self, id: NodeId) -> Result<(), Broken> {
        let Some(streams) = self.streams_of_leader(id).filter(|_| self.is_awake(id)) else {
            return Ok(());
        };
        let epoch = streams.led();
        let operations = streams.due().map_err(|error| Broken(format!("node {id}: {error}")))?;
        if !operations.is_empty() {
            self.schedule_delayed(id, Work::ApplyRetention { epoch, operations });
        }
        Ok(())
    }

    fn schedule_delayed(&mut self, id: NodeId, work: Work) {
        let delay_ms_max = self.random.pick_weighted(&DELAYS_MS_MAX);
        let time_ms = self.now_ms + self.random.below(delay_ms_max);
        self.schedule_work(id, time_ms, work);
    }

    fn send_call_if_due(&mut self, client: usize, leader: NodeId) {
        let Some(epoch) = self.running(leader).progress().led else { return };
        let TransactionalRun { producers, last_call_number, .. } = &mut self.transactional;
        let producer = &mut producers[client];
        if self.now_ms < producer.due_ms {
            return;
        }
        if self.random.per_mille(PAUSE_PER_MILLE) {
            producer.due_ms = self.now_ms + 2 * u64::from(TRANSACTION_TIMEOUT_MS);
            return;
        }
        *last_call_number += 1;
        let request = if self.random.per_mille(NEW_INSTANCE_PER_MILLE) {
            let mut rival = TransactionalProducer::default();
            rival.continue_with(Step::Init(None));
            rival.request(client, *last_call_number, epoch, self.now_ms)
        } else {
            producer.request(client, *last_call_number, epoch, self.now_ms)
        };
        self.schedule_delayed(leader, Work::OpenLane(vec![request]));
    }

    /// Passes a response to its producer, unless it is lost or no longer awaited.
    pub(super) fn respond_to_call(
        &mut self,
        id: NodeId,
        call: Call,
        result: &Result<Acknowledgement, Rejection>,
    ) -> Result<(), Broken> {
        let TransactionalRun { producers, report, .. } = &mut self.transactional;
        if let Err(Rejection::Stream(StreamError::Transaction { fault, .. })) = result {
            report.fenced_by_timeouts += u64::from(matches!(fault, TransactionFault::Aborted));
            report.fenced_by_instances += u64::from(matches!(fault, TransactionFault::Fenced));
            report.fenced_by_disasters += u64::from(matches!(fault, TransactionFault::Restored));
            report.late_ends += u64::from(matches!(fault, TransactionFault::OldConnection));
        }
        let producer = &mut producers[call.client];
        if producer.awaited != Some(call.number) || self.random.per_mille(LOST_RESPONSES_PER_MILLE)
        {
            return Ok(());
        }
        match result {
            Ok(acknowledgement) => self.acknowledge_call(id, call, acknowledgement)?,
            Err(Rejection::Stream(StreamError::Unknown(_))) => {
                // A disaster has taken the streams.
                producer.continue_with(Step::CreateStreams);
            }
            Err(Rejection::Stream(_)) => producer.handle_refusal(),
            // The producer retries.
            Err(_) => {}
        }
        Ok(())
    }

    fn acknowledge_call(
        &mut self,
        id: NodeId,
        call: Call,
        acknowledgement: &Acknowledgement,
    ) -> Result<(), Broken> {
        if acknowledgement.level.ack < Ack::Quorum {
            return Ok(());
        }
        let end_lsn = acknowledgement.lsns.end;
        if end_lsn > self.running(id).progress().commit_lsn {
            return Err(Broken(format!("node {id} acknowledges {call:?} before its commit")));
        }
        let history = self.checker.history();
        if end_lsn > history.end_lsn() {
            // Damage hides records from the oracle, so this response counts as lost.
            return Ok(());
        }
        let oracle = history.transactions();
        let epoch_start_lsn = self.running(id).epoch_start_lsn;
        let TransactionalRun { producers, report, .. } = &mut self.transactional;
        let producer = &mut producers[call.client];
        if let Step::End(_, intent) = producer.step {
            let Some(first_lsn) = oracle.fulfilled_at(intent, end_lsn) else {
                return Err(Broken(format!(
                    "node {id} acknowledges {intent:?}, which the log lacks"
                )));
            };
            report.commits += u64::from(intent.outcome == TransactionOutcome::Commit);
            report.aborts += u64::from(intent.outcome == TransactionOutcome::Abort);
            report.ends_after_failover += u64::from(first_lsn < epoch_start_lsn);
        }
        let place = acknowledgement.positions.as_ref().and_then(|places| places.first());
        let next_sequence = place.map_or(0, |place| place.sequences.end);
        let owner = oracle.owner_at(call.client, end_lsn);
        producer.handle_success(call, owner, next_sequence, &mut self.random);
        Ok(())
    }
}
