//! Tests of the search after damage.

use std::collections::BTreeSet;

use super::*;
use crate::directory::files::Target;
use crate::directory::superblock::SuperblockStore;
use crate::disk::sim::SimDisk;
use crate::format::checkpoint::Kind;
use crate::format::superblock::LeaderId;
use crate::format::{CheckpointHeader, table};
use crate::recovery::BlockAddress;
use crate::{Config, Log};

/// Of many segments only a few are searched, and the last one still shows what was durable.
#[test]
fn sealed_segments_behind_damage_are_not_searched() {
    let disk = SimDisk::new(1);
    let mut config = Config::with_segment_bytes(64 << 10);
    config.inflight_bytes_max = 320 << 10;
    config.parity = false;
    let (log, _) = Log::open_on(Arc::new(disk.clone()), config).unwrap();
    while log.stats().segments < 40 {
        log.append(&[7; 9000]).unwrap();
    }
    let last_lsn = log.append(b"last").unwrap();
    log.close().unwrap();
    for name in disk.files().into_iter().filter(|name| name.ends_with(".segments")) {
        disk.remove_file(&name);
    }
    disk.remove_file(&file_name(2));
    let superblock = SuperblockStore::read(&disk).unwrap();
    let entries = disk.list().unwrap();
    let found = examine(&disk, &superblock, None, &entries, Examination::READ).unwrap();
    assert_eq!(found.corruption.map(|c| (c.segment, c.fault)), Some((2, Fault::Missing)));
    assert_eq!(found.facts.evidence_lsn, last_lsn);
    // Batches of another leader prove nothing about this disk, but a sealed segment does.
    let incarnation = superblock.incarnation + 1;
    let promised_to = LeaderId { node: 2, ..LeaderId::default() };
    let followed = Superblock { incarnation, promised_to, ..superblock };
    let of_follower = examine(&disk, &followed, None, &entries, Examination::READ).unwrap();
    let last = disk.open(&file_name(40), Access::Read).unwrap();
    let last = read_header(&*last, followed.block_bytes).unwrap().unwrap();
    assert_eq!(of_follower.facts.evidence_lsn, last.base_lsn);
    let searched = found.leftovers.iter().filter(|block| block.offset > 0);
    let searched: BTreeSet<u64> = searched.map(|block| block.segment).collect();
    assert!(searched.len() < 10 && searched.contains(&40), "{searched:?}");
}

/// Batches in a segment that lost its header are found, and then zeroed. Otherwise they look like
/// damage once the segment is started.
#[test]
fn what_stands_in_a_segment_without_a_header_is_found() {
    let disk = SimDisk::new(1);
    let mut config = Config::with_segment_bytes(8 << 20);
    config.record_bytes_max = 3 << 20;
    config.inflight_bytes_max = 8 << 20;
    let (log, _) = Log::open_on(Arc::new(disk.clone()), config).unwrap();
    for _ in 0..3 {
        log.append(&vec![7; 3 << 20]).unwrap();
    }
    log.append(b"short").unwrap();
    log.close().unwrap();
    let mut bytes = disk.read_file(&file_name(2));
    // The headers of the segment and of its first batch.
    let block_bytes = 4096;
    bytes[..2 * block_bytes].fill(0);
    disk.write_file(&file_name(2), &bytes);
    let superblock = SuperblockStore::read(&disk).unwrap();
    let entries = disk.list().unwrap();
    let found = examine(&disk, &superblock, None, &entries, Examination::READ).unwrap();
    assert_eq!(found.end.lsn, Lsn::new(3));
    let first_batch_end = BlockAddress { segment: 2, offset: 3 << 20 };
    assert!(found.leftovers.iter().any(|block| *block > first_batch_end), "{:?}", found.leftovers);
}

/// If such a table were accepted, its last segment would also count as a file after the end of the
/// log, and the open would zero its batches as a torn tail.
#[test]
fn a_table_that_lacks_the_first_segment_is_not_used() {
    let disk = SimDisk::new(1);
    let config = Config::with_segment_bytes(64 << 10);
    let (log, _) = Log::open_on(Arc::new(disk.clone()), config).unwrap();
    while log.stats().segments < 6 {
        log.append(&[7; 9000]).unwrap();
    }
    log.close().unwrap();
    for name in disk.files().into_iter().filter(|name| name.ends_with(".segments")) {
        disk.remove_file(&name);
    }
    let superblock = SuperblockStore::read(&disk).unwrap();
    let found =
        examine(&disk, &superblock, None, &disk.list().unwrap(), Examination::READ).unwrap();

    // The table starts with segment 2. The superblock names segment 1, with the LSN of segment 2.
    let listed: Vec<_> = found.segments[1..].iter().filter_map(Segment::table_entry).collect();
    let header = CheckpointHeader {
        kind: Kind::Segments,
        log_id: superblock.log_id,
        lsn: listed.last().unwrap().trailer.end_lsn,
        epoch: superblock.promised_epoch,
        time_ms: 0,
        content_bytes: 0,
    };
    let content = table::encode(&listed, &[]);
    checkpoint::write(
        Target::free_space(&disk),
        header,
        checkpoint::Protection::Checksums,
        &mut |out| out.write_all(&content),
    )
    .unwrap();
    let forged = Superblock { first_lsn: listed[0].header.base_lsn, ..superblock };

    let found = examine(&disk, &forged, None, &disk.list().unwrap(), Examination::READ).unwrap();
    assert_eq!(found.segments_listed, 0);
    assert!(crate::recovery::verdict_of(&found).is_loss());
}
