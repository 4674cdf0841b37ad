//! How many bytes the background jobs read for each appended byte, from sealing to deletion.

use cairnlog_engine::Config;
use cairnlog_engine::replica::Job;
use cairnlog_engine::sim::{JobControl, SimDisk};
use cairnlog_engine::streams::{StreamAppend, StreamLog, StreamSettings};

use super::fixture::{UNDO_SECONDS, compact_later};
use crate::common::{Random, sim};

const SEGMENT_BYTES: u64 = 2 << 20;
const SEGMENTS: u64 = 8;
const STREAM: &str = "orders";
/// Its only record keeps the first segment, and so all others, from being dropped.
const OLDEST: &str = "oldest";

/// A log with compaction whose stream [`STREAM`] fills [`SEGMENTS`] segments.
struct Measured {
    disk: SimDisk,
    log: StreamLog,
}

impl Measured {
    /// The records pack to half their length. No job has read them yet.
    fn new(mut config: Config) -> Measured {
        config.undo_seconds = Some(UNDO_SECONDS);
        let disk = SimDisk::new(1);
        let log = StreamLog::open_with_threads_on(sim(&disk), config).unwrap();
        for job in [Job::Parity, Job::Packing, Job::Scrub] {
            JobControl::of(log.log()).pause(job);
        }
        log.compact().unwrap();
        log.create(OLDEST, StreamSettings::default()).unwrap();
        log.append(OLDEST, &["living"]).unwrap();
        log.create(STREAM, StreamSettings::default()).unwrap();
        let mut random = Random(1);
        while log.log().stats().segments <= SEGMENTS {
            let mut record: Vec<u8> = (0..4000).flat_map(|_| random.next().to_le_bytes()).collect();
            record.resize(64_000, 0);
            log.append(STREAM, &[record]).unwrap();
        }
        Measured { disk, log }
    }

    /// The bytes that `work` reads from the disk, as a percentage of the sealed segments.
    fn percent_read(&self, work: impl FnOnce()) -> u64 {
        let control = JobControl::of(self.log.log());
        control.wait_idle();
        let before = self.disk.bytes_read();
        work();
        control.wait_idle();
        (self.disk.bytes_read() - before) * 100 / (SEGMENTS * SEGMENT_BYTES)
    }

    /// Packs all but the newest sealed segment, if the log packs, and writes the other parity.
    fn seal(&self) {
        let control = JobControl::of(self.log.log());
        control.run_once(Job::Packing);
        control.run_once(Job::Parity);
    }

    /// Drops and compacts what is dead now.
    fn pass_undo_window(&self) {
        self.log.checkpoint().unwrap();
        self.disk.pass_ms(2 * UNDO_SECONDS * 1000);
        self.log.append_all(&[StreamAppend::to_log().compacting()]).unwrap();
        assert_eq!(self.log.compact().unwrap().waits_for, None);
    }
}

fn plain() -> Config {
    Config::with_segment_bytes(SEGMENT_BYTES)
}

fn packed() -> Config {
    let mut config = plain();
    config.packs_by_default = true;
    config
}

#[test]
fn a_segment_that_expires_whole_is_read_once() {
    // Packing also samples a sixteenth twice, and reads its new file back twice.
    for (config, sealing_max) in [(plain(), 110), (packed(), 210)] {
        let measured = Measured::new(config);
        let log = &measured.log;
        let sealing = measured.percent_read(|| measured.seal());
        let round = measured.percent_read(|| measured.pass_undo_window());
        log.delete(OLDEST).unwrap();
        log.delete(STREAM).unwrap();
        let dropping = measured.percent_read(|| measured.pass_undo_window());

        let percents = format!("sealing {sealing} %, round {round} %, dropping {dropping} %");
        println!("{percents}");
        assert!(log.log().stats().segments <= 2, "{:?}", log.log().stats());
        assert!(sealing <= sealing_max && round <= 5 && dropping <= 5, "{percents}");
    }
}

/// Compaction reads such a file to check the checkpoint, and to rewrite it.
#[test]
fn a_dead_segment_that_is_rewritten_is_read_two_more_times() {
    for (config, percent_max) in [(plain(), 215), (packed(), 115)] {
        let measured = Measured::new(config);
        measured.seal();
        measured.log.delete(STREAM).unwrap();
        let percent = measured.percent_read(|| measured.pass_undo_window());
        println!("compaction {percent} %");
        assert_eq!(measured.log.compaction().segments_compacted, SEGMENTS);
        assert!(percent <= percent_max, "{percent} %");
    }
}

#[test]
fn a_segment_with_a_plain_record_is_not_dropped_by_its_survey() {
    for config in [plain(), packed()] {
        let measured = Measured::new(config);
        let log = &measured.log;
        let lsn = log.log().append(b"of no stream").unwrap();
        while log.log().stats().segments <= SEGMENTS + 3 {
            log.append(STREAM, &[[7; 64_000]]).unwrap();
        }
        measured.seal();
        log.delete(OLDEST).unwrap();
        log.delete(STREAM).unwrap();
        measured.pass_undo_window();
        assert_eq!(log.log().stats().segments, 4);
        assert_eq!(log.log().read(lsn).unwrap().bytes(), b"of no stream");
    }
}

#[test]
fn segments_of_operations_are_compacted_although_no_record_has_died() {
    let disk = SimDisk::new(1);
    let mut config = Config::with_segment_bytes(256 << 10);
    config.undo_seconds = Some(UNDO_SECONDS);
    let log = StreamLog::open_on(sim(&disk), config).unwrap();
    log.create(STREAM, StreamSettings::default()).unwrap();
    log.append(STREAM, &["living"]).unwrap();
    for next in (0..2).cycle() {
        log.commit(STREAM, "reader", next).unwrap();
        if log.log().stats().segments > 2 {
            break;
        }
    }
    log.log().scrub().unwrap();
    compact_later(&disk, &log).unwrap();
    assert_eq!(log.compaction().segments_compacted, 2);
}
