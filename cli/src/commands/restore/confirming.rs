//! The checks before `restore` copies streams to servers: whether the records fit on their disks,
//! and whether the copy has effects that need `--confirm`.

use std::collections::BTreeMap;

use cairnlog_engine::format::version::LEVEL_SKIPS;
use cairnlog_http::health::replicas_of;
use cairnlog_replication::{Client, StreamInfo};
use indicatif::BinaryBytes;

use super::selection::Selected;
use super::space::{CopySize, disks_of};
use super::space_watch::SpaceWatch;
use super::spool::Spool;
use crate::args::{Cluster, RestoreArgs};
use crate::commands::connecting;
use crate::commands::status::{Reached, query_all_members};
use crate::exit::{Context, Failure};
use crate::output::print_message;

/// Smaller copies fit into the space that a log has prepared.
const UNCHECKED_BYTES_MAX: u64 = 64 << 10;

/// The nodes for [`check_space`]. Warns of those that do not respond: a cluster that has lost a
/// node must still be able to restore.
pub(super) fn ask_nodes(cluster: &Cluster, spool: &Spool) -> Result<Vec<Reached>, Failure> {
    if spool.record_bytes() <= UNCHECKED_BYTES_MAX {
        return Ok(Vec::new());
    }
    let (nodes, failures) = query_all_members(&Cluster { log: None, ..cluster.clone() })?;
    for failure in failures {
        print_message(format_args!("warning: the space of a node is not checked: {failure}"));
    }
    Ok(nodes)
}

/// Fails unless the records fit on the disk of every voter. Returns the watch for the copy.
pub(super) async fn check_space<'a>(
    client: &'a Client,
    nodes: Vec<Reached>,
    streams: &[Selected],
    spool: &Spool,
) -> Result<SpaceWatch<'a>, Failure> {
    if nodes.is_empty() {
        return Ok(SpaceWatch::new(client, nodes, Vec::new()));
    }
    let list = client.fetch_log_list().await?;
    let logs: Vec<u32> = streams.iter().map(|stream| list.log_of(&stream.new_name)).collect();
    let mut sizes = BTreeMap::<u32, CopySize>::new();
    for (stream, log) in streams.iter().zip(&logs) {
        let CopySize { plain_bytes, packed_bytes } =
            spool.size_of(stream.index).context("--dir")?;
        let size = sizes.entry(*log).or_default();
        size.plain_bytes += plain_bytes;
        size.packed_bytes += packed_bytes;
    }

    for disk in disks_of(nodes.iter().map(|node| &node.status)) {
        // The spool shrinks as the copy grows.
        let spool_bytes = if spool.is_on(&disk) { spool.file_bytes() } else { 0 };
        let usable_bytes = disk.usable_bytes.saturating_add(spool_bytes);
        let needed_bytes = disk.bytes_for_copy(&sizes);
        if needed_bytes > usable_bytes {
            return Err(format!(
                "nothing was copied: the copy needs about {} on {}, with a margin for other \
                 streams, and {} are left for records. {}",
                BinaryBytes(needed_bytes),
                disk.describe(),
                BinaryBytes(usable_bytes),
                disk.advice()
            )
            .into());
        }
    }
    Ok(SpaceWatch::new(client, nodes, logs))
}

/// Fails with a list of the effects, if there are any.
pub(super) fn refuse_unconfirmed(effects: &[String]) -> Result<(), Failure> {
    if effects.is_empty() {
        return Ok(());
    }
    let effects = effects.join(". ");
    Err(Failure::no(format!("nothing was copied. {effects}. To proceed, add --confirm")))
}

/// Describes the rise of a format level that the copies need, if any.
pub(super) async fn rise_of_level(
    client: &Client,
    streams: &[Selected],
    args: &RestoreArgs,
) -> Result<Option<String>, Failure> {
    if streams.iter().all(|stream| reason_for_level(&stream.info, args).is_none()) {
        return Ok(None);
    }
    let logs = client.fetch_log_list().await?;
    let status = connecting::parse_status(&client.status().await?)?;
    let replicas = replicas_of(&status);
    for Selected { info, new_name, .. } in streams {
        let log = logs.log_of(new_name);
        let replica = replicas.iter().find(|replica| replica.log == log);
        let level = replica.and_then(|replica| replica.status.format_level);
        if level < Some(u64::from(LEVEL_SKIPS))
            && let Some(reason) = reason_for_level(info, args)
        {
            return Ok(Some(format!(
                "{:?} {reason}, so its copy raises log {log} to format level {LEVEL_SKIPS}. \
                 Versions before 0.1.3 can then neither run a node nor use the backup, and there \
                 is no way back",
                info.name
            )));
        }
    }
    Ok(None)
}

/// Why the copy of a stream needs [`LEVEL_SKIPS`], if it does.
fn reason_for_level(info: &StreamInfo, args: &RestoreArgs) -> Option<String> {
    if args.keeps_offsets() && info.sequences.start > 0 {
        Some(format!("begins at offset {}", info.sequences.start))
    } else if args.keeps_offsets() && info.removed_records > 0 {
        Some("has holes in its offsets".to_owned())
    } else {
        info.options.keys.map(|_| "keeps the last record of each key".to_owned())
    }
}
