//! `inspect`: print what the files of a log contain, one item per line.

mod json;

use std::fmt::Display;
use std::io::{IsTerminal, Write};
use std::ops::ControlFlow;

use cairnlog_engine::Lsn;
use cairnlog_engine::answers::ConsumerPosition;
use cairnlog_engine::errors::Fault;
use cairnlog_engine::offline::Inspected;
use cairnlog_engine::replica::Missing;
use cairnlog_format::batch::{BatchHeader, Kind};
use cairnlog_format::segment::Trailer;
use cairnlog_format::superblock::Superblock;
use cairnlog_format::watermark::Watermark;

use super::server_logs::{LeftOut, report_uncovered_logs};
use crate::args::{Directory, Format};
use crate::exit::Failure;
use crate::output;

pub(crate) fn run(args: &Directory) -> Result<(), Failure> {
    let directory = &args.path;
    report_uncovered_logs(directory, LeftOut::UseDirectory);
    let mut output = output::stdout()?;
    let is_terminal = output.get_ref().is_terminal();
    let mut write_result = Ok(());
    let inspect_result = cairnlog_engine::offline::inspect(directory, &mut |item| {
        let mut line = match args.format {
            Format::Text => as_text(&item),
            Format::Json => json::as_json(&item).to_string(),
        };
        if is_terminal {
            line = output::escape_for_terminal(&line);
        }
        write_result = writeln!(output, "{line}");
        // Stop at an output error, such as a closed pipe.
        if write_result.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    });
    write_result.and_then(|()| output.flush()).map_err(Failure::output)?;
    inspect_result.map_err(|error| Failure::open(directory, &error))
}

/// The item as a line of text.
fn as_text(item: &Inspected) -> String {
    match item {
        Inspected::Superblock { copy, content } => {
            line(format_args!("superblock copy {copy}"), content, superblock_text)
        }
        Inspected::Compaction(state) => {
            format!(
                "compaction: horizon at LSN {}, erased below LSN {}",
                state.horizon_lsn, state.erased_lsn
            )
        }
        Inspected::Watermark { block, content } => {
            line(format_args!("watermark block {block}"), content, |watermark| {
                let Watermark { sequence, epoch, durable_lsn, .. } = watermark;
                format!("sequence {sequence}, epoch {epoch}, durable below LSN {durable_lsn}")
            })
        }
        Inspected::Segment { number, bytes, header, trailer } => {
            let header = match header {
                Ok(header) => format!("from LSN {}, epoch {}", header.base_lsn, header.epoch),
                Err(fault) => format!("no header: {fault}"),
            };
            let trailer = trailer.as_ref().map_or("not sealed".to_owned(), |trailer| {
                let Trailer { batch_count, end_offset, end_lsn, .. } = trailer;
                format!("sealed with {batch_count} batches up to offset {end_offset}, before LSN {end_lsn}")
            });
            format!("segment {number}: {bytes} bytes, {header}, {trailer}")
        }
        Inspected::Batch { header, body_is_whole } => {
            let damage = if *body_is_whole { "" } else { ", body damaged" };
            batch_text(header) + damage
        }
        Inspected::Checkpoint { name, content } => line(name, content, |header| {
            let lsn = header.lsn;
            let epoch = header.epoch;
            let bytes = header.content_bytes;
            format!("checkpoint at LSN {lsn}, epoch {epoch}, {bytes} bytes of content")
        }),
        Inspected::Parity { name, content } => line(name, content, |header| {
            let segment = header.segment;
            let digest = hex::encode(header.digest);
            let first = header.base_lsn;
            let end = header.end_lsn;
            format!("parity of segment {segment}, LSN {first}..{end}, digest {digest}")
        }),
        Inspected::Fork { name, content } => line(name, content, |header| {
            let lsn = header.lsn;
            let end = header.end_lsn;
            let bytes = header.content_bytes;
            let position = format!("segment {}, offset {}", header.segment, header.offset);
            format!("records {lsn}..{end} removed at {position}, {bytes} bytes of batches")
        }),
        Inspected::Consumer { name, content } => line(name, content, |position| {
            let ConsumerPosition { name, next_lsn, .. } = position;
            format!("consumer {name:?} has read the records below LSN {next_lsn}")
        }),
        Inspected::Damage(corruption) => format!("  damage: {corruption}"),
        Inspected::Other { name } => format!("other: {}", name.escape_debug()),
        other => format!("{other:?}"),
    }
}

/// Formats `name: text`, or `name: fault` if the content cannot be decoded.
fn line<T>(
    name: impl Display,
    content: &Result<T, Fault>,
    text: impl FnOnce(&T) -> String,
) -> String {
    let content = content.as_ref().map_or_else(ToString::to_string, text);
    format!("{name}: {content}")
}

fn superblock_text(superblock: &Superblock) -> String {
    let mut text = format!(
        "sequence {}, log {:032x}, opened {} times, epoch {}, from LSN {} in segment {}, blocks of \
         {} bytes, cell of {} bytes",
        superblock.sequence,
        superblock.log_id,
        superblock.start_counter,
        superblock.promised_epoch,
        superblock.first_lsn,
        superblock.first_segment,
        superblock.block_bytes,
        superblock.cell.len()
    );
    // A cut is a truncation that has been recorded, and may not have been carried out yet.
    let cut = &superblock.cut;
    if cut.is_pending() {
        let segment = cut.segment;
        let offset = cut.offset;
        let lsn = cut.lsn;
        text += &format!(", unfinished cut at segment {segment}, offset {offset}, LSN {lsn}");
    }
    let Missing { end_lsn, epoch } = superblock.missing;
    if end_lsn > Lsn::NONE {
        text += &format!(", lost records below LSN {end_lsn} that were durable in epoch {epoch}");
    }
    let state_lsn = superblock.beginning.state_lsn;
    if state_lsn > Lsn::NONE {
        text += &format!(", started from another replica's state at LSN {state_lsn}");
    }
    let truncations = &superblock.truncations;
    if truncations.count > 0 {
        let count = truncations.count;
        let lsn = truncations.last_lsn;
        text += &format!(", truncated {count} times, last to LSN {lsn}");
    }
    text
}

fn batch_text(header: &BatchHeader) -> String {
    let BatchHeader { offset, length, epoch, base_lsn, durable_lsn, .. } = header;
    let content = match header.kind {
        Kind::EpochStart => format!("epoch start before LSN {base_lsn}"),
        Kind::LostRange => format!("marks lost records {base_lsn}..{}", header.end_lsn()),
        Kind::Compacted => compacted_text(header),
        Kind::Records => format!("{} records from LSN {base_lsn}", header.record_count),
    };
    let progress = if header.is_compacted() {
        format!("horizon at LSN {}", header.horizon_lsn())
    } else {
        format!("durable below {durable_lsn}")
    };
    let bundles = if header.has_bundles { ", with bundles" } else { "" };
    format!("  batch at {offset}: {length} bytes, epoch {epoch}, {content}{bundles}, {progress}")
}

/// The records of a compacted batch, some of which may be removed, and the gap after them.
fn compacted_text(header: &BatchHeader) -> String {
    let first_lsn = header.base_lsn;
    let gap_lsn = first_lsn.plus(header.record_count.into());
    let mut text = "compacted".to_owned();
    if first_lsn < gap_lsn {
        text += &format!(", live records among {first_lsn}..{gap_lsn}");
    }
    if gap_lsn < header.end_lsn() {
        text +=
            &format!(", gap {gap_lsn}..{} up to offset {}", header.end_lsn(), header.end_offset());
    }
    text
}
