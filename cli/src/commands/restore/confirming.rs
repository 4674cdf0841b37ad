//! What is checked before a copy: its space on the servers, and what it does only with `--confirm`.

use std::collections::BTreeMap;

use cairnlog_engine::format::version::LEVEL_SKIPS;
use cairnlog_http::health::replicas_of;
use cairnlog_replication::{Client, StreamInfo};
use indicatif::BinaryBytes;

use super::selection::Selected;
use super::spool::Spool;
use crate::args::RestoreArgs;
use crate::commands::connecting;
use crate::exit::{Context, Failure};

/// Smaller copies fit into the space that a log has prepared.
const UNCHECKED_BYTES_MAX: u64 = 64 << 10;

/// Fails if the records cannot fit on the disk of the server that answers, even compressed.
pub(super) async fn check_space(
    client: &Client,
    streams: &[Selected],
    spool: &Spool,
) -> Result<(), Failure> {
    let sizes = streams.iter().map(|stream| spool.packed_bytes_of(stream.index));
    let sizes = sizes.collect::<Result<Vec<u64>, _>>().context("--dir")?;
    if sizes.iter().sum::<u64>() <= UNCHECKED_BYTES_MAX {
        return Ok(());
    }
    let logs = client.fetch_log_list().await?;
    let mut bytes_by_log = BTreeMap::<u32, u64>::new();
    for (stream, bytes) in streams.iter().zip(sizes) {
        *bytes_by_log.entry(logs.log_of(&stream.new_name)).or_default() += bytes;
    }

    let status = connecting::parse_status(&client.status().await?)?;
    for replica in replicas_of(&status) {
        let needed_bytes = bytes_by_log.get(&replica.log).copied().unwrap_or(0);
        let Some(free_bytes) = replica.status.disk_free_bytes else { continue };
        // A full disk gives up its dead records, and the spool may be on the same disk.
        let dead_bytes = replica.status.streams.as_ref().and_then(|streams| streams.dead_bytes);
        let freed_bytes = dead_bytes.unwrap_or(0).saturating_add(spool.file_bytes());
        if needed_bytes > free_bytes.saturating_add(freed_bytes) {
            return Err(format!(
                "nothing was copied: the copy needs at least {} of space in log {}, and the \
                 server's disk has {} free. Free some space, and delete any unfinished copy",
                BinaryBytes(needed_bytes),
                replica.log,
                BinaryBytes(free_bytes)
            )
            .into());
        }
    }
    Ok(())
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
