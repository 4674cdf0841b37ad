//! Shares the records of streams among the workers of a consumer. Only the leader does, by its own
//! clock.
//!
//! `claims` decides who gets what. This file feeds it with what is committed, and waits.
//! `passing` brings the claims from one leader to the next.
//!
//! Invariant W1. Claims have committed records only. see `claim_of`

mod claims;
pub(super) mod passing;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use cairnlog_engine::streams::{ReplicaStreams, StreamChange, StreamError};
use cairnlog_engine::{Epoch, Lsn};
use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::read::look::{Stopped, json};
use super::{Log, failure};
use crate::transport::LOGS_VERSION;
use crate::wire::claims::{CLAIMS_VERSION, ClaimRequest, HeldClaim};
use crate::wire::request::{Outcome, Reason, Response};
use crate::wire::streams::{Claim, ClaimOptions};
use claims::Claims;

/// A claim has so many bytes, with 8 for each record, or one longer record.
const BYTES_MAX: usize = 1 << 20;
/// If the log has grown by more records since the last look, the table of streams is looked through
/// instead.
const LOOKED_MAX: u64 = 1 << 16;
/// Streams that are looked at together.
const LOOKED_AT_ONCE: usize = 1024;
/// Longest and shortest time between two looks for workers that wait.
const LOOK_INTERVAL: Duration = Duration::from_millis(200);
const PAUSE: Duration = Duration::from_millis(5);

/// The claims of the epoch that this node leads, or has led last.
#[derive(Debug, Default)]
pub(super) struct Working {
    epoch: Epoch,
    /// False until the claims of the leader before have arrived, or cannot be had.
    is_ready: bool,
    claims: Claims,
    /// The next record to look at.
    next_lsn: Lsn,
}

impl Working {
    /// Whether the next leader would miss something without this node.
    fn may_have_claims(&self) -> bool {
        let is_fetching = self.epoch != Epoch::NONE && !self.is_ready;
        is_fetching || !self.claims.is_empty()
    }

    /// Tells the claims what was committed since the last call, and what time it is.
    fn catch_up(&mut self, streams: &ReplicaStreams, now_ms: u64) {
        let Working { claims, next_lsn, .. } = self;
        let end_lsn = streams.committed_lsn();
        let tell = |change: StreamChange<'_>| match change {
            StreamChange::Records(id) => {
                if let Some(stream) = streams.name_of(id) {
                    claims.note_records(&stream, |known| streams.claim_id(id) == known);
                }
            }
            StreamChange::Committed { stream, consumer, next } => {
                claims.note_commit(stream, consumer, next, now_ms);
            }
            StreamChange::Ended(_) => {}
        };
        let is_near = end_lsn.since(*next_lsn) <= LOOKED_MAX;
        let looked = is_near.then(|| streams.changes(*next_lsn, tell).ok()).flatten();
        *next_lsn = looked.filter(|looked_lsn| *looked_lsn >= end_lsn).unwrap_or_else(|| {
            claims.look_again();
            end_lsn
        });
        claims.end_late(now_ms);
    }
}

/// Workers that want the same take turns: one of them looks for work.
#[derive(Debug, Default)]
pub(crate) struct Turns(Mutex<HashMap<ClaimOptions, Arc<tokio::sync::Mutex<()>>>>);

impl Turns {
    /// Waits for the turn until this time.
    pub(crate) async fn take(
        &self,
        wanted: &ClaimOptions,
        until: Instant,
    ) -> Option<OwnedMutexGuard<()>> {
        let own = {
            let mut turns = self.0.lock();
            turns.retain(|_, turn| Arc::strong_count(turn) > 1);
            Arc::clone(turns.entry(wanted.clone()).or_default())
        };
        timeout_at(until, own.lock_owned()).await.ok()
    }
}

impl Log {
    /// Responds to a request of a client or node that supports holders.
    pub(crate) async fn ask_about_claims(
        self: &Arc<Self>,
        request: ClaimRequest,
    ) -> Result<Response, Stopped> {
        let text = match request {
            ClaimRequest::TakeClaim { wanted, wait_ms } => {
                let claim = self.claim(wanted, Duration::from_millis(wait_ms)).await?;
                json(&claim.map(HeldClaim::from))
            }
            ClaimRequest::RenewClaim { held, seconds } => {
                json(&self.keep_claim(held.into(), seconds).await?)
            }
            ClaimRequest::PassClaims { epoch, skip } => {
                json(&self.pass_claims(Epoch::new(epoch), skip).await?)
            }
        };
        Ok(Response::Json(text))
    }

    /// Whether all nodes are known to accept a claim with a holder.
    pub(crate) fn all_support_holders(&self) -> bool {
        self.require_version(CLAIMS_VERSION, None, "holders of claims").is_ok()
    }

    /// Gives the next records to a worker. Waits so long for some.
    pub(super) async fn claim(
        self: &Arc<Self>,
        wanted: ClaimOptions,
        wait: Duration,
    ) -> Result<Option<Claim>, Stopped> {
        wanted.check_lengths().map_err(Stopped::Refused)?;
        if let Some(node) = self.site.peers.older_than(LOGS_VERSION) {
            let text = format!("the version of node {node} would forget positions: upgrade it");
            return Err(failure(Outcome::Final, Reason::Busy, text).into());
        }
        let wanted = Arc::new(wanted);
        let ends = Instant::now() + wait;
        let mut turn = None;
        let mut progress = self.handle.ack_progress();
        loop {
            let seen_lsn = self.committed_lsn();
            let options = Arc::clone(&wanted);
            let found = self.with_claims(move |claims, streams, now_ms| {
                let ClaimOptions { consumer, prefix, is_stream, .. } = &*options;
                ReplicaStreams::check_consumer(consumer)?;
                let find = |after: Option<&str>| match is_stream {
                    true => (vec![Arc::from(&**prefix)], None),
                    false => streams.with_work(consumer, (&**prefix, after), LOOKED_AT_ONCE),
                };
                let look = |stream: &str, limit| claim_of(streams, consumer, stream, limit);
                claims.take(&options, now_ms, find, look)
            });
            let found = found.await?;
            if found.is_some() || Instant::now() >= ends || *self.site.ending.borrow() {
                return Ok(found);
            }
            if turn.is_none() {
                turn = self.turns.take(&wanted, ends).await;
                continue;
            }
            sleep(PAUSE).await;
            let grown = progress
                .wait_for(|progress| progress.led.is_none() || self.committed_lsn() > seen_lsn);
            drop(timeout(LOOK_INTERVAL, grown).await);
        }
    }

    /// Runs something with the claims of this leader, which know all that is committed.
    async fn with_claims<T: Default + Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&mut Claims, &ReplicaStreams, u64) -> Result<T, StreamError> + Send + 'static,
    ) -> Result<T, Stopped> {
        if self.led().is_some() && !self.has_streams() {
            return Ok(T::default());
        }
        let (epoch, _) = self.led_streams().await?;
        let log = Arc::clone(self);
        let worked = self.with_streams(move |streams| {
            streams.follow()?;
            let mut working = log.working.lock();
            // Checked under the lock: the next leader may have fetched the claims meanwhile.
            if working.epoch != epoch || !working.is_ready || log.led() != Some(epoch) {
                return Ok(None);
            }
            let now_ms = log.handle.now_ms();
            working.catch_up(streams, now_ms);
            work(&mut working.claims, streams, now_ms).map(Some)
        });
        let text = "the leader is changing, and the claims of the workers move to the new one";
        worked.await?.ok_or_else(|| failure(Outcome::Retryable, Reason::Busy, text).into())
    }

    /// Keeps a claim for so long, or gives it back. Returns whether the records are still those of
    /// the worker.
    pub(super) async fn keep_claim(
        self: &Arc<Self>,
        claim: Claim,
        seconds: u64,
    ) -> Result<bool, Stopped> {
        claim.check_lengths().map_err(Stopped::Refused)?;
        self.with_claims(move |claims, streams, now_ms| {
            ReplicaStreams::check_consumer(&claim.consumer)?;
            // The position decides, not the records: retention may have removed those meanwhile.
            let Ok(info) = streams.info(&claim.stream).0 else { return Ok(false) };
            let consumer = info.consumers.iter().find(|known| known.name == claim.consumer);
            let position = consumer.map_or(0, |known| known.next);
            let is_open = streams.claim_id(info.id) == claim.id
                && (claim.from..claim.to).contains(&position)
                && claim.to <= info.sequences.end;
            Ok(is_open && claims.keep(&claim, seconds.saturating_mul(1000), now_ms))
        })
        .await
    }

    pub(super) async fn open_claims(
        self: &Arc<Self>,
        stream: String,
    ) -> Result<Vec<(Claim, u64)>, Stopped> {
        self.with_claims(move |claims, _, now_ms| Ok(claims.of_stream(&stream, now_ms))).await
    }
}

/// The next records of a consumer in a stream: `limit` at most. `None` if there are none.
fn claim_of(
    streams: &ReplicaStreams,
    consumer: &str,
    stream: &str,
    limit: u64,
) -> Result<Option<Claim>, StreamError> {
    let Ok(info) = streams.info(stream).0 else { return Ok(None) };
    let known = info.consumers.iter().find(|known| known.name == consumer);
    let from = known.map_or(0, |known| known.next);
    let first = info.next_of(consumer);
    let mut claim = Claim {
        id: streams.claim_id(info.id),
        stream: info.name,
        consumer: consumer.to_owned(),
        from,
        to: first,
        first,
        ..Claim::default()
    };
    let mut records = streams.read(stream, first)?;
    let mut bytes = 0;
    while claim.to - claim.first < limit {
        let record = match records.next_record() {
            // A repair gave up the next records: a claim ends before them, or begins behind them.
            Err(StreamError::OutOfRange { .. }) if claim.to > claim.first => break,
            Err(StreamError::OutOfRange { range, .. }) if range.start > claim.to => {
                claim.first = range.start;
                claim.to = range.start;
                records = streams.read(stream, range.start)?;
                continue;
            }
            next => next?,
        };
        let Some(record) = record else { break };
        bytes += record.len() + 8;
        if claim.to > claim.first && bytes > BYTES_MAX {
            break;
        }
        claim.to = record.sequence + 1;
        claim.last_lsn = record.record.lsn;
    }
    Ok(Some(claim).filter(|claim| claim.to > claim.first))
}
