//! A server of the crate s2-lite, whose object store is a directory. It acknowledges an append
//! when that store has it, and writes and syncs every 5 ms.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;

use cairnlog_benches::process::{Supervisor, free_port, wait_until};
use cairnlog_benches::{Result, http};
use serde_json::json;

use super::BASIN;
use crate::setup::Setup;

/// When it is dropped, the server is killed and its files are removed.
pub(super) struct S2Lite {
    pub(super) port: u16,
    supervisor: Arc<Supervisor>,
    process: u32,
    dir: PathBuf,
}

impl S2Lite {
    pub(super) fn start(setup: &Setup) -> Result<Self> {
        let program = setup.s2_lite.as_ref().ok_or("--s2-lite is not set")?;
        let supervisor = Arc::clone(&setup.supervisor);
        let dir = supervisor.make_dir("s2-lite")?;
        let basin = json!({"name": BASIN, "config": {"create_stream_on_append": true}});
        fs::write(dir.join("basins.json"), json!({"basins": [basin]}).to_string())?;
        fs::create_dir(dir.join("store"))?;

        let port = free_port()?;
        let mut command = Command::new(program);
        command.arg("--port").arg(port.to_string());
        command.arg("--local-root").arg(dir.join("store"));
        command.arg("--init-file").arg(dir.join("basins.json"));
        let process = supervisor.start_server(&mut command, &dir.join("log"))?;

        let server = Self { port, supervisor, process, dir };
        wait_until("s2-lite", || Ok(http::get(port, "/health")?.0 == 200))?;
        Ok(server)
    }
}

impl Drop for S2Lite {
    fn drop(&mut self) {
        // Fails if the supervisor has already stopped the server.
        let _stopped = self.supervisor.kill(self.process);
        let _removed = fs::remove_dir_all(&self.dir);
    }
}
