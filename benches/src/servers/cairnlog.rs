//! Cairnlog as a target: three nodes, and one connection with all appends in flight.
//!
//! Quorum: an append is durable on two of three nodes. Local: it is durable on the leader.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use cairnlog_benches::Result;
use cairnlog_benches::cluster::{Cluster, ClusterConfig, Destination, Load};
use cairnlog_benches::process::Supervisor;
use cairnlog_benches::report::Figures;

use crate::target::Target;
use crate::workload::{Level, Workload};

const STREAM: &str = "log";

/// The running nodes.
pub(crate) struct Cairnlog {
    cluster: Cluster,
    processes: Vec<u32>,
    destination: Destination,
}

impl Cairnlog {
    /// Starts nodes with default settings, so their log grows. Appends go to a stream. `name` is
    /// the name of their directory.
    pub(crate) fn with_stream(
        supervisor: &Arc<Supervisor>,
        program: &Path,
        name: &'static str,
    ) -> Result<Self> {
        let config = ClusterConfig { name, nodes: 3, retain: None, elects: true };
        let cluster = Cluster::start(supervisor, program, config)?;
        cluster.create_stream(STREAM)?;
        let processes = cluster.processes();
        Ok(Self { cluster, processes, destination: Destination::Stream(STREAM) })
    }

    /// Starts nodes without streams, which keep 256 MiB and recycle their segments. `name` is the
    /// name of their directory.
    pub(crate) fn recycling(
        supervisor: &Arc<Supervisor>,
        program: &Path,
        name: &'static str,
    ) -> Result<Self> {
        let config = ClusterConfig { name, nodes: 3, retain: Some("256MiB"), elects: false };
        let cluster = Cluster::start(supervisor, program, config)?;
        let processes = cluster.processes();
        Ok(Self { cluster, processes, destination: Destination::Log(1) })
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
        let load = Load { ack, record_bytes, in_flight: workload.in_flight };
        Ok(self.cluster.load_on(self.destination, load, duration)?.figures)
    }
}
