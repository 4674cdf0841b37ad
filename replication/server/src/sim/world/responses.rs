//! Passes requests to the simulated nodes, and checks each response at the moment when it is sent.
//!
//! The checks look at the logs of the nodes, and not at what the leader believes about them.
//! `check` verifies later that no acknowledged record is lost, and that none is stored twice.
//!
//! Invariants
//!  RESPONSES-1. An acknowledgement reports the LSNs of the request's records.
//!  RESPONSES-2. The records have reached the level that the acknowledgement reports. That is the
//!      requested one, unless the configuration allows degraded mode.
//!  RESPONSES-3. At `quorum` and above, a refusal is linearizable: it reports a state that is
//!      committed, and not older than any acknowledgement before the request.
//!  RESPONSES-4. A record whose only attempt was refused is never stored.

use cairnlog_client::wire::request::{Ack, Outcome};
use cairnlog_engine::Lsn;
use cairnlog_engine::errors::ReadError;
use cairnlog_engine::streams::StreamError;
use cairnlog_protocol::node_id::NodeId;

use super::appends::{Admitted, NodeView};
use super::clients::Response;
use super::request::{Change, Request};
use super::{NodeEvent, Process, Work, World};
use crate::admission::{Acknowledgement, Rejection, Reply};
use crate::sim::Broken;
use crate::sim::check::{DiskState, LocalPosition};

impl World {
    /// The requests of a client arrive at a node.
    pub(super) fn open_lane(&mut self, id: NodeId, requests: Vec<Request>) -> Result<(), Broken> {
        let now_ms = self.now_ms;
        if requests.iter().any(|request| request.ack == Ack::All) {
            self.schedule_work(id, now_ms, Work::Receive(Box::new(NodeEvent::FollowersAwaited)));
        }
        let Some(process) = self.process_mut(id) else { return Ok(()) };
        let is_paused = process.node_loop.node.heartbeat_pause_ms() > 0;
        let log = process.storage.replica().log();
        let reuses_files = log.stats().segments_recycled > 0;
        process.appends.open_lane(requests, log, now_ms);
        self.append_report.lanes_after_reuse += u64::from(reuses_files);
        self.append_report.lanes_in_pauses += u64::from(is_paused);
        self.process_outputs(id)
    }

    /// Lets a node admit its waiting requests.
    pub(super) fn admit_appends(&mut self, id: NodeId) {
        let now_ms = self.now_ms;
        let is_disk_fixed = self.space.is_some();
        let Some(process) = self.process_mut(id) else { return };
        let progress = process.progress();
        let replica = process.storage.replica();
        process.appends.collect_ended_writes(replica.log());

        let streams = process.tables.streams();
        let is_quorum_full = !process.node_loop.status.lock().full_nodes.is_empty();
        let progress = &progress;
        let weak_acks = &process.storage.weak_acks;
        let intake = *process.storage.intake.borrow();
        let node = NodeView {
            now_ms,
            replica,
            streams,
            progress,
            is_disk_fixed,
            is_quorum_full,
            weak_acks,
            intake,
        };
        let needs = process.appends.admit(&node);
        if let Some(error) = &needs.refusal {
            process.storage.record_refusal(error);
        }
        if needs.write {
            process.node_loop.log_wakeup.wake();
        }
        if needs.confirmation {
            self.request_confirmation(id);
        }
        if needs.tables {
            self.schedule_table_update(id);
        }
    }

    /// Tells a leader that a response waits until a quorum confirms its leadership.
    pub(super) fn request_confirmation(&mut self, id: NodeId) {
        let event = Box::new(NodeEvent::ConfirmationWanted);
        self.schedule_work(id, self.now_ms, Work::Receive(event));
    }

    /// Checks and delivers the responses that a node may send now.
    pub(super) fn send_responses(&mut self, id: NodeId) -> Result<(), Broken> {
        while let Some(process) = self.process_mut(id) {
            let progress = process.progress();
            let Some(Reply { mut caller, result }) = process.appends.poll_response(&progress)
            else {
                break;
            };
            caller.was_degraded |= progress.degraded;

            let Request { ack, change, sequence, .. } = caller.request;
            let describe = || format!("{result:?} for {change:?} at {ack:?} with {sequence:?}");
            self.trace(id, || format!("responds {}", describe()));
            if let Change::Transactional(call) = change {
                self.respond_to_call(id, call, &result)?;
                continue;
            }
            let response = match &result {
                Ok(acknowledgement) => self.check_acknowledgement(id, &caller, acknowledgement),
                Err(rejection) => self.check_rejection(id, &caller, rejection),
            };
            let response = response
                .map_err(|Broken(text)| Broken(format!("node {id}: {text}: {}", describe())))?;
            if let Some(attempt) = caller.request.reply_to {
                self.send_response(attempt, response);
            }
        }
        Ok(())
    }

    fn check_acknowledgement(
        &mut self,
        id: NodeId,
        caller: &Admitted,
        acknowledgement: &Acknowledgement,
    ) -> Result<Response, Broken> {
        let request = &caller.request;
        let ack = acknowledgement.level.ack;
        let is_sole_member = self.running(id).node().members().count() == 1;
        let may_degrade = self.degrade_after_ms.is_some() || is_sole_member;
        if ack != request.ack && !(ack == Ack::Local && request.ack > ack && may_degrade) {
            return Err(Broken("the level is not the requested one".to_owned()));
        }

        let first_lsn = first_record_lsn(request, acknowledgement)?;
        if ack >= Ack::Local {
            for (offset, record) in (0..).zip(&request.records) {
                self.check_record(id, first_lsn.plus(offset), record, acknowledgement)?;
            }
        }
        if ack == Ack::All {
            self.check_on_all_replicas(id, acknowledgement.lsns.end)?;
        }
        if ack >= Ack::Quorum {
            let acknowledged = &mut self.clients.acknowledged;
            match request.change {
                Change::Job(job) => acknowledged.jobs = acknowledged.jobs.max(job + 1),
                Change::Result(job) => acknowledged.results = acknowledged.results.max(job + 1),
                _ => {}
            }
        }
        self.count_acknowledgement(id, caller, acknowledgement);
        Ok(Response::Acknowledged(ack))
    }

    /// Checks that a record is durable on the leader, and committed if its level says so.
    fn check_record(
        &mut self,
        id: NodeId,
        lsn: Lsn,
        record: &[u8],
        acknowledgement: &Acknowledgement,
    ) -> Result<(), Broken> {
        let replica = self.running(id).storage.replica();
        let log = replica.log();
        let is_removed =
            lsn < replica.horizon_lsn() && matches!(log.read(lsn), Err(ReadError::Removed { .. }));
        if is_removed {
            self.checker.check_removed(id, replica, lsn..lsn.next())?;
        }
        let is_readable = self.disk_state(id) == DiskState::Intact && lsn >= log.first_lsn();
        if lsn >= log.durable_lsn() {
            return Err(Broken(format!("LSN {lsn} is not durable")));
        }
        if is_readable && !is_removed && !log.read(lsn).is_ok_and(|stored| stored.bytes() == record)
        {
            return Err(Broken(format!("the leader has another record at LSN {lsn}")));
        }

        if acknowledgement.level.ack == Ack::Local {
            let position = LocalPosition { lsn, epoch: acknowledgement.epoch };
            self.checker.handle_local_ack(position, record, self.machines[&id].incarnation);
            return Ok(());
        }
        self.check_lineage_is_alive(id)?;
        if let Some(split) = &mut self.split {
            split.handle_quorum_ack(id, lsn, record);
            return Ok(());
        }
        if is_readable && self.checker.committed(lsn) != Some(record) {
            return Err(Broken(format!("LSN {lsn} is not committed")));
        }
        self.checker.handle_quorum_ack(lsn, record)
    }

    /// Checks that each member has the records before an LSN, unless it may be out of service.
    fn check_on_all_replicas(&self, leader: NodeId, end_lsn: Lsn) -> Result<(), Broken> {
        let leader = self.running(leader);
        if self.now_ms - leader.leads_since_ms >= self.out_of_service_ms {
            return Ok(());
        }
        let members = &leader.node().settings.members;
        for member in leader.node().members().filter(|member| members.has_joined(*member)) {
            // A node that has lost data may have had the records, and one that is down cannot show
            // its log.
            let process = self.process(member).filter(|_| !self.ever_lost_data.contains(&member));
            if process.is_some_and(|process| durable_lsn(process) < end_lsn) {
                return Err(Broken(format!("node {member} lacks the records")));
            }
        }
        Ok(())
    }

    fn count_acknowledgement(
        &mut self,
        id: NodeId,
        caller: &Admitted,
        acknowledgement: &Acknowledgement,
    ) {
        let ack = acknowledgement.level.ack;
        let epoch_start_lsn = self.running(id).epoch_start_lsn;
        let report = &mut self.append_report;
        report.at_buffered += u64::from(ack == Ack::Buffered);
        report.at_all += u64::from(ack == Ack::All);
        report.degraded += u64::from(ack < caller.request.ack);
        if caller.is_duplicate {
            match acknowledgement.positions {
                None => report.duplicates += 1,
                Some(_) => report.duplicates_in_streams += 1,
            }
            let is_from_earlier_epoch = acknowledgement.lsns.start < epoch_start_lsn;
            report.duplicates_after_failover += u64::from(is_from_earlier_epoch);
        } else if matches!(caller.request.change, Change::Result(_)) {
            report.committed_positions += 1;
        }
    }

    fn check_rejection(
        &mut self,
        id: NodeId,
        caller: &Admitted,
        rejection: &Rejection,
    ) -> Result<Response, Broken> {
        let request = &caller.request;
        self.append_report.refused_by_log += u64::from(matches!(rejection, Rejection::Log(_)));

        // Only appends with a producer or an expected LSN are sent again.
        let is_only_attempt = request.sequence.is_none()
            && !matches!(request.change, Change::Log { expected_lsn: Some(_) });
        if is_only_attempt && rejection.outcome() != Outcome::Unknown {
            self.expect_never_stored(request)?;
        }

        match rejection {
            Rejection::SequenceGap(_)
                if request.follows_committed && request.ack >= Ack::Quorum =>
            {
                Err(Broken("the missing records were acknowledged at quorum".to_owned()))
            }
            Rejection::UnknownProducer(_) if !caller.was_degraded => {
                Err(Broken("the table has capacity for all producers".to_owned()))
            }
            Rejection::SequenceGap(_) | Rejection::UnknownProducer(_) => Ok(Response::RecordsLost),
            Rejection::Stream(
                StreamError::Unexpected { next_sequence: position, .. }
                | StreamError::Position { position, .. },
            ) => {
                self.append_report.failed_conditions += 1;
                if request.ack >= Ack::Quorum && !caller.was_degraded {
                    self.check_failed_condition(id, request, *position)?;
                }
                Ok(Response::ConditionFailed { position: *position })
            }
            Rejection::Invalid(_) | Rejection::OverlapsEarlierAppend(_) => {
                Err(Broken("the request is valid".to_owned()))
            }
            _ => Ok(Response::Retry),
        }
    }

    /// RESPONSES-3, for a refusal that reports the position of the jobs or of the workers.
    fn check_failed_condition(
        &mut self,
        id: NodeId,
        request: &Request,
        position: u64,
    ) -> Result<(), Broken> {
        let history = self.checker.history();
        let (expected, acknowledged, committed) = match request.change {
            Change::Job(job) => (job, request.known.jobs, history.jobs()),
            Change::Result(job) => (job, request.known.results, history.results()),
            _ => return Err(Broken("the request has no such condition".to_owned())),
        };
        if position < acknowledged {
            return Err(Broken(format!("position {acknowledged} was acknowledged before")));
        }
        let is_history_complete = history.end_lsn() >= self.running(id).progress().commit_lsn;
        if is_history_complete && position > committed {
            return Err(Broken(format!("only position {committed} is committed")));
        }
        if position > expected {
            // Positions only grow, so no later attempt can succeed. An earlier one that had
            // succeeded would have made this one a duplicate.
            self.expect_never_stored(request)?;
        }
        Ok(())
    }

    fn expect_never_stored(&mut self, request: &Request) -> Result<(), Broken> {
        request.record_numbers().try_for_each(|number| self.checker.handle_refused(number))
    }
}

/// The LSN that an acknowledgement reports for the first record of its request. Checks that the
/// reported positions are those that the request has demanded.
fn first_record_lsn(request: &Request, acknowledgement: &Acknowledgement) -> Result<Lsn, Broken> {
    let lsns = &acknowledgement.lsns;
    let first_part = acknowledgement.positions.as_ref().and_then(|positions| positions.first());
    match (request.change, first_part) {
        (Change::Log { expected_lsn }, None)
            if lsns.end.since(lsns.start) == request.records.len() as u64
                && expected_lsn.is_none_or(|expected| expected == lsns.start) =>
        {
            Ok(lsns.start)
        }
        (
            Change::DeleteStream(_) | Change::SetLimit(..) | Change::Erase(_) | Change::Tier(_),
            Some(_),
        ) => Ok(lsns.start),
        (Change::Stream(_) | Change::LimitedStream(..) | Change::Keyed(_), Some(part))
            if lsns.contains(&part.last_lsn) =>
        {
            Ok(Lsn::new(part.last_lsn.get() + 1 - request.records.len() as u64))
        }
        (Change::Job(job) | Change::Result(job), Some(part))
            if part.sequences == (job..job + 1) && lsns.contains(&part.last_lsn) =>
        {
            Ok(part.last_lsn)
        }
        _ => Err(Broken("the positions do not fit the request".to_owned())),
    }
}

/// The LSN up to which a node has the log on its disk, as records or in a snapshot.
fn durable_lsn(process: &Process) -> Lsn {
    let replica = process.storage.replica();
    replica.log().durable_lsn().max(replica.state_lsn())
}
