//! Keeps the last five minutes of a node's throughput and append latency, for the charts of the web
//! UI. Latency covers only the appends that the node handled as the leader.
//!
//! Bounds: [`SAMPLES_MAX`] samples.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use cairnlog_health::{Growth, highest, replicas_of};
use cairnlog_replication::Status;
use cairnlog_server::frontend::now_ms;
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::NodeSnapshot;

/// The time between two samples.
pub(super) const INTERVAL: Duration = Duration::from_secs(1);
const SAMPLES_MAX: usize = 300;

/// The newest samples of a node.
#[derive(Debug, Default)]
pub(super) struct History(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// Oldest first.
    samples: VecDeque<Sample>,
    /// Turns the commit LSN of each log into the number of records since the previous sample.
    record_growth: Growth,
    /// Turns the byte counter of each log into the number of bytes since the previous sample.
    byte_growth: Growth,
}

/// The measurements for one interval. Throughput is summed over all of the node's logs, and latency
/// is taken from the slowest log.
#[derive(Debug)]
struct Sample {
    records: u64,
    bytes: u64,
    append_p50_ms: Option<f64>,
    append_p99_ms: Option<f64>,
}

impl History {
    /// Adds a sample for the time since the previous call.
    pub(super) fn add_sample(&self, observed: &NodeSnapshot) {
        let replicas = replicas_of(&observed.status);
        let mut commit_lsns = BTreeMap::new();
        for replica in replicas.iter().filter(|replica| replica.is_open()) {
            commit_lsns.insert(replica.log, replica.status.commit_lsn);
        }
        let written_bytes = written_bytes(&observed.status);
        let statuses: Vec<&Status> = replicas.iter().map(|replica| replica.status).collect();

        let mut state = self.0.lock();
        let sample = Sample {
            records: state.record_growth.advance(commit_lsns),
            bytes: state.byte_growth.advance(written_bytes),
            append_p50_ms: highest(&statuses, |status| status.append_p50_ms),
            append_p99_ms: highest(&statuses, |status| status.append_p99_ms),
        };
        if state.samples.len() == SAMPLES_MAX {
            state.samples.pop_front();
        }
        state.samples.push_back(sample);
    }

    /// Returns the samples as one time series for each field, oldest first.
    pub(super) fn to_json(&self) -> Value {
        let state = self.0.lock();
        let series =
            |field: fn(&Sample) -> Value| state.samples.iter().map(field).collect::<Value>();
        json!({
            "end_ms": now_ms(),
            "interval_ms": u64::try_from(INTERVAL.as_millis()).unwrap_or(u64::MAX),
            "records": series(|sample| sample.records.into()),
            "bytes": series(|sample| sample.bytes.into()),
            "append_p50_ms": series(|sample| sample.append_p50_ms.into()),
            "append_p99_ms": series(|sample| sample.append_p99_ms.into()),
        })
    }
}

/// Returns the total number of bytes that each log has written, by log number.
#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a count")]
fn written_bytes(node: &Status) -> BTreeMap<u32, u64> {
    let mut bytes_by_log = BTreeMap::new();
    for (log, status) in node.all_logs() {
        let counter = status.counters.iter().find(|(name, ..)| *name == "batch_bytes_total");
        if let Some(&(_name, _help, bytes)) = counter {
            bytes_by_log.insert(log, bytes as u64);
        }
    }
    bytes_by_log
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_have_rates_and_latencies() {
        let history = History::default();
        let mut status = Status {
            log_id: Some(1),
            counters: vec![("batch_bytes_total", "", 0.0)],
            ..Status::default()
        };
        history.add_sample(&status.clone().into());
        status.commit_lsn = 500;
        status.append_p99_ms = Some(1.5);
        status.counters = vec![("batch_bytes_total", "", 4096.0)];
        history.add_sample(&status.into());
        let json = history.to_json();
        assert_eq!((&json["records"], &json["bytes"][1]), (&json!([0, 500]), &json!(4096)));
        assert_eq!(json["append_p99_ms"], json!([null, 1.5]));
    }
}
