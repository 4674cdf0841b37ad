//! Opens the log of a node with the settings that a replica needs, or creates it.

use std::path::Path;

use cairnlog_datadir::lineage::{StoppedLog, founding_id};
use cairnlog_engine::errors::OpenError;
use cairnlog_engine::replica::Replica;
use cairnlog_engine::streams::server::ReplicaStreams;
use cairnlog_engine::{Config, RecoveryReport, Verdict, disk};
use cairnlog_format::compaction_mark::with_compaction_mark;

use crate::driver::storage::Storage;
use crate::events::queue::EventSink;
use crate::events::{Event, EventKind};
use crate::node::config::ServerConfig;
use crate::node::{NodeContext, ServerError};

/// What identifies a new log.
#[derive(Clone, Copy, Debug)]
pub(super) struct NewLog {
    pub(super) log_id: u128,
    pub(super) lineage_id: u128,
}

/// The free bytes on the file system of `directory` or, if it does not exist yet, of its nearest
/// existing ancestor. Returns 0 if no file system can be queried.
pub(crate) fn free_bytes(directory: &Path) -> u64 {
    directory.ancestors().find_map(|path| disk::free_bytes(path).ok()).unwrap_or(0)
}

/// Opens the log in the directory. If there is no log, creates one if this is a single node and
/// `may_begin` is true, and otherwise returns `None`.
pub(crate) async fn open_or_create_if_alone(
    config: &ServerConfig,
    event_sink: &EventSink,
    may_begin: bool,
) -> Result<Option<Storage>, ServerError> {
    let mut engine = engine_config(config);
    engine.create = may_begin && !config.has_other_replicas();
    if engine.create && engine.lineage_id.is_none() {
        engine.lineage_id = Some(new_lineage_id(config)?);
    }
    match open(config, engine, event_sink).await {
        Err(ServerError::Open(OpenError::NotFound(_))) => Ok(None),
        opened => opened.map(Some),
    }
}

/// The lineage of a log that this node founds.
pub(super) fn new_lineage_id(config: &ServerConfig) -> std::io::Result<u128> {
    let lineage_id = founding_id()?;
    let compacts = config.compact_new && config.engine.compact != Some(false);
    Ok(if compacts { with_compaction_mark(lineage_id) } else { lineage_id })
}

/// Creates the log on which the nodes have agreed.
pub(super) async fn create(context: &NodeContext, new_log: NewLog) -> Result<Storage, ServerError> {
    let mut engine = engine_config(&context.config);
    engine.create = true;
    engine.log_id = Some(new_log.log_id);
    engine.lineage_id = Some(new_log.lineage_id);
    open(&context.config, engine, &context.event_sink).await
}

fn engine_config(config: &ServerConfig) -> Config {
    let mut engine = config.engine.clone();
    // Retention may remove records only when a checkpoint covers them. Otherwise their sequence
    // numbers would be lost, and retries would not be detected.
    engine.trim_needs_checkpoint = true;
    // Retention must wait until it is known which records the followers and the backup need.
    engine.awaits_retain_from = true;
    // A clock that jumps ahead must not make a prune give up all restore points.
    engine.guards_time |= config.backup_keep_for.is_some();
    if config.has_other_replicas() {
        // Keep enough recent batches in memory to fill the replication window of a follower.
        engine.feed_bytes_max = usize::try_from(config.window_bytes).unwrap_or(usize::MAX);
        // A former leader must be able to follow again, however many records it has to truncate. So
        // do not limit the size of the fork, which is the file that saves truncated records.
        engine.fork_bytes_max = u64::MAX;
    }
    engine
}

/// Opens the log in a thread that may wait for the disk.
async fn open(
    config: &ServerConfig,
    mut engine: Config,
    event_sink: &EventSink,
) -> Result<Storage, ServerError> {
    let directory = config.directory.clone();
    let has_other_replicas = config.has_other_replicas();
    let is_from_snapshot = config.is_from_snapshot;
    let opened = tokio::task::spawn_blocking(move || {
        // If there are other members, corrupt records can be discarded and fetched from them again.
        // Configured nodes that are not members yet do not have the records.
        engine.gives_up_damage = has_other_replicas && has_other_members(&directory)?;
        engine.is_only_copy = !engine.gives_up_damage;
        let (replica, report) = Replica::open(&directory, engine)?;
        if is_from_snapshot && !report.created {
            ReplicaStreams::request_fence(&replica).map_err(OpenError::Io)?;
        }
        Ok::<_, ServerError>((Storage::new(replica), report))
    });
    // The outer error is a panic of the task, and the inner error is a failure to open the log.
    let (storage, report) = opened.await.map_err(std::io::Error::other)??;
    event_sink.emit(opened_event(&report));
    Ok(storage)
}

/// False if there is no log yet.
fn has_other_members(directory: &Path) -> Result<bool, OpenError> {
    match StoppedLog::at(directory).and_then(|log| log.other_members()) {
        Err(OpenError::NotFound(_)) => Ok(false),
        counted => Ok(counted? > 0),
    }
}

fn opened_event(report: &RecoveryReport) -> Event {
    let verdict = report.verdict.to_string();
    let event = match report.verdict {
        Verdict::Clean => Event::new(EventKind::Opened),
        Verdict::TornTail { .. } => Event::new(EventKind::OpenedTorn).text("verdict", verdict),
        _ => Event::new(EventKind::OpenedDamaged).text("verdict", verdict),
    };
    event
        .number("end_lsn", report.end_lsn.get())
        .number("segments", report.segments)
        .text("backend", report.backend)
}
