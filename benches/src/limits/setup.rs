//! What all workloads of `limits` need: clusters, helper processes, filling a log, and waiting for
//! a follower.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{BufWriter, Write};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use cairnlog_benches::Result;
use cairnlog_benches::cluster::{Cluster, ClusterConfig, Follower};
use cairnlog_benches::load::record_of;
use cairnlog_benches::process::{Helper, Supervisor};
use cairnlog_replication::{AppendOptions, Client, ClientConfig, make_development_certificates};
use tokio::runtime::Builder;

use crate::row::RECORD_BYTES;

/// Records in each append of `fill`, and appends in flight.
const FILL_RECORDS: usize = 64;
const FILL_IN_FLIGHT: usize = 64;
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Starts what a workload needs.
#[derive(Clone)]
pub(crate) struct Setup {
    pub(crate) supervisor: Arc<Supervisor>,
    pub(crate) cairnlog: PathBuf,
    pub(crate) s2_lite: Option<PathBuf>,
    /// How long a follower is stopped.
    pub(crate) stopped: Duration,
    tls: PathBuf,
}

impl Setup {
    pub(crate) fn new(
        supervisor: &Arc<Supervisor>,
        cairnlog: &Path,
        s2_lite: Option<PathBuf>,
        stopped: Duration,
    ) -> Result<Self> {
        let tls = supervisor.make_dir("bare-tls")?;
        make_development_certificates(&tls, 1)?;
        let supervisor = Arc::clone(supervisor);
        let cairnlog = cairnlog.to_path_buf();
        Ok(Self { supervisor, cairnlog, s2_lite, stopped, tls })
    }

    pub(crate) fn cluster(&self, config: ClusterConfig) -> Result<Cluster> {
        Cluster::start(&self.supervisor, &self.cairnlog, config)
    }

    /// Writes a file for `cairnlog append --input`, with `lines` lines of `line_bytes` letters
    /// each. Returns its path.
    pub(crate) fn write_lines(
        &self,
        name: &str,
        lines: usize,
        line_bytes: usize,
    ) -> Result<String> {
        let mut letters = record_of(lines * line_bytes);
        for byte in &mut letters {
            *byte = b'a' + *byte % 26;
        }

        let path = self.supervisor.dir().join(name);
        let mut file = BufWriter::new(File::create(&path)?);
        for line in letters.chunks(line_bytes) {
            file.write_all(line)?;
            file.write_all(b"\n")?;
        }
        file.flush()?;
        Ok(path.to_str().ok_or("the path of --dir is not valid UTF-8")?.to_owned())
    }

    /// Starts a helper process. Returns it with its first line.
    pub(crate) fn helper<const WORDS: usize>(
        &self,
        words: [&OsStr; WORDS],
    ) -> Result<(Helper, String)> {
        let mut command = Command::new(std::env::current_exe()?);
        let mut helper = self.supervisor.start_helper(command.args(words))?;
        let ready = helper.receive()?;
        Ok((helper, ready))
    }

    /// Starts a bare QUIC server and its client.
    pub(crate) fn bare_quic(&self) -> Result<(Helper, Helper)> {
        let tls = self.tls.as_os_str();
        let (server, port) = self.helper(["quic-server".as_ref(), tls])?;
        let (client, _ready) = self.helper(["quic-client".as_ref(), tls, port.as_ref()])?;
        Ok((server, client))
    }
}

/// Configuration of a client for `cluster`.
pub(crate) fn client_config(cluster: &Cluster) -> ClientConfig {
    let mut config = ClientConfig::new(cluster.addresses());
    config.tls_folder = Some(cluster.client_tls());
    config
}

/// Appends `bytes` in records of `RECORD_BYTES`. Returns when a quorum has them.
pub(crate) fn fill(cluster: &Cluster, bytes: u64) -> Result<()> {
    let records = vec![record_of(RECORD_BYTES); FILL_RECORDS];
    let appends = bytes / u64::try_from(FILL_RECORDS * RECORD_BYTES)?;
    Builder::new_current_thread().enable_all().build()?.block_on(async {
        let client = Client::connect(client_config(cluster)).await?;
        let mut appender = client.appender(AppendOptions::default()).await?;
        for _ in 0..appends {
            appender.submit(&records).await?;
            if appender.in_flight() >= FILL_IN_FLIGHT {
                appender.next().await.transpose()?;
            }
        }
        while let Some(response) = appender.next().await {
            response?;
        }
        client.close().await;
        Ok(())
    })
}

/// Polls the state of a follower until `is_reached` accepts it. Returns this state and the time.
pub(crate) fn wait_for_follower(
    cluster: &Cluster,
    node: usize,
    time_max: Duration,
    is_reached: impl Fn(&Follower) -> bool,
) -> Result<(Follower, Instant)> {
    let started = Instant::now();
    loop {
        let follower = cluster.follower(node)?;
        if is_reached(&follower) {
            return Ok((follower, Instant::now()));
        }
        if started.elapsed() > time_max {
            return Err(format!("node {node} is not ready after {time_max:?}: {follower:?}").into());
        }
        thread::sleep(POLL_INTERVAL);
    }
}
