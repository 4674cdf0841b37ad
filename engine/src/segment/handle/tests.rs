//! Tests of the handles of a segment.

use super::*;
use crate::disk::sim::SimDisk;
use crate::segment::footer;

fn header() -> SegmentHeader {
    SegmentHeader {
        log_id: 1,
        segment: 1,
        base_lsn: Lsn::FIRST,
        epoch: Epoch::new(1),
        time_ms: 0,
        segment_bytes: 1 << 20,
        block_bytes: 4096,
        prev_checksum: 0,
        prev_end_offset: 0,
    }
}

#[test]
fn retiring_waits_for_readers() {
    let disk = SimDisk::new(1);
    let file = disk.create(&file_name(1), 1 << 20).unwrap();
    let header = header();
    let extent = Extent::empty(&header);
    let (_, trailer) = footer(&header, &extent, &Index::default());
    let segment = Segment::unsealed(header, file, extent, Index::default());
    segment.handle_sealed(trailer);
    let reader = segment.file(&disk).unwrap();
    assert!(!segment.retire());
    assert_eq!(segment.file(&disk).unwrap_err().kind(), io::ErrorKind::NotFound);
    drop(reader);
    assert!(segment.retire());
}

/// The thread that sends heartbeats reads the digests of all segments while the scrub opens their
/// files.
#[test]
fn a_slow_open_hides_nothing() {
    let header = header();
    let (_, trailer) = footer(&header, &Extent::empty(&header), &Index::default());
    let segment = Arc::new(Segment::sealed(TableEntry { header, trailer, digest: None }));
    let opening = segment.handles.lock();
    let shared = Arc::clone(&segment);
    let (sender, receiver) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        let metadata = (shared.extent().end_lsn, shared.is_sealed(), shared.digest());
        sender.send((metadata, shared.is_protected(false), shared.table_entry().is_some()))
    });
    let received = receiver.recv_timeout(std::time::Duration::from_secs(60));
    assert_eq!(received, Ok(((Lsn::FIRST, true, None), false, true)));
    drop(opening);
}
