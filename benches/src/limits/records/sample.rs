//! The records of an append, for each way into a stream.

use std::iter;

use cairnlog_datadir::wall_clock::now_ms;
use cairnlog_engine::streams::NewRecord;
use serde_json::json;

const BODY_BYTES: usize = 100;
const KEY: &str = "customer-042";
const HEADERS: [(&str, &str); 2] = [("trace-id", "4bf92f3577b34da6"), ("event", "order-saved")];
/// In the S2 API, the key is a first header.
pub(super) const S2_HEADERS: [(&str, &str); 3] = [("cairnlog-key", KEY), HEADERS[0], HEADERS[1]];

/// What a record consists of. Both shapes have 160 B, if a timestamp counts as 8 B.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Shape {
    /// Only a body.
    Plain,
    /// A body of 100 B, a key, two headers, and the current time as its timestamp.
    Whole,
}

/// The content of each append of a load.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sample {
    pub(crate) shape: Shape,
    /// The number of records in the append.
    pub(crate) records: usize,
}

impl Sample {
    pub(super) fn body(self) -> String {
        let header_bytes: usize =
            HEADERS.iter().map(|(name, value)| name.len() + value.len()).sum();
        let body_bytes = match self.shape {
            Shape::Plain => BODY_BYTES + KEY.len() + header_bytes + size_of::<u64>(),
            Shape::Whole => BODY_BYTES,
        };
        "x".repeat(body_bytes)
    }

    /// Builds the records of [`Shape::Whole`] one by one, as an application does.
    pub(super) fn whole_records(self, body: &[u8]) -> impl Iterator<Item = NewRecord<'_>> {
        let timestamp = now_ms();
        let build = move || {
            let record = NewRecord::new(body).key(KEY).timestamp(timestamp);
            HEADERS.iter().fold(record, |record, (name, value)| record.header(name, value))
        };
        iter::repeat_with(build).take(self.records)
    }

    /// The body of a request to the S2 API.
    pub(super) fn to_json(self) -> String {
        let record = match self.shape {
            Shape::Plain => json!({"body": self.body()}),
            Shape::Whole => {
                json!({"body": self.body(), "headers": S2_HEADERS, "timestamp": now_ms()})
            }
        };
        json!({"records": vec![record; self.records]}).to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_shapes_have_the_documented_length() {
        let body_bytes = |shape| Sample { shape, records: 1 }.body().len();
        assert_eq!([body_bytes(Shape::Plain), body_bytes(Shape::Whole)], [160, 100]);
    }
}
