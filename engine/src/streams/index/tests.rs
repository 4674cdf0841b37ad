//! Tests of the index.

use std::collections::BTreeMap;

use super::*;
use crate::Epoch;
use crate::disk::sim::SimDisk;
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
        has_bundles: false,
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

fn shared(disk: &SimDisk) -> Arc<dyn Disk> {
    Arc::new(disk.clone())
}

/// Adds a batch of empty records.
fn add(index: &mut Index, header: &BatchHeader, runs: &[ProducerRun]) {
    let header = BatchHeader { payload_bytes: 4 * header.record_count, ..header.clone() };
    index.add(&header, runs, &entries_of(&header, &[0; 512], runs), 0);
}

/// Writes and merges files as the background work does.
fn write(index: &mut Index, disk: &SimDisk, due: usize) {
    if index.recent.unsealed().len() < due {
        return;
    }
    index.seal();
    for file in index.unwritten_files(Lsn::NONE) {
        index.replace_written(&file, file.save(disk, 7).unwrap());
    }
    while let Some(files) = index.merge_candidates() {
        let merged = merge(disk, 7, &files, Lsn::FIRST).unwrap();
        index.replace(&files, merged);
    }
    index.obsolete_files.drain(..).for_each(|name| disk.remove(&name).unwrap());
}

#[test]
fn a_search_reads_no_block_twice() {
    let disk = SimDisk::new(1);
    let mut index = Index::default();
    index.restart(Lsn::FIRST);
    for sequence in 0..100 {
        let run = StreamRun::Records { stream_id: Lsn::FIRST, first_sequence: sequence };
        add(&mut index, &header(1 + sequence, 1), &[run.over(0, 1)]);
    }
    write(&mut index, &disk, 1);
    let file = &index.files[0];
    for sequence in 0..100 {
        let before = disk.bytes_read();
        assert_eq!(file.find(1, Key::Sequence(sequence), 1).unwrap().len(), 1);
        assert!(disk.bytes_read() - before < 3 * file.block_bytes(), "{sequence}");
    }
}

/// INDEX-1, RECENT-1.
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
        add(&mut index, &header(lsn, at), &runs);
        lsn += u64::from(at);
        write(&mut index, &disk, 300);
    }
    let check = |index: &Index| {
        for (id, (end, batches)) in &streams {
            for sequence in (0..*end).step_by(7) {
                let of_record = batches.partition_point(|(first, _)| *first <= sequence) - 1;
                for max in [1, 5, 10_000] {
                    let found = index.look_up(&query(*id, sequence, max)).take_entries().unwrap();
                    assert!(found[0].end_sequence().unwrap() > sequence);
                    let found: Vec<_> = found.iter().map(|e| e.lsn).collect();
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
    let reopened = Index::open(&shared(&disk), 7, Lsn::FIRST, |_| true).unwrap();
    assert_eq!((reopened.end, &reopened.obsolete_files), (index.end, &vec![]));
    check(&reopened);
    assert_eq!(disk.files().len(), reopened.files.len());
    // A file that leads to records of another log is of no use, and leaves a blank.
    let second = reopened.files[1].end;
    let cut = Index::open(&shared(&disk), 7, Lsn::FIRST, |end| end != second).unwrap();
    assert_eq!((cut.files.len(), cut.obsolete_files.len()), (reopened.files.len() - 1, 1));
    assert_eq!(cut.blanks[0].lsns, reopened.files[1].start_lsn..second.lsn);
}

#[test]
fn a_damaged_file_is_noticed() {
    let disk = SimDisk::new(1);
    let mut index = Index::default();
    index.restart(Lsn::FIRST);
    for lsn in 1..500 {
        let run = StreamRun::Records { stream_id: Lsn::new(1), first_sequence: lsn }.over(0, 1);
        add(&mut index, &header(lsn, 1), &[run]);
    }
    write(&mut index, &disk, 1);
    let name = disk.files().remove(0);
    let index = Index::open(&shared(&disk), 7, Lsn::FIRST, |_| true).unwrap();
    let find =
        |index: &Index| index.look_up(&query(1, 400, 10)).take_entries().map(|found| found.len());
    assert_eq!(find(&index).unwrap(), 10);
    disk.flip_bit(&name, 8 * (4096 + 21 * 1024 + 9));
    find(&index).unwrap_err();
    disk.flip_bit(&name, 8 * 9);
    let opened = Index::open(&shared(&disk), 7, Lsn::FIRST, |_| true).unwrap();
    assert_eq!((opened.files.len(), opened.obsolete_files), (0, vec![name]));
}

#[test]
fn a_merged_file_survives_a_power_cut() {
    let disk = SimDisk::new(1);
    let mut index = Index::default();
    index.restart(Lsn::FIRST);
    for lsn in 1..=8 {
        let run = StreamRun::Records { stream_id: Lsn::new(1), first_sequence: lsn }.over(0, 1);
        add(&mut index, &header(lsn, 1), &[run]);
        write(&mut index, &disk, 1);
    }
    disk.restart_losing_all();
    let opened = Index::open(&shared(&disk), 7, Lsn::FIRST, |_| true).unwrap();
    assert_eq!(opened.look_up(&query(1, 1, 10)).take_entries().unwrap().len(), 8);
}

#[test]
fn large_files_and_files_around_a_blank_are_not_merged() {
    let files = |level: u32, entry_count: usize, lsn_count: u64| -> Vec<Arc<IndexFile>> {
        let entry = Entry { stream_id: 1, sequence: 0, lsn: 1, offset: 0 };
        let file = |number: u64| {
            let start_lsn = Lsn::new(10 * number);
            let end = LogPosition { lsn: start_lsn.plus(lsn_count), ..LogPosition::START };
            let coverage = Coverage { start_lsn, end, level, bytes: 0, has_bundles: false };
            Arc::new(IndexFile::in_memory(coverage, vec![RunEntry::from(entry); entry_count]))
        };
        (1..=8).map(file).collect()
    };
    assert!(can_merge(&files(LEVEL_MAX - 1, 9000, 10)));
    assert!(!can_merge(&files(LEVEL_MAX, 9000, 10)));
    assert!(can_merge(&files(LEVEL_MAX, 5, 10)));
    assert!(!can_merge(&files(0, 5, 9)));
}

#[test]
fn only_the_newest_files_stay_open() {
    let disk = SimDisk::new(1);
    let mut index = Index::starting_at(Lsn::FIRST);
    for lsn in 1..=50 {
        let run = StreamRun::Records { stream_id: Lsn::new(1), first_sequence: lsn }.over(0, 1);
        add(&mut index, &header(lsn, 1), &[run]);
        index.seal();
    }
    for file in index.unwritten_files(Lsn::NONE) {
        index.replace_written(&file, file.save(&disk, 7).unwrap());
    }
    index.close_old_files(&shared(&disk), 7);
    for index in [index, Index::open(&shared(&disk), 7, Lsn::FIRST, |_| true).unwrap()] {
        assert_eq!(index.files.iter().filter(|file| file.has_descriptor()).count(), OPEN_FILES_MAX);
        assert_eq!(index.look_up(&query(1, 3, 100)).take_entries().unwrap().len(), 48);
    }
}

#[test]
fn a_file_is_replaced_in_several_steps() {
    let disk = SimDisk::new(1);
    let add_batch = |index: &mut Index, lsn: u64| {
        let run = StreamRun::Records { stream_id: Lsn::new(1), first_sequence: lsn }.over(0, 1);
        add(index, &header(lsn, 1), &[run]);
    };
    let count = |index: &Index| index.look_up(&query(1, 1, 100)).take_entries().unwrap().len();
    let mut index = Index::starting_at(Lsn::FIRST);
    for lsn in 1..=11 {
        add_batch(&mut index, lsn);
    }
    write(&mut index, &disk, 1);
    let old = Arc::clone(&index.files[0]);

    let mut replacement = Index::starting_at(Lsn::FIRST);
    for lsn in 1..=11 {
        add_batch(&mut replacement, lsn);
        replacement.write_replacement(&disk, 7, &old).unwrap();
        for name in replacement.take_obsolete_files() {
            disk.remove(&name).unwrap();
        }
        let reopened = Index::open(&shared(&disk), 7, Lsn::FIRST, |_| true).unwrap();
        assert_eq!((count(&index), count(&reopened)), (11, 11));
    }
    index.replace_outdated(&disk, &old, replacement);
    assert!(index.take_obsolete_files().is_empty() && index.blanks.is_empty());
    assert!(index.position_of(&old).is_none());
    assert_eq!((count(&index), disk.files()), (11, vec![old.name.clone()]));
}
