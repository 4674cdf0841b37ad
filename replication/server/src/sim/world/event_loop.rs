//! Runs the event loop of a simulated node, and performs the I/O that the loop requests.

use cairnlog_protocol::node_id::NodeId;

use super::disk_thread::DiskJob;
use super::{NodeEvent, Work, World};
use crate::sim::Broken;

impl World {
    /// Passes an event to a node's event loop, unless the node is down.
    pub(super) fn send_to_loop(&mut self, id: NodeId, event: NodeEvent) -> Result<(), Broken> {
        self.do_work(id, Work::Receive(Box::new(event)))
    }

    /// Runs the loop of a node, because it has received events or a timeout is due.
    pub(super) fn run_loop(&mut self, id: NodeId) -> Result<(), Broken> {
        let now_ms = self.now_ms;
        let process = self.running_mut(id);
        let is_timeout_due = process.timeout_ms.take_if(|due_ms| *due_ms <= now_ms).is_some();
        if process.inbox.is_empty() && !is_timeout_due {
            // An earlier call has handled everything.
            return Ok(());
        }

        let failure = |error| Broken(format!("node {id}: {error}"));
        while let Some(event) = process.inbox.pop_front() {
            process.node_loop.handle(now_ms, event).map_err(failure)?;
        }
        process.node_loop.advance(now_ms).map_err(failure)?;
        self.process_outputs(id)?;
        self.check_leases()
    }

    /// Does everything that follows from a step of a node: admits appends, carries out the requests
    /// of its loop, checks what the loop has published, and responds to clients.
    pub(super) fn process_outputs(&mut self, id: NodeId) -> Result<(), Broken> {
        self.admit_appends(id);
        self.carry_out_requests(id)?;

        self.record_members(id);
        while let Ok(notice) = self.running(id).outputs.notices.try_recv() {
            self.check_notice(id, notice)?;
        }
        self.check_committed(id)?;
        self.check_digests(id)?;

        self.send_responses(id)?;
        self.update_tables_after_election(id);
        self.schedule_timeout(id);
        Ok(())
    }

    fn carry_out_requests(&mut self, id: NodeId) -> Result<(), Broken> {
        while let Ok(message) = self.running(id).outputs.messages.try_recv() {
            self.send_message(id, &message)?;
        }
        while let Ok(operation) = self.running(id).outputs.operations.try_recv() {
            self.queue_disk_job(id, DiskJob::Operation(operation));
        }
        if self.running_mut(id).needs_write() {
            self.queue_disk_job(id, DiskJob::WriteAppends);
        }
        while let Ok(lookup) = self.running(id).outputs.lookups.try_recv() {
            self.queue_lookup(id, lookup);
        }
        while let Ok(job) = self.running(id).outputs.repair_jobs.try_recv() {
            self.queue_repair(id, job);
        }
        while let Ok(request) = self.running(id).outputs.register_requests.try_recv() {
            self.send_to_register(id, self.running(id).number, request);
        }
        if let Ok(log_change) = self.running_mut(id).outputs.log_changes.try_recv() {
            let time_ms = self.now_ms + self.random.below(2);
            self.schedule_work(id, time_ms, Work::Receive(Box::new(log_change)));
        }
        Ok(())
    }

    fn schedule_timeout(&mut self, id: NodeId) {
        let process = self.running_mut(id);
        let due_ms = process.node_loop.poll_timeout();
        if process.timeout_ms.is_some_and(|scheduled_ms| scheduled_ms <= due_ms) {
            // A wakeup is already scheduled early enough.
            return;
        }
        process.timeout_ms = Some(due_ms);
        self.schedule_work(id, due_ms.max(self.now_ms), Work::RunLoop);
    }
}
