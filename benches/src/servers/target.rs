//! The trait of all targets: three running nodes, and a load on them.

use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use cairnlog_benches::Result;
use cairnlog_benches::process::Supervisor;
use cairnlog_benches::report::Figures;

use crate::cairnlog::Cairnlog;
use crate::nats::{self, Nats, SyncInterval};
use crate::postgres::Postgres;
use crate::probe::Probe;
use crate::redis::Redis;
use crate::resp::Wait;
use crate::workload::{Kind, Workload};

/// Load before the clock starts.
pub(crate) const WARM_UP: Duration = Duration::from_millis(500);

/// Three running nodes.
pub(crate) trait Target {
    /// The process ids of the nodes. The CPU time of their children counts too.
    fn processes(&self) -> &[u32];

    /// Runs before each turn, and does not count.
    fn prepare(&mut self) -> Result<()> {
        Ok(())
    }

    /// Runs `workload` for `WARM_UP`, and then measures it for `duration`.
    fn measure(&mut self, workload: &Workload, duration: Duration) -> Result<Figures>;
}

/// Name and version, as the server prints them.
pub(crate) fn version(kind: Kind, supervisor: &Supervisor, cairnlog: &Path) -> Result<String> {
    let program = match kind {
        Kind::Cairnlog | Kind::CairnlogRecycled => cairnlog.to_path_buf(),
        Kind::NatsAlways | Kind::NatsDefault => nats::PROGRAM.into(),
        Kind::Redis | Kind::RedisWaitaof => "redis-server".into(),
        Kind::Postgres => crate::postgres::programs()?.join("postgres"),
        Kind::Probe => return Ok(format!("servers {}", env!("CARGO_PKG_VERSION"))),
    };
    let output = supervisor.run(Command::new(program).arg("--version"))?;
    Ok(output.lines().next().unwrap_or_default().trim().to_owned())
}

/// Starts the nodes, and returns when they are ready.
pub(crate) fn start(
    kind: Kind,
    supervisor: &Arc<Supervisor>,
    cairnlog: &Path,
) -> Result<Box<dyn Target>> {
    Ok(match kind {
        Kind::Cairnlog => Box::new(Cairnlog::with_stream(supervisor, cairnlog, "cairnlog")?),
        Kind::CairnlogRecycled => Box::new(Cairnlog::recycling(supervisor, cairnlog, "recycled")?),
        Kind::NatsAlways => Box::new(Nats::start(supervisor, SyncInterval::Always)?),
        Kind::NatsDefault => Box::new(Nats::start(supervisor, SyncInterval::Default)?),
        Kind::Redis => Box::new(Redis::start(Arc::clone(supervisor), Wait::Confirmed)?),
        Kind::RedisWaitaof => Box::new(Redis::start(Arc::clone(supervisor), Wait::Synced)?),
        Kind::Postgres => Box::new(Postgres::start(Arc::clone(supervisor))?),
        Kind::Probe => Box::new(Probe::new(Arc::clone(supervisor))?),
    })
}
