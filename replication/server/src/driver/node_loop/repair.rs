//! Carries out the tasks of `protocol::anti_entropy` for the event loop. That module compares
//! sealed segments between replicas, and repairs damaged ones.

use cairnlog_datadir::storage_error::StorageError;
use cairnlog_engine::replica::SealedDigest;
use cairnlog_engine::streams::server::ReplicaStreams;
use cairnlog_protocol::anti_entropy::repair::RepairStep;
use cairnlog_protocol::anti_entropy::{DIGESTS_MAX, Job, OwnDigest, RepairTask};
use cairnlog_protocol::message::Message;

use super::{NodeLoop, thread_ended};

impl NodeLoop {
    /// Runs an anti-entropy task. Jobs need disk I/O, so they go to the repair thread.
    pub(super) fn run_task(&mut self, task: RepairTask) -> Result<(), StorageError> {
        let now_ms = self.now_ms;
        let replica = self.storage.replica();
        match task {
            // This replica has nothing to compare, so an idle log sends no request.
            RepairTask::Send(peer, Message::AskDigests { from })
                if replica.digests(from, 1).is_empty() =>
            {
                self.anti_entropy.handle_compared(now_ms, peer, from, &[]);
            }
            RepairTask::Send(to, message) => self.send(to, message),
            RepairTask::SendDigests { peer, first_segment } => {
                let digests = replica.digests(first_segment, DIGESTS_MAX);
                self.send(peer, Message::Digests { from: first_segment, digests });
            }
            RepairTask::Compare { peer, first_segment, digests } => {
                let compared = self.pair_with_own_digests(first_segment, digests);
                self.anti_entropy.handle_compared(now_ms, peer, first_segment, &compared);
            }
            RepairTask::FindDamage => {
                if let Some(wanted) = replica.wanted_checkpoint() {
                    self.anti_entropy.handle_wanted_checkpoint(now_ms, wanted);
                }
                let damaged = replica.damaged_segments();
                let newest_segment = replica.end_place().segment;
                if damaged.contains(&newest_segment) {
                    self.anti_entropy.request_seal(newest_segment);
                }
                self.anti_entropy.handle_damaged(now_ms, &damaged);
                self.fetch_checkpoint_if_full();
            }
            RepairTask::EndSegment(number) => replica.end_segment(number),
            RepairTask::RunJob(job) => {
                if matches!(job, Job::GiveUp { was_denied: true }) && replica.log().has_streams() {
                    // The peers may have dropped the segment as dead (the engine's RECLAIM-7).
                    self.node.ask_for_first_lsns();
                }
                self.outputs.jobs.send(job).map_err(|_| thread_ended())?;
            }
            RepairTask::Mismatched(mismatch) => self.watcher.handle_mismatch(mismatch),
        }
        Ok(())
    }

    /// If this follower has stopped at a full disk, fetches a newer checkpoint from a peer. The
    /// follower cannot store the records that delete streams, so only a checkpoint can tell it what
    /// to free. Does nothing while a damaged checkpoint has to be fetched.
    fn fetch_checkpoint_if_full(&mut self) {
        let replica = self.storage.replica();
        if self.refusal_pause.is_waiting()
            && replica.wanted_checkpoint().is_none()
            && let Some(commit_lsn) = self.node.leader_commit_lsn
            && let Some(wanted) = ReplicaStreams::wanted_later_checkpoint(replica, commit_lsn)
        {
            self.anti_entropy.handle_wanted_later_checkpoint(self.now_ms, wanted);
        }
    }

    /// Pairs each of a peer's digests, which start at `first_segment`, with this replica's digest
    /// of the same segment.
    fn pair_with_own_digests(
        &self,
        first_segment: u64,
        peer_digests: Vec<SealedDigest>,
    ) -> Vec<(SealedDigest, OwnDigest)> {
        let replica = self.storage.replica();
        let first_peer_segment =
            peer_digests.first().map_or(first_segment, |digest| digest.segment);
        let own_digests = replica.digests(first_peer_segment, DIGESTS_MAX);
        let first_retained_segment = replica.first_segment();

        let mut pairs = Vec::with_capacity(peer_digests.len());
        for peer_digest in peer_digests {
            let own = match own_digests.iter().find(|own| own.segment == peer_digest.segment) {
                Some(own) => OwnDigest::Known(*own),
                None if peer_digest.segment < first_retained_segment => OwnDigest::Trimmed,
                None if replica.has_compacted(peer_digest.segment) => OwnDigest::Compacted,
                None => OwnDigest::NotYet,
            };
            pairs.push((peer_digest, own));
        }
        pairs
    }

    /// Handles the result of a job of the repair thread.
    pub(super) fn handle_repair_step(&mut self, step: RepairStep) {
        if step == RepairStep::Finished
            && let Some(segment) = self.anti_entropy.segment_in_repair()
        {
            self.watcher.handle_repaired(segment);
        }
        self.anti_entropy.handle_step(self.now_ms, step);
    }
}
