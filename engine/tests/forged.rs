//! Structures with correct checksums and impossible values cause no panic and no hang.

use std::ops::ControlFlow;

use cairnlog_engine::errors::ReadError;
use cairnlog_engine::offline::{
    ForkError, ForkReader, Inspected, Salvaged, inspect_on, salvage_on, verify_on,
};
use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::{Log, LogReader, Lsn};

use crate::common::{config as small, sim, within};

fn seal(block: &mut [u8], at: usize) {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&block[..at]);
    hasher.update(&block[at + 4..]);
    let sum = hasher.finalize();
    block[at..at + 4].copy_from_slice(&sum.to_le_bytes());
}

fn sealed_log() -> SimDisk {
    let disk = SimDisk::new(1);
    let (log, _) = Log::open_on(sim(&disk), small()).unwrap();
    for _ in 0..12 {
        log.append(&[1; 15 << 10]).unwrap();
    }
    log.close().unwrap();
    disk
}

fn forge_superblock(disk: &SimDisk, at: usize, value: u64) {
    let mut bytes = disk.read_file("superblock");
    for copy in 0..2 {
        let copy = &mut bytes[copy * 4096..(copy + 1) * 4096];
        copy[at..at + 8].copy_from_slice(&value.to_le_bytes());
        seal(copy, 4092);
    }
    disk.write_file("superblock", &bytes);
}

fn use_it(disk: &SimDisk) {
    let _ = verify_on(&disk.clone(), &mut |_, _| {});
    let _ = inspect_on(&disk.clone(), &mut |_| ControlFlow::Continue(()));
    if let Ok(reader) = LogReader::open_on(sim(disk)) {
        if let Ok(records) = reader.iter(..) {
            let _ = records.count();
        }
        let _ = reader.lsn_at_time(1_750_000_000_100);
        let range = reader.range();
        for lsn in range.start.get()..range.end.get().min(range.start.get().saturating_add(50)) {
            let lsn = Lsn::new(lsn);
            if let Ok(records) = reader.iter(lsn..lsn.next()) {
                let _ = records.count();
            }
        }
    }
    if let Ok((log, _)) = Log::open_on(sim(disk), small()) {
        if let Ok(records) = log.iter(..) {
            let _ = records.count();
        }
        for _ in 0..12 {
            let _ = log.append(&[1; 15 << 10]);
        }
        let _ = log.trim(log.durable_lsn());
        let _ = log.close();
    }
}

#[test]
fn forged_superblock_sequence() {
    within(20, || {
        let disk = sealed_log();
        forge_superblock(&disk, 8, u64::MAX);
        use_it(&disk);
    });
}

#[test]
fn forged_superblock_start_counter() {
    within(20, || {
        let disk = sealed_log();
        forge_superblock(&disk, 64, u64::MAX);
        use_it(&disk);
    });
}

#[test]
fn forged_superblock_first_lsn_and_segment() {
    within(20, || {
        let disk = sealed_log();
        forge_superblock(&disk, 96, u64::MAX - 1);
        forge_superblock(&disk, 104, u64::MAX);
        use_it(&disk);
    });
}

#[test]
fn forged_watermark_sequence() {
    within(20, || {
        let disk = sealed_log();
        let mut bytes = disk.read_file("watermark");
        for block in 0..2 {
            let block = &mut bytes[block * 4096..(block + 1) * 4096];
            block[8..16].copy_from_slice(&u64::MAX.to_le_bytes());
            seal(block, 4092);
        }
        disk.write_file("watermark", &bytes);
        use_it(&disk);
    });
}

fn forge_trailer(disk: &SimDisk, segment: u64, at: usize, value: u64) {
    let name = format!("{segment:020}.seg");
    let mut bytes = disk.read_file(&name);
    let start = bytes.len() - 512;
    bytes[start + at..start + at + 8].copy_from_slice(&value.to_le_bytes());
    seal(&mut bytes[start..], 252);
    disk.write_file(&name, &bytes);
}

/// The trailer claims a record that the segment does not have. Readers must not loop.
#[test]
fn forged_trailer_end_lsn() {
    within(20, || {
        let disk = sealed_log();
        forge_trailer(&disk, 1, 40, 1000);
        use_it(&disk);
    });
}

/// An index entry points outside the file.
#[test]
fn forged_index_offset() {
    within(20, || {
        let disk = sealed_log();
        let name = "00000000000000000001.seg";
        let mut bytes = disk.read_file(name);
        let data_end = bytes.len() - 1024;
        bytes[data_end + 8..data_end + 16].copy_from_slice(&u64::MAX.to_le_bytes());
        let sum = crc32fast::hash(&bytes[data_end..data_end + 24]);
        let start = bytes.len() - 512;
        bytes[start + 92..start + 96].copy_from_slice(&1u32.to_le_bytes());
        bytes[start + 96..start + 100].copy_from_slice(&sum.to_le_bytes());
        seal(&mut bytes[start..], 252);
        disk.write_file(name, &bytes);
        use_it(&disk);
    });
}

/// The file contains only the trailer of a segment.
#[test]
fn a_file_that_is_only_a_trailer() {
    within(20, || {
        let disk = sealed_log();
        let name = "00000000000000000001.seg";
        let bytes = disk.read_file(name);
        disk.write_file(name, &bytes[bytes.len() - 512..]);
        use_it(&disk);
    });
}

/// Makes the first record of a batch longer than the batch.
fn forge_lengths(batch: &mut [u8]) {
    let length = u32::from_le_bytes(batch[52..56].try_into().unwrap()) as usize;
    batch[128..132].fill(0x77);
    let body = crc32fast::hash(&batch[128..length]);
    batch[100..104].copy_from_slice(&body.to_le_bytes());
    let sum = crc32fast::hash(&batch[..124]);
    batch[124..128].copy_from_slice(&sum.to_le_bytes());
}

/// A reader that continues after errors must come to an end.
#[test]
fn a_malformed_batch_is_one_error() {
    let disk = SimDisk::new(1);
    let (log, _) = Log::open_on(sim(&disk), small()).unwrap();
    log.append(b"one").unwrap();
    log.append(b"two").unwrap();
    log.truncate(Lsn::new(2)).unwrap();
    log.append(b"three").unwrap();
    log.close().unwrap();
    let (lsn, epoch) = ForkReader::list_on(&disk).unwrap()[0];
    let name = format!("{:020}-{:020}.fork", lsn.get(), epoch.get());
    let mut bytes = disk.read_file(&name);
    forge_lengths(&mut bytes[4096..]);
    disk.write_file(&name, &bytes);
    let mut fork = ForkReader::open_on(&disk, lsn, epoch).unwrap();
    assert!(matches!(fork.next_record(), Err(ForkError::Damaged { offset: 4096, .. })));
    assert!(fork.next_record().unwrap().is_none());

    let mut last = 0;
    let mut see = |seen| {
        if let Inspected::Batch { header, .. } = seen {
            last = usize::try_from(header.offset).unwrap();
        }
        ControlFlow::Continue(())
    };
    inspect_on(&disk, &mut see).unwrap();
    let name = "00000000000000000001.seg";
    let mut bytes = disk.read_file(name);
    forge_lengths(&mut bytes[last..]);
    disk.write_file(name, &bytes);
    let mut salvage = salvage_on(&disk, Lsn::FIRST).unwrap();
    assert!(matches!(salvage.next(), Some(Ok(Salvaged::Record(_)))));
    assert!(matches!(salvage.next(), Some(Err(ReadError::Corrupt(_)))));
    assert!(salvage.next().is_none());
}
