//! Redis as a target: a primary and two replicas, with `appendfsync always`.
//!
//! Quorum: XADD, then `WAIT 1 0` on the same connection. The primary syncs its file before it
//! responds, and a replica before it confirms. The manual does not promise the latter, but the
//! event loop does it. `WAITAOF 1 1 0` promises it from Redis 7.2 on, and is a target of its own.
//! Local: XADD alone. Each append in flight has its own connection, because WAIT blocks the
//! connection.
//!
//! Redis writes no snapshots (`save ""`). Before each turn, the stream is emptied and the
//! append-only file rewritten.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use cairnlog_benches::Result;
use cairnlog_benches::load::record_of;
use cairnlog_benches::process::{Supervisor, free_port, wait_until};
use cairnlog_benches::report::Figures;

use crate::resp::{self, Wait};
use crate::target::Target;
use crate::workload::{Level, Workload};

const NODES: usize = 3;

/// The running nodes.
pub(crate) struct Redis {
    supervisor: Arc<Supervisor>,
    /// The first is the primary.
    ports: Vec<u16>,
    processes: Vec<u32>,
    /// How an append waits for a quorum.
    wait: Wait,
}

impl Redis {
    pub(crate) fn start(supervisor: Arc<Supervisor>, wait: Wait) -> Result<Self> {
        let dir =
            supervisor.make_dir(if wait == Wait::Synced { "redis-waitaof" } else { "redis" })?;
        let mut redis = Self { supervisor, ports: Vec::new(), processes: Vec::new(), wait };
        for node in 1..=NODES {
            redis.start_node(&dir, node)?;
        }
        wait_until("Redis", || {
            let info = redis.ask(redis.ports[0], &["INFO", "replication"])?;
            Ok(info.matches("state=online").count() == NODES - 1)
        })?;
        if wait == Wait::Synced && !redis.has_waitaof()? {
            for &process in &redis.processes {
                redis.supervisor.kill(process)?;
            }
            return Err("WAITAOF needs Redis 7.2 or later".into());
        }
        Ok(redis)
    }

    fn has_waitaof(&self) -> Result<bool> {
        Ok(self.ask(self.ports[0], &["COMMAND", "INFO", "WAITAOF"])?.contains("waitaof"))
    }

    fn start_node(&mut self, dir: &Path, node: usize) -> Result<()> {
        let own_dir = dir.join(node.to_string());
        fs::create_dir(&own_dir)?;
        let port = free_port()?;
        let mut server = Command::new("redis-server");
        server.args(["--bind", "127.0.0.1", "--port", &port.to_string()]);
        server.arg("--dir").arg(own_dir);
        server.args(["--appendonly", "yes", "--appendfsync", "always", "--save", ""]);
        server.args(["--auto-aof-rewrite-percentage", "0", "--repl-diskless-sync-delay", "0"]);
        if let Some(primary) = self.ports.first() {
            server.args(["--replicaof", "127.0.0.1", &primary.to_string()]);
        }
        self.processes
            .push(self.supervisor.start_server(&mut server, &dir.join(format!("{node}.log")))?);
        self.ports.push(port);
        wait_until("Redis", || Ok(self.ask(port, &["PING"])?.trim() == "PONG"))
    }

    fn ask(&self, port: u16, words: &[&str]) -> Result<String> {
        let mut client = Command::new("redis-cli");
        client.args(["-h", "127.0.0.1", "-e", "-p", &port.to_string()]);
        self.supervisor.run(client.args(words))
    }
}

impl Target for Redis {
    fn processes(&self) -> &[u32] {
        &self.processes
    }

    /// Empties the stream, and rewrites the append-only files.
    fn prepare(&mut self) -> Result<()> {
        self.ask(self.ports[0], &["DEL", resp::STREAM])?;
        for &port in &self.ports {
            wait_until("Redis", || Ok(self.ask(port, &["EXISTS", resp::STREAM])?.trim() == "0"))?;
            self.ask(port, &["BGREWRITEAOF"])?;
            wait_until("Redis", || {
                let info = self.ask(port, &["INFO", "persistence"])?;
                let is_idle = |name| info.contains(&format!("{name}:0"));
                Ok(is_idle("aof_rewrite_in_progress") && is_idle("aof_rewrite_scheduled"))
            })?;
        }
        Ok(())
    }

    fn measure(&mut self, workload: &Workload, duration: Duration) -> Result<Figures> {
        let record = record_of(workload.record_bytes);
        let wait = match workload.level {
            Level::Quorum => self.wait,
            Level::Local => Wait::Nothing,
        };
        resp::drive(self.ports[0], workload.in_flight, wait, &record, duration)
    }
}
