//! The last minutes of a node: its throughput, and the latency of the appends that it made as the
//! leader.
//!
//! Bounds: [`SAMPLES_MAX`] samples.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use cairnlog_replication::events::now_ms;
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::router::Observed;
use crate::health::{Growth, highest, replicas_of};

pub(super) const INTERVAL: Duration = Duration::from_secs(1);
const SAMPLES_MAX: usize = 300;

/// See the module documentation.
#[derive(Debug, Default)]
pub(crate) struct History(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// Objects. `to_json` has a list for each of their fields.
    samples: VecDeque<Value>,
    records: Growth,
    bytes: Growth,
}

impl History {
    /// Adds a sample: the sum of the throughput of all logs, and the latency of the slowest one.
    pub(super) fn sample(&self, observed: &Observed) {
        let replicas = replicas_of(&observed.status);
        let mut commit_lsns = BTreeMap::new();
        for replica in replicas.iter().filter(|replica| replica.is_open()) {
            commit_lsns.extend(replica.status["commit_lsn"].as_u64().map(|lsn| (replica.log, lsn)));
        }
        let batch_bytes = observed.counts.iter().filter_map(|counts| {
            let (.., bytes) =
                counts.counters.iter().find(|(name, ..)| *name == "batch_bytes_total")?;
            #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a count")]
            Some((counts.log, *bytes as u64))
        });
        let statuses: Vec<&Value> = replicas.iter().map(|replica| replica.status).collect();
        let mut state = self.0.lock();
        let sample = json!({
            "records": state.records.advance(commit_lsns),
            "bytes": state.bytes.advance(batch_bytes.collect()),
            "append_p50_ms": highest(&statuses, "append_p50_ms"),
            "append_p99_ms": highest(&statuses, "append_p99_ms"),
        });
        if state.samples.len() == SAMPLES_MAX {
            state.samples.pop_front();
        }
        state.samples.push_back(sample);
    }

    /// The samples, oldest first.
    pub(super) fn to_json(&self) -> Value {
        let state = self.0.lock();
        let all = |name: &str| state.samples.iter().map(|one| one[name].clone()).collect::<Value>();
        json!({
            "end_ms": now_ms(),
            "interval_ms": u64::try_from(INTERVAL.as_millis()).unwrap_or(u64::MAX),
            "records": all("records"),
            "bytes": all("bytes"),
            "append_p50_ms": all("append_p50_ms"),
            "append_p99_ms": all("append_p99_ms"),
        })
    }
}

#[cfg(test)]
mod tests {
    use cairnlog_replication::Status;

    use super::*;

    #[test]
    fn samples_have_rates_and_latencies() {
        let history = History::default();
        let mut status = Status::default();
        status.log_id = Some(1);
        status.counters = vec![("batch_bytes_total", "", 0.0)];
        history.sample(&status.clone().into());
        status.commit_lsn = 500;
        status.append_p99_ms = Some(1.5);
        status.counters = vec![("batch_bytes_total", "", 4096.0)];
        history.sample(&status.into());
        let json = history.to_json();
        assert_eq!((&json["records"], &json["bytes"][1]), (&json!([0, 500]), &json!(4096)));
        assert_eq!(json["append_p99_ms"], json!([null, 1.5]));
    }
}
