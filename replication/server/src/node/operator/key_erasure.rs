//! Takes the steps that find and remove the records of a key. The client keeps the search, so the
//! leader holds nothing between two steps, and the next leader can go on.

use std::sync::Arc;

use cairnlog_engine::Epoch;
use cairnlog_engine::internals::{CleaningStep, ConsumerFilter, KeyRemoval, KeySearch, KeyStep};
use cairnlog_engine::streams::StreamUse;

use crate::node::Log;
use crate::node::error::RequestError;
use crate::traffic::changes::PendingChanges;
use crate::wire::request::Ack;

impl Log {
    /// On the leader: takes one step, and returns the new state when all that it rests on is
    /// committed.
    pub(crate) async fn search_key(
        self: &Arc<Self>,
        search: Box<KeySearch>,
        key: Vec<u8>,
        begin_change: impl FnOnce() -> PendingChanges,
    ) -> Result<KeySearch, RequestError> {
        // This redirects the client if another log has the stream.
        self.describe_stream(search.stream(), StreamUse::Look, ConsumerFilter::None).await?;
        let (epoch, _) = self.wait_for_leader_streams().await?;
        let lane = self.new_lane();
        self.wait_until_all_committed().await?;

        let before = KeySearch::clone(&search);
        let next = match self.with_streams(move |streams| search.step(streams, &key)).await? {
            KeyStep::Next(next) => next,
            KeyStep::Unprepared(prerequisite) => {
                self.fulfill(prerequisite).await?;
                before
            }
            KeyStep::NeedsMarker => {
                self.append_operation(before.marker(), Ack::Quorum).await?;
                before
            }
            KeyStep::Remove { removal, next } => {
                // A removal that ends early may have removed some records: its outcome is unknown.
                let change = begin_change();
                if self.remove_records(epoch, removal).await? {
                    change.succeed();
                    next
                } else {
                    before
                }
            }
        };

        self.wait_until_all_committed().await?;
        // Another leader or a failed write may have taken back the deletion of a branch.
        if self.led() != Some(epoch) {
            return Err(self.not_leading().into());
        }
        lane.check_refusals().map_err(|error| self.stream_failure(&error.into()))?;
        Ok(next)
    }

    /// Returns false if the removal was cancelled.
    async fn remove_records(
        self: &Arc<Self>,
        epoch: Epoch,
        mut removal: KeyRemoval,
    ) -> Result<bool, RequestError> {
        let lane = self.new_lane();
        loop {
            let stepped = self.with_streams(move |streams| Ok((removal.step(streams)?, removal)));
            let (step, rest) = stepped.await?;
            removal = rest;
            match step {
                CleaningStep::Done { .. } => return Ok(true),
                CleaningStep::Cancelled => return Ok(false),
                CleaningStep::Submit(due) => self.commit_due(epoch, &lane, vec![due]).await?,
                _ => self.wait_until_all_committed().await?,
            };
        }
    }
}
