//! One client reads a whole log, beside a bare QUIC stream of the same size.
//!
//! The clock starts when the connection exists. Before, the node has time to write parity, so that
//! this does not slow down the reads. Packing is off.

use std::thread;
use std::time::Duration;

use cairnlog_benches::Result;
use cairnlog_benches::cluster::{Cluster, ClusterConfig};
use cairnlog_benches::process::Helper;
use cairnlog_benches::report::{Goal, Unit::BytesPerSecond};

use crate::row::{Experiment, Figure, Row};
use crate::setup::{Setup, fill};

pub(super) const ROW: Row = Row {
    name: "read",
    title: "sequential read of 512 MiB, 1 KiB, one client",
    cases: &[
        &[Figure { name: "Cairnlog", unit: BytesPerSecond }],
        &[Figure { name: "bare QUIC stream", unit: BytesPerSecond }],
    ],
    goals: &[Goal::ratio_at_least(0.8, "bare QUIC stream")],
    has_one_round: false,
    prepare: |setup| Ok(Box::new(Reading::prepare(setup)?)),
};

const CONFIG: ClusterConfig = ClusterConfig { name: "read", nodes: 1, retain: None, elects: false };
const LOG_BYTES: u32 = 512 << 20;
/// The scrub reads 64 MiB/s by default, so it needs 8 s for the log.
const PARITY_TIME: Duration = Duration::from_secs(10);

struct Reading {
    _cluster: Cluster,
    reader: Helper,
    _server: Helper,
    client: Helper,
}

impl Reading {
    fn prepare(setup: &Setup) -> Result<Self> {
        let mut cluster = setup.cluster(CONFIG)?;
        // The load repeats its records, so they would pack into almost nothing.
        cluster.restart_node(1, &["--pack", "off"])?;
        fill(&cluster, LOG_BYTES.into())?;
        thread::sleep(PARITY_TIME);
        let tls = cluster.client_tls();
        let address = cluster.addresses().join(",");
        let (reader, _) = setup.helper(["reader".as_ref(), tls.as_os_str(), address.as_ref()])?;
        let (server, client) = setup.bare_quic()?;
        Ok(Self { _cluster: cluster, reader, _server: server, client })
    }
}

impl Experiment for Reading {
    fn measure(&mut self, case: usize, _duration: Duration) -> Result<Vec<f64>> {
        if case == 1 {
            let elapsed_ns: f64 = self.client.ask(&format!("bulk {LOG_BYTES}"))?.parse()?;
            return Ok(vec![f64::from(LOG_BYTES) / elapsed_ns * 1e9]);
        }
        let response = self.reader.ask("read")?;
        let (bytes, elapsed_ns) =
            response.split_once(' ').ok_or("the answer of the reader has no time")?;
        let bytes: f64 = bytes.parse()?;
        let elapsed_ns: f64 = elapsed_ns.parse()?;
        if bytes < f64::from(LOG_BYTES) {
            return Err(format!("the client read {bytes} of {LOG_BYTES} bytes").into());
        }
        Ok(vec![bytes / elapsed_ns * 1e9])
    }
}
