//! Carries out the tasks of `protocol::anti_entropy` for the event loop.

use super::{NodeLoop, thread_ended};
use crate::driver::storage::StorageError;
use crate::protocol::anti_entropy::{DIGESTS_MAX, Own, RepairTask};
use crate::protocol::message::Message;

impl NodeLoop {
    /// Runs a task of the anti-entropy. Only jobs need the disk.
    pub(super) fn run_task(&mut self, task: RepairTask) -> Result<(), StorageError> {
        let now_ms = self.now_ms;
        let replica = self.storage.replica();
        match task {
            RepairTask::Send(to, message) => self.send(to, message),
            RepairTask::TellDigests(to, from) => {
                let digests = replica.digests(from, DIGESTS_MAX);
                self.send(to, Message::Digests { from, digests });
            }
            RepairTask::Compare(peer, from, theirs) => {
                let first = theirs.first().map_or(from, |first| first.segment);
                let own = replica.digests(first, DIGESTS_MAX);
                let first_kept = replica.first_segment();
                let compared = theirs.into_iter().map(|theirs| {
                    let found = own.iter().find(|own| own.segment == theirs.segment);
                    let is_gone = theirs.segment < first_kept;
                    let unknown = if is_gone { Own::Gone } else { Own::NotYet };
                    (theirs, found.map_or(unknown, |own| Own::Known(*own)))
                });
                let compared: Vec<_> = compared.collect();
                self.anti_entropy.handle_compared(now_ms, peer, from, &compared);
            }
            RepairTask::LookForDamage => {
                self.anti_entropy.handle_damaged(now_ms, &replica.damaged_segments());
            }
            RepairTask::Mend(job) => self.outputs.jobs.send(job).map_err(|_| thread_ended())?,
            RepairTask::Mismatched(mismatch) => self.watcher.handle_mismatch(mismatch),
        }
        Ok(())
    }
}
