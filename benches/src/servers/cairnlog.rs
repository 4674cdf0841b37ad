//! Cairnlog as a target: three nodes, and one connection with all appends in flight.
//!
//! Quorum: an append is durable on two of three nodes. Local: it is durable on the leader. The
//! nodes drop old records, so that the disk does not fill up.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use cairnlog_benches::Result;
use cairnlog_benches::cluster::{Cluster, ClusterConfig, Load};
use cairnlog_benches::process::Supervisor;
use cairnlog_benches::report::Figures;

use crate::target::Target;
use crate::workload::{Level, Workload};

/// The running nodes.
pub(crate) struct Cairnlog {
    cluster: Cluster,
    processes: Vec<u32>,
}

impl Cairnlog {
    /// Starts the nodes. `name` is the name of their directory.
    pub(crate) fn start(
        supervisor: &Arc<Supervisor>,
        program: &Path,
        name: &'static str,
    ) -> Result<Self> {
        let config = ClusterConfig { name, nodes: 3, retain: Some("256MiB"), elects: false };
        let cluster = Cluster::start(supervisor, program, config)?;
        let processes = cluster.processes();
        Ok(Self { cluster, processes })
    }
}

impl Target for Cairnlog {
    fn processes(&self) -> &[u32] {
        &self.processes
    }

    fn measure(&mut self, workload: &Workload, duration: Duration) -> Result<Figures> {
        let ack = match workload.level {
            Level::Quorum => "quorum",
            Level::Local => "local",
        };
        let record_bytes = workload.record_bytes;
        let in_flight = workload.in_flight;
        Ok(self.cluster.load(Load { ack, record_bytes, in_flight }, duration)?.figures)
    }
}
