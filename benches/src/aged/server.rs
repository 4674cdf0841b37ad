//! A single server on a directory that outlives it, and its clients.
//!
//! The folder of a server has its directory `log`, its `backup`, and its output.

use std::fs;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use cairnlog_benches::cluster::command;
use cairnlog_benches::machine::bytes_read_by;
use cairnlog_benches::process::free_port;
use cairnlog_benches::{Result, http};
use cairnlog_engine::streams::{StreamAppend, StreamSettings};
use cairnlog_replication::{AppendOptions, Client, ClientConfig};
use rustix::process::Signal;
use serde_json::Value;
use tokio::runtime::{Builder, Runtime};

use crate::cost::{Cost, Meter};
use crate::http::Http;
use crate::kafka::Kafka;
use crate::setup::{Setup, Size};

/// Flags that stop the background work whose reads would count as those of a request.
pub(crate) const QUIET: &str = "--scrub-bytes-per-second 0 --compact off";
/// Flags that compact at once, and at full speed.
pub(crate) const COMPACTING: &str =
    "--scrub-bytes-per-second 100GB --parity off --compact on --undo-seconds 1";
pub(crate) const WITH_BACKUP: &str = "--backup-to backup --backup-interval-seconds 1";

/// A running server. Dropping it stops it cleanly.
pub(crate) struct Server<'a> {
    pub(crate) setup: &'a Setup,
    pub(crate) folder: PathBuf,
    pub(crate) process: u32,
    pub(crate) address: String,
    http_port: u16,
    kafka_port: u16,
}

impl<'a> Server<'a> {
    /// Returns when the server has loaded its streams. Spaces separate the words of `flags`.
    pub(crate) fn start(setup: &'a Setup, folder: &Path, flags: &[&str]) -> Result<Server<'a>> {
        // Another process can take a free port first.
        Server::try_start(setup, folder, flags).or_else(|_| Server::try_start(setup, folder, flags))
    }

    fn try_start(setup: &'a Setup, folder: &Path, flags: &[&str]) -> Result<Server<'a>> {
        let address = format!("127.0.0.1:{}", free_port()?);
        let http_port = free_port()?;
        let kafka_port = free_port()?;
        let mut serve = command(&setup.program);
        serve.current_dir(folder).args(["serve", "--dir", "log", "--listen", &address]);
        serve.arg(format!("--http=127.0.0.1:{http_port}"));
        serve.arg(format!("--kafka=127.0.0.1:{kafka_port}"));
        serve.args(flags.iter().flat_map(|flags| flags.split_whitespace()));
        // The plain segments of the aged log must stay plain.
        if !flags.iter().any(|flags| flags.contains("--pack")) {
            serve.args(["--pack", "off"]);
        }
        let process = setup.supervisor.start_server(&mut serve, &folder.join("output"))?;
        let folder = folder.to_path_buf();
        let server = Server { setup, folder, process, address, http_port, kafka_port };
        server.wait_until("the start", || {
            server.http()?.get("/v1/streams?limit=1")?;
            Ok(server.status()?["ready"] == true)
        })?;
        Ok(server)
    }

    pub(crate) fn http(&self) -> Result<Http> {
        Http::connect(self.http_port)
    }

    pub(crate) fn kafka(&self, topic: &str) -> Result<Kafka> {
        Kafka::connect(self.kafka_port, topic)
    }

    pub(crate) fn writer(&self) -> Result<Writer> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let client = runtime.block_on(Client::connect(ClientConfig::new([&self.address])))?;
        Ok(Writer { client, runtime })
    }

    pub(crate) fn status(&self) -> Result<Value> {
        self.http()?.get("/status")
    }

    /// The number at a JSON pointer of the status.
    pub(crate) fn number(&self, pointer: &str) -> Result<u64> {
        let number = self.status()?.pointer(pointer).and_then(Value::as_u64);
        number.ok_or_else(|| format!("the status has no {pointer}").into())
    }

    pub(crate) fn metric(&self, name: &str) -> Result<f64> {
        let mut metrics = String::new();
        self.wait_until("the metrics", || {
            metrics = http::get(self.http_port, "/metrics")?.1;
            Ok(true)
        })?;
        let value = metrics.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        Ok(value.ok_or_else(|| format!("there is no metric {name}"))?.parse()?)
    }

    /// How many rounds a background job has finished.
    pub(crate) fn rounds_of(&self, job: &str) -> Result<u64> {
        let status = self.status()?;
        let jobs = status["jobs"].as_array().ok_or("the status has no jobs")?;
        let found = jobs.iter().find(|entry| entry["name"] == job);
        Ok(found.and_then(|entry| entry["rounds"].as_u64()).unwrap_or(0))
    }

    /// The cost of one of the operations of `work`, which returns their number.
    pub(crate) fn measure(&self, work: impl FnOnce() -> Result<u64>) -> Result<Cost> {
        let meter = Meter::start(self.setup, self.process)?;
        let count = work()?;
        Ok(meter.stop()?.per(count))
    }

    /// The mean cost of `count` operations.
    pub(crate) fn repeat(&self, count: u64, mut work: impl FnMut() -> Result<()>) -> Result<Cost> {
        self.measure(|| (0..count).try_for_each(|_| work()).map(|()| count))
    }

    /// Calls `is_done` until it returns true, even after errors. Fails if the server has ended.
    pub(crate) fn wait_until(
        &self,
        what: &str,
        mut is_done: impl FnMut() -> Result<bool>,
    ) -> Result<()> {
        let seconds_max = if self.setup.sizes.contains(&Size::Full) { 1800 } else { 180 };
        let started = Instant::now();
        loop {
            let response = is_done();
            if let Ok(true) = response {
                return Ok(());
            }
            let state = fs::read_to_string(format!("/proc/{}/stat", self.process))?;
            if state.contains(") Z ") || started.elapsed().as_secs() > seconds_max {
                let output = fs::read_to_string(self.folder.join("output"))?;
                let last_line = output.lines().last().unwrap_or_default();
                return Err(format!("gave up on {what}: {response:?}; server: {last_line}").into());
            }
            let pause = started.elapsed() / 4;
            thread::sleep(pause.clamp(Duration::from_millis(20), Duration::from_millis(250)));
        }
    }

    /// Waits until the index is complete, and the server has read no file for 200 ms.
    pub(crate) fn settle(&self) -> Result<()> {
        self.wait_until("the index", || Ok(self.rounds_of("index")? > 0))?;
        self.wait_until("the end of background work", || {
            let before = bytes_read_by(self.process)?;
            thread::sleep(Duration::from_millis(200));
            Ok(bytes_read_by(self.process)? - before < 4096)
        })
    }

    pub(crate) fn wait_for_backup(&self) -> Result<()> {
        let end_lsn = self.number("/end_lsn")?;
        self.wait_until("the backup", || Ok(self.number("/backup/end_lsn")? >= end_lsn))
    }

    /// Waits until compaction has run, and has nothing left to do.
    pub(crate) fn wait_for_compaction(&self) -> Result<()> {
        self.wait_until("compaction", || {
            let has_run = self.rounds_of("compaction")? > 0;
            let state = &self.status()?["compaction"];
            let is_idle = state["segments_done"] == state["segments_total"];
            Ok(has_run && is_idle && state["waits_for"].is_null())
        })
    }

    /// The files of the log with this extension, in the order of their numbers.
    pub(crate) fn files(&self, extension: &str) -> Result<Vec<PathBuf>> {
        let mut files = Vec::new();
        for entry in fs::read_dir(self.folder.join("log"))? {
            files.push(entry?.path());
        }
        files.retain(|file| file.extension().is_some_and(|found| found == extension));
        files.sort();
        Ok(files)
    }

    pub(crate) fn kill(self) -> Result<()> {
        self.setup.supervisor.kill(self.process)
    }
}

impl Drop for Server<'_> {
    fn drop(&mut self) {
        // Fails if the server was killed.
        let _stopped = self.setup.supervisor.end(self.process, Signal::TERM);
    }
}

/// The Rust client, which is the cheapest way to write to many streams.
pub(crate) struct Writer {
    client: Client,
    runtime: Runtime,
}

impl Writer {
    pub(crate) fn append(&self, parts: &[StreamAppend<'_>]) -> Result<()> {
        self.runtime.block_on(self.client.append_to_streams(parts, AppendOptions::default()))?;
        Ok(())
    }
}

/// An append that creates its stream if that is missing.
pub(crate) fn creating(stream: &str) -> StreamAppend<'_> {
    StreamAppend::to(stream).creating(StreamSettings::default())
}
