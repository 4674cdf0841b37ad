//! Row 9: checkpoints and restarts of a log with idle streams, a million at the full size.
//!
//! A turn writes up to 1.5 GB, so each size has only one.

use std::fs;

use cairnlog_benches::{Result, approximate};

use crate::cost::{Cost, Meter};
use crate::records::{RECORD_BYTES, Random};
use crate::server::{QUIET, Server, creating};
use crate::setup::{Setup, Size};
use crate::table::Line;

/// Segments of one size make the server's count of the bytes of the log exact.
const FLAGS: [&str; 2] = [QUIET, "--segment-bytes 64MiB"];
const RECORDS_PER_APPEND: u64 = 4000;
const STEP_BYTES_MIN: u64 = 17 << 20;

#[derive(Clone, Copy, Default)]
struct Checkpoint {
    lsn: u64,
    bytes: u64,
}

pub(super) fn measure(setup: &Setup) -> Result<Vec<Line>> {
    Ok(setup.for_each_size(|size| measure_size(setup, size))?.into_iter().flatten().collect())
}

fn measure_size(setup: &Setup, size: Size) -> Result<[Line; 3]> {
    let folder = setup.empty_folder("streams", size)?;
    create_streams(&Server::start(setup, &folder, &FLAGS)?, size)?;
    let server = Server::start(setup, &folder, &FLAGS)?;
    let clean = Line::new("clean restart", size, vec![Cost::since_start(server.process)?]);

    // The first interval after a start can be shorter than the others.
    let first = append_until_checkpoint(&server)?;
    let start_lsn = server.number("/end_lsn")?;
    let start_bytes = server.metric("cairnlog_batch_bytes_total")?;
    let meter = Meter::start(setup, server.process)?;
    let second = append_until_checkpoint(&server)?;
    let cost = meter.stop()?;
    let end_lsn = server.number("/end_lsn")?;
    let log_bytes = server.metric("cairnlog_batch_bytes_total")? - start_bytes;
    let interval = second.lsn - first.lsn;
    let interval_bytes = log_bytes * approximate(interval) / approximate(end_lsn - start_lsn);
    let work = format!("append of 800 KB, with checkpoints of {} KB", second.bytes / 1000);
    let appends = (end_lsn - start_lsn) / RECORDS_PER_APPEND;
    let mut line = Line::new(&work, size, vec![cost.per(appends)]);
    // In whole percent: the bytes of the interval are an estimate.
    let percent = (100.0 * approximate(second.bytes) / interval_bytes).round();
    line.limit_values("bytes of checkpoints in % of the log", 25.0, vec![percent]);

    append(&server, (second.lsn + interval * 9 / 10).saturating_sub(end_lsn))?;
    let unsaved = server.number("/end_lsn")? - newest_checkpoint(&server)?.lsn;
    server.kill()?;
    let server = Server::start(setup, &folder, &FLAGS)?;
    let work = format!("restart after a kill, {unsaved} records after a checkpoint");
    let killed = Line::new(&work, size, vec![Cost::since_start(server.process)?]);
    server.kill()?;
    fs::remove_dir_all(folder)?;
    Ok([line, clean, killed])
}

fn create_streams(server: &Server<'_>, size: Size) -> Result<()> {
    // In the small size, long names make a checkpoint larger than a quarter of 16 MiB.
    let count = if size == Size::Small { 12_000 } else { size.scale(999_000) };
    let digits = if size == Size::Small { 480 } else { 7 };
    let names: Vec<String> = (0..=count).map(|id| format!("cart/{id:0digits$}")).collect();
    let writer = server.writer()?;
    for names in names.chunks(1000) {
        let parts: Vec<_> = names.iter().map(|name| creating(name).record("created")).collect();
        writer.append(&parts)?;
    }
    Ok(())
}

/// Appends in steps, and waits after each until no checkpoint is due. At full speed, the pause
/// after a checkpoint would hide how many a slow writer causes.
fn append_until_checkpoint(server: &Server<'_>) -> Result<Checkpoint> {
    let last = newest_checkpoint(server)?;
    for _ in 0..20 {
        append(server, STEP_BYTES_MIN.max(last.bytes) / RECORD_BYTES as u64)?;
        let rounds = server.rounds_of("checkpoint")?;
        server.wait_until("a checkpoint", || Ok(server.rounds_of("checkpoint")? > rounds))?;
        let newest = newest_checkpoint(server)?;
        if newest.lsn > last.lsn {
            return Ok(newest);
        }
    }
    Err("the server takes no checkpoint".into())
}

fn append(server: &Server<'_>, count: u64) -> Result<()> {
    let mut random = Random(server.setup.seed);
    let records: Vec<String> = (0..RECORDS_PER_APPEND).map(|_| random.record()).collect();
    let parts = [creating("busy").records(&records)];
    let writer = server.writer()?;
    (0..count / RECORDS_PER_APPEND).try_for_each(|_| writer.append(&parts))
}

fn newest_checkpoint(server: &Server<'_>) -> Result<Checkpoint> {
    let Some(file) = server.files("checkpoint")?.pop() else { return Ok(Checkpoint::default()) };
    let lsn = file.file_stem().unwrap_or_default().to_string_lossy().parse()?;
    Ok(Checkpoint { lsn, bytes: fs::metadata(file)?.len() })
}
