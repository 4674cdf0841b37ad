//! Generates an aged log through a server of the measured program.
//!
//! The history makes the log old, and grows with its size. From its oldest segment on, 2 % are
//! dropped, 5 % compacted, 10 % packed, and the rest is plain. The *probes* are what the replays
//! read. They lie once in packed segments and once in plain ones.
//!
//! The seed determines all records and their streams. Timestamps, and the order of the requests
//! that are in flight together, differ between runs.

use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::Instant;

use cairnlog_benches::Result;
use cairnlog_engine::streams::StreamAppend;

use crate::kafka::{EARLIEST, LATEST, NO_PRODUCER};
use crate::records::{RECORD_BYTES, Random};
use crate::server::{COMPACTING, QUIET, Server, WITH_BACKUP, Writer, creating};
use crate::setup::{Setup, Size};

/// The topics of the history, with 100 and 900 partitions.
pub(crate) const ORDERS: &str = "orders";
pub(crate) const EVENTS: &str = "events";
/// The file in the folder that lists the segments of the topic `packed-100`.
pub(crate) const PACKED_FILES: &str = "packed-files";
/// The number of records of the streams `plain-entity` and `packed-entity`.
pub(crate) const ENTITY_RECORDS: u64 = 50;

/// Each request of the history fills one segment, with one record for each of 667 streams. So each
/// record has its own index entry.
const REQUESTS: u64 = 30_000;
const PARTITIONS_PER_REQUEST: u64 = 600;
const SMALL_STREAMS_PER_REQUEST: u64 = 67;
pub(crate) const SHORT_SEGMENTS: &str = "--segment-bytes 128KiB";
const SMALL_STREAMS: u64 = 100_000;
/// The number of stopped groups, and of past producers.
const PAST_CLIENTS: u64 = 300;
const WRITERS: usize = 3;
/// The stream whose deletion gives compaction its work.
const DELETED: &str = "deleted";
/// This file is written last. A folder without it is generated again.
const COMPLETE: &str = "complete";

/// Returns the folder of the log of this size, and generates it if it is missing. The size `new`
/// has only the probes.
pub(crate) fn aged_log(setup: &Setup, size: Size) -> Result<PathBuf> {
    let parent = setup.keep.as_deref().unwrap_or(setup.supervisor.dir());
    let folder = parent.join(format!("{}-{}", size.name(), setup.seed));
    if !folder.join(COMPLETE).exists() {
        for unfinished in [folder.join("log"), folder.join("backup")] {
            if unfinished.exists() {
                fs::remove_dir_all(unfinished)?;
            }
        }
        fs::create_dir_all(&folder)?;
        Generator { setup, size, folder: &folder, started: Instant::now() }.run()?;
    }
    Ok(folder)
}

pub(crate) fn create_topics(server: &Server<'_>) -> Result<()> {
    server.kafka(ORDERS)?.create_topic(100)?;
    server.kafka(EVENTS)?.create_topic(900)
}

/// Commits the present end of [`ORDERS`] for groups that never return.
pub(crate) fn add_stopped_groups(server: &Server<'_>, count: u64) -> Result<()> {
    let mut kafka = server.kafka(ORDERS)?;
    let positions = kafka.positions(0..100, LATEST)?;
    for group in 0..count {
        // After a restart, the coordinator first waits for earlier members.
        let commit = || kafka.commit(&format!("stopped-{group}"), &positions).map(|()| true);
        server.wait_until("a commit", commit)?;
    }
    Ok(())
}

struct Generator<'a> {
    setup: &'a Setup,
    size: Size,
    folder: &'a Path,
    started: Instant,
}

impl<'a> Generator<'a> {
    fn run(&self) -> Result<()> {
        // The creation of 900 partitions is one batch, which no short segment holds.
        create_topics(&self.start("topics", &[QUIET, "--segment-bytes 512KiB"])?)?;
        if self.size != Size::New {
            self.write_dropped()?;
            self.write_compacted()?;
        }
        self.write_probes("packed")?;
        self.write_packed()?;

        let server = self.start("plain segments", &[QUIET, SHORT_SEGMENTS])?;
        self.write_history(&server, 17..100, &[])?;
        let mut kafka = server.kafka(ORDERS)?;
        let mut random = Random(self.setup.seed);
        for _ in 0..self.size.scale(PAST_CLIENTS) {
            let producer = kafka.new_producer()?;
            kafka.produce(0..100, producer, &mut random)?;
        }
        add_stopped_groups(&server, self.size.scale(PAST_CLIENTS))?;
        drop(server);
        self.write_probes("plain")?;

        let server = self.start("the rest of the backup", &[QUIET, self.long_segments()])?;
        server.wait_for_backup()?;
        server.settle()?;
        let summary = summary_of(&server)?;
        drop(server);
        self.report(&summary);
        Ok(fs::write(self.folder.join(COMPLETE), summary)?)
    }

    fn report(&self, step: &str) {
        eprintln!("log {}, at {} s: {step}", self.size.name(), self.started.elapsed().as_secs());
    }

    fn start(&self, step: &str, flags: &[&str]) -> Result<Server<'a>> {
        self.report(step);
        Server::start(self.setup, self.folder, &[flags, &[WITH_BACKUP]].concat())
    }

    fn long_segments(&self) -> &'static str {
        if self.size == Size::Small { "--segment-bytes 2MiB" } else { "--segment-bytes 8MiB" }
    }

    fn write_dropped(&self) -> Result<()> {
        let flags = [QUIET, SHORT_SEGMENTS, "--retain-bytes 128KiB"];
        let server = self.start("dropped segments", &flags)?;
        self.write_history(&server, 0..2, &[])?;
        let mut kafka = server.kafka(EVENTS)?;
        server.wait_until("retention", || {
            let starts = kafka.positions(0..900, EARLIEST)?;
            Ok(starts.iter().any(|first| first.offset > 0)
                && server.number("/archive/segments")? <= 2)
        })
    }

    fn write_compacted(&self) -> Result<()> {
        // Twice as long as the others, and more than half of their bytes die.
        let server = self.start("segments to compact", &[QUIET, "--segment-bytes 256KiB"])?;
        self.write_history(&server, 2..7, &vec![b'x'; 120_000])?;
        server.writer()?.append(&[StreamAppend::to(DELETED).deleting()])?;
        server.wait_for_backup()?;
        drop(server);
        let server = self.start("compaction", &[COMPACTING, SHORT_SEGMENTS])?;
        // The newest segments are not sealed.
        let expected = self.size.scale(REQUESTS) * 5 / 100 - 3;
        server.wait_until("compaction", || {
            Ok(server.number("/compaction/segments_compacted")? >= expected)
        })
    }

    fn write_packed(&self) -> Result<()> {
        let packing = "--pack on --parity off --compact on --scrub-bytes-per-second 100GB";
        let server = self.start("packed segments", &[packing, SHORT_SEGMENTS])?;
        // The two newest segments stay plain.
        fill_segments(&server, 3)?;
        self.write_history(&server, 7..17, &[])?;
        server.wait_until("packing", || {
            Ok(server.number("/archive/packed")? + 2 >= server.number("/archive/segments")?)
        })
    }

    /// Writes a part of the history. Unless `dead` is empty, each request adds it to [`DELETED`].
    fn write_history(&self, server: &Server<'_>, percent: Range<u64>, dead: &[u8]) -> Result<()> {
        let requests = self.size.scale(REQUESTS);
        let next = AtomicU64::new(requests * percent.start / 100);
        let history = History::new(self.setup.seed, self.size);
        let write = || -> Result<()> {
            let writer = server.writer()?;
            loop {
                let request = next.fetch_add(1, Ordering::Relaxed);
                if request >= requests * percent.end / 100 {
                    return Ok(());
                }
                history.write(&writer, request, dead)?;
            }
        };
        thread::scope(|scope| {
            let threads: Vec<_> = (0..WRITERS).map(|_| scope.spawn(write)).collect();
            threads.into_iter().try_for_each(|thread| thread.join().expect("no writer panics"))
        })
    }

    /// Writes the topics `KIND-100` and `KIND-1000`, and the stream `KIND-entity`. Each Produce has
    /// a record for each of 100 partitions.
    fn write_probes(&self, kind: &str) -> Result<()> {
        let server = self.start("probes", &[QUIET, self.long_segments()])?;
        let produces = if self.size == Size::Small { 50 } else { 300 };
        let mut random = Random(self.setup.seed);
        let mut kafka = server.kafka(&format!("{kind}-100"))?;
        kafka.create_topic(100)?;
        let first = server.number("/archive/segments")? - 1;
        let mut http = server.http()?;
        for _ in 0..ENTITY_RECORDS {
            http.append(&format!("{kind}-entity"), &random.record())?;
            for _ in 0..produces / ENTITY_RECORDS {
                kafka.produce(0..100, NO_PRODUCER, &mut random)?;
            }
        }
        if kind == "packed" {
            let end = usize::try_from(server.number("/archive/segments")?)?;
            let files = server.files("seg")?;
            let files = files.iter().take(end).skip(first.try_into()?);
            let names: Vec<_> = files.filter_map(|file| file.file_name()?.to_str()).collect();
            fs::write(self.folder.join(PACKED_FILES), names.join("\n"))?;
        }
        fill_segments(&server, 1)?;

        let mut kafka = server.kafka(&format!("{kind}-1000"))?;
        kafka.create_topic(1000)?;
        // With fewer records, it would matter where the blocks of the index happen to end.
        let records_per_partition = if self.size == Size::Small { 30 } else { 60 };
        for first in (0..1000).step_by(100).cycle().take(10 * records_per_partition) {
            kafka.produce(first..first + 100, NO_PRODUCER, &mut random)?;
        }
        Ok(())
    }
}

/// The streams of the history, and the records from which it draws.
struct History {
    seed: u64,
    partitions: Vec<String>,
    small_streams: Vec<String>,
    records: Vec<String>,
}

impl History {
    fn new(seed: u64, size: Size) -> History {
        let mut partitions = Vec::new();
        for (topic, count) in [(ORDERS, 100), (EVENTS, 900)] {
            partitions.push(topic.to_owned());
            partitions.extend((1..count).map(|partition| format!("{topic}~{partition}")));
        }
        let mut random = Random(seed);
        History {
            seed,
            partitions,
            small_streams: (0..size.scale(SMALL_STREAMS)).map(|id| format!("cart/{id}")).collect(),
            records: (0..10_000).map(|_| random.record()).collect(),
        }
    }

    fn write(&self, writer: &Writer, request: u64, dead: &[u8]) -> Result<()> {
        let mut random = Random(self.seed ^ (request << 32));
        let partitions = draw(&self.partitions, PARTITIONS_PER_REQUEST, &mut random);
        let small_streams = draw(&self.small_streams, SMALL_STREAMS_PER_REQUEST, &mut random);
        let records = draw(&self.records, u64::MAX, &mut random);
        let mut parts = Vec::new();
        let streams = partitions.map(StreamAppend::to).chain(small_streams.map(creating));
        for (part, record) in streams.zip(records) {
            // Only the partition that a row replays has whole records, which halves the log.
            let is_replayed = part.stream_name() == Some(ORDERS);
            parts.push(part.record(if is_replayed { record } else { &record[..RECORD_BYTES / 2] }));
        }
        if !dead.is_empty() {
            parts.push(creating(DELETED).record(dead));
        }
        writer.append(&parts)
    }
}

/// `count` consecutive items from a random one on. The first item follows the last.
fn draw<'a>(
    items: &'a [String],
    count: u64,
    random: &mut Random,
) -> impl Iterator<Item = &'a str> + use<'a> {
    let first = usize::try_from(random.below(items.len() as u64)).expect("it is an index");
    items[first..].iter().chain(items).zip(0..count).map(|(item, _)| item.as_str())
}

/// Appends bytes that pack into almost nothing, until `count` more segments have begun.
pub(crate) fn fill_segments(server: &Server<'_>, count: u64) -> Result<()> {
    let writer = server.writer()?;
    let record = vec![b'x'; 100_000];
    let end = server.number("/archive/segments")? + count;
    while server.number("/archive/segments")? < end {
        writer.append(&[creating("filler").record(&record)])?;
    }
    Ok(())
}

fn summary_of(server: &Server<'_>) -> Result<String> {
    Ok(format!(
        "LSNs {} to {}, {} segments of which {} are packed or compacted, {} MB",
        server.number("/first_lsn")?,
        server.number("/end_lsn")?,
        server.number("/archive/segments")?,
        server.number("/archive/packed")?,
        server.number("/log_bytes")? / 1_000_000,
    ))
}
