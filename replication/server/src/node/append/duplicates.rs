//! When an append to streams is retried, reconstructs the response that its first attempt got.
//!
//! The table of producers knows only the LSN of the first record. The rest is read from the log.
//!
//! Invariant DUPLICATES-1. Each part gets the position that it had after the first attempt,
//! whatever was appended since. Test: `a_retry_gets_the_tails_of_its_commit`.

use std::sync::Arc;

use cairnlog_client::wire::request::Failure;
use cairnlog_engine::Lsn;
use cairnlog_engine::answers::Epoch;
use cairnlog_engine::streams::StreamPlace;

use crate::admission::{AckTarget, Append, PendingAppend};
use crate::node::{ColdReads, Log};

impl Log {
    /// The response to the first attempt of an append to streams, whose records start at
    /// `first_lsn`.
    pub(super) async fn reconstruct_first_attempt(
        self: &Arc<Self>,
        append: &Append<'_>,
        epoch: Epoch,
        first_lsn: Lsn,
    ) -> Result<PendingAppend, Failure> {
        let counts = append.content.records_per_part();
        let lookup = ColdReads::search(self, move |streams| streams.places_at(first_lsn, &counts));
        let (lsns, mut positions) = lookup.await?;

        // A part without records wrote nothing from which its position could be read. Use the tail
        // that its stream had at the time or, if that is no longer known, the position that the
        // conditions of the part imply.
        for (part, position) in append.content.parts().iter().zip(&mut positions) {
            if let Some(stream) = part.stream_name()
                && part.record_count() == 0
            {
                let tail = self.tail_before(stream, lsns.end).await?;
                *position = tail.unwrap_or_else(|| part.proven_place());
            }
        }

        let target = AckTarget { ack: append.ack, epoch, lsns };
        let duplicate = PendingAppend::duplicate_in_streams(target, positions);
        // The node that has forwarded the append may be unable to read the time, for example
        // because it stops. If this read fails, that node still tries.
        let first = self.run_blocking(move |log| log.engine().read(first_lsn)).await?;
        Ok(match first {
            Ok(record) => duplicate.first_appended_at(record.time_ms),
            Err(_) => duplicate,
        })
    }

    /// The tail that a stream had when the log ended before `lsn`. `None` if the stream was deleted
    /// or trimmed since.
    async fn tail_before(
        self: &Arc<Self>,
        stream: &str,
        lsn: Lsn,
    ) -> Result<Option<StreamPlace>, Failure> {
        // The table of a new leader may not contain the append yet.
        let (_, streams) = self.wait_for_leader_streams().await?;
        if !streams.has(stream) {
            return Ok(None);
        }
        let search = || {
            let name = stream.to_owned();
            ColdReads::search(self, move |streams| streams.tail_before(&name, lsn))
        };
        if let Some(tail) = search().await? {
            return Ok(Some(tail));
        }
        // The search finds only committed records, so repeat it when all are committed.
        self.wait_until_all_committed().await?;
        Ok(search().await?)
    }
}
