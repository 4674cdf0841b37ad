//! Reads of the engine from the page cache, to compare with an earlier run on the same machine.

use cairnlog_benches::engine::{open_and_scan, scan, write_log};
use cairnlog_benches::scratch::ScratchDir;
use cairnlog_benches::workload::SCAN_RECORD_BYTES;
use cairnlog_engine::{Config, Log};
use criterion::{Criterion, Throughput, criterion_group, criterion_main};

const LOG_BYTES: u64 = 128 << 20;

fn read(criterion: &mut Criterion) {
    let scratch = ScratchDir::new(env!("CARGO_TARGET_TMPDIR"), "read")
        .expect("the target directory is writable");
    let dir = scratch.path();
    write_log(dir, SCAN_RECORD_BYTES, LOG_BYTES).expect("the engine writes a log");

    let mut group = criterion.benchmark_group("read");
    group.throughput(Throughput::Bytes(LOG_BYTES)).sample_size(20);
    group.bench_function("open_and_scan", |bencher| {
        bencher.iter_custom(|iterations| {
            (0..iterations).map(|_| open_and_scan(dir).expect("the log is intact").1).sum()
        });
    });
    let (log, _report) = Log::open(dir, Config::default()).expect("the log is intact");
    group.bench_function("scan", |bencher| {
        bencher.iter(|| scan(&log).expect("the log is intact"));
    });
    group.finish();
    log.close().expect("the engine closes without an error");
}

criterion_group!(benches, read);
criterion_main!(benches);
