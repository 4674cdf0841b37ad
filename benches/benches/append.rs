//! Appends of the engine, to compare with an earlier run on the same machine.
//!
//! Each benchmark has its own log, which recycles its segments. Use `compare` to measure beside
//! other logs.

use std::hint::black_box;
use std::sync::Barrier;
use std::thread;
use std::time::{Duration, Instant};

use cairnlog_benches::load::record_of;
use cairnlog_benches::scratch::ScratchDir;
use cairnlog_benches::target::{Kind, Target};
use criterion::{BenchmarkId, Criterion, Throughput, criterion_group, criterion_main};

const IN_FLIGHT: usize = 256;

/// Runs `body` with a new engine, and then removes its files.
fn with_engine(name: &str, body: impl FnOnce(&dyn Target)) {
    let dir = ScratchDir::new(env!("CARGO_TARGET_TMPDIR"), &format!("append-{name}"))
        .expect("the target directory is writable");
    let engine =
        Kind::EngineRecycled.open(dir.path()).expect("the engine opens an empty directory");
    body(&*engine);
    engine.close().expect("the engine closes without an error");
}

fn bytes(record: &[u8]) -> Throughput {
    Throughput::Bytes(u64::try_from(record.len()).expect("a length fits"))
}

fn durable(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("durable");
    for record_bytes in [100, 1024, 16 << 10] {
        let record = record_of(record_bytes);
        group.throughput(bytes(&record));
        with_engine("durable", |engine| {
            let mut writer = engine.durable(0).expect("the engine has durable appends");
            group.bench_function(BenchmarkId::from_parameter(record_bytes), |bencher| {
                bencher.iter(|| writer.append(black_box(&record)).expect("the disk works"));
            });
        });
    }
    group.finish();
}

/// In one iteration, each thread appends one record.
fn group_commit(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("group_commit");
    let record = record_of(1024);
    with_engine("group-commit", |engine| {
        for threads in [8, 64] {
            group.throughput(Throughput::Elements(u64::try_from(threads).expect("a count fits")));
            group.bench_function(BenchmarkId::from_parameter(threads), |bencher| {
                bencher.iter_custom(|appends| append_in_threads(engine, threads, appends, &record));
            });
        }
    });
    group.finish();
}

/// Each thread makes `appends` durable appends. Returns the time until all threads have ended.
fn append_in_threads(engine: &dyn Target, threads: usize, appends: u64, record: &[u8]) -> Duration {
    let start = &Barrier::new(threads + 1);
    let started = thread::scope(|scope| {
        for writer_index in 0..threads {
            scope.spawn(move || {
                let mut writer = engine.durable(writer_index).expect("any thread can append");
                start.wait();
                for _ in 0..appends {
                    writer.append(black_box(record)).expect("the disk works");
                }
            });
        }
        let started = Instant::now();
        start.wait();
        started
    });
    started.elapsed()
}

fn in_flight(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("in_flight");
    let record = record_of(1024);
    group.throughput(bytes(&record));
    with_engine("in-flight", |engine| {
        let mut pipeline = engine.pipeline().expect("the engine has tickets");
        for _ in 0..IN_FLIGHT {
            pipeline.submit(&record).expect("the disk works");
        }
        group.bench_function(BenchmarkId::from_parameter(IN_FLIGHT), |bencher| {
            bencher.iter(|| {
                pipeline.wait_oldest().expect("the disk works");
                pipeline.submit(black_box(&record)).expect("the disk works");
            });
        });
        for _ in 0..IN_FLIGHT {
            pipeline.wait_oldest().expect("the disk works");
        }
    });
    group.finish();
}

fn buffered(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("buffered");
    let record = record_of(1024);
    group.throughput(bytes(&record));
    with_engine("buffered", |engine| {
        let mut writer = engine.buffered(0).expect("the engine has buffered appends");
        group.bench_function(BenchmarkId::from_parameter(record.len()), |bencher| {
            bencher.iter(|| writer.append(black_box(&record)).expect("the disk works"));
        });
    });
    group.finish();
}

criterion_group!(benches, durable, group_commit, in_flight, buffered);
criterion_main!(benches);
