//! Tests of the index.

use std::collections::BTreeMap;

use super::*;
use crate::disk::sim::SimDisk;
use crate::epoch::Epoch;
use crate::format::batch::Kind;

fn header(base_lsn: u64, records: u32) -> BatchHeader {
    BatchHeader {
        kind: Kind::Records,
        log_id: 7,
        segment: 1,
        offset: base_lsn * 512,
        base_lsn: Lsn::new(base_lsn),
        record_count: records,
        length: 512,
        payload_bytes: 0,
        producer_run_count: 0,
        epoch: Epoch::new(1),
        durable_lsn: Lsn::new(base_lsn),
        commit_lsn: Lsn::new(base_lsn),
        time_ms: 0,
        prev_checksum: 0,
        body_checksum: 0,
        checksum: 1,
        lost: None,
    }
}

fn query(stream_id: u64, sequence: u64, entries_max: usize) -> Query {
    Query {
        stream_id: Lsn::new(stream_id),
        key: Key::Sequence(sequence),
        lsns: Lsn::FIRST..Lsn::MAX,
        entries_max,
    }
}

/// Writes and merges files as the background work does.
fn write(index: &mut Index, disk: &SimDisk, due: usize) {
    let Some(unwritten) = index.pending_file(due) else { return };
    let file = unwritten.write(disk, 7).unwrap();
    index.add_file(&unwritten, file, Lsn::FIRST);
    while let Some(files) = index.merge_candidates() {
        let merged = merge(disk, 7, &files, Lsn::FIRST).unwrap();
        index.replace(&files, merged);
    }
    index.obsolete_files.drain(..).for_each(|name| disk.remove(&name).unwrap());
}

/// INDEX-1.
#[test]
fn every_record_is_found() {
    let disk = SimDisk::new(1);
    let mut index = Index::default();
    index.restart(Lsn::FIRST);
    // For each stream, the sequence number after its last record, and the batches with the first
    // numbers of their records.
    let mut streams: BTreeMap<u64, (u64, Vec<(u64, u64)>)> = BTreeMap::new();
    let mut lsn = 1;
    let mut random = 12_345_u64;
    for _ in 0..3000 {
        let mut runs = Vec::new();
        let mut at = 0;
        for _ in 0..1 + lsn % 5 {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            let id = 1 + (random >> 33) % 40;
            let count = 1 + u32::try_from((random >> 50) % 3).unwrap();
            let (next, batches) = streams.entry(id).or_default();
            if batches.last().is_none_or(|(_, batch)| *batch != lsn) {
                batches.push((*next, lsn));
            }
            let stream_id = Lsn::new(id);
            runs.push(StreamRun::Records { stream_id, first_sequence: *next }.over(at, count));
            *next += u64::from(count);
            at += count;
        }
        index.add(&header(lsn, at), &runs, 0);
        lsn += u64::from(at);
        write(&mut index, &disk, 300);
    }
    let check = |index: &Index| {
        for (id, (end, batches)) in &streams {
            for sequence in (0..*end).step_by(7) {
                let of_record = batches.partition_point(|(first, _)| *first <= sequence) - 1;
                for max in [1, 5, 10_000] {
                    let found = index.find(&query(*id, sequence, max)).unwrap();
                    let mut found: Vec<_> = found.iter().map(|e| e.lsn).collect();
                    found.dedup();
                    let expected: Vec<u64> = batches[of_record..]
                        .iter()
                        .map(|(_, lsn)| *lsn)
                        .take(found.len())
                        .collect();
                    assert_eq!(found, expected, "stream {id}, record {sequence}, {max}");
                    assert!(max < 10_000 || found.len() == batches.len() - of_record);
                }
            }
        }
    };
    check(&index);
    assert!(index.files.len() > 3 && index.files.iter().any(|file| file.level > 0));
    write(&mut index, &disk, 1);
    let reopened = Index::open(&disk, 7, Lsn::FIRST, |_| true).unwrap();
    assert_eq!((reopened.end, &reopened.obsolete_files), (index.end, &vec![]));
    check(&reopened);
    assert_eq!(disk.files().len(), reopened.files.len());
    // A file that leads to records of another log is of no use, and so are those behind it.
    let second = reopened.files[1].end;
    let cut = Index::open(&disk, 7, Lsn::FIRST, |end| end != second).unwrap();
    assert_eq!((cut.files.len(), cut.obsolete_files.len()), (1, reopened.files.len() - 1));
}

#[test]
fn a_damaged_file_is_noticed() {
    let disk = SimDisk::new(1);
    let mut index = Index::default();
    index.restart(Lsn::FIRST);
    for lsn in 1..500 {
        let run = StreamRun::Records { stream_id: Lsn::new(1), first_sequence: lsn }.over(0, 1);
        index.add(&header(lsn, 1), &[run], 0);
    }
    write(&mut index, &disk, 1);
    let name = disk.files().remove(0);
    let find = |index: &Index| index.find(&query(1, 400, 10)).map(|found| found.len());
    assert_eq!(find(&index).unwrap(), 10);
    disk.flip_bit(&name, 8 * (4 * 4096 + 9));
    find(&index).unwrap_err();
    disk.flip_bit(&name, 8 * 9);
    let opened = Index::open(&disk, 7, Lsn::FIRST, |_| true).unwrap();
    assert_eq!((opened.files.len(), opened.obsolete_files), (0, vec![name]));
}
