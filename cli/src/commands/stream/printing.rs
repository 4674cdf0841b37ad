//! Prints streams and consumers: as JSON, as plain lines for a pipe, or as tables for a terminal.

use cairnlog_replication::{ConsumerInfo, StreamInfo};
use serde::Serialize;
use serde_json::{Map, Value, json};

use crate::args::Format;
use crate::commands::facts::{self, plain};
use crate::exit::Failure;
use crate::output::human::{seconds, size, time};
use crate::output::{Columns, escape_controls, is_terminal, print, print_or_end, table};

const LIST_HEADS: [&str; 7] = ["name", "first", "next", "size", "keeps", "created", "state"];

fn is_for_person(format: Format) -> bool {
    format == Format::Text && is_terminal()
}

/// Prints a list of streams, page by page.
pub(super) struct Listing {
    format: Format,
    columns: Columns,
    has_heads: bool,
}

impl Listing {
    pub(super) fn new(format: Format) -> Listing {
        Listing { format, columns: Columns::default(), has_heads: false }
    }

    pub(super) fn print_page(&mut self, page: &[StreamInfo]) -> Result<(), Failure> {
        if !is_for_person(self.format) {
            return print_each(page, self.format, list_line);
        }
        let mut rows = Vec::new();
        if !self.has_heads {
            self.has_heads = true;
            rows.push(LIST_HEADS.map(str::to_owned));
        }
        rows.extend(page.iter().map(list_row));
        print(&self.columns.format(&rows))
    }
}

fn list_line(info: &StreamInfo) -> String {
    let closed = if info.is_closed { " closed" } else { "" };
    let StreamInfo { name, sequences, bytes, .. } = info;
    format!("{name} {}..{} {bytes}{closed}", sequences.start, sequences.end)
}

fn list_row(info: &StreamInfo) -> [String; 7] {
    let age = info.settings.retain_seconds.map(seconds);
    let bytes = info.settings.retain_bytes.map(size);
    let keys = info.options.keys.map(|_| "last per key".to_owned());
    let limits: Vec<String> = [keys, age, bytes].into_iter().flatten().collect();
    [
        info.name.clone(),
        info.sequences.start.to_string(),
        info.sequences.end.to_string(),
        size(info.bytes),
        if limits.is_empty() { "all".to_owned() } else { limits.join(", ") },
        time(info.created_ms),
        state(info),
    ]
}

fn state(info: &StreamInfo) -> String {
    String::from(if info.is_closed { "closed" } else { "open" })
}

/// On a terminal, the settings have the names of their flags.
pub(super) fn print_info(info: &StreamInfo, format: Format) -> Result<(), Failure> {
    if !is_for_person(format) {
        return facts::print(&json!(info), format);
    }
    let or_none = |setting: Option<String>| setting.unwrap_or_else(|| "none".to_owned());
    let mut rows = vec![
        row("name", info.name.clone()),
        row("first offset", info.sequences.start.to_string()),
        row("next offset", info.sequences.end.to_string()),
        row("size", size(info.bytes)),
        row("state", state(info)),
        row("created", time(info.created_ms)),
        row("id", info.id.to_string()),
        row("last LSN", info.last_lsn.to_string()),
        row("content-type", or_none(info.settings.content_type.clone())),
        row("keep-for", or_none(info.settings.retain_seconds.map(seconds))),
        row("keep-bytes", or_none(info.settings.retain_bytes.map(size))),
        row("expire-idle", or_none(info.settings.expire_idle_seconds.map(seconds))),
        row("expire-at", or_none(info.settings.expire_at_ms.map(time))),
    ];
    rows.extend(optional_rows(info));
    print(&table(&rows))?;
    if info.consumers.is_empty() {
        return Ok(());
    }
    print(&format!("\n{}", consumer_table(&info.consumers)))
}

fn row(name: &str, value: String) -> [String; 2] {
    [name.to_owned(), value]
}

/// The properties that most streams do not have.
fn optional_rows(info: &StreamInfo) -> Vec<[String; 2]> {
    let mut rows = Vec::new();
    if info.stable_end() < info.sequences.end {
        rows.push(row("stable end", info.stable_end().to_string()));
    }
    if let Some(keys) = info.options.keys {
        rows.push(row("keep-last-per-key", "yes".to_owned()));
        rows.push(row("key-lag", seconds(keys.lag_seconds)));
        rows.push(row("keep-tombstones", seconds(keys.tombstone_seconds)));
        rows.push(row("cleaned before offset", info.cleaned_sequence.to_string()));
    }
    if info.removed_records > 0 {
        rows.push(row("kept records", info.kept_records().to_string()));
        rows.push(row("removed records", info.removed_records.to_string()));
    }
    let options = json!(info.options);
    for key in ["timestamps", "uncapped"] {
        rows.extend(options.get(key).map(|value| row(key, plain(value))));
    }
    if let Some(count) = info.options.delete_empty_seconds {
        rows.push(row("delete if empty for", seconds(count)));
    }
    if !info.fencing_token.is_empty() {
        rows.push(row("fencing token", info.fencing_token.clone()));
    }
    if let Some(branch) = &info.branch {
        let text = format!("of stream id {}, at offset {}", branch.source_id, branch.next_sequence);
        rows.push(row("branch", text));
    }
    for (name, text) in &info.options.notes {
        let name = format!("note {name}");
        match serde_json::from_str::<Map<String, Value>>(text) {
            Ok(fields) if !fields.is_empty() => {
                for (key, value) in &fields {
                    rows.push(row(&name, format!("{key}={}", plain(value))));
                }
            }
            _ => rows.push(row(&name, text.clone())),
        }
    }
    if let Some(warning) = &info.overruled {
        rows.push(row("warning", warning.clone()));
    }
    rows
}

pub(super) fn print_consumers(consumers: &[ConsumerInfo], format: Format) -> Result<(), Failure> {
    if is_for_person(format) {
        return print(&consumer_table(consumers));
    }
    print_each(consumers, format, |item| format!("{} {} {}", item.name, item.next, item.lag))
}

fn consumer_table(consumers: &[ConsumerInfo]) -> String {
    let has_metadata = consumers.iter().any(|consumer| !consumer.metadata.is_empty());
    let last_head = if has_metadata { "metadata" } else { "" };
    let mut rows = vec![["consumer", "next", "lag", "committed", last_head].map(str::to_owned)];
    for consumer in consumers {
        rows.push([
            consumer.name.clone(),
            consumer.next.to_string(),
            consumer.lag.to_string(),
            time(consumer.time_ms),
            consumer.metadata.clone(),
        ]);
    }
    table(&rows)
}

/// Prints one line for each item.
fn print_each<T: Serialize>(
    items: &[T],
    format: Format,
    text: impl Fn(&T) -> String,
) -> Result<(), Failure> {
    let line = |item: &T| match format {
        Format::Json => format!("{}\n", json!(item)),
        Format::Text => escape_controls(&text(item)) + "\n",
    };
    print_or_end(&items.iter().map(line).collect::<String>())
}
