//! Streams that keep the last record of each key agree with an oracle: `twin` puts random events
//! between the steps of passes, and `crashes` cuts the power at each operation.

mod crashes;
mod oracle;
mod twin;

use cairnlog_engine::disk::Disk as _;
use cairnlog_engine::sim::{SimDisk, read_segment};
use cairnlog_engine::streams::StreamLog;
use cairnlog_engine::streams::server::CleaningLimits;
use cairnlog_format::segment::parse_file_name;

use self::oracle::{Content, Oracle, key_text, submit};

/// No test has a longer lag, or keeps tombstones for longer.
const WAIT_SECONDS_MAX: u64 = 30;

fn number_in(variable: &str) -> Option<u64> {
    std::env::var(variable).ok()?.parse().ok()
}

/// With these limits, a few records fill the map, and need several steps and operations.
fn small_limits() -> CleaningLimits {
    CleaningLimits {
        keys_max: 3,
        records_per_step: 6,
        ranges_per_operation: 1,
        due_records_min: 4,
        is_scheduled: false,
        ..CleaningLimits::default()
    }
}

/// Checks that the cleaner finishes its work, whatever has happened before. The first round may
/// find an earlier date of tombstones, the second one dates all, and the third one removes them.
fn clean_completely(disk: &SimDisk, log: &StreamLog, name: &str, oracle: &mut Oracle) {
    // The newest record always stays, so it must not be a tombstone.
    let content = Content::Keyless { number: 0 };
    oracle.append(content, disk.now_ms());
    submit(log, name, &[content], 0).unwrap().wait().unwrap();
    for _ in 0..3 {
        disk.pass_ms((WAIT_SECONDS_MAX + 1) * 1000);
        log.clean(name).unwrap();
    }
    oracle.check(log, name, disk.now_ms());
    oracle.assert_clean();
}

/// The files that have a key. Segments are also searched unpacked.
fn files_with_key(disk: &SimDisk, key: u64) -> Vec<String> {
    let text = key_text(key);
    let has_key = |bytes: &[u8]| String::from_utf8_lossy(bytes).contains(&text);
    let mut names = disk.files();
    names.retain(|name| {
        has_key(&disk.read_file(name))
            || parse_file_name(name).is_some_and(|segment| has_key(&read_segment(disk, segment)))
    });
    names
}
