//! Formats the JSON result of a command as text: one `key value` line (a *fact*) for each key, and
//! one line for each entry of a list. A terminal gets another layout.

mod terminal;

use std::fmt::Write;

use serde_json::{Map, Value};

use crate::args::Format;
use crate::exit::Failure;
use crate::output::{self, escape_controls, format_bytes};

/// Keys that come first, in this order.
const LEADING_KEYS: [&str; 9] = [
    "node_id",
    "role",
    "leader",
    "epoch",
    "first_lsn",
    "commit_lsn",
    "durable_lsn",
    "end_lsn",
    "degraded",
];
const KEY_WIDTH: usize = 18;

/// Prints a result in the format that the user has chosen.
pub(super) fn print(result: &Value, format: Format) -> Result<(), Failure> {
    output::print_as(format, &escape_controls(&to_text(result)), result)
}

/// Formats a result for standard output.
pub(super) fn to_text(result: &Value) -> String {
    match result {
        Value::Object(facts) if output::is_terminal() => terminal::to_text(facts),
        _ => to_lines(result),
    }
}

/// Formats a result as lines of a key and its value.
fn to_lines(result: &Value) -> String {
    let mut text = String::new();
    let Value::Object(facts) = result else {
        return format!("{}\n", plain(result));
    };
    for (key, value) in in_display_order(facts) {
        let lines: Vec<String> = match value {
            Value::Array(entries) => entries.iter().map(format_on_one_line).collect(),
            Value::Object(_) => vec![format_on_one_line(value)],
            value => vec![format_fact(key, value)],
        };
        for line in lines {
            // Writing to a string does not fail.
            let _ = writeln!(text, "{key:KEY_WIDTH$} {line}");
        }
    }
    text
}

fn format_on_one_line(value: &Value) -> String {
    let Value::Object(facts) = value else { return plain(value) };
    let pairs =
        in_display_order(facts).map(|(key, value)| format!("{key} {}", format_fact(key, value)));
    pairs.collect::<Vec<_>>().join(", ")
}

fn in_display_order(facts: &Map<String, Value>) -> impl Iterator<Item = (&String, &Value)> {
    let leading = LEADING_KEYS.into_iter().filter_map(|key| facts.get_key_value(key));
    let others = facts.iter().filter(|(key, _)| !LEADING_KEYS.contains(&key.as_str()));
    leading.chain(others)
}

/// Formats the value of a key. A large byte count is also shown in binary units.
fn format_fact(key: &str, value: &Value) -> String {
    match value.as_u64() {
        Some(bytes) if key.ends_with("bytes") => format_bytes(bytes),
        _ => plain(value),
    }
}

/// Formats a value on one line, without quotes.
pub(super) fn plain(value: &Value) -> String {
    match value {
        Value::Null => "-".to_owned(),
        Value::String(text) => text.replace('\n', " "),
        value => value.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn facts_are_lines() {
        let result = json!({
            "end_lsn": 5, "because": "a\nb", "role": "leader", "leader": null,
            "followers": [{"behind_bytes": 0, "node_id": 2}, {"behind_bytes": 7340032, "node_id": 3}],
        });
        let expected = "role               leader\n\
                        leader             -\n\
                        end_lsn            5\n\
                        because            a b\n\
                        followers          node_id 2, behind_bytes 0\n\
                        followers          node_id 3, behind_bytes 7340032 (7.00 MiB)\n";
        assert_eq!(to_lines(&result), expected);
    }
}
