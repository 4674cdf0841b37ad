//! The writer without a disk: which writes it returns, and in which order it acknowledges.

use super::*;
use crate::disk::Disk;
use crate::disk::sim::SimDisk;
use crate::format::bytes::to_u64;
use crate::format::stream_runs::StreamRun;
use crate::format::{BatchHeader, ProducerRun};
use crate::wal::replication_buffer::BufferRead;
use crate::wal::steps::{DiscardedBatch, Push};
use crate::wal::tail_cache::CachedBatch;

const BLOCK: u32 = 512;
const SEGMENT: u64 = 64 << 10;

fn writer() -> Writer {
    writer_with(Arc::default())
}

fn writer_with(buffer: Arc<ReplicationBuffer>) -> Writer {
    let config = Config {
        block_bytes: BLOCK,
        segment_bytes: SEGMENT,
        batch_bytes_max: 8 << 10,
        prewrite_bytes: 32 << 10,
        inflight_bytes_max: 32 << 10,
        ..Config::default()
    };
    let start = Start {
        log_id: 1,
        epoch: Epoch::new(1),
        epoch_start: Some(EpochStart { lineage_id: 1, incarnation: 2, nonce: 3 }),
        end: LogPosition::START,
        time_ms: 0,
        segment: None,
    };
    let mut writer = Writer::new(config, Pool::new(64 << 10, 2), buffer, start);
    prepare(&mut writer);
    writer
}

fn prepare(writer: &mut Writer) {
    let number = writer.next_segment_number();
    let file = SimDisk::new(number).create("segment", SEGMENT).unwrap();
    writer.handle_prepared(PreparedSegment { number, file, bytes: SEGMENT, written_end: 0 });
}

fn push(writer: &mut Writer, bytes: usize) -> (Lsn, Arc<Commit>) {
    match writer.push(&[vec![1; bytes]], &[]) {
        Push::Pushed(lsn) => (lsn, Arc::clone(writer.open_commit())),
        other => panic!("{other:?}"),
    }
}

fn writes(writer: &mut Writer) -> Vec<Write> {
    let mut writes = Vec::new();
    while let Poll::Write(write) = writer.poll_write(7) {
        writes.push(write);
    }
    writes
}

/// Writes the header of the segment that begins now.
fn write_header(writer: &mut Writer, durable: &mut Vec<AssignedWrite>) {
    let next = writes(writer);
    assert_eq!((next.len(), next[0].offset), (1, 0), "FULL-2");
    writer.handle_completion(next[0].id, Ok(()), durable);
}

#[test]
fn acks_are_in_order() {
    let mut writer = writer();
    let mut all = Vec::new();
    let mut durable = Vec::new();
    push(&mut writer, 100);
    write_header(&mut writer, &mut durable);
    for _ in 0..2 {
        all.extend(writes(&mut writer));
        push(&mut writer, 100);
    }
    all.extend(writes(&mut writer));
    // The epoch start and three batches.
    assert_eq!(all.len(), 4);
    for write in all.iter().rev() {
        assert_eq!(writer.durable.lsn, Lsn::FIRST);
        writer.handle_completion(write.id, Ok(()), &mut durable);
    }
    assert_eq!(writer.durable.lsn, Lsn::new(4));
    let commits = durable.iter().filter(|d| d.commit.is_some()).count();
    assert_eq!((durable.len(), commits), (5, 3));
}

#[test]
fn a_commit_has_the_time_of_its_batch() {
    let mut writer = writer();
    let (_, commit) = push(&mut writer, 100);
    assert_eq!(commit.time_ms(), None, "the batch is open");
    writer.close(7).unwrap();
    assert_eq!(commit.time_ms(), Some(7));

    let (_, commit) = push(&mut writer, 100);
    writer.close(3).unwrap();
    assert_eq!(commit.time_ms(), Some(7), "the time of batches never goes back");
}

#[test]
fn poison_is_final() {
    let mut writer = writer();
    let mut durable = Vec::new();
    push(&mut writer, 100);
    write_header(&mut writer, &mut durable);
    let first = writes(&mut writer);
    push(&mut writer, 100);
    let error = io::Error::other("broken");
    let failed = writer.handle_completion(first[0].id, Err(error), &mut durable);
    assert_eq!(failed.len(), 2, "the batch on its way and the open one");
    for write in &first[1..] {
        assert!(writer.handle_completion(write.id, Ok(()), &mut durable).is_empty());
    }
    assert!(durable.len() == 1 && writer.poison.is_some());
    assert_eq!(writer.durable.lsn, Lsn::FIRST);
    assert!(matches!(writer.poll_write(7), Poll::Nothing));
}

#[test]
fn writes_do_not_overlap() {
    let mut writer = writer();
    let mut end = std::collections::HashMap::new();
    let mut durable = Vec::new();
    for round in 0..200 {
        if !writer.has_next_segment(SEGMENT) {
            prepare(&mut writer);
        }
        push(&mut writer, 37 * round % 7000);
        while let Poll::Write(write) = writer.poll_write(7) {
            let file = Arc::as_ptr(&write.file).cast::<()>() as usize;
            let written_end = end.entry(file).or_insert(0);
            assert!(write.offset >= *written_end, "round {round}");
            assert_eq!(write.offset % u64::from(BLOCK), 0);
            *written_end = write.offset + to_u64(write.bytes.len());
            assert!(*written_end <= crate::format::segment::data_end(SEGMENT, BLOCK));
            writer.handle_completion(write.id, Ok(()), &mut durable);
        }
    }
    assert_eq!(writer.durable.lsn, Lsn::new(201));
    assert!(end.len() > 5, "segments were rolled");
}

#[test]
fn without_a_segment_the_open_batch_is_given_up() {
    let mut writer = writer();
    let mut durable = Vec::new();
    loop {
        push(&mut writer, 7000);
        let writes = writes(&mut writer);
        if writes.is_empty() {
            break;
        }
        for write in writes {
            writer.handle_completion(write.id, Ok(()), &mut durable);
        }
    }
    let Poll::NeedSegment = writer.poll_write(99) else { panic!("a segment is needed") };
    assert_eq!(writer.time_ms, 7, "no batch has that time: another's may be earlier");
    let end_lsn = writer.end_lsn();
    let DiscardedBatch { commit, has_buffered_records } = writer.discard_open().unwrap();
    assert!(commit.try_result().is_none() && !has_buffered_records);
    assert_eq!(end_lsn.since(writer.end_lsn()), 1);
    prepare(&mut writer);
    let (lsn, _) = push(&mut writer, 7000);
    assert_eq!(lsn, writer.durable.lsn);
    write_header(&mut writer, &mut durable);
    assert_eq!(writes(&mut writer).len(), 1);
}

fn full() -> io::Result<()> {
    Err(io::ErrorKind::StorageFull.into())
}

/// FULL-2.
#[test]
fn a_header_is_written_alone() {
    let mut writer = writer();
    let mut before: Vec<Write> = Vec::new();
    push(&mut writer, 100);
    write_header(&mut writer, &mut Vec::new());
    loop {
        if !writer.has_next_segment(SEGMENT) {
            prepare(&mut writer);
        }
        push(&mut writer, 7000);
        let next = writes(&mut writer);
        let is_waiting = next.is_empty();
        for write in std::mem::replace(&mut before, next) {
            writer.handle_completion(write.id, Ok(()), &mut Vec::new());
        }
        if is_waiting {
            break;
        }
    }
    write_header(&mut writer, &mut Vec::new());
    assert_eq!(writes(&mut writer)[0].offset, u64::from(BLOCK), "the batch after it");
}

/// D5, and FULL-1.
#[test]
fn refused_records_do_not_come_back() {
    let mut writer = writer();
    let mut durable = Vec::new();
    push(&mut writer, 100);
    write_header(&mut writer, &mut durable);
    let first = writes(&mut writer);
    let [start, batch] = &first[..] else { panic!("{first:?}") };
    writer.handle_completion(start.id, full(), &mut durable);
    assert!(writer.take_refused().is_none(), "a write is in flight");
    assert!(matches!(writer.poll_write(7), Poll::Nothing));
    writer.handle_completion(batch.id, Ok(()), &mut durable);
    let refused = writer.take_refused().unwrap();
    assert!(matches!(refused.error, AppendError::Full(_)) && refused.commits.len() == 1);
    assert_eq!((writer.end_lsn(), durable.len()), (Lsn::FIRST, 1));
    push(&mut writer, 100);
    let second = writes(&mut writer);
    assert_eq!(second.len(), 2, "the epoch start is written again");
    for (before, now) in [start, batch].into_iter().zip(&second) {
        assert_eq!(before.offset, now.offset);
        let times = [before, now].map(|write| BatchHeader::decode(&write.bytes).unwrap().time_ms);
        assert!(times[0] < times[1], "the checksum must differ");
    }
}

/// D5. The next segment is started again, even if a smaller batch would fit into the one before.
#[test]
fn a_header_without_space_is_written_again() {
    let mut writer = writer();
    let mut durable = Vec::new();
    loop {
        if !writer.has_next_segment(SEGMENT) {
            prepare(&mut writer);
        }
        push(&mut writer, 7000);
        let next = writes(&mut writer);
        let is_header = next[0].offset == 0 && writer.durable.lsn > Lsn::FIRST;
        for write in &next {
            let result = if is_header { full() } else { Ok(()) };
            writer.handle_completion(write.id, result, &mut durable);
        }
        if is_header {
            break;
        }
    }
    assert_eq!(writer.take_refused().unwrap().commits.len(), 1);
    push(&mut writer, 1);
    write_header(&mut writer, &mut durable);
    assert_eq!(writes(&mut writer)[0].offset, u64::from(BLOCK));
}

/// D5. Other replicas may have the batches of a leader.
#[test]
fn a_leader_repeats_a_write_that_others_have() {
    let buffer = Arc::new(ReplicationBuffer::new(64 << 10, LogPosition::default()));
    let mut writer = writer_with(Arc::clone(&buffer));
    let mut durable = Vec::new();
    let (_, assigned) = push(&mut writer, 100);
    write_header(&mut writer, &mut durable);
    let first = writes(&mut writer);
    let (_, open) = push(&mut writer, 100);
    assert!(matches!(buffer.read((1, u64::from(BLOCK)), 9000), BufferRead::Writes(_)));
    writer.handle_completion(first[0].id, full(), &mut durable);
    writer.handle_completion(first[1].id, full(), &mut durable);
    assert!(matches!(writer.disk_full_error(), Some(AppendError::Full(_))));
    let refused = writer.take_refused().unwrap();
    assert!(refused.commits.len() == 1 && Arc::ptr_eq(&refused.commits[0], &open));
    for result in [full(), Ok(())] {
        let again = writes(&mut writer);
        assert_eq!((again.len(), again[0].id), (1, first[0].id));
        assert_eq!(again[0].bytes[..], first[0].bytes[..]);
        writer.handle_completion(again[0].id, result, &mut durable);
        assert!(writer.take_refused().is_none());
    }
    writer.handle_closing();
    let refused = writer.take_refused().unwrap();
    assert!(matches!(refused.error, AppendError::InDoubt(_)));
    assert!(refused.commits.len() == 1 && Arc::ptr_eq(&refused.commits[0], &assigned));
    assert_eq!((writer.end_lsn(), durable.len()), (Lsn::FIRST, 2));
}

/// D5. The write after the one that found the disk full succeeds.
#[test]
fn a_leader_repeats_a_write_before_a_complete_one() {
    let buffer = Arc::new(ReplicationBuffer::new(64 << 10, LogPosition::default()));
    let mut writer = writer_with(Arc::clone(&buffer));
    let mut durable = Vec::new();
    push(&mut writer, 100);
    write_header(&mut writer, &mut durable);
    let first = writes(&mut writer);
    assert!(matches!(buffer.read((1, u64::from(BLOCK)), 9000), BufferRead::Writes(_)));
    writer.handle_completion(first[0].id, full(), &mut durable);
    writer.handle_completion(first[1].id, Ok(()), &mut durable);
    assert!(writer.take_refused().is_none() && durable.len() == 1);
    let again = writes(&mut writer);
    assert_eq!((again.len(), again[0].id), (1, first[0].id));
    writer.handle_completion(again[0].id, Ok(()), &mut durable);
    assert_eq!((writer.durable.lsn, durable.len()), (Lsn::new(2), 3));
}

#[test]
fn what_is_on_its_way_is_bounded() {
    let mut writer = writer();
    let mut in_flight = 0;
    let backlogged = (0..100).any(|_| {
        let backlogged = match writer.push(&[vec![1; 6000]], &[]) {
            Push::Backlogged => true,
            Push::Full => writer.close(7).is_err(),
            Push::Pushed(..) => false,
        };
        in_flight += writes(&mut writer).iter().map(|w| w.bytes.len()).sum::<usize>();
        backlogged
    });
    assert!(backlogged && in_flight <= 32 << 10);
}

#[test]
fn runs_of_one_producer_join() {
    let mut writer = writer();
    let mut push = |id, first_sequence| {
        writer.push(&[b"x"], &[ProducerRun::all(id, first_sequence, 1)]);
    };
    push(7, 0);
    push(7, 1);
    push(9, 0);
    push(7, 2);
    push(7, 5);
    write_header(&mut writer, &mut Vec::new());
    let written = writes(&mut writer);
    let batch = &written.last().unwrap().bytes;
    let header = BatchHeader::decode(batch).unwrap();
    let runs = crate::format::batch::producer_runs(&header, batch);
    let seen: Vec<_> = runs
        .iter()
        .map(|r| (r.producer_id, r.first_sequence, r.first_record, r.record_count))
        .collect();
    assert_eq!(seen, [(7, 0, 0, 2), (9, 0, 2, 1), (7, 2, 3, 1), (7, 5, 4, 1)]);
}

/// Appends a record, and completes all writes that may start.
fn append(writer: &mut Writer, bytes: usize) {
    push(writer, bytes);
    while let Poll::Write(write) = writer.poll_write(7) {
        writer.handle_completion(write.id, Ok(()), &mut Vec::new());
    }
}

/// PREWRITE-1.
#[test]
fn a_batch_waits_for_the_zeros_in_its_range() {
    let mut writer = writer();
    for _ in 0..4 {
        assert!(writer.start_prewrite().is_none(), "too little was appended");
        append(&mut writer, 100);
    }
    let zeros = writer.start_prewrite().unwrap().offsets;
    assert!(zeros.start > writer.end.offset);

    append(&mut writer, 100);
    assert_eq!(writer.durable.offset, zeros.start, "a batch before the range does not wait");
    push(&mut writer, 100);
    assert!(matches!(writer.poll_write(7), Poll::AwaitZeros));
    writer.handle_prewritten(&Ok(()));
    assert_eq!(writes(&mut writer)[0].offset, zeros.start);
}

#[test]
fn zeros_stay_ahead_of_the_log_and_end_after_a_failure() {
    let mut writer = writer();
    for _ in 0..4 {
        append(&mut writer, 100);
    }
    let mut zeros_end = None;
    while let Some(prewrite) = writer.start_prewrite() {
        assert!(zeros_end.is_none_or(|end| end == prewrite.offsets.start));
        zeros_end = Some(prewrite.offsets.end);
        writer.handle_prewritten(&Ok(()));
    }
    assert!((28 << 10..=32 << 10).contains(&(zeros_end.unwrap() - writer.end.offset)));

    assert!(!writer.take_zeros_due());
    append(&mut writer, 7000);
    assert!(writer.take_zeros_due() && !writer.take_zeros_due());
    assert_eq!(Some(writer.start_prewrite().unwrap().offsets.start), zeros_end);
    writer.handle_prewritten(&Err(io::ErrorKind::StorageFull.into()));
    append(&mut writer, 7000);
    assert!(writer.start_prewrite().is_none());
    assert_eq!(writer.durable.lsn, Lsn::new(7), "the appends continue");
}

#[test]
fn chunks_of_zeros_grow_with_the_load_until_it_is_heavy() {
    let chunk_kib = |prewrite_bytes: u64, load_kib: usize| {
        let mut writer = writer();
        append(&mut writer, 100);
        writer.config.prewrite_bytes = prewrite_bytes;
        let active = writer.segment.as_mut().unwrap();
        active.bytes = 64 << 20;
        active.data_end = active.bytes;
        for _ in 0..200 {
            writer.prewriting.handle_write(load_kib << 10);
        }
        writer.start_prewrite().map_or(0, |zeros| (zeros.offsets.end - zeros.offsets.start) >> 10)
    };
    let default_bytes = Config::default().prewrite_bytes;
    let chunks_kib = [1, 4, 8, 20, 28].map(|load_kib| chunk_kib(default_bytes, load_kib));
    assert_eq!(chunks_kib, [64, 128, 256, 256, 0]);
    assert_eq!(chunk_kib(1 << 20, 20), 512, "at most half of `prewrite_bytes`");
    assert_eq!(chunk_kib(32 << 20, 20), 4096, "at most `ZERO_CHUNK_BYTES`");
}

#[test]
fn joined_batches_have_the_load_of_one_unless_the_replica_is_catching_up() {
    let mut writer = writer();
    push(&mut writer, 100);
    let bytes = writes(&mut writer).remove(0).bytes;
    let batch = CachedBatch { base_lsn: Lsn::FIRST, end_lsn: Lsn::new(2), bytes };

    let joined = Content::Raw(vec![batch.clone(); 8]);
    assert_eq!(load_of(&joined, 32 << 10), 4 << 10);
    assert_eq!(load_of(&joined, 256 << 10), 32 << 10);
    assert_eq!(load_of(&joined, 260 << 10), 260 << 10, "the replica is catching up");
    assert_eq!(load_of(&Content::Batch(batch), 32 << 10), 32 << 10);
}

#[test]
fn only_mixed_batches_of_streams_stay_small() {
    /// The number of records of 16 KiB that the first batch takes. `None` is no stream.
    fn records_in_batch(stream_of: fn(u64) -> Option<u64>) -> Option<u64> {
        let mut writer = writer();
        writer.config.batch_bytes_max = 256 << 10;
        writer.config.inflight_bytes_max = 1 << 20;
        writer.pool = Pool::new(1 << 20, 1);
        writer.buffer = writer.pool.appendable(1);
        (0..100).find(|&index| {
            let run = stream_of(index).map(|id| {
                StreamRun::Records { stream_id: Lsn::new(id), first_sequence: index }.over(0, 1)
            });
            matches!(writer.push(&[[1; 16 << 10]], run.as_slice()), Push::Full)
        })
    }

    assert_eq!(records_in_batch(|_| None), Some(15));
    assert_eq!(records_in_batch(|_| Some(1)), Some(15));
    assert_eq!(records_in_batch(|index| Some(1 + index % 2)), Some(3));
    assert_eq!(records_in_batch(|index| (index == 0).then_some(1)), Some(3));
    assert_eq!(records_in_batch(|index| Some(1 + index / 10)), Some(10));
}
