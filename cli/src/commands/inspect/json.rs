//! The JSON form of the items that `inspect` prints.

use cairnlog_engine::answers::ConsumerPosition;
use cairnlog_engine::errors::Fault;
use cairnlog_engine::offline::Inspected;
use cairnlog_format::batch::{BatchHeader, Kind};
use cairnlog_format::layout::to_json;
use cairnlog_format::superblock::Superblock;
use serde_json::{Value, json};

use crate::commands::verify::corruption_as_json;

/// The item as an object, with its `kind`. Field names are those of the file format. 128-bit
/// identifiers are hexadecimal strings, because JSON numbers cannot hold them.
pub(super) fn as_json(item: &Inspected) -> Value {
    let (kind, mut value) = match item {
        Inspected::Superblock { copy, content } => {
            ("superblock", with_field("copy", copy, or_fault(content, superblock_json)))
        }
        Inspected::Compaction(state) => ("compaction", to_json(state)),
        Inspected::Watermark { block, content } => {
            ("watermark", with_field("block", block, or_fault(content, to_json)))
        }
        Inspected::Segment { number, bytes, header, trailer } => {
            let value = json!({
                "segment": number,
                "bytes": bytes,
                "sealed": trailer.is_ok(),
                "header": or_fault(header, to_json),
                "trailer": without_fields(&["index_checksum"], or_fault(trailer, to_json)),
            });
            ("segment", value)
        }
        Inspected::Batch { header, body_is_whole } => {
            ("batch", with_field("body_is_whole", body_is_whole, batch_json(header)))
        }
        Inspected::Checkpoint { name, content } => {
            ("checkpoint", with_field("name", name, or_fault(content, to_json)))
        }
        Inspected::Parity { name, content } => {
            let value = without_fields(&["table_checksum"], or_fault(content, to_json));
            ("parity", with_field("name", name, value))
        }
        Inspected::Fork { name, content } => {
            let hidden = ["content_checksum", "block_bytes"];
            ("fork", with_field("name", name, without_fields(&hidden, or_fault(content, to_json))))
        }
        Inspected::Consumer { name, content } => {
            ("consumer", with_field("name", name, or_fault(content, consumer_json)))
        }
        Inspected::Damage(corruption) => ("damage", corruption_as_json(corruption)),
        Inspected::Other { name } => ("other", json!({ "name": name })),
        other => ("unknown", json!({ "name": format!("{other:?}") })),
    };
    value["kind"] = kind.into();
    value
}

/// Converts the content to JSON, or returns an object with the `fault` if decoding has failed.
fn or_fault<T>(content: &Result<T, Fault>, json: impl Fn(&T) -> Value) -> Value {
    content.as_ref().map_or_else(|fault| json!({ "fault": fault.to_string() }), json)
}

fn with_field(name: &str, field: impl serde::Serialize, mut value: Value) -> Value {
    value[name] = json!(field);
    value
}

fn without_fields(names: &[&str], mut value: Value) -> Value {
    if let Value::Object(fields) = &mut value {
        fields.retain(|name, _| !names.contains(&name.as_str()));
    }
    value
}

fn consumer_json(position: &ConsumerPosition) -> Value {
    json!({
        "consumer": position.name,
        "next_lsn": position.next_lsn,
        "time_ms": position.time_ms,
        "log_id": to_json(&position.log_id),
    })
}

fn superblock_json(superblock: &Superblock) -> Value {
    let hidden = ["age_horizon_ms", "first_epoch", "missing", "promised_to", "restore"];
    let mut value = without_fields(&hidden, to_json(superblock));
    value["restore_end_lsn"] = json!(superblock.restore.end_lsn);
    value["truncations"] = json!(superblock.truncations.count);
    value["last_truncation_lsn"] = json!(superblock.truncations.last_lsn);
    value["cell_bytes"] = json!(superblock.cell.len());
    value
}

fn batch_json(header: &BatchHeader) -> Value {
    let content = match header.kind {
        Kind::Records => "records",
        Kind::EpochStart => "epoch_start",
        Kind::LostRange => "lost_range",
        Kind::Compacted => "compacted",
    };
    let hidden = ["body_checksum", "log_id", "producer_run_count"];
    let mut value = without_fields(&hidden, to_json(header));
    if header.is_compacted() {
        // A compacted batch uses the place of these two fields for other values.
        value = without_fields(&["durable_lsn", "commit_lsn"], value);
        value["horizon_lsn"] = json!(header.horizon_lsn());
        value["last_time_ms"] = json!(header.last_time_ms());
    }
    value["content"] = content.into();
    value["end_lsn"] = json!(header.end_lsn());
    value["checksum"] = header.checksum.into();
    value["has_bundles"] = header.has_bundles.into();
    value
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::ops::ControlFlow;
    use std::path::Path;

    use super::*;

    /// A new field of a structure would appear here unnoticed.
    #[test]
    fn released_fields_are_shown_and_no_others() {
        let log = Path::new(env!("CARGO_MANIFEST_DIR")).join("../engine/tests/fixtures/streams");
        let mut shown = BTreeSet::new();
        let inspected = cairnlog_engine::offline::inspect(&log, &mut |item| {
            let fields = as_json(&item);
            let names: Vec<&str> = fields.as_object().unwrap().keys().map(String::as_str).collect();
            shown.insert(names.join(" "));
            ControlFlow::Continue(())
        });
        inspected.unwrap();
        let expected = [
            "base_lsn body_is_whole checksum commit_lsn content durable_lsn end_lsn epoch \
             has_bundles kind length offset payload_bytes prev_checksum record_count segment time_ms",
            "beginning block_bytes cell_bytes copy cut first_lsn first_segment incarnation \
             inflight_bytes_max kind last_truncation_lsn lineage_id log_id promised_epoch \
             restore_end_lsn sequence start_counter truncations",
            "block checksum commit_lsn durable_lsn epoch kind log_id sequence",
            "bytes header kind sealed segment trailer",
            "content_bytes epoch kind log_id lsn name time_ms",
            "kind name",
        ];
        assert_eq!(shown, expected.map(str::to_owned).into());
    }
}
