//! The logs of a process besides log 1. It opens them as the list in log 1 says, and keeps their
//! limits.
//!
//! Each log has a node of its own, with its directory `logs/N`, storage, loop, tables and register.
//! `changing_logs` changes the list.
//!
//! Invariants
//!  G1. A log begins only while log 1 names it without a folder. Later it is only opened, or filled
//!      from other nodes.
//!                                            test `a_log_that_is_missing_stays_closed` in
//!                                            tests/logs.rs
//!  G2. A log that fails leaves the others running. same test
//!  G3. Records are removed by the limits only while this node is ready in log 1, which has them.
//!      see `Process::keep`
//!  G4. The age limit of a restored log removes nothing until an operator resumes expiry.
//!                test `a_restored_log_keeps_its_old_records` in cli/tests/backup/several_logs.rs
//!
//! Bounds: [`LOGS_MAX`](super::changing_logs::LOGS_MAX) logs.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

use cairnlog_engine::disk::LOGS_DIRECTORY;
use cairnlog_engine::streams::{LogEntry, LogList};
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, timeout};

use super::node_client::NodeClient;
use super::{Process, ServerError};
use crate::events::queue::EventSink;
use crate::node::config::Coordination;
use crate::node::opening::{FailureReporter, NodeTask, Opening, open_if_there};
use crate::node::{Host, KnownLogs, LocalNode, Log, UNKNOWN_BYTES};
use crate::status::report::{LogStatus, Role};

/// Interval between two looks at the logs, if there are several.
const PAUSE: Duration = Duration::from_millis(200);
/// A log that cannot be opened is tried again after this time.
const AGAIN: Duration = Duration::from_secs(2);
/// `/readyz` does not wait for a log that has had no leader for this time.
const LEADERLESS_MAX: Duration = Duration::from_secs(10);
/// A log without a quorum does not take the list.
const APPEND_MAX: Duration = Duration::from_secs(5);

/// By the number of the log.
type Nodes = BTreeMap<u32, (Arc<LocalNode>, NodeTask)>;

/// See the module documentation.
pub(crate) struct Logs {
    /// The committed list of log 1, as far as this node knows it.
    pub(super) known: watch::Receiver<KnownLogs>,
    nodes: Mutex<Nodes>,
    /// Those that have not caught up on this node since its start.
    pub(super) late: Mutex<BTreeSet<u32>>,
    /// Locked while the list is changed.
    pub(super) changing: tokio::sync::Mutex<()>,
}

impl Logs {
    /// Those of a process with this node of log 1.
    pub(super) fn beside(first: &LocalNode) -> Logs {
        let (nodes, changing) = Default::default();
        // Log 1 names them when its streams are known.
        let late = Mutex::new(first.site.directories().into_iter().collect());
        Logs { known: first.site.logs.subscribe(), nodes, late, changing }
    }

    /// The committed list, as far as this node knows it. Without one, log 1 answers for all
    /// streams.
    pub(crate) fn list(&self) -> Arc<LogList> {
        Arc::clone(&self.known.borrow().0)
    }

    pub(super) fn nodes(&self) -> Vec<(Arc<LocalNode>, NodeTask)> {
        self.nodes.lock().values().cloned().collect()
    }

    /// Lets the nodes end.
    pub(super) fn forget(&self) {
        self.nodes.lock().clear();
    }
}

impl Process {
    /// The status of each log besides log 1.
    pub(super) fn log_statuses(&self) -> Vec<LogStatus> {
        let logs = self.logs.list().logs.clone().into_iter();
        logs.map(|entry| LogStatus { status: self.node_of(entry.number).status(), entry }).collect()
    }

    /// The same process for the clients of another log.
    pub(super) fn of_log(self: &Arc<Self>, log: u32) -> Arc<Process> {
        if log == 1 {
            return Arc::clone(self);
        }
        let memory = Arc::clone(&self.memory);
        let logs = Arc::clone(&self.logs);
        Arc::new(Process { node: self.node_of(log), memory, logs })
    }

    /// Whether log 1 says that there is no such log.
    pub(super) fn is_unknown(&self) -> bool {
        let number = self.node.site.log_number();
        let Some(first) = self.node.site.sibling(1) else { return false };
        let Some(log) = first.log().filter(|_| first.status().is_ready) else { return false };
        // After a start, the table of streams may not be there yet.
        let list = if log.has_streams() { log.logs() } else { Some(Arc::default()) };
        list.is_some_and(|list| !list.logs.iter().any(|entry| entry.number == number))
    }

    /// The node that another one has called. A witness then begins its register of that log.
    pub(super) fn called_node(&self, log: u32) -> Arc<LocalNode> {
        let node = self.node_of(log);
        let _nodes = self.logs.nodes.lock();
        if log > 1 && node.site.config.is_witness() && node.site.quorum_store().is_none() {
            let failing = FailureReporter { sender: mpsc::channel(1).0, event_sink: None };
            let node = Arc::clone(&node);
            let task = NodeTask::default();
            let opening = Opening { node: Arc::clone(&node), failing, task, may_begin: true };
            // It needs a directory, as for log 1.
            opening.begin(None).unwrap_or_else(|error| node.close(error.to_string()));
        }
        node
    }

    /// The node of a log. One that is not open here only reaches the other nodes.
    pub(crate) fn node_of(&self, log: u32) -> Arc<LocalNode> {
        if log <= 1 {
            return Arc::clone(&self.node);
        }
        let mut nodes = self.logs.nodes.lock();
        if let Some((node, _)) = nodes.get(&log) {
            return Arc::clone(node);
        }
        self.begin_node(&mut nodes, log, None).0
    }
}

/// The process, unless it ends.
fn running(process: &Weak<Process>) -> Option<Arc<Process>> {
    process.upgrade().filter(|now| !now.node.site.is_ending())
}

/// Follows the list until the process ends.
pub(super) async fn follow(process: Weak<Process>, mut known: watch::Receiver<KnownLogs>) {
    let mut opened = BTreeSet::new();
    let mut spreading = BTreeMap::new();
    // Most servers have one log, and wait here.
    let has_others = |(list, is_newest): &KnownLogs| !list.logs.is_empty() || !is_newest;
    if known.wait_for(has_others).await.is_err() {
        return;
    }
    while let Some(now) = running(&process) {
        let list = now.logs.list();
        now.logs.late.lock().retain(|log| list.logs.iter().any(|entry| entry.number == *log));
        let is_newer =
            |(node, _): (Arc<LocalNode>, _)| node.site.logs.borrow().0.version > list.version;
        if !known.borrow().1 || now.logs.nodes().into_iter().any(is_newer) {
            now.renew_list(&mut opened, &process).await;
        }
        for entry in &now.logs.list().logs {
            if opened.contains(&entry.number) || !now.is_sure_of(entry).await {
                continue;
            }
            opened.insert(entry.number);
            if entry.folder.is_some() {
                now.logs.late.lock().insert(entry.number);
            }
            // Here, so that each node knows those of the older logs.
            let begun =
                now.begin_node(&mut now.logs.nodes.lock(), entry.number, Some(entry.log_id));
            tokio::spawn(run(Weak::clone(&process), begun, entry.folder.is_none()));
        }
        if !opened.is_empty() {
            let others = now.logs.nodes().into_iter().map(|(node, _)| node);
            for node in others.chain([Arc::clone(&now.node)]) {
                let log = node.site.log_number();
                node.spread(spreading.entry(log).or_default());
            }
        }
        drop(now);
        sleep(PAUSE).await;
    }
}

/// Opens a log, and keeps its list and its limits as log 1 has them. Tries again after a failure.
async fn run(
    process: Weak<Process>,
    (mut node, mut task): (Arc<LocalNode>, NodeTask),
    may_begin: bool,
) {
    let number = node.site.log_number();
    let log_id = node.site.config.engine.log_id;
    loop {
        let (ended, has_begun) = match open(&node, &task, may_begin).await {
            Ok(failed) => (serve(&process, &node, failed).await, true),
            Err(error) => (Some(error), false),
        };
        let (Some(error), Some(now)) = (ended, running(&process)) else { return };
        now.logs.late.lock().remove(&number);
        let keeps_directory = node.log().is_some();
        if has_begun {
            node.abandon();
            (node, task) = now.begin_node(&mut now.logs.nodes.lock(), number, log_id);
        }
        let directory = node.site.config.directory.clone();
        let left = tokio::task::spawn_blocking(move || segment_bytes(&directory));
        // A disk that hangs has a copy, too.
        let left = timeout(PAUSE, left).await.map_or(UNKNOWN_BYTES, Result::unwrap_or_default);
        node.set_closed_bytes(left);
        node.close(error.to_string());
        if keeps_directory {
            return;
        }
        drop(now);
        sleep(AGAIN).await;
    }
}

/// The length of the segments in a directory. A log that does not open keeps them.
fn segment_bytes(directory: &Path) -> u64 {
    let files = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let segments = files.filter(|file| file.path().extension().is_some_and(|end| end == "seg"));
    segments.filter_map(|file| Some(file.metadata().ok()?.len())).sum()
}

/// Keeps an open log until it fails. Returns the reason, or `None` if the process ends.
async fn serve(
    process: &Weak<Process>,
    node: &Arc<LocalNode>,
    mut failed: mpsc::Receiver<ServerError>,
) -> Option<ServerError> {
    let begun = Instant::now();
    loop {
        if let Ok(ended) = timeout(PAUSE, failed.recv()).await {
            return ended;
        }
        let now = running(process)?;
        let status = node.status();
        let has_waited = status.leader.is_none() && begun.elapsed() > LEADERLESS_MAX;
        // A node without a copy does not know the leader.
        let needs_copy = has_waited && node.log().is_none() && node.newest_logs().await.is_some();
        if status.is_ready || (has_waited && !needs_copy) {
            now.logs.late.lock().remove(&node.site.log_number());
        }
        if let Some(log) = node.log() {
            now.keep(log).await;
        }
    }
}

/// Opens the log of a node, or has it created if it `may_begin`. Returns the receiver of its
/// failure.
async fn open(
    node: &Arc<LocalNode>,
    task: &NodeTask,
    may_begin: bool,
) -> Result<mpsc::Receiver<ServerError>, ServerError> {
    let config = &node.site.config;
    if matches!(config.coordination, Coordination::Register(_)) {
        let text =
            "etcd keeps the leader of log 1 only: restart all nodes with `quorum` coordination";
        return Err(ServerError::Config(text.to_owned()));
    }
    let found = open_if_there(config, &node.site.event_sink, may_begin).await?;
    node.set_closed_bytes(if found.is_some() { UNKNOWN_BYTES } else { 0 });
    if found.is_none() && config.replicas().count() <= 1 {
        return Err(ServerError::Config(format!(
            "there is no log in {}, but this server had one there. Mount its disk, copy the directory back, or restore this log from the backup (`restore --log`)",
            config.directory.display()
        )));
    }
    let (sender, failed) = mpsc::channel(1);
    let failing = FailureReporter { sender, event_sink: None };
    // A shutdown waits for this lock, and then closes the log.
    let ending = node.site.ending.borrow();
    if !*ending {
        let node = Arc::clone(node);
        let task = Arc::clone(task);
        Opening { node, failing, task, may_begin }.begin(found)?;
    }
    Ok(failed)
}

/// Whether the age limit of a log may remove records. After a restore, a rollback or a forced
/// promotion it may not, until an operator resumes expiry.
async fn expires(log: &Arc<Log>) -> bool {
    // Until the table of streams has a current list, it has not reached the end of a restored log.
    let has_current_list = {
        let (list, is_newest) = &*log.site.logs.borrow();
        list.version > 0 && *is_newest
    };
    has_current_list && log.with_streams(|streams| Ok(streams.expires().0)).await.unwrap_or(false)
}

impl Process {
    /// A new node for a log, instead of the one that it has.
    fn begin_node(
        &self,
        nodes: &mut Nodes,
        number: u32,
        log_id: Option<u128>,
    ) -> (Arc<LocalNode>, NodeTask) {
        let mut config = self.node.site.config.clone();
        config.directory = config.directory.join(LOGS_DIRECTORY).join(number.to_string());
        config.engine.log_id = log_id;
        // Log 1 has the limits.
        config.engine.retain_bytes = None;
        config.engine.retain_seconds = None;
        let first = Arc::downgrade(&self.node);
        let others = Arc::downgrade(&self.logs);
        let siblings = move |log| match log {
            1 => first.upgrade(),
            _ => others.upgrade()?.nodes.lock().get(&log).map(|(node, _)| Arc::clone(node)),
        };
        let event_sink = Arc::new(EventSink::of_log(config.events.clone(), number));
        let first = &self.node.site;
        let endpoint = first.endpoint.for_log(number);
        let host = Host {
            request_permits: Arc::clone(&first.request_permits),
            siblings: Box::new(siblings),
            other_nodes: Box::new(NodeClient::default()),
        };
        let node = LocalNode::new(config, endpoint, event_sink, host);
        let begun = (Arc::new(node), NodeTask::default());
        nodes.insert(number, begun.clone());
        begun
    }

    /// Whether a log may begin if it has no folder. Right after a start, the list may be older than
    /// the folder.
    async fn is_sure_of(&self, entry: &LogEntry) -> bool {
        entry.folder.is_some()
            || self.node.newest_logs().await.is_some_and(|(list, _)| list.logs.contains(entry))
    }

    /// After log 1 was restored, cut back or promoted, it gets the newest list from the logs that
    /// have a directory here.
    async fn renew_list(&self, opened: &mut BTreeSet<u32>, process: &Weak<Process>) {
        let Some(log) = self.node.log().filter(|log| log.leads()) else { return };
        let numbers = self.node.site.directories();
        for number in numbers.iter().filter(|number| opened.insert(**number)) {
            let begun = self.begin_node(&mut self.logs.nodes.lock(), *number, None);
            tokio::spawn(run(Weak::clone(process), begun, false));
        }
        let mut lists = vec![self.logs.list()];
        let mut silent = Vec::new();
        for number in numbers {
            let node = self.node_of(number);
            let is_opening = match node.log() {
                Some(copy) => copy.has_streams() && copy.logs().is_none(),
                None => !node.is_closed(),
            };
            if is_opening {
                return;
            }
            // The copy here may be the only one that is left.
            lists.extend(node.log().and_then(|copy| copy.logs()));
            match node.newest_logs().await {
                Some((list, _)) => lists.push(Arc::new(list)),
                None => silent.push(number),
            }
        }
        let Some(list) = lists.into_iter().max_by_key(|list| list.version) else { return };
        // A log that does not answer may have a newer list, unless this one has its folder, or a
        // log that replaced it.
        let newest = list.logs.last().map_or(1, |log| log.number);
        let is_settled = |number: u32| match list.logs.iter().find(|log| log.number == number) {
            Some(log) => log.folder.is_some(),
            None => number < newest,
        };
        if silent.into_iter().all(is_settled) {
            // The next round tries again.
            let _ = timeout(APPEND_MAX, log.set_logs(&list)).await;
        }
    }

    /// Copies the list into a log that this node leads, and sets the limits of the log.
    async fn keep(&self, log: &Arc<Log>) {
        let list = self.logs.list();
        let number = log.site.log_number();
        let Some(entry) = list.logs.iter().find(|entry| entry.number == number) else { return };
        // A node that was away, or still copies log 1, may have an old list.
        let first = self.node.status();
        let is_member = matches!(first.role, Role::Leader | Role::Follower);
        let is_ready = first.is_ready && is_member && self.logs.known.borrow().1;
        let limits = is_ready.then_some((entry.retain_bytes, entry.retain_seconds));
        let (bytes, mut seconds) = limits.unwrap_or_default();
        if seconds.is_some() && !expires(log).await {
            seconds = None;
        }
        // The list has no impossible limits.
        let _ = log.engine().set_retention(bytes, seconds);
        if !log.leads() || !log.needs_logs(&list) {
            return;
        }
        // This node's copy of log 1 may be behind, and the log may have been cut back.
        if let Some((newest, true)) = self.node.newest_logs().await {
            // The next round tries again.
            let _ = timeout(APPEND_MAX, log.set_logs(&newest)).await;
        }
    }
}
