//! Claims: one worker of a consumer processes records of a stream, while the others get other ones.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::error::ClientError;
use super::handle::Client;
use super::streams::{StreamReadOptions, StreamRecord};
use crate::wire::streams::{Claim, ClaimOptions, StreamRequest};

/// How long a worker waits for records of one log, if there are others.
const TURN_MAX: Duration = Duration::from_millis(200);
/// How long a worker waits for the answer of one log, if there are others.
const SILENT_MAX: Duration = Duration::from_secs(2);

impl Client {
    /// Gets records of one stream to process. No other worker of the consumer gets them for [`ClaimOptions::seconds`]. Append their
    /// result together with [`Claim::commit`]: each record then has one result, also if workers die or servers fail. Without a
    /// commit, the records come back. Returns `None` if there is no work for [`ClaimOptions::wait`].
    ///
    /// ```no_run
    /// # use cairnlog_replication::{AppendOptions, ClaimOptions, Client, ClientError, StreamAppend};
    /// # async fn example(client: Client) -> Result<(), ClientError> {
    /// let wanted = ClaimOptions::of_folder("mailer", "orders/").with_wait(std::time::Duration::from_secs(20));
    /// while let Some((claim, orders)) = client.claim(&wanted).await? {
    ///     let mails: Vec<_> = orders.iter().map(|order| [b"received: ".as_slice(), order].concat()).collect();
    ///     let result = StreamAppend::to("mails").creating(Default::default()).records(&mails);
    ///     client.append_to_streams(&[claim.commit(), result], AppendOptions::default()).await?;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// No leader was found before the deadline, or a connected server has a version that would forget positions.
    pub async fn claim(
        &self,
        wanted: &ClaimOptions,
    ) -> Result<Option<(Claim, Vec<StreamRecord>)>, ClientError> {
        let ends = Instant::now() + wanted.wait;
        let logs = match self.logs {
            Some(_) if wanted.is_stream => {
                // It may not exist yet.
                vec![self.of_stream(&wanted.prefix).await.unwrap_or_else(|_| self.clone())]
            }
            _ => self.of_all_logs(&wanted.prefix).await,
        };
        // The answer has to come before the deadline. Several logs take turns.
        let turn = self.cluster.config.deadline / 2;
        let turn = if logs.len() > 1 { turn.min(TURN_MAX) } else { turn };
        loop {
            let left = ends.saturating_duration_since(Instant::now());
            let wait_ms = u64::try_from(left.min(turn).as_millis()).unwrap_or(u64::MAX);
            let request = StreamRequest::Claim { wanted: wanted.clone(), wait_ms };
            let mut is_silent = false;
            for log in &logs {
                let asked = log.ask_about_streams::<Option<Claim>>(&request);
                // One that has no leader does not stop the others.
                let asked = match logs.len() {
                    1 => asked.await,
                    _ => timeout(SILENT_MAX, asked).await.unwrap_or_else(|_| {
                        is_silent = true;
                        Ok(None)
                    }),
                };
                match asked {
                    Ok(Some(claim)) => {
                        let records = log.read_claimed(&claim).await;
                        if records.is_err() {
                            // Another worker gets them at once.
                            let _ = log.keep_here(&claim, 0).await;
                        }
                        return Ok(Some((claim, records?)));
                    }
                    Ok(None) => {}
                    // The answer was lost, perhaps with the leader. Its records come back.
                    Err(ClientError::Unknown(_)) if !left.is_zero() => {
                        sleep(self.cluster.config.backoff_min).await;
                    }
                    Err(error) => return Err(error),
                }
            }
            if left.is_zero() && is_silent {
                return Err(ClientError::retryable("a log does not answer, and may have work"));
            } else if left.is_zero() {
                return Ok(None);
            }
        }
    }

    async fn read_claimed(&self, claim: &Claim) -> Result<Vec<StreamRecord>, ClientError> {
        let count = claim.to - claim.first;
        let mut options = StreamReadOptions::default().with_from(claim.first).with_count(count);
        options.min_lsn = Some(claim.last_lsn.next());
        let mut reader = self.read_stream(&claim.stream, options).await?;
        let mut records = Vec::new();
        while let Some(record) = reader.next_record().await? {
            records.push(record);
        }
        match records.len() as u64 == count {
            true => Ok(records),
            false => Err(ClientError::retryable("the records of the claim were removed")),
        }
    }

    /// Keeps the records of a claim for so many seconds from now on. 0 gives them back, which is no failed attempt. Returns false if
    /// they were committed, or another worker has them.
    ///
    /// # Errors
    /// No leader was found before the deadline.
    pub async fn keep_claim(&self, claim: &Claim, seconds: u64) -> Result<bool, ClientError> {
        match self.logs {
            Some(_) => self.of_stream(&claim.stream).await?.keep_here(claim, seconds).await,
            None => self.keep_here(claim, seconds).await,
        }
    }

    async fn keep_here(&self, claim: &Claim, seconds: u64) -> Result<bool, ClientError> {
        self.ask_about_streams(&StreamRequest::KeepClaim(claim.clone(), seconds)).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::options::ClientConfig;
    use crate::client::test_cluster::{Fake, Fault};

    /// A worker ends if `claim` fails. The records of a lost answer come back by themselves.
    #[tokio::test(start_paused = true)]
    async fn a_worker_outlives_a_lost_answer() {
        let fake = Fake::new();
        fake.with(|world| {
            world.new = world.up.clone();
            world.takes = Duration::from_secs(2);
            world.faults = [Fault::BreakAfter, Fault::None, Fault::None].into();
        });
        let config = ClientConfig::new(["a", "b", "c"]);
        let client = Client::connect_by(config, Box::new(fake.clone())).await.unwrap();
        let wanted = ClaimOptions::of_folder("mailer", "orders/").with_wait(Duration::from_secs(1));
        assert_eq!(client.claim(&wanted).await, Ok(None));
        assert!(
            fake.with(|world| world.faults.is_empty()),
            "it asks again, and once more at the end"
        );
        // Without a wait, the program decides.
        fake.with(|world| world.faults.push_back(Fault::BreakAfter));
        let lost = client.claim(&wanted.with_wait(Duration::ZERO)).await;
        assert!(matches!(lost, Err(ClientError::Unknown(_))), "{lost:?}");
    }
}
