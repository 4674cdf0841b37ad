//! Handles a backup that is behind its servers, when a stream is restored. A topic that was just
//! deleted may have records that the backup does not have yet.
//!
//! First, `wait` gives a continuous backup some seconds to catch up. After the search in the
//! backup, `add_later_records` reads the rest of the servers' own log, and reports what the backup
//! lacks.

use std::collections::{BTreeMap, BTreeSet};
use std::thread::sleep;
use std::time::{Duration, Instant};

use cairnlog_backup::{LogStore, RestoreError, Store, log_source, read_outline};
use cairnlog_engine::streams::server::{Fate, Generation};
use cairnlog_health::replicas_of;
use cairnlog_kafka::{RESTORING_TYPE, partition_of_stream};
use cairnlog_replication::{Client, ClientError, StreamError};
use tokio::runtime::{Builder, Runtime};

use super::generations::{flag_for, is_copy, time_of};
use super::losses::Losses;
use super::search::{Found, Search, SearchedLog};
use super::selection::Wanted;
use crate::args::Cluster;
use crate::commands::connecting;
use crate::exit::Failure;
use crate::progress::Progress;

/// The wait is limited, because the servers may copy rarely, or to another backup.
const WAIT_MAX: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Returns when the backup has what the servers have now, or after [`WAIT_MAX`].
pub(super) fn wait(store: &dyn Store, cluster: &Cluster) -> Result<(), Failure> {
    let status = connecting::run(async {
        let client = connecting::connect(cluster).await?;
        let text = client.status().await?;
        client.close().await;
        connecting::parse_status(&text)
    })?;
    if status.backup.is_none() {
        return Ok(());
    }
    let start = Instant::now();
    for replica in replicas_of(&status) {
        // A follower stores a record before it learns of the commit.
        let wanted_lsn = replica.status.durable_lsn.max(replica.status.commit_lsn);
        let log_store = LogStore::new(store, replica.log);
        while start.elapsed() < WAIT_MAX && ends_before(&log_store, wanted_lsn)? {
            sleep(POLL_INTERVAL);
        }
    }
    Ok(())
}

/// Whether the backup ends before `lsn`. `false` for a missing or corrupt manifest, which the
/// restore reports.
fn ends_before(store: &dyn Store, lsn: u64) -> Result<bool, Failure> {
    let outline = match read_outline(store).map_err(RestoreError::from) {
        Ok(outline) => outline,
        Err(error) if error.may_pass() => return Err(error.to_string().into()),
        Err(_) => return Ok(false),
    };
    let newest = outline.sparse().spans.last().and_then(|span| span.objects.last());
    Ok(newest.map_or(1, |object| object.end.lsn.get()) < lsn)
}

/// Reports the records that the servers have deleted under the chosen names, and that the backup
/// lacks. `search` has reached the end of the backup.
pub(super) fn add_later_records(
    search: Search<'_>,
    wanted: &Wanted,
    chosen: &[Found],
    cluster: &Cluster,
    losses: &mut Losses,
) -> Result<(), Failure> {
    connecting::run_with(Builder::new_multi_thread().worker_threads(1), |runtime| {
        let client = runtime.block_on(connecting::connect(cluster))?;
        let deleted = runtime.block_on(deleted_among(&client, chosen))?;
        if deleted.is_empty() {
            runtime.block_on(client.close());
            return Ok(());
        }
        let list = runtime.block_on(client.fetch_log_list())?;
        runtime.block_on(client.close());

        for log in search.logs {
            let of_log = deleted.iter().filter(|found| found.log == log.backup.log);
            let known: BTreeMap<_, _> =
                of_log.map(|one| (one.generation.info.name.clone(), &one.generation)).collect();
            if !known.is_empty() {
                let entry = list.logs.iter().find(|one| one.log_id == log.backup.manifest().log_id);
                let cluster = Cluster { log: entry.map(|entry| entry.number), ..cluster.clone() };
                follow_log(runtime, &cluster, log, wanted, &known, losses)?;
            }
        }
        Ok(())
    })
}

/// The chosen streams that the servers do not have.
async fn deleted_among<'a>(
    client: &Client,
    chosen: &'a [Found],
) -> Result<Vec<&'a Found>, Failure> {
    use StreamError::{Deleted, Expired, LeftToBranches, Unknown};

    let mut deleted = Vec::new();
    for found in chosen {
        let known = &found.generation.info;
        match client.stream_info(&known.name).await {
            Ok(info) if (info.id, info.created_ms) == (known.id, known.created_ms) => {}
            Ok(_)
            | Err(ClientError::Stream(Unknown(_) | Deleted(_) | Expired(_) | LeftToBranches(_))) => {
                deleted.push(found);
            }
            Err(error) => return Err(error.into()),
        }
    }
    Ok(deleted)
}

/// Continues the search in the servers' own log, unless the backup is that of another cluster. Adds
/// to `losses` what the backup lacks of the deleted streams in `known`.
fn follow_log(
    runtime: &Runtime,
    cluster: &Cluster,
    log: SearchedLog<'_>,
    wanted: &Wanted,
    known: &BTreeMap<String, &Generation>,
    losses: &mut Losses,
) -> Result<(), Failure> {
    let SearchedLog { backup, replayed } = log;
    let client = runtime.block_on(connecting::connect(cluster))?;
    let mut source = runtime.block_on(async { log_source(&client) });
    if source.state().is_ok_and(|state| state.log_id != backup.manifest().log_id) {
        runtime.block_on(client.close());
        return Ok(());
    }

    let mut history = replayed.history;
    let existing = known.iter().filter(|(_, generation)| generation.fate == Fate::Exists);
    let mut unexplained: BTreeSet<&String> = existing.map(|(name, _)| name).collect();
    let names: BTreeSet<String> = known.keys().cloned().collect();
    // The topic may have got more partitions.
    let first = wanted.topic.is_some().then(|| wanted.name.clone());
    history.watch(move |name| {
        names.contains(name) || first.as_deref() == Some(partition_of_stream(name).0)
    });
    let start_lsn = history.end_lsn();
    let mut progress = Progress::of_records();
    // What a failed or partial read leaves open is reported below.
    let _ = backup.replay_beyond(&mut history, &mut *source, &mut |lsn, end_lsn| {
        progress.show(lsn.since(start_lsn), end_lsn.since(start_lsn));
    });
    progress.clear();
    runtime.block_on(client.close());

    for later in history.ended() {
        let name = &later.info.name;
        unexplained.remove(name);
        let together = history.ended().iter().filter(|other| other.end_lsn == later.end_lsn);
        if let Some(lacking) = describe_lacking(known.get(name).copied(), later) {
            losses.missing(format!(
                "the backup is late: {name:?} was deleted at {}, and the copy lacks {lacking}. \
                 When the backup has caught up, restore again with {}",
                time_of(later.end_ms),
                flag_for(later, together)
            ));
        }
    }
    if let Some(name) = unexplained.first() {
        losses.missing(format!(
            "the backup is late: it lacks the deletion of {name:?}, so records after {} may be \
             missing",
            time_of(backup.manifest().complete_ms)
        ));
    }
    Ok(())
}

/// Describes the records that the backup lacks of `later`, a stream that was deleted after the end
/// of the backup. `known` is what the backup has under that name.
fn describe_lacking(known: Option<&Generation>, later: &Generation) -> Option<String> {
    let known_end = known.map_or(0, |known| known.info.sequences.end);
    let end = later.info.sequences.end;
    if known.is_some_and(|known| known.info.id == later.info.id) {
        return (end > known_end).then(|| format!("the offsets {known_end}..{end}"));
    }
    let is_unused_copy =
        later.info.settings.has_type(RESTORING_TYPE) || (is_copy(later) && end <= known_end);
    (end > 0 && !is_unused_copy).then(|| format!("its {} records", later.info.kept_records()))
}
