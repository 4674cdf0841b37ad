//! Formats the JSON answer of a server as text: one line for each key, and for each entry of a
//! list.

use std::fmt::Write;

use serde_json::{Map, Value};

use crate::args::Format;
use crate::exit::Failure;
use crate::output::{self, readable, without_controls};

/// Keys that come first, in this order.
const FIRST: &str = "node_id role leader epoch first_lsn commit_lsn durable_lsn end_lsn degraded";
const KEY_WIDTH: usize = 18;

/// Prints an answer.
pub(super) fn print(answer: &Value, format: Format) -> Result<(), Failure> {
    output::print_as(format, &without_controls(&to_text(answer)), answer)
}

/// Formats an answer.
pub(super) fn to_text(answer: &Value) -> String {
    let mut text = String::new();
    let Value::Object(facts) = answer else {
        return format!("{}\n", plain(answer));
    };
    for (key, value) in in_order(facts) {
        let lines: Vec<String> = match value {
            Value::Array(entries) => entries.iter().map(on_one_line).collect(),
            Value::Object(_) => vec![on_one_line(value)],
            value => vec![fact(key, value)],
        };
        for line in lines {
            // Writing to a string does not fail.
            let _ = writeln!(text, "{key:KEY_WIDTH$} {line}");
        }
    }
    text
}

fn on_one_line(value: &Value) -> String {
    let Value::Object(facts) = value else { return plain(value) };
    let pairs = in_order(facts).map(|(key, value)| format!("{key} {}", fact(key, value)));
    pairs.collect::<Vec<_>>().join(", ")
}

fn in_order(facts: &Map<String, Value>) -> impl Iterator<Item = (&String, &Value)> {
    let first = FIRST.split(' ').filter_map(|key| facts.get_key_value(key));
    first.chain(facts.iter().filter(|(key, _)| !FIRST.split(' ').any(|first| first == *key)))
}

/// The value of a key. Large numbers of bytes are readable.
fn fact(key: &str, value: &Value) -> String {
    match value.as_u64().filter(|_| key.ends_with("bytes")) {
        Some(bytes) => readable(bytes),
        None => plain(value),
    }
}

/// A value on one line.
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
        let answer = json!({
            "end_lsn": 5, "because": "a\nb", "role": "leader", "leader": null,
            "followers": [{"behind_bytes": 0, "node_id": 2}, {"behind_bytes": 7340032, "node_id": 3}],
        });
        let expected = "role               leader\n\
                        leader             -\n\
                        end_lsn            5\n\
                        because            a b\n\
                        followers          node_id 2, behind_bytes 0\n\
                        followers          node_id 3, behind_bytes 7340032 (7.00 MiB)\n";
        assert_eq!(to_text(&answer), expected);
    }
}
