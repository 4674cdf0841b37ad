//! Lists streams at a standby that has lost its leader. A standby is a node that copies the log,
//! but does not vote.

use cairnlog_engine::streams::StreamInfo;
use tokio::task::JoinSet;

use super::error::ClientError;
use super::handle::Client;
use super::logs::log_numbers_for_prefix;
use super::streams::{decode_json, first_by_name};
use crate::wire::json::JsonRequest;
use crate::wire::listing::StandbyPage;
use crate::wire::messages::Request;
use crate::wire::streams::LISTED_MAX;

/// The streams to list.
#[derive(Clone)]
struct Query {
    prefix: String,
    after: Option<String>,
    max: usize,
}

/// For nodes and commands. These methods are not a part of the API.
#[doc(hidden)]
impl Client {
    /// As [`list_streams`](Self::list_streams), from what a standby has received. `None` unless one
    /// of the servers is a standby that has lost its leader.
    pub async fn list_streams_at_standby(
        &self,
        prefix: &str,
        after: Option<&str>,
        max: usize,
    ) -> Option<Vec<StreamInfo>> {
        let query = Query {
            prefix: prefix.to_owned(),
            after: after.map(str::to_owned),
            max: max.min(LISTED_MAX),
        };
        // All servers are asked at once, because a dead one takes until the deadline.
        let mut requests = JoinSet::new();
        for server in self.cluster.config.servers.clone() {
            let client = self.clone();
            let query = query.clone();
            requests.spawn(async move { client.list_at_server(&server, &query).await });
        }
        while let Some(result) = requests.join_next().await {
            if let Ok(Ok(streams)) = result {
                return Some(streams);
            }
        }
        None
    }

    /// Lists the streams on one server, from all logs that can have the prefix, unless the program
    /// has chosen a log.
    async fn list_at_server(
        &self,
        server: &str,
        query: &Query,
    ) -> Result<Vec<StreamInfo>, ClientError> {
        let own_log = self.cluster.config.log;
        let StandbyPage { page, logs } = self.list_log_at_server(server, query).await?;
        let mut streams = page.streams;
        if self.logs.is_some() && own_log == 1 {
            for log in log_numbers_for_prefix(&logs, &query.prefix).into_iter().skip(1) {
                let listed = self.of_log(log).list_log_at_server(server, query).await?;
                streams.extend(listed.page.streams);
            }
        }
        Ok(first_by_name(streams, query.max))
    }

    /// Lists the streams of this client's log on one server, and joins all pages into one.
    async fn list_log_at_server(
        &self,
        server: &str,
        query: &Query,
    ) -> Result<StandbyPage, ClientError> {
        let mut streams = Vec::new();
        let mut after = query.after.clone();
        loop {
            let max = query.max.saturating_sub(streams.len());
            let prefix = query.prefix.clone();
            let request = Request::json(JsonRequest::ListAtStandby { prefix, after, max });
            let response = self.cluster.request_from_server(server, &request).await?;
            let mut listed: StandbyPage = decode_json(response)?;
            after = listed.page.continue_after().map(str::to_owned);
            streams.append(&mut listed.page.streams);
            if after.is_none() {
                for info in &mut streams {
                    info.log = self.cluster.config.log;
                }
                listed.page.streams = streams;
                return Ok(listed);
            }
        }
    }
}
