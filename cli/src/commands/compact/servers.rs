//! Compacts on running servers: turns compaction on in each log, and asks its leader until every
//! node has finished, needs an operator, or has made no progress for `--timeout`.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use cairnlog_client::wire::compaction::{CompactionStart, CompactionState, NodeCompaction};
use cairnlog_engine::Lsn;
use cairnlog_replication::{Client, ClientError};
use indicatif::BinaryBytes;
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::args::{Cluster, CompactArgs};
use crate::commands::confirmation::end_preview;
use crate::commands::connecting;
use crate::exit::Failure;
use crate::output::{escape_controls, print_as, print_message};

const PAUSE: Duration = Duration::from_millis(200);
/// The shortest time between two reports of progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

const EXPLANATION: &str = "\
This frees the space of deleted, expired and trimmed records on all nodes, and leaves compaction on.
  - Readers of the whole log meet gaps, and fail there unless they ask to skip them. Readers of
    streams, topics and prefixes notice nothing.
  - The undo window of all earlier deletions ends: `rollback` cannot bring their records back.
  - There is no way back: compaction cannot be turned off again.
The backup keeps its restore points. `cairnlog du` shows how many bytes are dead.
";

/// The compaction of one log.
struct LogProgress {
    number: u32,
    client: Client,
    /// `None` until the leader has responded.
    start: Option<CompactionStart>,
    error: Option<String>,
    nodes: BTreeMap<u64, NodeProgress>,
}

/// The responses of one node about one log.
#[derive(Default)]
struct NodeProgress {
    /// The last response, which the leader makes up if the node has not responded.
    last: NodeCompaction,
    /// The last response with sizes, which only the node itself can report.
    measured: NodeCompaction,
    /// What rewriting has freed. Unlike `shrunk_bytes`, it is not hidden by new records.
    rewritten_bytes: u64,
    /// How much the files have shrunk, which includes the segments that were dropped as a whole.
    shrunk_bytes: u64,
    /// Whether an attempt has failed. The retries are progress only if they free something.
    has_failed: bool,
}

pub(super) fn run(args: &CompactArgs, cluster: &Cluster) -> Result<(), Failure> {
    let format = args.target.format;
    if args.dry_run {
        // A dry run with a mistyped address must not succeed.
        connecting::check_connection(cluster)?;
    }
    if !args.confirm {
        let printed =
            print_as(format, EXPLANATION, &json!({"done": false, "explanation": EXPLANATION}));
        return end_preview(printed, args.dry_run);
    }
    connecting::run(async {
        let mut logs = connect(cluster).await?;
        compact(args, &mut logs).await;
        let is_done = logs.iter().all(LogProgress::is_done);
        let text = logs.iter().flat_map(LogProgress::lines).collect::<Vec<_>>().join("\n") + "\n";
        let json: Vec<Value> = logs.iter().map(LogProgress::to_json).collect();
        for log in logs {
            log.client.close().await;
        }
        print_as(format, &escape_controls(&text), &json!({"done": is_done, "logs": json}))?;
        if is_done {
            Ok(())
        } else {
            Err(Failure::no("not all nodes have compacted: remove the cause, and run this again"))
        }
    })
}

async fn connect(cluster: &Cluster) -> Result<Vec<LogProgress>, Failure> {
    let numbers = match cluster.log {
        Some(number) => vec![number],
        None => {
            let client = connecting::connect(cluster).await?;
            let numbers = client.logs().await?;
            client.close().await;
            numbers
        }
    };
    let mut logs = Vec::new();
    for number in numbers {
        let client = connecting::connect(&Cluster { log: Some(number), ..cluster.clone() }).await?;
        logs.push(LogProgress { number, client, start: None, error: None, nodes: BTreeMap::new() });
    }
    Ok(logs)
}

/// Asks the leaders until no further progress can be expected.
async fn compact(args: &CompactArgs, logs: &mut [LogProgress]) {
    let mut progressed_at = Instant::now();
    let mut printed_at = Instant::now();
    let mut printed: Vec<String> = Vec::new();
    loop {
        for log in logs.iter_mut().filter(|log| log.is_open()) {
            match log.update(args).await {
                Ok(true) => progressed_at = Instant::now(),
                Ok(false) => {}
                Err(error) => log.error = Some(error.to_string()),
            }
        }
        if !logs.iter().any(LogProgress::is_open) {
            return;
        }
        if progressed_at.elapsed().as_secs() >= args.timeout {
            print_message(format_args!(
                "stopped waiting after {} s without progress",
                args.timeout
            ));
            return;
        }
        if printed_at.elapsed() >= PROGRESS_INTERVAL {
            let lines: Vec<String> = logs.iter().flat_map(LogProgress::lines).collect();
            for line in lines.iter().filter(|line| !printed.contains(*line)) {
                print_message(line);
            }
            printed = lines;
            printed_at = Instant::now();
        }
        sleep(PAUSE).await;
    }
}

impl LogProgress {
    fn is_started(&self) -> bool {
        matches!(self.start, Some(CompactionStart::Started { .. }))
    }

    fn is_done(&self) -> bool {
        self.obstacle().is_none()
            && self.nodes.values().all(|node| node.last.state == CompactionState::Done)
    }

    /// Whether to keep polling: no request has failed, and compaction has yet to start or finish.
    fn is_open(&self) -> bool {
        self.error.is_none()
            && (!self.is_started() || self.nodes.values().any(NodeProgress::is_open))
    }

    /// Asks the leader to start compaction or, once it has started, for the progress of the nodes.
    /// Returns whether there is progress.
    async fn update(&mut self, args: &CompactArgs) -> Result<bool, ClientError> {
        let backup_lsn = match self.start {
            Some(CompactionStart::Started { end_lsn }) => return self.ask_nodes(end_lsn).await,
            Some(CompactionStart::WaitsForBackup { backup_lsn, .. }) => Some(backup_lsn),
            None => {
                // Get the sizes before the start, because a node with a full disk compacts as soon
                // as compaction is on. With LSN 0, the request changes nothing.
                self.ask_nodes(Lsn::NONE).await?;
                args.skip_backup.then_some(Lsn::NONE)
            }
        };
        let start = self.client.start_compaction(backup_lsn).await?;
        if let CompactionStart::Started { end_lsn } = start {
            self.ask_nodes(end_lsn).await?;
        }
        let previous = self.start.replace(start);
        Ok(previous != self.start)
    }

    /// Makes the nodes free what was dead at `end_lsn`, and records their responses. Returns
    /// whether a node makes progress.
    async fn ask_nodes(&mut self, end_lsn: Lsn) -> Result<bool, ClientError> {
        let responses = self.client.continue_compaction(end_lsn).await?;
        self.nodes.retain(|id, _| responses.iter().any(|response| response.node_id == *id));
        let mut has_progress = false;
        for response in responses {
            let node = self.nodes.entry(response.node_id).or_default();
            has_progress |= node.handle_response(response);
        }
        Ok(has_progress)
    }

    /// What holds up the whole log.
    fn obstacle(&self) -> Option<String> {
        if let Some(CompactionStart::WaitsForBackup { copied_lsn, backup_lsn }) = self.start
            && self.error.is_none()
        {
            return Some(format!(
                "waiting for the backup, which is at LSN {copied_lsn} of {backup_lsn}. If it cannot \
                 catch up, use --skip-backup"
            ));
        }
        self.error.clone()
    }

    fn lines(&self) -> Vec<String> {
        let log = self.number;
        if let Some(obstacle) = self.obstacle() {
            return vec![format!("log {log}: {obstacle}")];
        }
        self.nodes
            .iter()
            .map(|(id, node)| format!("node {id}, log {log}: {}", node.to_text()))
            .collect()
    }

    fn to_json(&self) -> Value {
        let nodes = self.nodes.values().filter(|_| self.is_started());
        let nodes: Vec<Value> = nodes.map(NodeProgress::to_json).collect();
        json!({"log": self.number, "error": self.obstacle(), "nodes": nodes})
    }
}

impl NodeProgress {
    /// Whether the node may still finish without an operator.
    fn is_open(&self) -> bool {
        !matches!(self.last.state, CompactionState::Done | CompactionState::Blocked)
    }

    /// Returns whether the node makes progress.
    fn handle_response(&mut self, response: NodeCompaction) -> bool {
        if response.state == CompactionState::Failing {
            self.has_failed = true;
        } else if response.freed_bytes > self.measured.freed_bytes {
            self.has_failed = false;
        }
        if let Some(file_bytes) = response.file_bytes {
            if let Some(earlier_bytes) = self.measured.file_bytes {
                self.shrunk_bytes += earlier_bytes.saturating_sub(file_bytes);
                // A restart resets the counter.
                let increase = response.freed_bytes.checked_sub(self.measured.freed_bytes);
                self.rewritten_bytes += increase.unwrap_or(response.freed_bytes);
            }
            self.measured.clone_from(&response);
        }
        let has_progress =
            response.state == CompactionState::Working || response.done > self.last.done;
        self.last = response;
        has_progress && !self.has_failed
    }

    fn freed_bytes(&self) -> u64 {
        self.rewritten_bytes.max(self.shrunk_bytes)
    }

    fn to_text(&self) -> String {
        let reason = self.last.reason.as_deref().unwrap_or("the next round has not begun");
        let state = match self.last.state {
            CompactionState::Done => "done".to_owned(),
            CompactionState::Working => {
                format!("{} of {} segments", self.last.done, self.last.total)
            }
            CompactionState::Failing => format!("failing: {reason}"),
            CompactionState::Blocked => format!("blocked: {reason}"),
            CompactionState::Waiting => format!("waiting: {reason}"),
        };
        format!("freed {}, {state}", BinaryBytes(self.freed_bytes()))
    }

    fn to_json(&self) -> Value {
        json!({
            "node_id": self.last.node_id,
            "state": self.last.state,
            "reason": self.last.reason,
            "freed_bytes": self.freed_bytes(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn freed_bytes_count_on_a_node_that_catches_up_and_restarts() {
        let mut node = NodeProgress::default();
        for (file_bytes, freed_bytes) in
            [(Some(10), 500), (Some(20), 570), (None, 0), (Some(20), 30)]
        {
            node.handle_response(NodeCompaction {
                file_bytes,
                freed_bytes,
                ..NodeCompaction::default()
            });
        }
        assert_eq!(node.freed_bytes(), 100);
    }
}
