//! Checks that the servers have space for the streams that a restore is about to copy to them. The
//! records wait in the spool, a set of local temporary files.

use std::collections::BTreeMap;

use cairnlog_replication::Client;
use indicatif::BinaryBytes;

use super::selection::Selected;
use super::space::{CopySize, disks_of};
use super::space_watch::SpaceWatch;
use super::spool::Spool;
use crate::args::Cluster;
use crate::commands::status::{Reached, query_all_members};
use crate::exit::{Context, Failure};
use crate::output::print_message;

/// Smaller copies fit into the space that a log has prepared.
const UNCHECKED_BYTES_MAX: u64 = 64 << 10;

/// Fetches the statuses of all nodes for [`check_space`], or none if the copy is small. Only warns
/// of nodes that do not respond: a cluster that has lost a node must still be able to restore.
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

/// Fails unless the records fit on the disk of every voter. Returns the `SpaceWatch` that keeps
/// checking during the copy.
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
