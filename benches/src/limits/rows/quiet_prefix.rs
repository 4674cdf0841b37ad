//! The bytes that a server reads for a quiet prefix in a busy log, beside the same stream by name.
//!
//! The only stream of the prefix has 20 short records. After each of them, another stream has
//! 10 MB. The server restarts before each turn, so that it has nothing of an earlier read in its
//! memory. The scrub is off, because its reads would count too.

use std::time::Duration;

use cairnlog_benches::cluster::{Cluster, ClusterConfig};
use cairnlog_benches::machine::bytes_read_by;
use cairnlog_benches::report::{Goal, Unit::Bytes};
use cairnlog_benches::{Result, approximate, http};
use serde_json::Value;

use crate::row::{Experiment, Figure, Row, WARM_UP};
use crate::setup::Setup;

pub(super) const ROW: Row = Row {
    name: "streams-prefix",
    title: "bytes that the server reads for 20 records in a log of 200 MB",
    cases: &[
        &[Figure { name: "by prefix, `/v1/log/records`", unit: Bytes }],
        &[Figure { name: BY_NAME, unit: Bytes }],
    ],
    goals: &[Goal::ratio_at_most(1.5, BY_NAME)],
    has_one_round: false,
    prepare: |setup| Ok(Box::new(QuietPrefix::prepare(setup)?)),
};

const PREFIX_CASE: usize = 0;
const BY_NAME: &str = "by name, `/v1/streams/NAME/records`";
const CONFIG: ClusterConfig =
    ClusterConfig { name: "quiet-prefix", nodes: 1, retain: None, elects: false };
const QUIET_STREAM: &str = "orders/1";
const QUIET_RECORDS: usize = 20;
const QUIET_RECORD_BYTES: usize = 8;
/// Records of the busy stream after each record of the quiet stream.
const BUSY_RECORDS: usize = 10_000;
const BUSY_RECORD_BYTES: usize = 1000;
const REQUESTS_MAX: usize = 1000;

struct QuietPrefix {
    cluster: Cluster,
}

impl QuietPrefix {
    fn prepare(setup: &Setup) -> Result<Self> {
        let quiet = setup.write_lines("quiet", 1, QUIET_RECORD_BYTES)?;
        let busy = setup.write_lines("busy", BUSY_RECORDS, BUSY_RECORD_BYTES)?;
        let mut cluster = setup.cluster(CONFIG)?;
        // Otherwise the figures depend on how far packing has come before the first turn.
        cluster.restart_node(1, &["--pack", "off"])?;
        for _ in 0..QUIET_RECORDS {
            cluster.run(&["append", "--create", "--stream", QUIET_STREAM, "--input", &quiet])?;
            cluster.run(&["append", "--create", "--stream", "busy", "--input", &busy])?;
        }
        Ok(Self { cluster })
    }

    /// Reads the prefix to the end of the log. Returns the number of records.
    fn read_by_prefix(&self) -> Result<usize> {
        let mut records = 0;
        let mut after = String::new();
        for _ in 0..REQUESTS_MAX {
            let page = self.get(&format!("/v1/log/records?prefix=orders/{after}"))?;
            records += record_count(&page);
            if page["has_more"] != true {
                return Ok(records);
            }
            after = format!("&after={}", page["after"].as_str().ok_or("a page has no `after`")?);
        }
        Err(format!("the prefix has no end after {REQUESTS_MAX} requests").into())
    }

    /// Reads the stream to its end. Returns the number of records.
    fn read_by_name(&self) -> Result<usize> {
        let mut records = 0;
        for _ in 0..REQUESTS_MAX {
            let page = self.get(&format!("/v1/streams/orders%2F1/records?seq_num={records}"))?;
            records += record_count(&page);
            if records >= QUIET_RECORDS {
                break;
            }
        }
        Ok(records)
    }

    fn get(&self, path: &str) -> Result<Value> {
        match http::get(self.cluster.http_port_of(1), path)? {
            (200, body) => Ok(serde_json::from_str(&body)?),
            (code, body) => Err(format!("GET {path} failed with status {code}: {body}").into()),
        }
    }
}

fn record_count(page: &Value) -> usize {
    page["records"].as_array().map_or(0, Vec::len)
}

impl Experiment for QuietPrefix {
    fn measure(&mut self, case: usize, _duration: Duration) -> Result<Vec<f64>> {
        self.cluster.restart_node(1, &["--scrub-bytes-per-second", "0"])?;
        // What the server reads to open its streams does not count.
        self.cluster.run(&["stream", "info", QUIET_STREAM])?;
        std::thread::sleep(WARM_UP);

        let server = self.cluster.process_of(1)?;
        let bytes_before = bytes_read_by(server)?;
        let records =
            if case == PREFIX_CASE { self.read_by_prefix()? } else { self.read_by_name()? };
        if records != QUIET_RECORDS {
            return Err(format!("the server returned {records} of {QUIET_RECORDS} records").into());
        }
        Ok(vec![approximate(bytes_read_by(server)? - bytes_before)])
    }
}
