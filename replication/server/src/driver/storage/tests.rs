//! Tests operations that the log refuses, received checkpoints, and reads for other nodes.

use std::sync::Arc;

use cairnlog_client::wire::compressed::{Compression, Part, compress, decompress_log_data};
use cairnlog_engine::answers::Epoch;
use cairnlog_engine::replica::{LeaderId, LogPosition, Promise, Replica};
use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::{Config, Lsn};
use cairnlog_protocol::action::{Lookup, Operation, Outcome, SnapshotChunk};
use cairnlog_protocol::node_id::NodeId;

use super::{Done, Slice, Storage};
use crate::driver::event::Event;
use crate::driver::lookup::run_lookup;
use crate::driver::snapshot_sender::SnapshotSender;

#[test]
fn committed_records_are_not_truncated() {
    let config = Config::with_segment_bytes(64 << 10);
    let (replica, _) = Replica::open_on(Arc::new(SimDisk::new(1)), config).expect("a new log");
    let identity = replica.identity();
    let leader = LeaderId { node: 1, incarnation: identity.incarnation, nonce: identity.nonce };
    let promise = Promise { epoch: Epoch::new(1), leader };
    let storage = Storage::new(replica);
    let run = |operation| storage.run(operation).expect("nothing fails");
    assert_eq!(run(Operation::Promise(promise)), Done::Promised(promise));
    assert!(matches!(run(Operation::Begin(promise)), Done::Began(..)));
    let begun = storage.replica().durable_place();
    storage.replica().log().append(b"a record").expect("it leads");
    storage.replica().follow();
    let end = storage.replica().durable_place();
    storage.replica().set_commit_lsn(end.lsn);
    for place in [begun, LogPosition::START] {
        assert_eq!(
            run(Operation::Truncate { number: 7, at: place }),
            Done::Truncated { number: 7, outcome: Outcome::Refused }
        );
    }
    assert_eq!(storage.replica().durable_place(), end, "nothing was discarded");
    let refused = storage.take_refused().expect("the error is kept for the operator");
    assert!(refused.contains("committed"), "{refused}");
    assert_eq!(
        run(Operation::Truncate { number: 7, at: end }),
        Done::Truncated { number: 7, outcome: Outcome::Completed },
        "nothing follows it"
    );

    let outdated_offer = || run(Operation::Truncate { number: 8, at: begun });
    assert!(outdated_offer().is_refusal());
    assert_eq!(storage.take_refused(), None, "the log has matched that of this leader");
    run(Operation::Promise(Promise { epoch: Epoch::new(2), leader }));
    assert!(outdated_offer().is_refusal());
    assert!(storage.take_refused().is_some(), "another leader may lack committed records");

    let leader = LeaderId { node: 2, incarnation: !identity.incarnation, nonce: 1 };
    run(Operation::Promise(Promise { epoch: Epoch::new(3), leader }));
    assert!(outdated_offer().is_refusal());
    assert_eq!(storage.take_refused(), None, "its summary may be older than the promise");
    assert!(outdated_offer().is_refusal());
    assert!(storage.take_refused().is_some(), "it has had a new summary");
}

/// The replica knows a `commit_lsn` above its own end, because its log refused the last records.
#[test]
fn a_truncation_without_records_ignores_the_commit_lsn() {
    let config = Config::with_segment_bytes(64 << 10);
    let (replica, _) = Replica::open_on(Arc::new(SimDisk::new(1)), config).expect("a new log");
    let identity = replica.identity();
    let leader = LeaderId { node: 1, incarnation: identity.incarnation, nonce: identity.nonce };
    let storage = Storage::new(replica);
    let run = |operation| storage.run(operation).expect("nothing fails");
    let lead = |epoch| {
        let promise = Promise { epoch: Epoch::new(epoch), leader };
        assert_eq!(run(Operation::Promise(promise)), Done::Promised(promise));
        assert!(matches!(run(Operation::Begin(promise)), Done::Began(..)));
    };
    lead(1);
    storage.replica().log().append(b"a record").expect("it leads");
    let end = storage.replica().durable_place();
    lead(2);
    storage.replica().follow();
    storage.replica().set_commit_lsn(end.lsn.next());
    assert_eq!(
        run(Operation::Truncate { number: 7, at: end }),
        Done::Truncated { number: 7, outcome: Outcome::Completed },
        "no record follows it"
    );
    assert_eq!(storage.replica().durable_place(), end);
}

#[test]
fn a_packed_segment_is_sent_as_it_is_stored() {
    let mut config = Config::with_segment_bytes(1 << 20);
    // All reads use the disk.
    config.feed_bytes_max = 1;
    let (replica, _) = Replica::open_on(Arc::new(SimDisk::new(1)), config).expect("a new log");
    let identity = replica.identity();
    let leader = LeaderId { node: 1, incarnation: identity.incarnation, nonce: identity.nonce };
    let promise = Promise { epoch: Epoch::new(1), leader };
    let storage = Storage::new(replica);
    storage.run(Operation::Promise(promise)).expect("nothing fails");
    storage.run(Operation::Begin(promise)).expect("nothing fails");
    for number in 0..300 {
        let record = format!("record {number:03} ").repeat(1000);
        storage.replica().log().append(record.as_bytes()).expect("it leads");
    }
    let peer = NodeId::new(2).expect("not 0");
    let read_all = |flow| {
        let mut slices: Vec<Slice> = Vec::new();
        let mut at = LogPosition::START;
        while let Some(slice) = storage.read(peer, flow, at, 400_000).expect("it is there") {
            at = slice.end;
            slices.push(slice);
            storage.read_ahead(peer, 400_000);
        }
        slices
    };
    let plain = read_all(1);
    assert!(plain.iter().all(|slice| slice.packed.is_none()));

    storage.replica().pack_sealed_segments().expect("the disk works");
    let mut received = Vec::new();
    let mut ready_bytes = 0;
    for Slice { bytes, packed, .. } in read_all(2) {
        ready_bytes += packed.iter().flatten().map(|part| part.range.len()).sum::<usize>();
        let compression = packed.map_or(Compression::None, Compression::Packed);
        let blocks = compress(vec![Part { bytes: bytes.into(), compression }]).concat();
        received.extend(decompress_log_data(&blocks).expect("valid blocks"));
    }
    assert!(received.iter().eq(plain.iter().flat_map(|slice| &slice.bytes)));
    assert!(ready_bytes > received.len() / 2, "{ready_bytes} of {}", received.len());
}

/// What a catch-up through the packed segments of a log costs.
#[derive(Debug, Default)]
struct CatchUp {
    read_bytes: u64,
    /// The compressed length of the frames that are sent as they are stored.
    forwarded_bytes: u64,
}

fn catch_up(storage: &Storage, disk: &SimDisk, flow: u64) -> CatchUp {
    let peer = NodeId::new(2).expect("not 0");
    let mut cost = CatchUp::default();
    let bytes_before = disk.bytes_read();
    let mut at = LogPosition::START;
    while let Some(slice) = storage.read(peer, flow, at, 400_000).expect("it is there")
        && let Some(parts) = slice.packed
    {
        at = slice.end;
        cost.read_bytes = disk.bytes_read() - bytes_before;
        cost.forwarded_bytes += parts.iter().map(|part| part.frame.len() as u64).sum::<u64>();
    }
    cost
}

#[test]
fn a_catch_up_reads_each_packed_frame_once() {
    let mut config = Config::with_segment_bytes(1 << 20);
    // All reads use the disk.
    config.feed_bytes_max = 1;
    let disk = SimDisk::new(1);
    let (replica, _) = Replica::open_on(Arc::new(disk.clone()), config).expect("a new log");
    let identity = replica.identity();
    let leader = LeaderId { node: 1, incarnation: identity.incarnation, nonce: identity.nonce };
    let promise = Promise { epoch: Epoch::new(1), leader };
    let storage = Storage::new(replica);
    storage.run(Operation::Promise(promise)).expect("nothing fails");
    storage.run(Operation::Begin(promise)).expect("nothing fails");
    let log = storage.replica().log();
    for number in 0..200_u64 {
        // These digits compress to about a half, so the frames outweigh the rest of a file.
        let word = |index: u64| (number * 500 + index).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let words: Vec<String> = (0..500).map(|index| word(index).to_string()).collect();
        log.append(words.concat().as_bytes()).expect("it leads");
    }
    storage.replica().pack_sealed_segments().expect("the disk works");
    let file_bytes = log.archive().bytes;

    let first = catch_up(&storage, &disk, 1);
    assert!(first.read_bytes <= file_bytes, "{first:?} of {file_bytes} bytes");
    let with_second_read = first.read_bytes + first.forwarded_bytes;
    assert!(with_second_read > file_bytes, "the test would miss a second read: {first:?}");

    // The log has cached the unpacked frames, so this reader finds none that it has kept.
    let second = catch_up(&storage, &disk, 2);
    assert_eq!(second.forwarded_bytes, first.forwarded_bytes);
    assert!(second.read_bytes <= first.read_bytes, "{second:?}");
}

/// READING-1. A truncation invalidates the parts that were read ahead.
#[test]
fn a_stream_notices_a_truncation() {
    let mut config = Config::with_segment_bytes(64 << 10);
    // All reads use the disk.
    config.feed_bytes_max = 1;
    let (replica, _) = Replica::open_on(Arc::new(SimDisk::new(1)), config).expect("a new log");
    let identity = replica.identity();
    let leader = LeaderId { node: 1, incarnation: identity.incarnation, nonce: identity.nonce };
    let storage = Storage::new(replica);
    let run = |operation| storage.run(operation).expect("nothing fails");
    let lead = |epoch, content| {
        let promise = Promise { epoch: Epoch::new(epoch), leader };
        assert_eq!(run(Operation::Promise(promise)), Done::Promised(promise));
        assert!(matches!(run(Operation::Begin(promise)), Done::Began(..)));
        for _ in 0..200 {
            storage.replica().log().append(&[content; 1000]).expect("it leads");
        }
    };
    lead(1, 7);
    let peer = NodeId::new(2).expect("not 0");
    let read = |flow, from| {
        let read = storage.read(peer, flow, from, 10_000).expect("it is there");
        read.expect("there is more")
    };
    let mut at = LogPosition::START;
    while at.segment < 2 {
        at = read(1, at).end;
        storage.read_ahead(peer, 10_000);
    }
    let kept = |from: LogPosition| {
        storage.readers().get(&peer).is_some_and(|kept| kept.continues_at(1, from))
    };
    assert!(kept(at), "it reads a sealed segment sequentially");
    let before = read(2, at).bytes;
    assert_eq!(read(1, at).bytes, before, "another flow opens its own reader");
    let _ = read(1, at);
    storage.replica().follow();
    // The position after the last read. The next part was already read ahead.
    let at = storage.readers()[&peer].reader.place();
    storage.read_ahead(peer, 10_000);
    let before = storage.readers()[&peer].ahead.clone().expect("it was read").slice.bytes;
    assert_eq!(
        run(Operation::Truncate { number: 1, at }),
        Done::Truncated { number: 1, outcome: Outcome::Completed }
    );
    lead(2, 8);
    let after = read(1, at).bytes;
    assert_ne!(after, before, "it is read from the current log");
    assert_eq!(after, read(3, at).bytes);
    storage.close_readers();
    assert_eq!(after, read(1, at).bytes);
}

/// In a simulated cluster no thread prepares the next segment while nothing is appended.
#[test]
fn a_log_without_threads_finds_new_space() {
    let disk = SimDisk::new(1);
    let config = Config::with_segment_bytes(64 << 10);
    let (replica, _) = Replica::open_on(Arc::new(disk.clone()), config).expect("a new log");
    let identity = replica.identity();
    let leader = LeaderId { node: 1, incarnation: identity.incarnation, nonce: identity.nonce };
    replica.promise(Promise { epoch: Epoch::new(1), leader }).expect("nothing fails");
    replica.lead().expect("it is promised").wait().expect("nothing fails");
    disk.set_free_bytes(Some(0));
    while replica.log().append(&[7; 1000]).is_ok() {}
    assert!(!replica.has_room());
    disk.set_free_bytes(None);
    assert!(replica.has_room());
}

/// The storage of a new replica that leads in epoch 1.
pub(in crate::driver) fn leading_storage(disk: &SimDisk, config: Config) -> Storage {
    let (replica, _) = Replica::open_on(Arc::new(disk.clone()), config).expect("a new log");
    let identity = replica.identity();
    let leader = LeaderId { node: 1, incarnation: identity.incarnation, nonce: identity.nonce };
    replica.promise(Promise { epoch: Epoch::new(1), leader }).expect("nothing fails");
    replica.lead().expect("it is promised").wait().expect("nothing fails");
    Storage::new(replica)
}

/// Appends records until the log ends in `segment`. Returns the end of the segment before it.
pub(in crate::driver) fn fill_until_segment(storage: &Storage, segment: u64) -> LogPosition {
    loop {
        let end = storage.replica().durable_place();
        storage.replica().log().append(&[7; 1000]).expect("it leads");
        if storage.replica().durable_place().segment == segment {
            return end;
        }
    }
}

/// The peer may have a header that another leader wrote, and no batch after it.
#[test]
fn a_flow_starts_before_a_segment_header() {
    let config = Config::with_segment_bytes(64 << 10);
    let header_bytes = u64::from(config.block_bytes);
    let storage = leading_storage(&SimDisk::new(1), config);
    let first_segment_end = fill_until_segment(&storage, 2);
    let start_of_flow = |at: (u64, u64)| {
        let lookup = Lookup::Position { peer: NodeId::FIRST, number: 1, at: at.into() };
        match run_lookup(&lookup, &storage, &mut SnapshotSender::default(), 0) {
            Some(Event::PositionFound { position, .. }) => position,
            _ => panic!("the lookup fails"),
        }
    };

    let after_header = LogPosition { segment: 2, offset: header_bytes, ..first_segment_end };
    assert_eq!(start_of_flow((2, header_bytes)), Some(after_header), "this leader wrote both");

    let promise = Promise { epoch: Epoch::new(2), ..storage.replica().promised() };
    storage.replica().promise(promise).expect("nothing fails");
    assert_eq!(start_of_flow((2, header_bytes)), Some(first_segment_end));
    assert_eq!(start_of_flow((1, header_bytes)), Some(LogPosition::START));
    let end = storage.replica().durable_place();
    assert_eq!(start_of_flow((end.segment, end.offset)), Some(end));
}

/// Otherwise a node could win an election with records that a power cut then removes.
#[test]
fn a_summary_ends_with_the_durable_records() {
    let storage = leading_storage(&SimDisk::new(1), Config::with_segment_bytes(64 << 10));
    let durable = storage.replica().durable_place();
    let mut tickets = Vec::new();
    while storage.replica().end_place() == durable {
        tickets.push(storage.replica().log().submit(&[7; 1000]).expect("it leads"));
    }

    assert_eq!(storage.replica().durable_place(), durable, "no thread writes");
    assert_eq!(storage.summary().end, durable);
}

/// A power cut can bring back a checkpoint that a trim had removed. A peer that installed it would
/// lack the records between the checkpoint and the start of the log.
#[test]
fn a_checkpoint_before_the_start_of_the_log_is_not_offered() {
    let config = Config::with_segment_bytes(64 << 10);
    let disk = SimDisk::new(1);
    let storage = leading_storage(&disk, config.clone());
    let log = storage.replica().log();
    let checkpoint_files = || disk.files().into_iter().filter(|name| name.ends_with(".checkpoint"));
    let take_checkpoint_in = |segment| {
        fill_until_segment(&storage, segment);
        storage.replica().set_commit_lsn(log.durable_lsn());
        log.checkpoint(log.durable_lsn(), |out| out.write_all(b"state")).expect("nothing fails");
    };
    take_checkpoint_in(2);
    let old_name = checkpoint_files().next().expect("a checkpoint was taken");
    let old_content = disk.read_file(&old_name);
    for segment in 3..=6 {
        take_checkpoint_in(segment);
    }
    log.trim(log.durable_lsn()).expect("nothing fails");
    assert!(storage.replica().first_segment() > 2);
    let (offer, _) = storage.beginning().expect("readable").expect("a checkpoint");
    assert_eq!(offer.state_lsn, log.durable_lsn());
    storage.close().expect("nothing fails");

    for name in checkpoint_files() {
        disk.remove_file(&name);
    }
    disk.write_file(&old_name, &old_content);
    let (replica, _) = Replica::open_on(Arc::new(disk), config).expect("the log opens");
    assert!(Storage::new(replica).beginning().expect("readable").is_none());
}

/// Writes the first or the second half of a checkpoint. Returns whether the log has accepted it.
fn write_half(storage: &Storage, half: u64) -> bool {
    let bytes = vec![7; 1 << 20];
    let offset = half << 20;
    let chunk =
        SnapshotChunk { number: 1, state_lsn: Lsn::new(60), offset, bytes, is_last: half == 1 };
    !storage.run(Operation::WriteChunk(chunk)).expect("the log stays usable").is_refusal()
}

fn transfers(disk: &SimDisk) -> Vec<String> {
    disk.files().into_iter().filter(|name| name.contains(".transfer")).collect()
}

#[test]
fn a_partial_checkpoint_that_was_damaged_is_not_finished() {
    let disk = SimDisk::new(1);
    let storage = leading_storage(&disk, Config::with_segment_bytes(64 << 10));
    assert!(write_half(&storage, 0));
    disk.flip_bit(&transfers(&disk)[0], 8 * 100_000);
    assert!(!write_half(&storage, 1));
    assert_eq!(transfers(&disk), [""; 0]);

    assert!(write_half(&storage, 0) && write_half(&storage, 1));
    assert_eq!(transfers(&disk), ["00000000000000000060.transfer"]);
}

#[test]
fn a_discarded_checkpoint_leaves_no_file() {
    let disk = SimDisk::new(1);
    let storage = leading_storage(&disk, Config::with_segment_bytes(64 << 10));
    assert!(write_half(&storage, 0));
    assert_eq!(transfers(&disk).len(), 1);
    storage.run(Operation::DiscardCheckpoint).expect("nothing fails");
    assert_eq!(transfers(&disk), [""; 0]);
    assert!(!write_half(&storage, 1));
}

#[test]
fn a_checkpoint_may_exceed_four_gibibytes() {
    let storage = leading_storage(&SimDisk::new(1), Config::with_segment_bytes(64 << 10));
    assert!(write_half(&storage, 0));
    storage.received_checkpoint.lock().as_mut().expect("it has begun").offset = 4 << 30;
    assert!(write_half(&storage, 4 << 10));
}

#[test]
fn a_partial_checkpoint_is_continued_after_a_restart() {
    let disk = SimDisk::new(1);
    let config = Config::with_segment_bytes(64 << 10);
    let content: Vec<u8> = (0..=250).cycle().take(3 << 20).collect();
    let write = |storage: &Storage, range: std::ops::Range<usize>| {
        let chunk = SnapshotChunk {
            number: 1,
            state_lsn: Lsn::new(60),
            offset: range.start as u64,
            is_last: range.end == content.len(),
            bytes: content[range].to_vec(),
        };
        assert!(!storage.run(Operation::WriteChunk(chunk)).expect("it is usable").is_refusal());
    };
    let storage = leading_storage(&disk, config.clone());
    write(&storage, 0..2 << 20);
    storage.close().expect("nothing fails");
    // A power cut may lose any block that was not synced.
    disk.flip_bit(&transfers(&disk)[0], 8 * 1_500_000);

    let (replica, _) = Replica::open_on(Arc::new(disk.clone()), config).expect("the log opens");
    let storage = Storage::new(replica);
    let stored = storage.stored_checkpoint().expect("the transfer is kept");
    assert_eq!((stored.epoch, stored.state_lsn), (Epoch::new(1), Lsn::new(60)));
    let offset = usize::try_from(stored.received_bytes).expect("it is short");
    assert!((1_400_000..1_500_000).contains(&offset), "{offset}");
    write(&storage, offset..content.len());
    assert_eq!(transfers(&disk), ["00000000000000000060.transfer"]);
}

/// Lets the node lead in an epoch, and returns the serial of that epoch.
fn serial_of_own_epoch(storage: &Storage, epoch: u64) -> Option<u32> {
    let identity = storage.replica().identity();
    let leader = LeaderId { node: 1, incarnation: identity.incarnation, nonce: identity.nonce };
    let promise = Promise { epoch: Epoch::new(epoch), leader };
    storage.run(Operation::Promise(promise)).unwrap();
    assert!(matches!(storage.run(Operation::Begin(promise)).unwrap(), Done::Began(..)));
    storage.replica().log().epochs().last().unwrap().start.serial()
}

#[test]
fn only_a_leader_that_has_seen_the_last_epoch_keeps_its_serial() {
    let disk = Arc::new(SimDisk::new(1));
    let open = || {
        let config = Config::with_segment_bytes(64 << 10);
        Storage::new(Replica::open_on(disk.clone(), config).unwrap().0)
    };
    let storage = open();
    let first = serial_of_own_epoch(&storage, 1);
    assert!(first.is_some());
    assert_eq!(serial_of_own_epoch(&storage, 2), first, "it has led");
    drop(storage);

    let storage = open();
    let after_start = serial_of_own_epoch(&storage, 3);
    assert!(after_start > first, "the directory may be an older copy");
    drop(storage);

    let storage = open();
    let leader = LeaderId { node: 2, incarnation: 2, nonce: 2 };
    storage.run(Operation::Promise(Promise { epoch: Epoch::new(4), leader })).unwrap();
    storage.run(Operation::Truncate { number: 1, at: storage.replica().durable_place() }).unwrap();
    let after_gap = serial_of_own_epoch(&storage, 5);
    assert!(after_gap > after_start, "it lacks the epoch that it has followed");
}
