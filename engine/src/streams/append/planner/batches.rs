//! Plans the operations that describe the batches of idempotent Kafka producers.
//!
//! A part is what the append does to one stream.

use super::Planner;
use crate::Lsn;
use crate::format::version::LEVEL_10;
use crate::log::shared::LogShared;
use crate::streams::append::StreamAppend;
use crate::streams::append::conditions::Target;
use crate::streams::append::overflow::save_evicted;
use crate::streams::error::StreamError;
use crate::streams::operation::batches::{
    BATCHES_MAX, ENCODED_BYTES_MAX, PlacedBatch, ProduceBatches,
};
use crate::streams::operation::{Operation, ProducerBatch};

/// Which operation describes batches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::streams) enum BatchForm {
    /// A `produce_batch` for each batch, after the records of its part.
    Single,
    /// A `produce_batches` for many batches, after the last part.
    Joint,
}

impl BatchForm {
    /// The shortest form that a log may store.
    pub(in crate::streams) fn of(shared: &LogShared) -> BatchForm {
        let has_level = shared.superblock.level().number() >= LEVEL_10;
        if has_level && shared.config.record_bytes_max >= ENCODED_BYTES_MAX {
            BatchForm::Joint
        } else {
            BatchForm::Single
        }
    }
}

impl Planner<'_, '_> {
    /// Adds the operations for the batches of a part, whose records begin at `first_sequence`.
    pub(super) fn add_batches(
        &mut self,
        name: &str,
        target: Target<'_>,
        part: &StreamAppend<'_>,
        mut first_sequence: u64,
    ) -> Result<(), StreamError> {
        if part.batches().next().is_none() {
            return Ok(());
        }
        // The joint form needs the id, which a new stream lacks. It comes last in the append, so it
        // would also follow the part's other changes, such as a deletion.
        let mut joint_id = None;
        if let Target::Existing(stream) = target {
            let saved = &mut self.saved_producers;
            for operation in save_evicted(self.table, stream, part, saved, self.now_ms)? {
                self.plan.push_operation(operation);
            }
            if self.batch_form == BatchForm::Joint && !part.may_change_settings() {
                joint_id = Some(stream.id);
            }
        }
        for batch in part.batches() {
            if let Some(stream_id) = joint_id {
                self.join_batch(stream_id, batch, first_sequence);
            } else {
                self.plan.push_operation(Operation::ProduceBatch {
                    stream: name.to_owned(),
                    batch: *batch,
                    first_sequence,
                    time_ms: self.now_ms,
                });
            }
            first_sequence += u64::from(batch.records);
        }
        Ok(())
    }

    /// Only the last operation can take a batch, so that the batches of a stream keep their order.
    fn join_batch(&mut self, stream_id: Lsn, batch: &ProducerBatch, first_sequence: u64) {
        let ProducerBatch { producer, epoch, number, records } = *batch;
        let placed = PlacedBatch { stream_id, first_sequence, number, records };
        if let Some(last) = self.joint_batches.last_mut()
            && last.producer == producer
            && last.epoch == epoch
            && last.batches.len() < BATCHES_MAX
        {
            last.batches.push(placed);
        } else {
            let time_ms = self.now_ms;
            let batches = vec![placed];
            self.joint_batches.push(ProduceBatches { producer, epoch, time_ms, batches });
        }
    }

    /// Call this after the last part.
    pub(super) fn push_joint_batches(&mut self) {
        for batches in self.joint_batches.drain(..) {
            self.plan.push_operation(Operation::ProduceBatches(batches));
        }
    }
}
