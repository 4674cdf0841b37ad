//! The numbers of producers: what a leader remembers to store numbered appends once.
//!
//! Owns [`LogEnd`], the state that a leader checks and changes while it appends at the end of the
//! log, and the answer to `NextSequence`. `tables` supplies the table, and `append` uses it.
//!
//! Bounds: an append waits [`WAIT_MAX`] at most, then the client must retry.

use std::sync::Arc;
use std::time::Duration;

use cairnlog_engine::{Epoch, OrderedAppender};
use tokio::time::{Instant, timeout_at};

use super::answers::Written;
use crate::node::{Log, failure};
use crate::producers::{Admitted, Numbering, Verdict};
use crate::wire::request::{Ack, Failure, Outcome, Reason, Response};

/// Maximum wait for the table of a new leader, or for the result of an earlier copy of the append.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// State for appends at the end of the log.
#[derive(Default)]
pub(in crate::node) struct LogEnd {
    /// The led epoch, as far as `tables` knows.
    epoch: Epoch,
    /// `None` until the table has reached the end of the log.
    admitting: Option<Admitting>,
    /// Why the table makes no progress.
    pub(in crate::node) stuck: Option<String>,
}

pub(in crate::node) struct Admitting {
    pub(in crate::node) numbering: Numbering,
    /// All numbered appends use clones of it.
    pub(in crate::node) in_order: OrderedAppender,
}

impl LogEnd {
    /// Another epoch is led, or none. The table of the previous one is dropped.
    pub(in crate::node) fn begin(&mut self, epoch: Option<Epoch>) {
        self.epoch = epoch.unwrap_or(Epoch::NONE);
        self.admitting = None;
    }

    /// The table now contains everything before this epoch.
    pub(in crate::node) fn admit_from_now(
        &mut self,
        numbering: Numbering,
        in_order: OrderedAppender,
    ) {
        assert!(self.admitting.is_none(), "an epoch has one table");
        self.admitting = Some(Admitting { numbering, in_order });
    }

    #[cfg(test)]
    pub(in crate::node) fn verdict(
        &self,
        producer_id: u128,
        first: u64,
        count: u64,
    ) -> Option<Verdict> {
        self.admitting.as_ref()?.numbering.check(producer_id, first, count)
    }

    pub(in crate::node) fn admitting(&mut self, epoch: Epoch) -> Option<&mut Admitting> {
        self.admitting.as_mut().filter(|_| self.epoch == epoch)
    }
}

impl Log {
    /// The result of a numbered append is known.
    pub(crate) fn settle(&self, epoch: Epoch, admitted: Admitted, is_durable: bool) {
        if let Some(admitting) = self.end.lock().admitting(epoch) {
            admitting.numbering.settle(admitted, is_durable);
        }
        self.changed.notify_waiters();
    }

    /// Repeats the attempt after each change until it has a result.
    pub(in crate::node) async fn wait_until<T>(
        &self,
        mut attempt: impl FnMut() -> Result<Option<T>, Failure>,
    ) -> Result<T, Failure> {
        let deadline = Instant::now() + WAIT_MAX;
        loop {
            // Created before the attempt, so that no change is missed.
            let changed = self.changed.notified();
            if let Some(done) = attempt()? {
                return Ok(done);
            }
            if timeout_at(deadline, changed).await.is_err() {
                let text = "this node does not know yet which records it has";
                return Err(match &self.end.lock().stuck {
                    None => failure(Outcome::Retryable, Reason::Busy, text),
                    Some(because) => {
                        failure(Outcome::Retryable, Reason::Storage, format!("{text}: {because}"))
                    }
                });
            }
        }
    }

    /// The next number of a producer, when all its records have reached the ack level.
    pub(crate) async fn next_sequence(
        self: &Arc<Self>,
        producer_id: u128,
        ack: Ack,
    ) -> Result<u64, Failure> {
        let epoch = self.led().ok_or_else(|| self.not_leading())?;
        let (last, may_have_forgotten) = self
            .wait_until(|| {
                if self.led() != Some(epoch) {
                    return Err(self.not_leading());
                }
                let mut end = self.end.lock();
                let numbering = end.admitting(epoch).map(|admitting| &admitting.numbering);
                let settled = numbering.filter(|numbering| numbering.is_settled_for(producer_id));
                let table = settled.map(Numbering::table);
                Ok(table.map(|t| (t.last(producer_id), t.may_have_forgotten(producer_id))))
            })
            .await?;
        let next = match last {
            Some((next, lsns)) => match self.wait_for_level(&Written { ack, epoch, lsns }).await {
                Response::Failed(failure) => Err(failure),
                // The client would take these records for done and not send them again.
                Response::Appended { ack: reached, .. } if reached < ack => {
                    let text = "too few nodes have the last records of this producer: try again";
                    Err(failure(Outcome::Retryable, Reason::Busy, text))
                }
                _ => Ok(next),
            },
            None if may_have_forgotten => self.search(producer_id).await,
            None => Ok(0),
        }?;
        if ack >= Ack::Quorum {
            // Another node may lead and have later records of this producer. New records would be
            // taken for duplicates of those.
            self.confirm().await?;
        }
        if self.led() == Some(epoch) { Ok(next) } else { Err(self.not_leading()) }
    }

    /// The table may have forgotten this producer, which must not start again at 0. So the whole
    /// log is searched.
    async fn search(self: &Arc<Self>, producer_id: u128) -> Result<u64, Failure> {
        // One search at a time. It continues if the client disconnects.
        let turn = Arc::clone(&self.look_backs).acquire_owned().await;
        let found = self.in_thread(move |log| {
            let _turn = turn;
            log.storage.replica().log().next_sequence(producer_id)
        });
        match found.await? {
            Ok(None) => Ok(0),
            Ok(Some(next)) => {
                let text = format!(
                    "the log has records of this producer up to number {next}, but they are too old to be remembered: \
                     use a new name for further records"
                );
                Err(failure(Outcome::Final, Reason::UnknownProducer, text))
            }
            Err(error) => Err(failure(Outcome::Retryable, Reason::Storage, error.to_string())),
        }
    }
}

/// The failure for records that are neither new nor duplicates.
pub(in crate::node) fn refused(verdict: &Verdict) -> Failure {
    let unknown = |text: String| failure(Outcome::Final, Reason::UnknownProducer, text);
    let other = |text: String| failure(Outcome::Final, Reason::Invalid, text);
    match verdict {
        Verdict::Gap(next) => {
            let text = format!(
                "records of this producer are missing from number {next} on in this log: they were never sent, or \
                 were lost"
            );
            failure(Outcome::Final, Reason::Gap(*next), text)
        }
        Verdict::Forgotten => unknown(
            "these records were appended so long ago that their LSNs were forgotten".to_owned(),
        ),
        Verdict::Partial(next) => other(format!(
            "only the first of these records are in the log, those from number {next} on are not"
        )),
        Verdict::Scattered => {
            other("the records are in the log, but not next to each other".to_owned())
        }
        Verdict::Unknown | Verdict::New | Verdict::Duplicate(_) => unknown(
            "this producer is unknown or was forgotten, and these are not its first records"
                .to_owned(),
        ),
    }
}
