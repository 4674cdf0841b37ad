//! Lets each producer find out which of its appends below `quorum` are lost, as
//! `Client::lost_appends` does: it asks a leader for its next sequence number at `quorum`.
//!
//! It asks when an append was refused for a gap, and at random times, as at the end of a bulk load.
//! The leader takes the steps of `node::append::next_sequence`.
//!
//! Invariants, checked in `World::check_verdicts`
//!  SIM-WRITERS-1. An append that its writer takes for kept is in the final log.
//!  SIM-WRITERS-2. An append that its writer takes for lost is not in the final log, unless it was
//!      sent more than once: an abandoned attempt may arrive later still.

use cairnlog_client::wire::request::Ack;
use cairnlog_engine::answers::Epoch;
use cairnlog_protocol::node_id::NodeId;

use crate::admission::{AckTarget, ProducerState};
use crate::sim::Broken;
use crate::sim::world::clients::UncommittedAppend;
use crate::sim::world::{LEASE_MS, Process, World};

/// The longest time between two waits of a writer that has met no gap.
const LOAD_MS_MAX: u64 = 1500;
/// A writer asks again if it has no response after this time.
const WAIT_TIMEOUT_MS: u64 = 2000;

/// One writer for each producer, and what they have concluded.
#[derive(Default)]
pub(super) struct Writers {
    writers: Vec<Writer>,
    kept: Vec<UncommittedAppend>,
    lost: Vec<UncommittedAppend>,
}

#[derive(Default)]
struct Writer {
    wait: Option<Wait>,
    /// When the current load ends.
    due_ms: u64,
}

/// A request for the next sequence number of a producer.
struct Wait {
    producer_id: u128,
    /// How many of the producer's oldest uncommitted appends it decides.
    appends: usize,
    follows_gap: bool,
    leader: NodeId,
    epoch: Epoch,
    deadline_ms: u64,
    phase: Phase,
}

enum Phase {
    /// Waits for the table of producers, and for the producer's writes in flight.
    Table,
    /// Waits until the last records of the producer are committed.
    Commit { next_sequence: u64, target: AckTarget },
    /// Waits until a quorum confirms the leader.
    Confirmation { next_sequence: u64, since_ms: u64 },
}

/// What the leader has to say about a [`Wait`].
enum Response {
    NotYet,
    /// Like [`Response::NotYet`], and the leader must send a heartbeat.
    WantsConfirmation,
    Retry,
    NextSequence(u64),
}

impl Writers {
    pub(super) fn new(producers: usize) -> Writers {
        let writers = std::iter::repeat_with(Writer::default).take(producers).collect();
        Writers { writers, ..Writers::default() }
    }
}

impl Wait {
    fn poll(&mut self, process: &mut Process, now_ms: u64) -> Result<Response, Broken> {
        let progress = process.progress();
        if progress.led != Some(self.epoch) {
            return Ok(Response::Retry);
        }
        let confirm = |next_sequence| Phase::Confirmation { next_sequence, since_ms: now_ms };
        loop {
            self.phase = match self.phase {
                Phase::Table => {
                    match process.appends.admitter.producer_state(self.epoch, self.producer_id) {
                        None => return Ok(Response::NotYet),
                        Some(ProducerState::New) => confirm(0),
                        Some(ProducerState::Known { next_sequence, last_lsns: lsns }) => {
                            let target = AckTarget { ack: Ack::Quorum, epoch: self.epoch, lsns };
                            Phase::Commit { next_sequence, target }
                        }
                        Some(ProducerState::MaybeForgotten) => {
                            let text = "a producer is forgotten, but the table has room for all";
                            return Err(Broken(text.to_owned()));
                        }
                    }
                }
                Phase::Commit { next_sequence, ref target } => {
                    match target.check(&progress, self.leader) {
                        Ok(None) => return Ok(Response::NotYet),
                        Ok(Some(level)) if level.ack >= Ack::Quorum => confirm(next_sequence),
                        // The leader is degraded, or its epoch has ended.
                        _ => return Ok(Response::Retry),
                    }
                }
                Phase::Confirmation { next_sequence, since_ms } => {
                    return Ok(if progress.is_confirmed(since_ms, now_ms, LEASE_MS) {
                        Response::NextSequence(next_sequence)
                    } else {
                        Response::WantsConfirmation
                    });
                }
            };
        }
    }
}

impl World {
    pub(super) fn advance_writers(&mut self) -> Result<(), Broken> {
        for index in 0..self.losses.writers.writers.len() {
            let wait = self.losses.writers.writers[index].wait.take();
            if let Some(wait) = wait.or_else(|| self.start_wait_if_due(index)) {
                self.losses.writers.writers[index].wait = self.continue_wait(index, wait)?;
            }
        }
        Ok(())
    }

    fn start_wait_if_due(&mut self, index: usize) -> Option<Wait> {
        let producer = self.clients.producer(index);
        let producer_id = producer.uncommitted.first()?.sequence.producer_id;
        let of_producer = |append: &&UncommittedAppend| append.sequence.producer_id == producer_id;
        let appends = producer.uncommitted.iter().take_while(of_producer).count();
        let follows_gap = producer.id_at_gap == Some(producer_id);
        if !follows_gap && self.now_ms < self.losses.writers.writers[index].due_ms {
            return None;
        }
        let leader = self.pick_claimed_leader()?;
        let epoch = self.running(leader).progress().led?;
        let deadline_ms = self.now_ms + WAIT_TIMEOUT_MS;
        let phase = Phase::Table;
        Some(Wait { producer_id, appends, follows_gap, leader, epoch, deadline_ms, phase })
    }

    /// Returns the wait if it continues.
    fn continue_wait(&mut self, index: usize, mut wait: Wait) -> Result<Option<Wait>, Broken> {
        let now_ms = self.now_ms;
        if now_ms >= wait.deadline_ms || self.process(wait.leader).is_none() {
            return Ok(None);
        }
        if !self.is_awake(wait.leader) {
            return Ok(Some(wait));
        }
        match wait.poll(self.running_mut(wait.leader), now_ms)? {
            Response::NotYet => Ok(Some(wait)),
            Response::WantsConfirmation => {
                self.request_confirmation(wait.leader);
                Ok(Some(wait))
            }
            Response::Retry => Ok(None),
            Response::NextSequence(next_sequence) => {
                self.trace(wait.leader, || {
                    format!("expects {next_sequence} of producer {}", wait.producer_id)
                });
                self.record_verdicts(index, &wait, next_sequence);
                Ok(None)
            }
        }
    }

    fn record_verdicts(&mut self, index: usize, wait: &Wait, next_sequence: u64) {
        let decided = self.clients.producer_mut(index).uncommitted.drain(..wait.appends);
        let (lost, kept): (Vec<_>, Vec<_>) =
            decided.partition(|append| next_sequence <= append.sequence.first);

        let report = &mut self.losses.report;
        report.kept_appends += kept.len() as u64;
        for append in &lost {
            report.lost_at_buffered += u64::from(append.ack == Ack::Buffered);
            report.lost_at_local += u64::from(append.ack == Ack::Local);
        }
        if lost.is_empty() {
            report.waits_without_losses += 1;
        } else if wait.follows_gap {
            report.losses_reported_by_appends += 1;
        } else {
            report.losses_reported_by_waits += 1;
        }

        let writers = &mut self.losses.writers;
        writers.kept.extend(kept);
        writers.lost.extend(lost);
        writers.writers[index].due_ms = self.now_ms + self.random.below(LOAD_MS_MAX);
    }

    pub(super) fn check_writers_are_done(&self) -> Result<(), Broken> {
        for index in 0..self.losses.writers.writers.len() {
            if let Some(append) = self.clients.producer(index).uncommitted.first() {
                return Err(Broken(format!("in the end a writer still waits for {append:?}")));
            }
        }
        Ok(())
    }

    /// Compares what the writers have concluded with the final log.
    pub(super) fn check_verdicts(&self) -> Result<(), Broken> {
        let is_stored = |number: &u64| self.checker.history().is_stored(*number);
        let Writers { kept, lost, .. } = &self.losses.writers;
        if let Some(append) = kept.iter().find(|append| !append.numbers.iter().all(is_stored)) {
            return Err(Broken(format!("{append:?} is lost, and its writer does not know")));
        }
        let mut sent_once = lost.iter().filter(|append| append.attempts == 1);
        if let Some(append) = sent_once.find(|append| append.numbers.iter().any(is_stored)) {
            return Err(Broken(format!("{append:?} is stored, but was reported as lost")));
        }
        Ok(())
    }
}
