//! Erases on running servers: starts the erasure in each log, and asks its leader until every node
//! has erased, needs an operator, or has made no progress for `--timeout`.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use cairnlog_backup::log_source;
use cairnlog_client::{Copies, ErasureProgress, ErasureState};
use cairnlog_engine::Lsn;
use cairnlog_engine::streams::server::KeySearch;
use cairnlog_replication::{Ack, AppendOptions, Client, ClientError, StreamAppend, StreamInfo};
use tokio::runtime::Handle;
use tokio::task::block_in_place;
use tokio::time::sleep;

use super::key::{FoundKey, LaterRecords};
use super::partitions::Partitions;
use super::report::{Report, Subject};
use super::{PROGRESS_INTERVAL, backup, not_deleted, not_in_log, partitions};
use crate::args::{Cluster, EraseArgs};
use crate::commands::connecting;
use crate::exit::Failure;
use crate::output::print_message;

/// The pause between two requests doubles from the first value up to the second.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// A log in which the erasure has started.
struct StartedLog {
    number: u32,
    client: Client,
    end_lsn: Lsn,
}

pub(super) async fn erase(args: &EraseArgs, cluster: &Cluster) -> Result<Report, Failure> {
    let client = connecting::connect(&Cluster { log: None, ..cluster.clone() }).await?;
    // Only the leader of log 1 knows all logs for certain.
    let numbers = match args.target.log.number {
        Some(number) => vec![number],
        None => client.logs().await?,
    };
    args.check_resumed_logs(&numbers)?;
    check_skipped_backups(args, cluster, &numbers).await?;
    let mut report = Report::new(args);
    let mut removed = None;
    if let Some(key) = args.key.bytes() {
        let found = find_key(args, &client, key).await?;
        found.remove(&|search| step(&client, search, key), &mut report)?;
        removed = Some(found);
    } else {
        report.set_partitions(find_partitions(args, &client)?);
        if let Some(stream) = &args.stream {
            delete(&client, stream, args.target.log.number).await?;
        }
    }

    let mut logs = Vec::new();
    for number in numbers {
        let cluster = Cluster { log: Some(number), ..cluster.clone() };
        match start(args, &cluster, number, &mut report).await {
            Ok(Some(log)) => logs.push(log),
            Ok(None) => report.set_nothing_to_erase(number),
            Err(failure) => report.set_log_failure(number, failure.message.unwrap_or_default()),
        }
    }
    wait(args, &logs, &mut report).await;

    for url in backup::chosen(args) {
        for log in &logs {
            // A mistyped LSN must not cost the backup its restore points.
            if report.is_unconfirmed(log.number) {
                let reason = "no node has finished the resumed erasure";
                let progress = ErasureProgress::because(ErasureState::Waiting, reason);
                report.set_backup(url.to_string(), log.number, progress, None);
                continue;
            }
            let mut source = log_source(&log.client);
            block_in_place(|| {
                backup::erase(args, url, log.number, &mut *source, log.end_lsn, &mut report);
            });
        }
    }
    backup::report_remembered(args, &mut report);
    if let (Some(removed), Some(key)) = (removed, args.key.bytes()) {
        let partitions = find_partitions(args, &client).map_err(Failure::from);
        // Only log 1 has transactions.
        let first_log = logs.iter().find(|log| log.number == 1);
        let records = LaterRecords {
            step: &|search| step(&client, search, key),
            describe: &|stream| describe(&client, stream),
            erased_lsn: first_log.map_or(Lsn::MAX, |log| log.end_lsn),
        };
        removed.check_later_records(partitions, &records, &mut report);
    }
    for log in logs {
        log.client.close().await;
    }
    client.close().await;
    Ok(report)
}

fn find_partitions(args: &EraseArgs, client: &Client) -> Result<Option<Partitions>, ClientError> {
    let describe = |stream: &str| Handle::current().block_on(client.stream_info(stream));
    let list = |prefix: &str, after: Option<&str>, max| {
        Handle::current().block_on(client.list_streams(prefix, after, max))
    };
    block_in_place(|| partitions::find(args, describe, list))
}

/// The number of records that the erasure of a key would remove.
pub(super) async fn count_key(
    args: &EraseArgs,
    cluster: &Cluster,
    key: &[u8],
) -> Result<u64, Failure> {
    let client = connecting::connect(&Cluster { log: None, ..cluster.clone() }).await?;
    let found = find_key(args, &client, key).await;
    client.close().await;
    Ok(found?.records())
}

async fn find_key(args: &EraseArgs, client: &Client, key: &[u8]) -> Result<FoundKey, Failure> {
    let partitions = find_partitions(args, client)?;
    let others = partitions.iter().flat_map(|topic| &topic.remaining);
    for stream in args.stream.iter().chain(others) {
        check_in_log(client, stream, args.target.log.number).await?;
    }
    FoundKey::search(args, partitions, &|search| step(client, search, key))
}

/// Has the leader take one step of the search for a key, and blocks until it responds.
fn step(client: &Client, search: &KeySearch, key: &[u8]) -> Result<KeySearch, Failure> {
    Ok(block_in_place(|| Handle::current().block_on(client.search_key(search, key)))?)
}

fn describe(client: &Client, stream: &str) -> Result<StreamInfo, Failure> {
    Ok(block_in_place(|| Handle::current().block_on(client.stream_info(stream)))?)
}

/// Fails if an erasure of all logs would be refused because of its flags.
pub(super) async fn check_before_deletion(
    args: &EraseArgs,
    cluster: &Cluster,
) -> Result<(), Failure> {
    let client = connecting::connect(cluster).await?;
    let numbers = client.logs().await?;
    client.close().await;
    check_skipped_backups(args, cluster, &numbers).await
}

/// Fails if `--skip-backup` names a backup in which a leader would erase by itself.
async fn check_skipped_backups(
    args: &EraseArgs,
    cluster: &Cluster,
    numbers: &[u32],
) -> Result<(), Failure> {
    if args.skip_backup.is_empty() {
        return Ok(());
    }
    for &number in numbers {
        let client = connecting::connect(&Cluster { log: Some(number), ..cluster.clone() }).await?;
        // No erasure has this LSN, so the request changes nothing.
        let current = client.erasure(Lsn::NONE, Copies::Keep).await?.backup;
        client.close().await;
        if let Some(current) = current
            && backup::is_skipped(args, &current.url)
        {
            return Err(Failure::no(format!(
                "nothing was changed: --skip-backup names {}, in which the leader of log {number} \
                 erases by itself. Omit the flag, or first change `backup_to` on all nodes",
                current.url
            )));
        }
    }
    Ok(())
}

/// Fails if `--log` is given, and the stream is not in that log.
async fn check_in_log(client: &Client, stream: &str, log: Option<u32>) -> Result<(), Failure> {
    if let Some(log) = log {
        // The deletion would follow a redirect to a log that is not erased.
        let found = client.list_streams_in_log(log, stream, None, 1).await?;
        if found.first().is_none_or(|first| first.name != stream) {
            return Err(not_in_log(stream, log));
        }
    }
    Ok(())
}

async fn delete(client: &Client, stream: &str, log: Option<u32>) -> Result<(), Failure> {
    check_in_log(client, stream, log).await?;
    let deletion = [StreamAppend::to(stream).deleting()];
    let deleted = client.append_to_streams(&deletion, AppendOptions::default()).await;
    if deleted.map_err(not_deleted)?.ack < Ack::Quorum {
        let text = "only the leader has stored the deletion, so a failover could undo it";
        return Err(not_deleted(Failure::no(text)));
    }
    Ok(())
}

/// Starts or resumes the erasure in one log. `None` if the log has nothing to erase.
async fn start(
    args: &EraseArgs,
    cluster: &Cluster,
    number: u32,
    report: &mut Report,
) -> Result<Option<StartedLog>, Failure> {
    let client = connecting::connect(cluster).await?;
    if let Some(end_lsn) = args.resumed_lsn(number) {
        // The earlier run has looked for branches (ERASE-COMMAND-3).
        report.set_resumed(number, end_lsn);
        return Ok(Some(StartedLog { number, client, end_lsn }));
    }
    // This comes first: a branch that is deleted after the start still keeps its records.
    report.add_branches(number, branches(args, &client).await?);
    let dead_for = Duration::from_secs(args.dead_for.unwrap_or(0));
    let Some(end_lsn) = client.start_erasure(dead_for).await? else { return Ok(None) };
    // The leader has deleted the expired streams, which may have branches too.
    report.add_branches(number, branches(args, &client).await?);
    report.set_started(number, end_lsn);
    Ok(Some(StartedLog { number, client, end_lsn }))
}

/// The branches that keep records alive: those of the named stream, of the deleted topic, or else
/// of any deleted stream.
async fn branches(args: &EraseArgs, client: &Client) -> Result<Vec<String>, ClientError> {
    match &args.stream {
        Some(stream) => client.branches_keeping(stream).await,
        None if args.deleted_partitions.is_empty() => client.branches_keeping_any().await,
        None => {
            let mut branches = Vec::new();
            for stream in &args.deleted_partitions {
                branches.extend(client.branches_keeping(stream).await?);
            }
            Ok(branches)
        }
    }
}

/// Asks the leaders until no further progress can be expected.
async fn wait(args: &EraseArgs, logs: &[StartedLog], report: &mut Report) {
    let copies = if args.delete_copies { Copies::Delete } else { Copies::Keep };
    let mut open: Vec<&StartedLog> = logs.iter().collect();
    let mut pause = PAUSE_MIN;
    let mut progressed_at = Instant::now();
    let mut printed_at = Instant::now();
    let mut printed = String::new();
    let mut warned_nodes = BTreeSet::new();
    loop {
        let advance_before = report.advance();
        let mut still_open = Vec::new();
        for log in open {
            match update(log, copies, report, &mut warned_nodes).await {
                Ok(()) if report.is_open(log.number) => still_open.push(log),
                Ok(()) => {}
                Err(error) => {
                    report.forget_progress(log.number);
                    report.set_log_failure(log.number, error.to_string());
                }
            }
        }
        open = still_open;
        if open.is_empty() {
            return;
        }

        if open.iter().any(|log| report.is_working(log.number))
            || report.advance() != advance_before
        {
            progressed_at = Instant::now();
        } else if progressed_at.elapsed().as_secs() >= args.timeout {
            print_message(format_args!(
                "stopped waiting after {} s without progress. Each node continues by itself when \
                 it can. `cairnlog status` shows causes such as a full disk",
                args.timeout
            ));
            return;
        }
        let summary = report.summary();
        if summary != printed && printed_at.elapsed() >= PROGRESS_INTERVAL {
            print_message(&summary);
            printed = summary;
            printed_at = Instant::now();
        }
        sleep(pause).await;
        pause = PAUSE_MAX.min(2 * pause);
    }
}

/// Enters the present progress of a log into the report. The client follows a change of the leader.
async fn update(
    log: &StartedLog,
    copies: Copies,
    report: &mut Report,
    warned_nodes: &mut BTreeSet<u64>,
) -> Result<(), ClientError> {
    let erasure = log.client.erasure(log.end_lsn, copies).await?;
    for node in erasure.removed_nodes {
        if warned_nodes.insert(node) {
            print_message(format_args!(
                "warning: node {node} was removed, and is not connected: wipe its disk"
            ));
        }
    }
    report.forget_progress(log.number);
    for node in erasure.nodes {
        report.set(Subject::Node(node.node_id), log.number, node.progress);
        report.add_remembered_backups(log.number, node.backups);
    }
    if let Some(backup) = erasure.backup {
        report.set_backup(backup.url, log.number, backup.progress, backup.restorable_from_lsn);
    }
    Ok(())
}
