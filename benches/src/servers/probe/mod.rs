//! The bare probe as a target: what QUIC and the disk allow on three nodes, without a log.
//!
//! Like Cairnlog, the leader pads each batch to whole blocks, sends it to both followers, and
//! responds when two of the three nodes have written it durably to a file that grows. Each node has
//! one thread for the network and one for the disk. Socket, TLS and QUIC settings are Cairnlog's.
//!
//! There is nothing else: no framing of records, checksum, index, heartbeat, election or recovery.
//! One response acknowledges all appends of a batch. Each turn has new nodes and files.

mod client;
mod disk;
mod link;
mod node;
#[cfg(test)]
mod tests;

use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;
use std::{env, fs, thread};

use cairnlog_benches::Result;
use cairnlog_benches::process::{Supervisor, free_port, wait_until};
use cairnlog_benches::report::Figures;
use clap::Subcommand;
use tokio::runtime::Builder;

use self::disk::Disk;
use crate::target::Target;
use crate::workload::Workload;

/// The subcommand with which this program starts itself.
#[derive(Debug, Subcommand)]
pub(crate) enum Task {
    /// Be a node of the probe. With the ports of two followers, be their leader.
    #[command(hide = true)]
    ProbeNode { file: PathBuf, port: u16, followers: Vec<u16> },
}

impl Task {
    /// Serves one connection. Then waits to be killed, so that its CPU time can still be read.
    pub(crate) fn run(self) -> ! {
        let Self::ProbeNode { file, port, followers } = self;
        let served = run_as_task(async move {
            let endpoint = link::bind(port)?;
            let disk = Disk::create(&file)?;
            match followers[..] {
                [first, second] => node::lead(endpoint, disk, [first, second]).await,
                _ => node::follow(endpoint, disk).await,
            }
        });
        if let Err(error) = served {
            eprintln!("{error}");
        }
        loop {
            thread::park();
        }
    }
}

/// Runs `work` in this thread. It is spawned, because waking the future of `block_on` costs a
/// system call.
fn run_as_task<T: Send + 'static>(
    work: impl Future<Output = Result<T>> + Send + 'static,
) -> Result<T> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(runtime.spawn(work))?
}

/// The running nodes.
pub(crate) struct Probe {
    supervisor: Arc<Supervisor>,
    dir: PathBuf,
    processes: Vec<u32>,
    leader_port: u16,
}

impl Probe {
    /// Makes the directory. The nodes start before each turn.
    pub(crate) fn new(supervisor: Arc<Supervisor>) -> Result<Self> {
        let dir = supervisor.make_dir("probe")?;
        Ok(Self { supervisor, dir, processes: Vec::new(), leader_port: 0 })
    }

    /// Returns the port of the node when it listens.
    fn start_node(&mut self, name: &str, followers: &[u16]) -> Result<u16> {
        let port = free_port()?;
        let file = self.dir.join(name);
        let errors = file.with_extension("log");
        let mut command = Command::new(env::current_exe()?);
        command.arg("probe-node").arg(&file).arg(port.to_string());
        command.args(followers.iter().map(u16::to_string));
        self.processes.push(self.supervisor.start_server(&mut command, &errors)?);
        // A node creates its file after its socket.
        wait_until("the probe", || {
            let error = fs::read_to_string(&errors)?;
            if error.is_empty() { Ok(file.exists()) } else { Err(error.trim().into()) }
        })?;
        Ok(port)
    }
}

impl Target for Probe {
    fn processes(&self) -> &[u32] {
        &self.processes
    }

    fn prepare(&mut self) -> Result<()> {
        for process in self.processes.drain(..) {
            self.supervisor.kill(process)?;
        }
        fs::remove_dir_all(&self.dir)?;
        fs::create_dir(&self.dir)?;
        let followers = [self.start_node("follower-1", &[])?, self.start_node("follower-2", &[])?];
        self.leader_port = self.start_node("leader", &followers)?;
        Ok(())
    }

    fn measure(&mut self, workload: &Workload, duration: Duration) -> Result<Figures> {
        Ok(run_as_task(client::load(self.leader_port, *workload, duration))?.figures())
    }
}
