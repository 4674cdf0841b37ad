//! What a copy does only with `--confirm`.

use cairnlog_engine::format::version::LEVEL_SKIPS;
use cairnlog_http::health::replicas_of;
use cairnlog_replication::{Client, StreamInfo};

use super::selection::Selected;
use crate::args::RestoreArgs;
use crate::commands::connecting;
use crate::exit::Failure;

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
    streams: &[Selected<'_>],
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
