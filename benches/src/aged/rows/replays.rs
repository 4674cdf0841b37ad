//! Rows 4 to 6: replays of old records. Each cost is that of one record, except in row 5.

use std::fs::{self, File};
use std::ops::Range;
use std::path::PathBuf;
use std::thread;
use std::time::Instant;

use cairnlog_benches::{Result, approximate};
use cairnlog_format::packed::FRAME_BYTES;
use rustix::fs::{Advice, fadvise};

use super::{in_turn, operations, start_generated};
use crate::cost::Cost;
use crate::generator::{ENTITY_RECORDS, ORDERS, PACKED_FILES, aged_log};
use crate::kafka::{EARLIEST, Kafka, LATEST, Position};
use crate::records::{RECORD_BYTES, Random};
use crate::server::Server;
use crate::setup::{Setup, Size};
use crate::table::Line;

/// Replays of a probe in a turn.
const REPLAYS: u64 = 10;

pub(super) fn plain(setup: &Setup) -> Result<Vec<Line>> {
    let servers = setup.for_each_size(|size| start_generated(setup, size, ""))?;
    let mut lines = Vec::new();
    for probe in [Probe::Partition { of: 100 }, Probe::Partition { of: 1000 }] {
        lines.extend(probe.measure(setup, &servers, "plain")?);
    }
    for (server, size) in servers.iter().zip(&setup.sizes) {
        if *size >= Size::Tenth {
            lines.push(history(server, *size)?);
        }
    }
    let record_bytes = approximate(RECORD_BYTES as u64);
    for line in &mut lines {
        line.limit("bytes read for a byte", 3.0, |cost| cost.read_bytes / record_bytes);
        line.limit("from the device", 0.0, |cost| cost.device_bytes / record_bytes);
    }
    Ok(lines)
}

/// Replays 1,000 records from the plain part of the history. Each is in another segment.
fn history(server: &Server<'_>, size: Size) -> Result<Line> {
    let path = format!("/v1/streams/{ORDERS}/records?seq_num={}", size.scale(5000));
    let mut costs = Vec::new();
    for _ in 0..=server.setup.rounds {
        costs.push(load(server, &path, 1000, 1)?);
    }
    Ok(Line::new("a record of the history, one in each segment", size, costs.split_off(1)))
}

pub(super) fn packed(setup: &Setup) -> Result<Vec<Line>> {
    let servers = setup.for_each_size(|size| start_generated(setup, size, ""))?;
    let frame_ns = unpacking_ns(setup)?;
    let mut lines = Vec::new();
    for probe in [Probe::Partition { of: 100 }, Probe::Partition { of: 1000 }, Probe::Entity] {
        let plain = probe.measure(setup, &servers, "plain")?;
        let packed = probe.measure(setup, &servers, "packed")?;
        for (plain, mut packed) in plain.into_iter().zip(packed) {
            let goal_ns = plain.median(|cost| cost.cpu_ns) + probe.frames_per_record() * frame_ns;
            packed.limit("CPU / (plain + unpacking)", 1.0, |cost| cost.cpu_ns / goal_ns);
            lines.extend([plain, packed]);
        }
    }
    Ok(lines)
}

/// The median time that this process takes to check and unpack a frame of records.
fn unpacking_ns(setup: &Setup) -> Result<f64> {
    let mut random = Random(setup.seed);
    let mut decompressor = zstd::bulk::Decompressor::new()?;
    let mut times = Vec::new();
    for _ in 0..101 {
        let frame: String = (0..FRAME_BYTES / RECORD_BYTES).map(|_| random.record()).collect();
        let packed = zstd::bulk::compress(frame.as_bytes(), 1)?;
        let started = Instant::now();
        std::hint::black_box(crc32fast::hash(&decompressor.decompress(&packed, FRAME_BYTES)?));
        times.push(started.elapsed());
    }
    times.sort();
    Ok(times[times.len() / 2].as_secs_f64() * 1e9)
}

/// Each turn has a new server, and begins without the packed files in the page cache.
pub(super) fn together(setup: &Setup) -> Result<Vec<Line>> {
    let work = "ten consumers replay 10 partitions each, cold";
    let mut lines = in_turn(setup, work, &setup.sizes, |size| {
        let server = start_generated(setup, *size, "")?;
        let replays = (0..10).map(|at| Replay::new(&server, "packed-100", at * 10..at * 10 + 10));
        let mut replays = replays.collect::<Result<Vec<_>>>()?;
        for file in packed_files(setup, *size)? {
            fadvise(File::open(file)?, 0, None, Advice::DontNeed)?;
        }
        server.repeat(1, || run_together(&mut replays))
    })?;
    for line in &mut lines {
        let mut file_bytes = 0.0;
        for file in packed_files(setup, line.size)? {
            file_bytes += approximate(fs::metadata(file)?.len());
        }
        line.limit("bytes from the device / files", 2.0, |cost| cost.device_bytes / file_bytes);
    }
    Ok(lines)
}

fn run_together(replays: &mut [Replay]) -> Result<()> {
    thread::scope(|scope| {
        let threads: Vec<_> =
            replays.iter_mut().map(|replay| scope.spawn(|| replay.run().map(drop))).collect();
        threads.into_iter().try_for_each(|thread| thread.join().expect("no consumer panics"))
    })
}

fn packed_files(setup: &Setup, size: Size) -> Result<Vec<PathBuf>> {
    let folder = aged_log(setup, size)?;
    let names = fs::read_to_string(folder.join(PACKED_FILES))?;
    Ok(names.lines().map(|name| folder.join("log").join(name)).collect())
}

#[derive(Clone, Copy)]
enum Probe {
    Partition { of: u32 },
    Entity,
}

impl Probe {
    /// `kind` is `plain` or `packed`.
    fn measure(self, setup: &Setup, servers: &[Server<'_>], kind: &str) -> Result<Vec<Line>> {
        let replays = operations(setup, REPLAYS);
        let Probe::Partition { of } = self else {
            let work = format!("a record of an entity, {kind}");
            let path = format!("/v1/streams/{kind}-entity/records?seq_num=0");
            return in_turn(setup, &work, servers, |server| {
                load(server, &path, ENTITY_RECORDS, replays)
            });
        };
        in_turn(setup, &format!("a record of 1 of {of} partitions, {kind}"), servers, |server| {
            let mut replay = Replay::new(server, &format!("{kind}-{of}"), 50..51)?;
            server.measure(|| (0..replays).map(|_| replay.run()).sum())
        })
    }

    /// A lower bound: it counts only the bodies between two records of the probe.
    fn frames_per_record(self) -> f64 {
        match self {
            Probe::Partition { of } => {
                (f64::from(of) / approximate((FRAME_BYTES / RECORD_BYTES) as u64)).min(1.0)
            }
            Probe::Entity => 1.0,
        }
    }
}

/// Reads the same records over HTTP, `replays` times.
fn load(server: &Server<'_>, path: &str, records: u64, replays: u64) -> Result<Cost> {
    let mut http = server.http()?;
    let path = format!("{path}&count={records}");
    let mut read = || match http.get(&path)?["records"].as_array() {
        Some(records) if !records.is_empty() => Ok(records.len() as u64),
        _ => Err(format!("{path} has no records").into()),
    };
    server.measure(|| (0..replays).map(|_| read()).sum())
}

/// A Kafka consumer that reads its partitions from their start.
struct Replay {
    kafka: Kafka,
    start: Vec<Position>,
    records: u64,
}

impl Replay {
    fn new(server: &Server<'_>, topic: &str, partitions: Range<i32>) -> Result<Replay> {
        let mut kafka = server.kafka(topic)?;
        let start = kafka.positions(partitions.clone(), EARLIEST)?;
        let records = kafka.positions(partitions, LATEST)?.iter().map(|end| end.offset).sum();
        Ok(Replay { kafka, start, records })
    }

    /// Returns the number of records.
    fn run(&mut self) -> Result<u64> {
        self.kafka.consume(&mut self.start.clone(), self.records)
    }
}
