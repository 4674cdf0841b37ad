//! Commits records together with their outcome: lines for `--results`, or a dead letter for
//! `--failed`.

use std::fmt::Display;

use cairnlog_replication::{
    AppendOptions, Claim, Client, ClientError, StreamAppend, StreamError, StreamRecord,
    StreamSettings,
};
use serde_json::json;

use crate::args::WorkArgs;
use crate::output::print_message;

/// This prefix and the name of `--failed` form the stream with the origin of each dead letter.
/// A suffix would put that stream below the prefixes from which programs read dead letters.
const ORIGINS_PREFIX: &str = "origins/";
/// The most retries of a dead letter after another worker has appended one first.
const RACES_MAX: usize = 100;

/// Whether the worker would claim the records of this stream.
pub(super) fn is_claimed(args: &WorkArgs, name: &str) -> bool {
    match &args.stream {
        Some(stream) => name == stream,
        None => name.starts_with(args.prefix.as_deref().unwrap_or_default()),
    }
}

/// Checks with an append that changes nothing that one append can reach both streams. Other errors
/// are left to the commit.
pub(super) async fn check_same_log(
    client: &Client,
    claim: &Claim,
    results: &str,
) -> Result<(), ClientError> {
    let probe = [StreamAppend::to(&claim.stream), StreamAppend::to(results)];
    // The server does not count an append that writes nothing, so the producer must not either:
    // the commit would look as if it came after a lost append.
    match client.append_to_streams(&probe, AppendOptions::default().without_idempotence()).await {
        Err(error @ ClientError::Stream(StreamError::SeveralLogs(_))) => Err(error),
        _ => Ok(()),
    }
}

/// Commits a claim, and atomically appends `records` to the stream `name`.
pub(super) async fn commit(
    client: &Client,
    claim: &Claim,
    name: &str,
    records: &[&[u8]],
) -> Result<(), ClientError> {
    let mut appends = vec![claim.commit()];
    if !records.is_empty() {
        appends.push(StreamAppend::to(name).creating(StreamSettings::default()).records(records));
    }
    append(client, &appends).await
}

/// A record that is not tried again.
pub(super) struct DeadLetter<'a> {
    /// The part of a claim that has only this record.
    pub(super) claim: &'a Claim,
    pub(super) record: &'a StreamRecord,
    /// The stream of `--failed`.
    pub(super) failed: &'a str,
    /// Why the last run has failed, if that was a run of this worker.
    pub(super) reason: Option<&'a str>,
}

impl DeadLetter<'_> {
    /// Commits the record, and atomically appends it unchanged to `--failed`.
    pub(super) async fn store(&self, client: &Client, args: &WorkArgs) -> Result<(), ClientError> {
        let origins = format!("{ORIGINS_PREFIX}{}", self.failed);
        let stored = if is_claimed(args, &origins) {
            // The origins would come back as work.
            self.store_alone(client).await
        } else {
            self.store_with_origin(client, &origins).await
        };
        match stored {
            // If the origin is refused, the dead letter is stored alone, so that the work
            // continues.
            Err(ClientError::Stream(error)) => {
                self.store_alone(client).await?;
                warn_of_missing_origin(&origins, &error);
            }
            stored => stored?,
        }
        let DeadLetter { claim, record, failed, reason } = self;
        print_message(format_args!(
            "record {} of {:?} goes to {failed:?}: {}",
            record.sequence,
            claim.stream,
            reason.unwrap_or("its last attempt has failed, or its claim has expired")
        ));
        Ok(())
    }

    async fn store_alone(&self, client: &Client) -> Result<(), ClientError> {
        commit(client, self.claim, self.failed, &[&self.record.record.data]).await
    }

    async fn store_with_origin(&self, client: &Client, origins: &str) -> Result<(), ClientError> {
        let mut settings = StreamSettings::default();
        let mut next = 0;
        if let Ok(info) = client.stream_info(self.failed).await {
            // Otherwise the origins would keep segments on the disk after the dead letters are
            // gone.
            settings.retain_seconds = info.settings.retain_seconds;
            settings.retain_bytes = info.settings.retain_bytes;
            next = info.sequences.end;
        }
        let mut races = 0;
        loop {
            let origin = json!({
                "failed_sequence": next,
                "stream": self.claim.stream,
                "sequence": self.record.sequence,
                "consumer": self.claim.consumer,
                "reason": self.reason,
            });
            let origin = origin.to_string();
            let letter = StreamAppend::to(self.failed).creating(StreamSettings::default());
            let appends = [
                self.claim.commit(),
                letter.expecting(next).record(&self.record.record.data),
                StreamAppend::to(origins).creating(settings.clone()).record(&origin),
            ];
            match append_with_origin(client, &appends, origins).await {
                Err(ClientError::Stream(StreamError::Unexpected { next_sequence, .. }))
                    if races < RACES_MAX =>
                {
                    next = next_sequence;
                    races += 1;
                }
                appended => return appended,
            }
        }
    }
}

/// Appends a commit, a dead letter and its origin: atomically, unless `origins` is in another log.
async fn append_with_origin(
    client: &Client,
    appends: &[StreamAppend<'_>; 3],
    origins: &str,
) -> Result<(), ClientError> {
    match append(client, appends).await {
        Err(ClientError::Stream(StreamError::SeveralLogs(_))) => {}
        appended => return appended,
    }
    let (letter, origin) = appends.split_at(2);
    append(client, letter).await?;
    if let Err(error) = append(client, origin).await {
        warn_of_missing_origin(origins, &error);
    }
    Ok(())
}

fn warn_of_missing_origin(origins: &str, error: &dyn Display) {
    print_message(format_args!("warning: {origins:?} lacks an origin: {error}"));
}

async fn append(client: &Client, appends: &[StreamAppend<'_>]) -> Result<(), ClientError> {
    client.append_to_streams(appends, AppendOptions::default()).await.map(drop)
}
