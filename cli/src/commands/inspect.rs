//! `inspect`: print what the files of a log contain, one item per line.

use std::fmt::Display;
use std::io::Write;
use std::ops::ControlFlow;

use cairnlog_engine::format::batch::{BatchHeader, Kind};
use cairnlog_engine::format::layout::to_json;
use cairnlog_engine::format::segment::Trailer;
use cairnlog_engine::format::superblock::Superblock;
use cairnlog_engine::format::version::Fault;
use cairnlog_engine::format::watermark::Watermark;
use cairnlog_engine::{ConsumerPosition, Inspected, Lsn, Missing};
use serde_json::{Value, json};

use super::server_logs::{LeftOut, note_left_out};
use super::verify::corruption_as_json;
use crate::args::{Directory, Format};
use crate::exit::Failure;
use crate::output;

pub(crate) fn run(Directory { path: directory, format }: &Directory) -> Result<(), Failure> {
    note_left_out(directory, LeftOut::UseDirectory);
    let mut output = output::stdout()?;
    let mut written = Ok(());
    let inspected = cairnlog_engine::inspect(directory, &mut |found| {
        written = match format {
            Format::Text => writeln!(output, "{}", as_text(&found)),
            Format::Json => writeln!(output, "{}", as_json(&found)),
        };
        // Stop at an output error, such as a closed pipe.
        if written.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    });
    written.and_then(|()| output.flush()).map_err(Failure::output)?;
    inspected.map_err(|error| Failure::open(directory, &error))
}

/// The item as a line of text.
fn as_text(found: &Inspected) -> String {
    match found {
        Inspected::Superblock { copy, content } => {
            line(format_args!("superblock copy {copy}"), content, superblock_text)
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
        Inspected::Batch { header, body_is_whole } => batch_text(header, *body_is_whole),
        Inspected::Checkpoint { name, content } => line(name, content, |header| {
            let lsn = header.lsn;
            let epoch = header.epoch;
            let bytes = header.content_bytes;
            format!("checkpoint at LSN {lsn}, epoch {epoch}, {bytes} bytes of content")
        }),
        Inspected::Parity { name, content } => line(name, content, |header| {
            let segment = header.segment;
            let digest = hex_digest(&header.digest);
            let first = header.base_lsn;
            let end = header.end_lsn;
            format!("parity of segment {segment}, LSN {first}..{end}, digest {digest}")
        }),
        Inspected::Fork { name, content } => line(name, content, |header| {
            let lsn = header.lsn;
            let end = header.end_lsn;
            let bytes = header.content_bytes;
            let place = format!("segment {}, offset {}", header.segment, header.offset);
            format!("records {lsn}..{end} removed at {place}, {bytes} bytes of batches")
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
        "sequence {}, log {:032x}, opened {} times, epoch {}, from LSN {} in segment {}, blocks of {} \
         bytes, cell of {} bytes",
        superblock.sequence,
        superblock.log_id,
        superblock.start_counter,
        superblock.promised_epoch,
        superblock.first_lsn,
        superblock.first_segment,
        superblock.block_bytes,
        superblock.cell.len()
    );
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

fn batch_text(header: &BatchHeader, is_whole: bool) -> String {
    let BatchHeader { offset, length, epoch, base_lsn, durable_lsn, .. } = header;
    let content = match header.kind {
        Kind::EpochStart => format!("epoch start before LSN {base_lsn}"),
        Kind::LostRange => format!("marks lost records {base_lsn}..{}", header.end_lsn()),
        _ => format!("{} records from LSN {base_lsn}", header.record_count),
    };
    let damage = if is_whole { "" } else { ", body damaged" };
    format!(
        "  batch at {offset}: {length} bytes, epoch {epoch}, {content}, durable below {durable_lsn}{damage}"
    )
}

/// The item as an object, with its `kind`. Field names are those of the file format. 128-bit
/// identifiers are hexadecimal strings, because JSON numbers cannot hold them.
fn as_json(found: &Inspected) -> Value {
    let (kind, mut value) = match found {
        Inspected::Superblock { copy, content } => {
            ("superblock", with("copy", copy, or_fault(content, superblock)))
        }
        Inspected::Watermark { block, content } => {
            ("watermark", with("block", block, or_fault(content, to_json)))
        }
        Inspected::Segment { number, bytes, header, trailer } => {
            let value = json!({
                "segment": number,
                "bytes": bytes,
                "sealed": trailer.is_ok(),
                "header": or_fault(header, to_json),
                "trailer": without(&["index_checksum"], or_fault(trailer, to_json)),
            });
            ("segment", value)
        }
        Inspected::Batch { header, body_is_whole } => {
            ("batch", with("body_is_whole", body_is_whole, batch(header)))
        }
        Inspected::Checkpoint { name, content } => {
            ("checkpoint", with("name", name, or_fault(content, to_json)))
        }
        Inspected::Parity { name, content } => {
            let value = without(&["table_checksum"], or_fault(content, to_json));
            ("parity", with("name", name, value))
        }
        Inspected::Fork { name, content } => {
            let hidden = ["content_checksum", "block_bytes"];
            ("fork", with("name", name, without(&hidden, or_fault(content, to_json))))
        }
        Inspected::Consumer { name, content } => {
            ("consumer", with("name", name, or_fault(content, consumer)))
        }
        Inspected::Damage(corruption) => ("damage", corruption_as_json(corruption)),
        Inspected::Other { name } => ("other", json!({ "name": name })),
        other => ("unknown", json!({ "name": format!("{other:?}") })),
    };
    value["kind"] = kind.into();
    value
}

fn or_fault<T>(content: &Result<T, Fault>, json: impl Fn(&T) -> Value) -> Value {
    content.as_ref().map_or_else(|fault| json!({ "fault": fault.to_string() }), json)
}

fn with(name: &str, field: impl serde::Serialize, mut value: Value) -> Value {
    value[name] = json!(field);
    value
}

fn without(names: &[&str], mut value: Value) -> Value {
    if let Value::Object(fields) = &mut value {
        fields.retain(|name, _| !names.contains(&name.as_str()));
    }
    value
}

/// A digest in hexadecimal.
pub(super) fn hex_digest(digest: &[u8]) -> String {
    digest.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn consumer(position: &ConsumerPosition) -> Value {
    json!({
        "consumer": position.name,
        "next_lsn": position.next_lsn,
        "time_ms": position.time_ms,
        "log_id": to_json(&position.log_id),
    })
}

fn superblock(superblock: &Superblock) -> Value {
    let hidden = ["age_horizon_ms", "first_epoch", "missing", "promised_to", "restore"];
    let mut value = without(&hidden, to_json(superblock));
    value["restore_end_lsn"] = json!(superblock.restore.end_lsn);
    value["truncations"] = json!(superblock.truncations.count);
    value["last_truncation_lsn"] = json!(superblock.truncations.last_lsn);
    value["cell_bytes"] = json!(superblock.cell.len());
    value
}

fn batch(header: &BatchHeader) -> Value {
    let content = match header.kind {
        Kind::Records => "records",
        Kind::EpochStart => "epoch_start",
        Kind::LostRange => "lost_range",
        _ => "unknown",
    };
    let hidden = ["body_checksum", "log_id", "producer_run_count"];
    let mut value = without(&hidden, to_json(header));
    value["content"] = content.into();
    value["end_lsn"] = json!(header.end_lsn());
    value["checksum"] = header.checksum.into();
    value
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::path::Path;

    use super::*;

    /// A new field of a structure would appear here unnoticed.
    #[test]
    fn released_fields_are_shown_and_no_others() {
        let log = Path::new(env!("CARGO_MANIFEST_DIR")).join("../engine/tests/fixtures/streams");
        let mut shown = BTreeSet::new();
        let inspected = cairnlog_engine::inspect(&log, &mut |found| {
            let fields = as_json(&found);
            let names: Vec<&str> = fields.as_object().unwrap().keys().map(String::as_str).collect();
            shown.insert(names.join(" "));
            ControlFlow::Continue(())
        });
        inspected.unwrap();
        let expected = [
            "base_lsn body_is_whole checksum commit_lsn content durable_lsn end_lsn epoch kind length offset \
             payload_bytes prev_checksum record_count segment time_ms",
            "beginning block_bytes cell_bytes copy cut first_lsn first_segment incarnation inflight_bytes_max kind \
             last_truncation_lsn lineage_id log_id promised_epoch restore_end_lsn sequence start_counter truncations",
            "block checksum commit_lsn durable_lsn epoch kind log_id sequence",
            "bytes header kind sealed segment trailer",
            "content_bytes epoch kind log_id lsn name time_ms",
            "kind name",
        ];
        assert_eq!(shown, expected.map(str::to_owned).into());
    }
}
