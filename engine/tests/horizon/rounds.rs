//! When a round of compaction starts, by which checkpoint it judges, and which round goes first.

use cairnlog_engine::answers::Epoch;
use cairnlog_engine::offline::repair_on;
use cairnlog_engine::replica::CompactionHolds;
use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::streams::server::{ReplicaStreams, StreamSubmission};
use cairnlog_engine::streams::{
    CompactionStatus, CompactionWait, StreamAppend, StreamError, StreamLog, StreamSettings,
};
use cairnlog_engine::{Config, Log, Lsn};
use cairnlog_format::bundle::BundleCodec;
use cairnlog_format::segment::file_name;

use super::fixture::{UNDO_SECONDS, positions};
use crate::common::bundled::{assert_has_bundles, bundle_to, creation, orders, resisting};
use crate::common::replicas::{LOG, Node};
use crate::common::{Random, config_of, sim};

const SEGMENT_BYTES: u64 = 512 << 10;
const UNDO_MS: u64 = UNDO_SECONDS * 1000;
/// Enough for the new file of a segment only if nearly all its records are dead.
const FREE_BYTES: u64 = 200_000;

fn config() -> Config {
    let mut config = config_of(SEGMENT_BYTES);
    config.log_id = Some(LOG);
    config.undo_seconds = Some(UNDO_SECONDS);
    config.fork_reserve_bytes = 0;
    config.parity = false;
    config
}

/// A leading replica that takes checkpoints and compacts only when the test says so.
struct Leader {
    node: Node,
    streams: ReplicaStreams,
}

impl Leader {
    fn open(disk: SimDisk, config: Config) -> Leader {
        let node = Node::open_with(1, disk, config);
        let epoch = node.replica.promised().epoch.get() + 1;
        node.lead(epoch);
        node.replica.set_commit_lsn(node.log().durable_lsn());
        ReplicaStreams::switch_on(&node.replica).unwrap();
        let streams = ReplicaStreams::open(&node.replica).unwrap();
        streams.lead(Epoch::new(epoch)).unwrap();
        Leader { node, streams }
    }

    /// A new log that has compaction on, and one record of the stream `kept`.
    fn with(config: Config) -> Leader {
        let leader = Leader::open(SimDisk::new(1), config);
        leader.append(StreamAppend::to_log().compacting());
        leader.append(to("kept").record("living"));
        leader
    }

    /// A log whose stream `doomed` fills three segments, and was deleted before the undo window.
    fn with_old_deletion(config: Config) -> Leader {
        let leader = Leader::with(config);
        leader.fill("doomed", 3);
        leader.append(StreamAppend::to("doomed").deleting());
        leader.checkpoint();
        leader.pass_undo_window();
        leader
    }

    fn reopened(self) -> Leader {
        self.node.replica.close().unwrap();
        Leader::open(self.node.disk, config())
    }

    /// Appends without committing.
    fn write(&self, append: StreamAppend<'_>) -> Result<(), StreamError> {
        let appends = [append];
        loop {
            match self.streams.submit(self.streams.led(), &appends, None) {
                Ok(StreamSubmission::New(ticket, _)) => {
                    ticket.wait()?;
                    return Ok(());
                }
                Ok(StreamSubmission::NoRoom) => self.node.log().wait_for_room()?,
                Ok(other) => panic!("{other:?}"),
                Err(StreamError::Unprepared(needed)) => self.streams.fulfill(needed)?,
                Err(error) => return Err(error),
            }
        }
    }

    fn commit(&self) {
        self.node.replica.set_commit_lsn(self.node.log().durable_lsn());
        self.streams.follow().unwrap();
    }

    fn append(&self, append: StreamAppend<'_>) {
        self.write(append).unwrap();
        self.commit();
    }

    fn trim(&self, stream: &str, first_sequence: u64) {
        let mut appends = [StreamAppend::to(stream).trimming(first_sequence)];
        self.streams.prepare(&mut appends).unwrap();
        let [append] = appends;
        self.append(append);
    }

    /// Appends 16,000 bytes that do not compress.
    fn append_noise(&self, stream: &str) {
        let mut random = Random(self.node.log().end_lsn().get());
        let noise: Vec<u8> = (0..2000).flat_map(|_| random.next().to_le_bytes()).collect();
        self.append(to(stream).record(&noise));
    }

    /// Appends until this many more segments are sealed.
    fn fill(&self, stream: &str, segments: u64) {
        let goal = self.node.log().stats().segments + segments;
        while self.node.log().stats().segments < goal {
            self.append_noise(stream);
        }
    }

    /// Leaves [`FREE_BYTES`], and appends until the log finds no space for its next segment.
    fn fill_disk(&self, stream: &str) {
        self.node.disk.set_free_bytes(Some(FREE_BYTES));
        while self.write(to(stream).record(&[7; 16_000])).is_ok() {
            self.commit();
        }
    }

    /// Requests an erasure of all that is dead now, and returns its LSN.
    fn request_erasure(&self) -> Lsn {
        let end_lsn = self.node.log().durable_lsn();
        self.append(StreamAppend::to_log().erasing(end_lsn));
        end_lsn
    }

    fn checkpoint(&self) {
        let saved = self.streams.begin_saving();
        self.node.log().checkpoint_unless_taken(saved.lsn(), |out| saved.write(out)).unwrap();
    }

    /// The log trusts the clock only as far as a record confirms it.
    fn pass_undo_window(&self) {
        self.node.disk.pass_ms(2 * UNDO_MS);
        self.append(to("kept").record("later"));
    }

    /// Does the compaction that is due a minute later.
    fn compact(&self) -> CompactionStatus {
        self.node.disk.pass_ms(61_000);
        let _ = self.streams.drop_dead();
        self.streams.compaction()
    }
}

fn to(stream: &str) -> StreamAppend<'_> {
    StreamAppend::to(stream).creating(StreamSettings::default())
}

/// COMPACTION-1. A failover could take the last deletion back.
#[test]
fn a_checkpoint_with_an_uncommitted_deletion_removes_nothing() {
    let leader = Leader::with(config());
    let end_lsn = leader.request_erasure();
    leader.write(StreamAppend::to("kept").deleting()).unwrap();
    leader.checkpoint();
    let status = leader.compact();
    assert_eq!(status.waits_for, Some(CompactionWait::Checkpoint));
    assert_eq!((status.horizon_lsn, status.segments_compacted), (Lsn::NONE, 0));

    leader.commit();
    assert_eq!(leader.compact().erased_lsn, end_lsn);
}

/// The discarded record might have been the creation of a branch.
#[test]
fn nothing_is_removed_until_a_loss_is_accepted() {
    let leader = Leader::with(config());
    leader.append(to("kept").record("to be lost"));
    leader.fill("doomed", 2);
    leader.append(StreamAppend::to("doomed").deleting());
    let end_lsn = leader.request_erasure();
    leader.node.replica.close().unwrap();
    let disk = leader.node.disk;
    let offset = positions(&disk.read_file(&file_name(1)), b"to be lost").next().unwrap();
    disk.flip_bit(&file_name(1), 8 * offset as u64);
    assert_eq!(repair_on(&disk, true).unwrap().lost().len(), 1);

    let leader = Leader::open(disk, config());
    leader.checkpoint();
    let status = leader.compact();
    assert_eq!(status.waits_for, Some(CompactionWait::LostRecords));
    assert_eq!((status.horizon_lsn, status.segments_compacted), (Lsn::NONE, 0));

    leader.append(StreamAppend::to_log().accepting_loss());
    assert_eq!(leader.compact().waits_for, Some(CompactionWait::Checkpoint));
    leader.checkpoint();
    assert_eq!(leader.compact().erased_lsn, end_lsn);
}

#[test]
fn a_checkpoint_from_before_the_first_stream_is_no_loss() {
    let node = Node::open_with(1, SimDisk::new(1), config());
    node.lead(1);
    node.append(10);
    node.log().checkpoint(node.log().durable_lsn(), |_| Ok(())).unwrap();
    node.replica.close().unwrap();

    let leader = Leader::open(node.disk, config());
    leader.append(StreamAppend::to_log().compacting());
    leader.pass_undo_window();
    assert_eq!(leader.compact().waits_for, Some(CompactionWait::UndoWindow));
}

#[test]
fn a_routine_round_waits_for_the_backup_and_for_a_replica() {
    let mut config = config();
    config.awaits_retain_from = true;
    let leader = Leader::with_old_deletion(config);
    let compact = || {
        let status = leader.compact();
        (status.segments_compacted, status.waits_for)
    };
    let hold = |backup_segment, replica_segment| {
        let mut holds = CompactionHolds::default();
        holds.backup_segment = backup_segment;
        holds.replica_segment = replica_segment;
        leader.node.replica.hold_compaction(holds);
    };
    assert_eq!(compact(), (0, Some(CompactionWait::Replica)), "the holds are not known yet");
    hold(Some(2), None);
    assert_eq!(compact(), (1, Some(CompactionWait::Backup)));
    hold(None, Some(3));
    assert_eq!(compact(), (2, Some(CompactionWait::Replica)));
    hold(None, None);
    assert_eq!(compact(), (3, None));
}

#[test]
fn no_routine_round_starts_just_before_an_erasure() {
    let leader = Leader::with_old_deletion(config());
    let end_lsn = leader.request_erasure();
    let status = leader.compact();
    assert_eq!(
        (status.segments_compacted, status.waits_for),
        (0, Some(CompactionWait::Checkpoint))
    );
    leader.checkpoint();
    assert_eq!(leader.compact().erased_lsn, end_lsn);
}

/// The segment of the erasure is mostly alive. Only later ones can free space.
#[test]
fn an_erasure_that_lacks_space_lets_another_round_free_it() {
    let leader = Leader::with(config());
    for _ in 0..25 {
        leader.append_noise("kept");
    }
    leader.append(to("erased").record("dead"));
    leader.append(StreamAppend::to("erased").deleting());
    let end_lsn = leader.request_erasure();
    leader.fill("doomed", 4);
    leader.fill_disk("doomed");
    leader.append(StreamAppend::to("doomed").deleting());
    leader.checkpoint();
    leader.compact();
    let status = leader.compact();
    assert_eq!(status.erased_lsn, end_lsn, "{status:?}");
}

#[test]
fn a_full_disk_is_not_read_again_while_a_consumer_holds_the_round_back() {
    let leader = Leader::with(config());
    leader.fill("kept", 4);
    let next_lsn = leader.node.log().end_lsn();
    leader.node.log().consumer("mirror").unwrap().commit(next_lsn).unwrap();
    leader.fill("doomed", 2);
    leader.fill_disk("doomed");
    leader.append(StreamAppend::to("doomed").deleting());
    leader.checkpoint();
    let consumer = Some(CompactionWait::Consumer("mirror".to_owned()));
    assert_eq!(leader.compact().waits_for, consumer);

    let bytes_before = leader.node.disk.bytes_read();
    assert_eq!(leader.compact().waits_for, consumer);
    let bytes = leader.node.disk.bytes_read() - bytes_before;
    assert!(bytes < 2 * SEGMENT_BYTES, "{bytes} bytes were read");
}

#[test]
fn a_request_on_a_full_disk_reports_that_it_needs_a_checkpoint() {
    let leader = Leader::with(config());
    leader.fill("kept", 2);
    leader.checkpoint();
    leader.fill_disk("kept");
    assert_eq!(leader.compact().waits_for, None);
    leader.streams.request_compaction(leader.node.log().durable_lsn());
    assert_eq!(leader.compact().waits_for, Some(CompactionWait::Checkpoint));
}

/// Each start takes a checkpoint before it has computed where the undo window begins.
#[test]
fn frequent_restarts_do_not_keep_the_horizon_back() {
    let mut leader = Leader::with(config());
    leader.fill("doomed", 2);
    leader.checkpoint();
    leader.append(StreamAppend::to("doomed").deleting());
    for _ in 0..12 {
        leader = leader.reopened();
        leader.append(to("kept").record("living"));
        leader.checkpoint();
        leader.node.disk.pass_ms(UNDO_MS / 6);
        leader.compact();
    }
    assert!(leader.node.replica.has_compacted(1), "{:?}", leader.streams.compaction());
}

/// A log after a round that has rewritten nothing. `kept` fills four segments. The second one also
/// has a record of `small`, and the third one a dead record.
fn surveyed_log() -> Leader {
    let leader = Leader::with(config());
    leader.fill("kept", 1);
    leader.append(to("small").record("living"));
    leader.fill("kept", 1);
    leader.append(to("gone").record("dead for long"));
    leader.append(StreamAppend::to("gone").deleting());
    leader.fill("kept", 2);
    assert_eq!(segments_read_by_next_round(&leader), 1, "the scrub has surveyed the others");
    assert_eq!(leader.streams.compaction().segments_compacted, 0);
    leader
}

/// Runs the next daily round by a new checkpoint. Returns how many segments it has read.
fn segments_read_by_next_round(leader: &Leader) -> u64 {
    leader.checkpoint();
    leader.pass_undo_window();
    leader.node.disk.pass_ms(24 * 3600 * 1000);
    // Otherwise the round would read the segments that have no digest yet.
    leader.node.log().scrub().unwrap();
    let bytes_before = leader.node.log().stats().scrubbed_bytes;
    assert_eq!(leader.compact().waits_for, None);
    let bytes = leader.node.log().stats().scrubbed_bytes - bytes_before;
    bytes.div_ceil(SEGMENT_BYTES)
}

#[test]
fn a_round_reads_no_segment_in_which_nothing_has_died() {
    let leader = surveyed_log();
    assert_eq!(segments_read_by_next_round(&leader), 0);
    let leader = leader.reopened();
    assert_eq!(segments_read_by_next_round(&leader), 0);

    leader.node.disk.flip_bit("surveyed", 8 * 40);
    assert_eq!(segments_read_by_next_round(&leader), 1);
    assert_eq!(segments_read_by_next_round(&leader), 0);
}

#[test]
fn a_round_reads_only_the_segments_of_a_deleted_stream() {
    let leader = surveyed_log();
    leader.append(StreamAppend::to("small").deleting());
    assert_eq!(segments_read_by_next_round(&leader), 1);
    assert_eq!(segments_read_by_next_round(&leader), 0);
}

#[test]
fn surveyed_segments_are_rewritten_once_their_records_die() {
    let leader = Leader::with(config());
    leader.fill("doomed", 3);
    assert_eq!(segments_read_by_next_round(&leader), 0);
    leader.append(StreamAppend::to("doomed").deleting());
    segments_read_by_next_round(&leader);
    assert_eq!(leader.streams.compaction().segments_compacted, 3);
}

/// A log after its first round. Most of its oldest segment was trimmed more than a day ago.
fn log_with_expiring_segment() -> Leader {
    let leader = Leader::open(SimDisk::new(1), config());
    leader.append(StreamAppend::to_log().compacting());
    leader.fill("expiring", 4);
    assert_eq!(segments_read_by_next_round(&leader), 0);
    leader.trim("expiring", 24);
    leader.checkpoint();
    leader.node.disk.pass_ms(24 * 3600 * 1000);
    leader.append(to("kept").record("later"));
    leader
}

#[test]
fn a_segment_that_is_about_to_be_dropped_is_not_rewritten() {
    let leader = log_with_expiring_segment();
    leader.trim("expiring", 36);
    let status = leader.compact();
    assert_eq!((status.horizon_lsn, status.segments_compacted), (Lsn::NONE, 0));
    assert_eq!(status.waits_for, None);

    segments_read_by_next_round(&leader);
    assert!(leader.node.log().first_lsn() > Lsn::FIRST);
}

#[test]
fn the_oldest_segment_is_rewritten_if_a_record_keeps_it() {
    assert_eq!(log_with_expiring_segment().compact().segments_compacted, 1);
}

/// The old file is read for the estimate, for the check and for the rewrite. The new one, of half
/// the length, is read for its parity, and once to verify it.
#[test]
fn a_compacted_file_is_read_back_once() {
    let leader = Leader::with(config());
    while leader.node.log().stats().segments < 5 {
        leader.append_noise("kept");
        leader.append_noise("doomed");
    }
    leader.append(StreamAppend::to("doomed").deleting());
    let segments_read = segments_read_by_next_round(&leader);
    assert_eq!(leader.streams.compaction().segments_compacted, 4);
    assert!(segments_read <= 17, "{segments_read}");
}

#[test]
fn a_round_starts_when_an_eighth_has_died() {
    let leader = Leader::with(config());
    leader.fill("kept", 11);
    leader.fill("first", 1);
    leader.fill("second", 2);
    leader.fill("kept", 1);
    segments_read_by_next_round(&leader);
    for (stream, is_due) in [("first", false), ("second", true)] {
        leader.append(StreamAppend::to(stream).deleting());
        leader.checkpoint();
        leader.pass_undo_window();
        assert_eq!(leader.compact().segments_compacted > 0, is_due, "{stream}");
    }
}

/// A new log that can store bundles.
fn leader_at_level_10(mut config: Config) -> Leader {
    config.record_bytes_max = 200 << 10;
    config.batch_bytes_max = 200 << 10;
    let leader = Leader::with(config);
    leader.node.replica.raise_to_level_10().unwrap();
    leader
}

/// The records are many times as long as the segments.
#[test]
fn a_round_starts_when_an_eighth_of_the_bundles_has_died() {
    let leader = leader_at_level_10(config());
    leader.append(creation("doomed"));
    segments_read_by_next_round(&leader);
    let bundle = orders(BundleCodec::Lz4);
    for (stream, segments) in [("doomed", 2), ("kept", 3)] {
        while leader.node.log().stats().segments < segments {
            leader.append(bundle_to(stream, &bundle));
        }
    }
    assert_has_bundles(leader.node.log());
    let doomed_bytes = leader.streams.info("doomed").0.unwrap().bytes;
    leader.append(StreamAppend::to("doomed").deleting());
    assert!(leader.streams.usage().unwrap().dead_bytes >= doomed_bytes);
    leader.checkpoint();
    leader.pass_undo_window();
    assert!(leader.compact().segments_compacted > 0);
}

/// ROUND-4. The second erasure has nothing to remove from the segment of the bundle.
#[test]
fn a_resumed_erasure_remembers_a_bundle_that_keeps_dead_records() {
    let leader = leader_at_level_10(config());
    leader.append(creation("s"));
    leader.append(bundle_to("s", &resisting()));
    leader.trim("s", 1);
    for _ in 0..2 {
        leader.fill("kept", 2);
        let mut holds = CompactionHolds::default();
        holds.disputed_segments = vec![2];
        leader.node.replica.hold_compaction(holds);
        leader.request_erasure();
        leader.fill("kept", 1);
        leader.checkpoint();
        assert_eq!(leader.compact().waits_for, Some(CompactionWait::Disputed(2)));

        leader.node.replica.hold_compaction(CompactionHolds::default());
        let status = leader.compact();
        assert!(matches!(status.waits_for, Some(CompactionWait::Trims { .. })), "{status:?}");
        assert_eq!(status.erased_lsn, Lsn::NONE);
    }
}

#[test]
fn a_resumed_erasure_removes_a_bundle_that_has_died_meanwhile() {
    let leader = leader_at_level_10(config());
    leader.append(creation("s"));
    leader.append(bundle_to("s", &resisting()));
    leader.trim("s", 1);
    leader.fill("kept", 2);
    let mut holds = CompactionHolds::default();
    holds.disputed_segments = vec![2];
    leader.node.replica.hold_compaction(holds);
    let end_lsn = leader.request_erasure();
    leader.fill("s", 2);
    leader.checkpoint();
    assert_eq!(leader.compact().waits_for, Some(CompactionWait::Disputed(2)));

    // The daily round moves the horizon past the deletion.
    leader.append(StreamAppend::to("s").deleting());
    let deleted_lsn = leader.node.log().durable_lsn();
    leader.fill("kept", 1);
    leader.checkpoint();
    leader.node.disk.pass_ms(24 * 3600 * 1000);
    leader.pass_undo_window();
    assert!(leader.compact().horizon_lsn >= deleted_lsn);
    leader.node.replica.hold_compaction(CompactionHolds::default());
    assert_eq!(leader.compact().erased_lsn, end_lsn);
}

/// SURVEYED-1.
#[test]
fn an_erasure_reads_surveyed_segments_too() {
    let leader = surveyed_log();
    let end_lsn = leader.request_erasure();
    leader.checkpoint();
    assert_eq!(leader.compact().erased_lsn, end_lsn);
    assert!(leader.node.replica.has_compacted(3));
    assert_eq!(segments_read_by_next_round(&leader.reopened()), 0);
}

/// Without parity, only the table of segments has their digests.
#[test]
fn a_start_reads_no_plain_segment_before_the_horizon() {
    let leader = Leader::with(config());
    leader.fill("kept", 5);
    leader.fill("doomed", 2);
    leader.append(StreamAppend::to("doomed").deleting());
    segments_read_by_next_round(&leader);
    assert!(leader.streams.compaction().segments_compacted > 0);

    let leader = leader.reopened();
    leader.fill("kept", 1);
    assert!(leader.node.replica.digests(1, 100).len() >= 5);
    assert!(leader.node.log().stats().scrubbed_bytes < 3 * SEGMENT_BYTES);
}

#[test]
fn surveyed_segments_survive_a_kill() {
    let leader = surveyed_log();
    let disk = leader.node.disk.clone();
    disk.kill_process();
    drop(leader);
    assert_eq!(segments_read_by_next_round(&Leader::open(disk, config())), 0);
}

/// The watched records seem alive, because their stream gives out their numbers again.
#[test]
fn segments_that_are_written_again_after_a_rollback_are_not_surveyed() {
    let disk = SimDisk::new(1);
    let fill = |log: &StreamLog, stream: &str| {
        while log.log().stats().segments < 4 {
            log.append_all(&[to(stream).record(&[7; 16_000])]).unwrap();
        }
    };
    let compact_and_close = |log: StreamLog| {
        log.checkpoint().unwrap();
        for _ in 0..25 {
            disk.pass_ms(UNDO_MS);
            log.append("kept", &["later"]).unwrap();
        }
        let status = log.compact().unwrap();
        log.close().unwrap();
        status.segments_compacted
    };
    let log = StreamLog::open_on(sim(&disk), config()).unwrap();
    log.append_all(&[to("kept").record("living")]).unwrap();
    let lsn = log.log().end_lsn();
    fill(&log, "kept");
    assert_eq!(compact_and_close(log), 0);
    assert!(disk.files().iter().any(|name| name == "surveyed"));

    let (log, _) = Log::open_on(sim(&disk), config()).unwrap();
    log.truncate(lsn).unwrap();
    log.close().unwrap();

    let log = StreamLog::open_on(sim(&disk), config()).unwrap();
    log.append("kept", &["short"; 200]).unwrap();
    fill(&log, "doomed");
    log.delete("doomed").unwrap();
    assert!(compact_and_close(log) >= 2);
}

/// A log whose stream `doomed` fills three segments, and was deleted just now.
fn with_new_deletion(config: Config) -> Leader {
    let leader = Leader::with(config);
    leader.fill("doomed", 3);
    leader.append(StreamAppend::to("doomed").deleting());
    assert_eq!(leader.compact().segments_compacted, 0);
    leader
}

/// A log with the default undo window, whose stream `doomed` was deleted 31 minutes ago. Returns
/// the LSN of the deletion too.
fn with_deletion_before_the_short_window() -> (Leader, Lsn) {
    let mut config = config();
    config.undo_seconds = None;
    let leader = with_new_deletion(config);
    let deletion_lsn = Lsn::new(leader.node.log().durable_lsn().get() - 1);
    leader.checkpoint();
    leader.node.disk.pass_ms(30 * 60_000);
    leader.append(to("kept").record("later"));
    (leader, deletion_lsn)
}

/// SHORTWINDOW-1.
#[test]
fn a_backup_shortens_the_undo_window_only_over_its_restore_points() {
    let (leader, deletion_lsn) = with_deletion_before_the_short_window();
    let end_lsn = leader.node.log().durable_lsn();
    let new = deletion_lsn..end_lsn;
    let late = Lsn::FIRST..deletion_lsn;
    for restorable_lsns in [None, Some(new), Some(late), None] {
        leader.node.log().rely_on_backup(restorable_lsns.clone());
        assert_eq!(leader.compact().horizon_lsn, Lsn::NONE, "{restorable_lsns:?}");
    }
    leader.node.log().rely_on_backup(Some(Lsn::FIRST..end_lsn));
    assert_eq!(leader.compact().segments_compacted, 3);
}

#[test]
fn a_deletion_stays_for_the_short_window_and_longer_once_the_backup_fails() {
    let (leader, _) = with_deletion_before_the_short_window();
    leader.fill("later", 3);
    leader.append(StreamAppend::to("later").deleting());
    leader.checkpoint();
    leader.node.log().rely_on_backup(Some(Lsn::FIRST..leader.node.log().durable_lsn()));
    let horizon_lsn = leader.compact().horizon_lsn;
    assert!(horizon_lsn > Lsn::NONE);
    leader.node.disk.pass_ms(25 * 60_000);
    assert_eq!(leader.compact().horizon_lsn, horizon_lsn);

    leader.node.log().rely_on_backup(None);
    leader.pass_undo_window();
    assert_eq!(leader.compact().horizon_lsn, horizon_lsn);
}

#[test]
fn a_request_ends_the_undo_window_only_of_earlier_deletions() {
    let leader = with_new_deletion(config());
    let end_lsn = leader.node.log().durable_lsn();
    leader.streams.request_compaction(Lsn::MAX);
    leader.streams.request_compaction(end_lsn);
    assert_eq!(leader.compact().waits_for, Some(CompactionWait::Checkpoint));
    assert!(leader.node.log().needs_checkpoint());
    leader.checkpoint();
    leader.fill("later", 3);
    leader.append(StreamAppend::to("later").deleting());
    leader.checkpoint();
    for _ in 0..2 {
        let status = leader.compact();
        assert_eq!((status.compacted_lsn, status.horizon_lsn), (end_lsn, end_lsn));
        assert_eq!((status.segments_compacted, status.backlog_segments), (3, 0));
    }
}

#[test]
fn a_request_is_not_fulfilled_before_the_backup_has_the_segments() {
    let leader = with_new_deletion(config());
    let mut holds = CompactionHolds::default();
    holds.backup_segment = Some(2);
    leader.node.replica.hold_compaction(holds);
    let end_lsn = leader.node.log().durable_lsn();
    leader.streams.request_compaction(end_lsn);
    leader.checkpoint();
    let status = leader.compact();
    assert!(status.segments_compacted == 1 && status.compacted_lsn < end_lsn, "{status:?}");
    leader.node.replica.hold_compaction(CompactionHolds::default());
    assert_eq!(leader.compact().compacted_lsn, end_lsn);
}

#[test]
fn only_the_request_that_skips_the_backup_does_not_wait_for_it() {
    let leader = with_new_deletion(config());
    let mut holds = CompactionHolds::default();
    holds.backup_segment = Some(1);
    leader.node.replica.hold_compaction(holds);
    let end_lsn = leader.node.log().durable_lsn();
    leader.streams.request_compaction(end_lsn);
    leader.streams.compact_without_backup(end_lsn);
    leader.checkpoint();
    let status = leader.compact();
    assert_eq!((status.segments_compacted, status.compacted_lsn), (3, end_lsn));

    leader.fill("later", 3);
    leader.append(StreamAppend::to("later").deleting());
    leader.streams.request_compaction(leader.node.log().durable_lsn());
    leader.checkpoint();
    let status = leader.compact();
    assert_eq!((status.segments_compacted, status.waits_for), (3, Some(CompactionWait::Backup)));
}

#[test]
fn a_nearly_full_disk_gives_up_the_undo_window() {
    let leader = with_new_deletion(config());
    leader.checkpoint();
    leader.node.disk.report_space();
    leader.node.disk.set_free_bytes(Some(8 * SEGMENT_BYTES));
    assert_eq!(leader.compact().segments_compacted, 0);
    leader.node.disk.set_free_bytes(Some(3 * SEGMENT_BYTES));
    assert_eq!(leader.compact().segments_compacted, 3);
}

#[test]
fn a_nearly_full_disk_keeps_the_undo_window_of_a_log_that_does_not_grow() {
    let restarted = with_new_deletion(config()).reopened();
    let idle = Leader::with(config());
    idle.fill("doomed", 3);
    idle.pass_undo_window();
    idle.append(StreamAppend::to("doomed").deleting());
    for leader in [restarted, idle] {
        leader.checkpoint();
        leader.node.disk.report_space();
        leader.node.disk.set_free_bytes(Some(3 * SEGMENT_BYTES));
        assert_eq!(leader.compact().segments_compacted, 0);
        leader.fill("later", 1);
        assert_eq!(leader.compact().segments_compacted, 3);
    }
}

#[test]
fn a_new_segment_gets_no_parity_just_before_it_is_compacted() {
    let mut config = config();
    config.parity = true;
    config.scrub_bytes_per_second = 0;
    let leader = Leader::with_old_deletion(config);
    assert_eq!(leader.compact().segments_compacted, 3);
    // The first segment is older than the open table of streams.
    assert!(leader.node.log().stats().segments_protected <= 1);
}

#[test]
fn a_nearly_full_disk_waits_for_the_backup() {
    let leader = with_new_deletion(config());
    let mut holds = CompactionHolds::default();
    holds.backup_segment = Some(2);
    leader.node.replica.hold_compaction(holds);
    leader.checkpoint();
    leader.node.disk.report_space();
    leader.node.disk.set_free_bytes(Some(3 * SEGMENT_BYTES));
    let status = leader.compact();
    assert_eq!((status.segments_compacted, status.waits_for), (1, Some(CompactionWait::Backup)));
}
