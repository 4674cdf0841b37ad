//! `unpack`: make the packed segments of a stopped server plain again, in all of its logs.

use std::path::Path;

use cairnlog_engine::{Archive, Log, OpenError, Replica};
use cairnlog_replication::backup::directories;
use indicatif::BinaryBytes;
use serde_json::json;

use super::doctor::free_bytes;
use super::ownership::create_for_owner_of;
use super::place::of_all_logs;
use super::trim::segment_bytes;
use crate::args::{Directory, Place, config_for};
use crate::exit::Failure;
use crate::output::{self, print_message};

pub(crate) fn run(args: &Directory) -> Result<(), Failure> {
    let directory = &args.path;
    create_for_owner_of(directory);
    let present = directories(directory);
    let listed = of_all_logs(&Place::Directory(directory.clone()))?;
    let has_several_logs = listed.len() > 1;
    for (log, _) in listed {
        if !present.iter().any(|(number, _)| *number == log) {
            print_message(format_args!("log {log} is left out: its directory is missing or empty"));
        }
    }
    let logs = present.iter().map(|(_, path)| open(path));
    let logs = logs.collect::<Result<Vec<_>, _>>()?;
    let packed: Vec<_> = logs.iter().map(Log::archive).collect();
    // Each plain segment gets a parity file of a 30th of its length, and is written before the
    // packed one goes.
    let needed = |log: &Archive| (log.plain_bytes + log.plain_bytes / 30).saturating_sub(log.bytes);
    let segment = segment_bytes(directory).filter(|_| packed.iter().any(|log| log.packed > 0));
    let needed = packed.iter().map(needed).sum::<u64>() + segment.unwrap_or_default();
    // If the free space is unknown, a full disk stops the command, which can be repeated.
    let free = free_bytes(directory).unwrap_or(u64::MAX);
    if needed > free {
        let needed = BinaryBytes(needed);
        let free = BinaryBytes(free);
        let text =
            format!("plain segments need {needed} more, and {free} are free. Nothing was changed");
        return Err(text.into());
    }
    for log in logs {
        log.unpack()?;
        log.close()?;
    }
    let segments: u64 = packed.iter().map(|packed| packed.packed).sum();
    let bytes = packed.iter().map(|packed| packed.plain_bytes).sum();
    let effect = match has_several_logs {
        true => "The directory has several logs, so versions with only one still refuse it",
        false => "Versions without packing can open this log, if they support its other features",
    };
    let text = format!(
        "unpacked {segments} segments: {}. {effect}. To keep segments plain, set `pack = false`\n",
        BinaryBytes(bytes)
    );
    output::print_as(args.format, &text, &json!({ "segments": segments, "bytes": bytes }))
}

/// Opens the log of a program or a server, without background work that needs space.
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
