//! Fetches the descriptions of streams from the leader or, while no leader responds, from a
//! standby: a node that copies the log but does not vote.

use std::cell::Cell;
use std::time::Duration;

use cairnlog_replication::{Client, ClientError, StreamError, StreamInfo};
use tokio::time::{sleep, timeout};

use crate::commands::streams::PAGE_STREAMS;
use crate::output::print_message;

/// A leader has this long to respond before the standbys are asked, and asked again.
const LEADER_WAIT: Duration = Duration::from_secs(2);
/// Dead servers delay the next question to a standby for at most this long.
const STANDBY_WAIT: Duration = Duration::from_secs(5);

/// Asks the leader, and falls back on a standby that has lost its leader.
#[derive(Default)]
pub(super) struct Describer {
    has_used_standby: Cell<bool>,
}

impl Describer {
    pub(super) async fn info(
        &self,
        client: &Client,
        stream: &str,
    ) -> Result<StreamInfo, ClientError> {
        tokio::select! {
            info = client.readable_stream_info(stream) => info,
            listed = self.list_at_standby(client, stream, None, 1) => {
                let info = listed.into_iter().find(|info| info.name == stream);
                info.ok_or_else(|| ClientError::Stream(StreamError::Unknown(stream.to_owned())))
            }
        }
    }

    pub(super) async fn list_page(
        &self,
        client: &Client,
        prefix: &str,
        after: Option<&str>,
    ) -> Result<Vec<StreamInfo>, ClientError> {
        tokio::select! {
            page = client.list_streams(prefix, after, PAGE_STREAMS) => page,
            page = self.list_at_standby(client, prefix, after, PAGE_STREAMS) => Ok(page),
        }
    }

    /// Polls until a standby that has lost its leader lists the streams. Without such a standby it
    /// never returns, so callers race it against the request to the leader.
    async fn list_at_standby(
        &self,
        client: &Client,
        prefix: &str,
        after: Option<&str>,
        max: usize,
    ) -> Vec<StreamInfo> {
        if !self.has_used_standby.get() {
            sleep(LEADER_WAIT).await;
        }
        loop {
            let request = timeout(STANDBY_WAIT, client.list_streams_at_standby(prefix, after, max));
            if let Ok(Some(streams)) = request.await {
                if !self.has_used_standby.replace(true) {
                    print_message(
                        "warning: no leader responds, so this read ends with the last records \
                         that the standby has received",
                    );
                }
                return streams;
            }
            sleep(LEADER_WAIT).await;
        }
    }
}
