//! Tests the throttle on a model of a disk, which serves one request at a time.

use super::*;

const SECONDS: u64 = 25;
const SLICE_BYTES: u64 = 1 << 20;

/// A client that appends a batch `pause_us` after the previous one became durable.
#[derive(Clone, Copy)]
struct Writer {
    batch_bytes: u64,
    pause_us: u64,
}

/// How a replica reads.
#[derive(Clone, Copy, PartialEq)]
enum Reads {
    Never,
    Unthrottled,
    Throttled,
}

/// Bytes per second.
#[derive(Debug)]
struct Rates {
    appended: u64,
    read: u64,
}

fn simulate(disk_bytes_per_us: u64, writer: Writer, reads: Reads) -> Rates {
    let mut throttle = CatchUpThrottle::new(None);
    let mut total = Appended::default();
    let mut read_bytes = 0;
    let mut append_us = 0;
    let mut read_us = if reads == Reads::Never { u64::MAX } else { 0 };
    let mut now_us = 0;
    while now_us < SECONDS * MICROS_PER_SECOND {
        now_us = now_us.max(read_us.min(append_us));
        if append_us <= read_us {
            now_us += writer.batch_bytes / disk_bytes_per_us;
            total.batches += 1;
            total.records += 1;
            total.bytes += writer.batch_bytes;
            append_us = now_us + writer.pause_us;
            continue;
        }
        let mut bytes = SLICE_BYTES;
        if reads == Reads::Throttled {
            throttle.handle_appended(now_us, total);
            bytes = bytes.min(throttle.read_bytes_max(now_us));
            read_us = throttle.handle_read(now_us, bytes);
        }
        now_us += bytes / disk_bytes_per_us;
        read_us = read_us.max(now_us);
        read_bytes += bytes;
    }
    Rates { appended: total.bytes / SECONDS, read: read_bytes / SECONDS }
}

/// THROTTLE-1. A client keeps most of the rate that it has alone, and nearly all if the disk has
/// much spare capacity.
#[test]
fn appends_keep_their_rate_during_a_catch_up() {
    for (pause_us, kept_percent) in [(12_000, 95), (3000, 80), (1500, 70), (700, 60), (0, 60)] {
        let writer = Writer { batch_bytes: 64 << 10, pause_us };
        let alone = simulate(200, writer, Reads::Never).appended;
        let unthrottled = simulate(200, writer, Reads::Unthrottled).appended;
        let rates = simulate(200, writer, Reads::Throttled);
        let text = format!("{pause_us}: {alone} alone, {rates:?}, {unthrottled} without throttle");
        assert!(rates.appended * 100 >= alone * kept_percent, "{text}");
        assert!(rates.read * 100 >= FLOOR_BYTES_PER_SECOND * 95, "{text}");
        assert!(pause_us == 0 || rates.read * 10 >= rates.appended * 18, "it catches up: {text}");
        assert!(pause_us > 1000 || unthrottled * 4 < alone, "the throttle matters: {text}");
    }
}

/// THROTTLE-2.
#[test]
fn light_appends_leave_the_disk_to_reads() {
    for disk_bytes_per_us in [80, 500, 3000] {
        for pause_us in [300, 20_000, 700_000] {
            let writer = Writer { batch_bytes: BLOCK_BYTES, pause_us };
            let rates = simulate(disk_bytes_per_us, writer, Reads::Throttled);
            let idle = disk_bytes_per_us * MICROS_PER_SECOND;
            assert!(rates.read * 10 >= idle * 9, "{pause_us}: {rates:?} of {idle}");
        }
    }
}

#[test]
fn many_short_records_are_a_heavy_load() {
    let allowed_beside = |batches, records| {
        let mut throttle = CatchUpThrottle::new(None);
        throttle.handle_appended(0, Appended::default());
        throttle.handle_read(0, 60 << 20);
        throttle.handle_appended(SAMPLE_US, Appended { batches, records, bytes: 2 << 20 });
        throttle.free_bytes_per_second.expect("there are appends")
    };
    assert!(allowed_beside(512, 512) > 300 << 20);
    assert_eq!(allowed_beside(100, 20_000), FLOOR_BYTES_PER_SECOND);
}

#[test]
fn reads_are_long_and_unlimited_without_appends() {
    let mut throttle = CatchUpThrottle::new(None);
    let total = Appended { batches: 9, records: 9, bytes: 9 << 20 };
    throttle.handle_appended(0, Appended::default());
    throttle.handle_appended(SAMPLE_US, total);
    assert_eq!(throttle.read_bytes_max(SAMPLE_US), SHORT_READ_BYTES);
    assert_eq!(throttle.gives_way_to(SAMPLE_US), Some(FLOOR_BYTES_PER_SECOND));
    assert!(throttle.handle_read(SAMPLE_US, 8 * SLICE_BYTES) > SAMPLE_US);

    let later_us = SAMPLE_US + SHORT_READS_US;
    throttle.handle_appended(later_us, total);
    assert_eq!(throttle.read_bytes_max(later_us), u64::MAX);
    assert_eq!(throttle.gives_way_to(later_us), None);
    assert_eq!(throttle.handle_read(later_us, 8 * SLICE_BYTES), later_us);
}

/// THROTTLE-3.
#[test]
fn logs_share_a_fixed_rate() {
    for rate in [70_000, 5_000_000, 900_000_000] {
        let mut throttle = CatchUpThrottle::new(Some(rate));
        let mut due_us = [0; 3];
        let mut read_bytes = [0; 3];
        loop {
            let log = (0..3).min_by_key(|log| due_us[*log]).expect("there are logs");
            let now_us = due_us[log];
            if now_us >= SECONDS * MICROS_PER_SECOND {
                break;
            }
            throttle.handle_appended(now_us, Appended::default());
            let bytes = SLICE_BYTES.min(throttle.read_bytes_max(now_us));
            due_us[log] = throttle.handle_read(now_us, bytes);
            read_bytes[log] += bytes;
        }
        let share = rate * SECONDS / 3;
        let is_fair = read_bytes.iter().all(|bytes| bytes.abs_diff(share) < share / 50);
        assert!(is_fair, "{read_bytes:?} at {rate}");
    }
}
