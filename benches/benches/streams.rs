//! Streams in the engine, to compare with an earlier run on the same machine.
//!
//! Each benchmark has its own log with `STREAMS` streams and default settings. Use the binary
//! `streams` to measure beside a log without streams.

use std::collections::VecDeque;
use std::hint::black_box;

use cairnlog_benches::load::record_of;
use cairnlog_benches::scratch::ScratchDir;
use cairnlog_engine::Config;
use cairnlog_engine::streams::{StreamAppend, StreamLog, StreamSettings};
use criterion::{BenchmarkId, Criterion, Throughput, criterion_group, criterion_main};

const STREAMS: usize = 1000;
const RECORD_BYTES: usize = 100;
const IN_FLIGHT: usize = 256;
/// Records of each stream that is read.
const READ_RECORDS: u64 = 50;

/// Runs `body` with a new log and the names of its streams, and then removes its files.
fn with_streams(body: impl FnOnce(&StreamLog, &[String])) {
    let dir = ScratchDir::new(env!("CARGO_TARGET_TMPDIR"), "streams")
        .expect("the target directory is writable");
    let log = StreamLog::open(dir.path(), Config::default()).expect("the directory is empty");
    let names: Vec<String> = (0..STREAMS).map(|number| format!("orders/{number:07}")).collect();
    let creations: Vec<StreamAppend<'_>> = names
        .iter()
        .map(|name| StreamAppend::to(name).creating_new(StreamSettings::default()))
        .collect();
    log.append_all(&creations).expect("the disk works");

    body(&log, &names);
    log.close().expect("the engine closes without an error");
}

fn append(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("stream_append");
    let record = record_of(RECORD_BYTES);
    group.throughput(Throughput::Elements(1));
    with_streams(|log, names| {
        let mut names = names.iter().cycle();
        let mut submit = || {
            let name = names.next().expect("a cycle has no end");
            log.submit(name, &[black_box(&record)]).expect("the stream exists")
        };

        for in_flight in [1, IN_FLIGHT] {
            let mut tickets: VecDeque<_> = (1..in_flight).map(|_| submit()).collect();
            group.bench_function(BenchmarkId::new("in_flight", in_flight), |bencher| {
                bencher.iter(|| {
                    tickets.push_back(submit());
                    let oldest = tickets.pop_front().expect("a ticket was just added");
                    oldest.wait().expect("the disk works")
                });
            });
            for ticket in tickets {
                ticket.wait().expect("the disk works");
            }
        }
    });
    group.finish();
}

fn create(criterion: &mut Criterion) {
    with_streams(|log, _names| {
        let mut created = 0_u64;
        criterion.bench_function("stream_create", |bencher| {
            bencher.iter(|| {
                created += 1;
                let name = format!("new/{created}");
                log.create(&name, StreamSettings::default()).expect("the name is new");
            });
        });
    });
}

/// Reads a stream whose records were appended in turn with those of all other streams.
fn read(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("stream_read");
    let record = record_of(RECORD_BYTES);
    group.throughput(Throughput::Elements(READ_RECORDS));
    with_streams(|log, names| {
        for _ in 0..READ_RECORDS {
            let submit = |name: &String| log.submit(name, &[&record]).expect("the stream exists");
            let tickets: Vec<_> = names.iter().map(submit).collect();
            for ticket in tickets {
                ticket.wait().expect("the disk works");
            }
        }

        let mut names = names.iter().cycle();
        group.bench_function("interleaved", |bencher| {
            bencher.iter(|| {
                let name = names.next().expect("a cycle has no end");
                for record in log.read(name, 0).expect("the stream exists") {
                    black_box(record.expect("the log is intact"));
                }
            });
        });
    });
    group.finish();
}

criterion_group!(benches, append, create, read);
criterion_main!(benches);
