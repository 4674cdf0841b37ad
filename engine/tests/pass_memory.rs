//! What a pass of the cleaner costs in memory. This test is a program of its own, because it
//! measures the peak of its process.
#![cfg(target_os = "linux")]
#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::fs;
use std::path::Path;

use cairnlog_engine::Config;
use cairnlog_engine::disk::trim_heap;
use cairnlog_engine::streams::server::CleaningLimits;
use cairnlog_engine::streams::{
    KeyOptions, NewRecord, OptionsChange, StreamAppend, StreamLog, StreamSettings,
};

const STREAM: &str = "prices";
const PASS_MIB_MAX: u64 = 100;
const KEYS_PER_APPEND: u64 = 10_000;
/// One key of this many is written twice, and leaves a hole.
const KEYS_PER_HOLE: u64 = 10;

fn status_mib(field: &str) -> u64 {
    let status = fs::read_to_string("/proc/self/status").unwrap();
    let text = status.lines().find_map(|line| line.strip_prefix(field)).unwrap();
    text.trim_end_matches("kB").trim().parse::<u64>().unwrap() >> 10
}

fn fill(log: &StreamLog, key_count: u64) {
    let options = OptionsChange::default().keys(KeyOptions::default().lag_seconds(0));
    let part = StreamAppend::to(STREAM).creating_new(StreamSettings::default());
    log.append_all(&[part.configuring(options)]).unwrap();
    log.resume_expiry().unwrap();
    for append in 0..key_count / KEYS_PER_APPEND {
        let mut keys = Vec::new();
        for key in append * KEYS_PER_APPEND..(append + 1) * KEYS_PER_APPEND {
            let times = if key.is_multiple_of(KEYS_PER_HOLE) { 2 } else { 1 };
            keys.extend(std::iter::repeat_n(key.to_le_bytes(), times));
        }
        let records = keys.iter().map(|key| NewRecord::new("1").key(key));
        log.submit_whole(STREAM, records).unwrap().wait().unwrap();
    }
}

/// By default, there are just more keys than the map holds. `CAIRNLOG_KEYS` sets another number.
#[test]
#[ignore = "slow"]
fn a_pass_needs_at_most_100_mib() {
    let key_count: u64 =
        std::env::var("CAIRNLOG_KEYS").map_or(1_200_000, |text| text.parse().unwrap());
    let key_count = key_count.next_multiple_of(KEYS_PER_APPEND);
    let name = format!("pass-memory-{}", std::process::id());
    let directory = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
    // Other background work would count as memory of the pass.
    let mut config = Config::default();
    config.parity = false;
    config.scrub_bytes_per_second = 0;
    let log = StreamLog::open(&directory, config).unwrap();
    log.set_cleaning_limits(CleaningLimits { is_scheduled: false, ..CleaningLimits::default() });
    fill(&log, key_count);

    // The pass must not hide in free pages of the heap.
    trim_heap();
    let before_mib = status_mib("RssAnon:");
    let mut peak_mib = before_mib;
    let removed = std::thread::scope(|scope| {
        let cleaning = scope.spawn(|| log.clean(STREAM));
        // The kernel's own peak includes the pages of mapped segments.
        while !cleaning.is_finished() {
            peak_mib = peak_mib.max(status_mib("RssAnon:"));
            std::thread::sleep(std::time::Duration::from_millis(1));
        }
        cleaning.join().unwrap()
    });
    log.close().unwrap();
    fs::remove_dir_all(&directory).unwrap();

    let pass_mib = peak_mib - before_mib;
    println!("the passes over {key_count} keys took {pass_mib} MiB");
    assert_eq!(removed.unwrap(), key_count / KEYS_PER_HOLE);
    assert!((1..=PASS_MIB_MAX).contains(&pass_mib), "{pass_mib} MiB");
}
