//! Recovery after a crash, and checkpoints, to compare with an earlier run on the same machine.
//!
//! For a crash, this program starts itself. The child fills a log, and exits without closing it.

use std::env;
use std::io;
use std::path::Path;
use std::process::{self, Command};
use std::time::{Duration, Instant};

use cairnlog_benches::engine::{fill, scan};
use cairnlog_benches::load::record_of;
use cairnlog_benches::scratch::ScratchDir;
use cairnlog_engine::{Config, Log};
use criterion::{Criterion, SamplingMode, Throughput, criterion_group};

/// In the child, this variable has the directory of the log.
const CRASH_VARIABLE: &str = "BENCH_CRASH_DIR";
const RECORD_BYTES: usize = 1024;
const CRASHED_LOG_BYTES: u64 = 32 << 20;
const STATE_BYTES: u32 = 16 << 20;

fn scratch_dir(name: &str) -> ScratchDir {
    ScratchDir::new(env!("CARGO_TARGET_TMPDIR"), name).expect("the target directory is writable")
}

fn recovery(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("recovery");
    group.sampling_mode(SamplingMode::Flat).sample_size(10);
    group.bench_function("open_after_crash", |bencher| {
        bencher.iter_custom(|iterations| (0..iterations).map(|_| open_after_crash()).sum());
    });
    group.finish();
}

/// Returns the time of the open alone.
fn open_after_crash() -> Duration {
    let dir = scratch_dir("recovery");
    let program = env::current_exe().expect("this program exists");
    let status = Command::new(program).env(CRASH_VARIABLE, dir.path()).status();
    assert!(status.expect("this program starts").success(), "the child has filled the log");

    let started = Instant::now();
    let (log, _report) = Log::open(dir.path(), Config::default()).expect("the log recovers");
    let elapsed = started.elapsed();

    let recovered_bytes = scan(&log).expect("the log is intact");
    assert_eq!(recovered_bytes, CRASHED_LOG_BYTES, "all records were synced");
    log.close().expect("the engine closes without an error");
    elapsed
}

/// Runs in the child.
fn fill_and_crash(dir: &Path) -> ! {
    let (log, _report) = Log::open(dir, Config::default()).expect("the directory is empty");
    fill(&log, &record_of(RECORD_BYTES), CRASHED_LOG_BYTES).expect("the disk works");
    // No destructor runs, so the log is not closed.
    process::exit(0)
}

fn checkpoints(criterion: &mut Criterion) {
    let dir = scratch_dir("checkpoint");
    let (log, _report) = Log::open(dir.path(), Config::default()).expect("the directory is empty");
    let state = record_of(usize::try_from(STATE_BYTES).expect("a length fits"));
    let save = || {
        // The record gives each checkpoint its own LSN.
        log.append(b"a change").expect("the disk works");
        log.checkpoint(log.durable_lsn(), |out| out.write_all(&state)).expect("the disk works");
    };
    save();

    let mut group = criterion.benchmark_group("checkpoint");
    group.throughput(Throughput::Bytes(STATE_BYTES.into()));
    group.sampling_mode(SamplingMode::Flat).sample_size(20);
    group.bench_function("save", |bencher| bencher.iter(save));
    group.bench_function("restore", |bencher| {
        bencher.iter(|| {
            let newest = log.newest_checkpoint().expect("the checkpoints are intact");
            let mut checkpoint = newest.expect("a checkpoint was saved");
            io::copy(&mut checkpoint, &mut io::sink()).expect("the checkpoint is intact")
        });
    });
    group.finish();
    log.close().expect("the engine closes without an error");
}

criterion_group!(benches, recovery, checkpoints);

fn main() {
    if let Some(dir) = env::var_os(CRASH_VARIABLE) {
        fill_and_crash(Path::new(&dir));
    }
    benches();
    Criterion::default().configure_from_args().final_summary();
}
