//! Formats the JSON result of a command for a person: numbers have units, nested keys are joined by
//! dots, and lists of objects are tables below the other facts.

use serde_json::{Map, Value};

use super::{in_display_order, plain};
use crate::output::{human, table};

/// The endings of keys that hold Unix times. Other keys that end in `_ms` hold durations.
const TIME_KEY_ENDINGS: [&str; 10] = [
    "_at_ms",
    "created_ms",
    "ends_ms",
    "horizon_ms",
    "last_record_ms",
    "listed_ms",
    "starts_ms",
    "time_ms",
    "until_ms",
    "verified_ms",
];

pub(super) fn to_text(facts: &Map<String, Value>) -> String {
    let mut page = Page::default();
    page.add_object("", facts);
    table(&page.lines) + &page.tables.concat()
}

#[derive(Default)]
struct Page {
    lines: Vec<[String; 2]>,
    tables: Vec<String>,
}

impl Page {
    fn add_object(&mut self, prefix: &str, facts: &Map<String, Value>) {
        for (key, value) in shown(facts) {
            let name = format!("{prefix}{}", label(key));
            match value {
                Value::Object(inner) => self.add_object(&format!("{name}."), inner),
                Value::Array(entries) if has_objects(value) => self.add_list(&name, entries),
                value => self.lines.push([name, format_value(key, value)]),
            }
        }
    }

    fn add_list(&mut self, name: &str, entries: &[Value]) {
        let objects: Vec<_> = entries.iter().filter_map(Value::as_object).collect();
        if objects.iter().any(|object| object.values().any(has_objects)) {
            // Such entries do not fit into one row.
            for object in objects {
                self.tables.push(format!("\n{name}:\n{}", to_text(object)));
            }
            return;
        }
        let mut keys: Vec<&str> = Vec::new();
        for (key, _) in objects.iter().copied().flat_map(shown) {
            if !keys.contains(&key.as_str()) {
                keys.push(key);
            }
        }
        let heads: Vec<String> = keys.iter().map(|key| label(key).to_owned()).collect();
        let mut rows = vec![heads];
        for entry in entries {
            rows.push(keys.iter().map(|key| format_value(key, &entry[*key])).collect());
        }
        self.tables.push(format!("\n{name}:\n{}", table(&rows)));
    }
}

fn has_objects(value: &Value) -> bool {
    value.is_object() || value.get(0).is_some_and(Value::is_object)
}

/// Leaves out a number that the result also has as text, such as `last_record_ms`.
fn shown(facts: &Map<String, Value>) -> impl Iterator<Item = (&String, &Value)> {
    in_display_order(facts).filter(move |(key, _)| {
        key.strip_suffix("_ms").is_none_or(|text_key| !facts.contains_key(text_key))
    })
}

/// The label for a JSON key: the key without its unit. `whole` is shown as `intact`; the key itself
/// is released, and cannot be renamed.
fn label(key: &str) -> &str {
    if key == "whole" {
        return "intact";
    }
    key.strip_suffix("_ms").or_else(|| key.strip_suffix("_seconds")).unwrap_or(key)
}

fn format_value(key: &str, value: &Value) -> String {
    if let Value::Array(entries) = value {
        let entries: Vec<String> = entries.iter().map(plain).collect();
        return if entries.is_empty() { "-".to_owned() } else { entries.join(", ") };
    }
    let is_time = TIME_KEY_ENDINGS.iter().any(|ending| key.ends_with(ending));
    match value.as_u64() {
        Some(0) if is_time => "-".to_owned(),
        Some(time_ms) if is_time => human::time(time_ms),
        Some(ms) if key.ends_with("_ms") => human::duration(ms),
        Some(seconds) if key.ends_with("_seconds") => human::seconds(seconds),
        Some(bytes) if key.ends_with("bytes") || key.ends_with("bytes_max") => human::size(bytes),
        // A fraction, or a negative number.
        None if value.is_number() && key.ends_with("_ms") => format!("{value}ms"),
        _ => plain(value),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_person_gets_units_and_tables() {
        let result = json!({
            "backup": {"age_ms": 90_000, "verified_ms": 1_718_452_807_000_u64},
            "clock_ahead_ms": -3,
            "followers": [{"behind_bytes": 7_340_032, "node_id": 2}, {"node_id": 3}],
            "last_record": "noon",
            "last_record_ms": 7,
            "members": [1, 2, 3, 4],
            "whole": true,
        });
        let expected = format!(
            "backup.age       1m30s\n\
             backup.verified  {}\n\
             clock_ahead      -3ms\n\
             last_record      noon\n\
             members          1, 2, 3, 4\n\
             intact           true\n\
             \n\
             followers:\n\
             node_id  behind_bytes\n\
             2        7.00 MiB\n\
             3        -\n",
            human::time(1_718_452_807_000)
        );
        assert_eq!(to_text(result.as_object().unwrap()), expected);
    }
}
