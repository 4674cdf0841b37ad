//! The answer to an append to streams that the log has already. It is that of the first attempt.
//!
//! Invariant D1. Each part gets its place at the commit of the append, whatever came later.
//!     test `a_retry_gets_the_tails_of_its_commit` in tests/node_streams/responses.rs

use std::sync::Arc;

use cairnlog_engine::streams::{StreamAppend, StreamPlace};
use cairnlog_engine::{Lsn, LsnRange};

use crate::node::Log;
use crate::wire::request::Failure;

impl Log {
    /// The LSNs of a stored append whose first record has this LSN, and the places of its parts.
    pub(in crate::node) async fn first_answer(
        self: &Arc<Self>,
        appends: &[StreamAppend<'_>],
        first_lsn: Lsn,
    ) -> Result<(LsnRange, Vec<StreamPlace>), Failure> {
        let count = |append: &StreamAppend<'_>| {
            u32::try_from(append.record_bytes().len()).unwrap_or(u32::MAX)
        };
        let counts: Vec<u32> = appends.iter().map(count).collect();
        let found = self.with_streams(move |streams| streams.places_at(first_lsn, &counts));
        let (lsns, mut places) = found.await?;
        for (append, place) in appends.iter().zip(&mut places) {
            if let Some(stream) = append.stream_name()
                && append.record_bytes().is_empty()
            {
                let tail = self.tail_before(stream, lsns.end).await?;
                *place = tail.unwrap_or_else(|| append.proven_place());
            }
        }
        Ok((lsns, places))
    }

    /// The end of a stream when the log ended before `lsn`. `None` if the stream was deleted or
    /// trimmed since.
    async fn tail_before(
        self: &Arc<Self>,
        stream: &str,
        lsn: Lsn,
    ) -> Result<Option<StreamPlace>, Failure> {
        // The table of a new leader may not have the append yet.
        let (_, streams) = self.led_streams().await?;
        if !streams.has(stream) {
            return Ok(None);
        }
        let search = || {
            let name = stream.to_owned();
            self.with_streams(move |streams| streams.tail_before(&name, lsn))
        };
        if let Some(tail) = search().await? {
            return Ok(Some(tail));
        }
        // The search finds committed records only.
        self.commit_point().await?;
        Ok(search().await?)
    }
}
