//! Finds the appends that were acknowledged below `quorum`, and then lost.
//!
//! The log has the appends of a producer without gaps. So the producer's next sequence number
//! separates the kept appends from the lost ones, even if other records have their LSNs now.
//!
//! Invariants
//!  CLIENT-LOSSES-1. An append counts as kept only if the log has its sequence number.
//!      Test: `a_writer_learns_which_appends_are_lost`.

use std::collections::HashMap;
use std::collections::hash_map::Entry;

use super::append::{Appended, Origin};
use super::error::ClientError;
use super::handle::Client;
use super::options::Ack;

impl Client {
    /// Waits until each of these appends has reached `ack` or is lost, and returns the indexes of
    /// the lost ones. With [`Ack::Quorum`], all others are committed. Call it at the end of a bulk
    /// load at [`Ack::Local`] or [`Ack::Buffered`], or after an error.
    ///
    /// ```no_run
    /// # use cairnlog_client::{Ack, AppendOptions, Client, ClientError};
    /// # async fn example(client: Client) -> Result<(), ClientError> {
    /// let records = ["two apples", "a pear"];
    /// let mut appends = Vec::new();
    /// for record in records {
    ///     let options = AppendOptions::default().with_ack(Ack::Local);
    ///     appends.push(client.append(&[record], options).await?);
    /// }
    /// for index in client.lost_appends(&appends, Ack::Quorum).await? {
    ///     client.append_record(records[index]).await?;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// The result of [`append_to_streams`](Self::append_to_streams) converts with `into`. An
    /// [`Appender`](crate::Appender) stores nothing after a lost append, so its last result stands
    /// for all. The call also waits for the later appends of that appender.
    ///
    /// A copy of an append that the client had to retry may still be on its way, and be stored
    /// after this call has reported it as lost.
    ///
    /// Ask soon: the servers remember a limited number of producers. If they have forgotten one,
    /// and its records are trimmed, its appends count as lost.
    ///
    /// # Errors
    /// The appends may still be committed or lost. [`ClientError::Retryable`]: too few replicas had
    /// them before the deadline. [`ClientError::Final`]: the servers have forgotten their producer,
    /// or they were sent [`without_idempotence`](crate::AppendOptions::without_idempotence).
    #[doc(alias = "flush", alias = "wait_for_commit")]
    pub async fn lost_appends(
        &self,
        appends: &[Appended],
        ack: Ack,
    ) -> Result<Vec<usize>, ClientError> {
        let mut next_sequences = HashMap::new();
        let mut lost = Vec::new();
        for (index, appended) in appends.iter().enumerate() {
            if appended.lsns.is_empty() || appended.ack >= ack.max(Ack::Quorum) {
                continue;
            }
            let Some(Origin { log, sequence }) = appended.origin else {
                return Err(ClientError::invalid(
                    "cannot tell whether an append without sequence numbers is lost: read the log",
                ));
            };
            let next_sequence = match next_sequences.entry((log, sequence.producer_id)) {
                Entry::Occupied(known) => *known.get(),
                Entry::Vacant(unknown) => {
                    let client = self.of_log(log);
                    *unknown.insert(client.next_sequence(sequence.producer_id, ack).await?)
                }
            };
            if next_sequence <= sequence.first {
                lost.push(index);
            }
        }
        Ok(lost)
    }
}

/// For nodes and commands. These methods are not a part of the API.
#[doc(hidden)]
impl Client {
    /// The client of the log that has this idempotent append.
    #[must_use]
    pub fn of_append(&self, appended: &Appended) -> Client {
        appended.origin.map_or_else(|| self.clone(), |origin| self.of_log(origin.log))
    }
}
