//! `unpack`: decompress the packed segments in all logs of a stopped server, so that versions
//! without compression can open them.

use std::path::Path;

use cairnlog_engine::Log;
use cairnlog_engine::answers::Archive;
use cairnlog_engine::errors::OpenError;
use cairnlog_engine::internals::free_bytes;
use cairnlog_engine::replica::Replica;
use cairnlog_replication::backup::directories;
use indicatif::BinaryBytes;
use serde_json::json;

use super::location::of_all_logs;
use super::ownership::switch_to_owner_of;
use super::trim::segment_bytes;
use crate::args::{Directory, Location, config_for};
use crate::exit::Failure;
use crate::output::{self, print_message};

/// A segment is about this many times as large as its parity (error correction) file.
const PARITY_RATIO: u64 = 30;

pub(crate) fn run(args: &Directory) -> Result<(), Failure> {
    let directory = &args.path;
    switch_to_owner_of(directory);
    let present_logs = directories(directory);
    let expected_logs = of_all_logs(&Location::Directory(directory.clone()))?;
    let has_several_logs = expected_logs.len() > 1;
    for log in expected_logs.iter().map(|log| log.number) {
        if !present_logs.iter().any(|(number, _)| *number == log) {
            print_message(format_args!("log {log} is skipped: its directory is missing or empty"));
        }
    }

    let mut logs = Vec::new();
    for (_, path) in &present_logs {
        logs.push(open(path)?);
    }
    // An `Archive` holds a log's statistics on its packed segments.
    let archives: Vec<Archive> = logs.iter().map(Log::archive).collect();
    check_free_space(directory, &archives)?;
    for log in logs {
        log.unpack()?;
        log.close()?;
    }

    let segments: u64 = archives.iter().map(|archive| archive.packed).sum();
    let bytes = archives.iter().map(|archive| archive.plain_bytes).sum();
    let effect = if has_several_logs {
        "Older Cairnlog versions that support only one log still cannot open this directory, \
         because it has several logs"
    } else {
        "Versions without compression can open this log, if they support its other features"
    };
    let text = format!(
        "decompressed {segments} segments ({}). {effect}. To keep segments uncompressed, set `pack \
         = false`\n",
        BinaryBytes(bytes)
    );
    output::print_as(args.format, &text, &json!({ "segments": segments, "bytes": bytes }))
}

fn check_free_space(directory: &Path, archives: &[Archive]) -> Result<(), Failure> {
    let mut needed = 0;
    for archive in archives {
        // Unpacking adds the plain segments and their parity, and frees the packed segments.
        let parity_bytes = archive.plain_bytes / PARITY_RATIO;
        needed += (archive.plain_bytes + parity_bytes).saturating_sub(archive.bytes);
    }
    // Each plain segment is written before its packed one is deleted.
    if archives.iter().any(|archive| archive.packed > 0) {
        needed += segment_bytes(directory).unwrap_or_default();
    }

    // If the free space is unknown, go ahead. Running out of space is safe, because the command can
    // be rerun.
    let free = free_bytes(directory).unwrap_or(u64::MAX);
    if needed > free {
        let needed = BinaryBytes(needed);
        let free = BinaryBytes(free);
        let text = format!(
            "not enough disk space to decompress the segments: {needed} are needed, and {free} \
             are free. Nothing was changed: free some space, and run the command again"
        );
        return Err(text.into());
    }
    Ok(())
}

/// Opens a standalone log or a server's replica, without background scrubbing, which needs space.
fn open(directory: &Path) -> Result<Log, Failure> {
    let mut config = config_for(segment_bytes(directory));
    config.create = false;
    config.scrub_bytes_per_second = 0;
    let opened = match Log::open(directory, config.clone()) {
        Err(OpenError::Replica(_)) => {
            Replica::open(directory, config).map(|(replica, _)| replica.log().clone())
        }
        opened => opened.map(|(log, _)| log),
    };
    opened.map_err(|error| Failure::open(directory, &error))
}
