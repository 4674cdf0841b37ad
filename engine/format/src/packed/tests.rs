//! Tests of `packed`.

use super::*;

fn header() -> PackedHeader {
    PackedHeader {
        log_id: 7,
        segment: 2,
        segment_bytes: 1 << 20,
        table_at: 9000,
        parity_at: 12288,
        frame_count: 2,
        removed: [0; 40],
    }
}

/// Bytes from a seed.
fn noise(mut seed: u64, bytes: usize) -> Vec<u8> {
    let next = || {
        seed = seed.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(0x1405_7b7e_f767_814f);
        seed.to_le_bytes()[6]
    };
    std::iter::repeat_with(next).take(bytes).collect()
}

fn pack(plain: &[u8], offset: u64) -> (Frame, Vec<u8>) {
    let mut out = Vec::new();
    let mut compressor = Compressor::new(1).unwrap();
    let frame = Frame::pack(&mut compressor, plain, offset, &mut out, 4096).unwrap();
    (frame, out)
}

fn table(frames: &[Frame]) -> Vec<u8> {
    let mut table = Vec::new();
    put_table(frames, &mut table);
    table
}

/// These bytes are on disks. They never change.
#[test]
fn golden_bytes() {
    let mut block = vec![0; HEADER_BYTES];
    header().encode(&mut block);
    assert_eq!(block[..8], *b"CLpk\x01\0\0\0");
    assert_eq!((block[8], block[24], block[34]), (7, 2, 16));
    assert_eq!(block[40..60], [40, 35, 0, 0, 0, 0, 0, 0, 0, 48, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0]);
    assert!(block[60..CHECKSUM_AT].iter().all(|byte| *byte == 0));
    let frame = Frame {
        offset: 4096,
        place: 5000,
        plain_bytes: 512,
        bytes: 9,
        kind: FrameKind::Zstd,
        checksum: 0x0403_0201,
    };
    let entry = [0, 16, 0, 0, 0, 0, 0, 0, 136, 19, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 9, 0, 0, 0];
    let entry: Vec<u8> = entry.into_iter().chain([1, 0, 0, 0, 1, 2, 3, 4]).collect();
    assert_eq!(table(&[frame])[..ENTRY_BYTES], entry);
    // A frame that another version of zstd has packed: 300 times the letter a.
    let packed = [40, 181, 47, 253, 0, 72, 77, 0, 0, 16, 97, 97, 1, 0, 39, 42, 192, 2];
    let frame = Frame { plain_bytes: 300, bytes: 18, checksum: checksum(&packed), ..frame };
    assert_eq!(frame.unpack(&packed), Ok(vec![b'a'; 300]));
}

/// Backups have these bytes.
#[test]
fn objects_of_backups_stay_readable() {
    let text = b"a record of a log, ".repeat(9000);
    let packed = pack_object(&text).unwrap();
    assert!(packed.len() < text.len() / 10);
    assert_eq!(packed[..12], *b"CLpk\xf8\x9b\x02\0\0\0\0\0");
    assert_eq!(unpack_object(&packed, 171_000).as_ref(), Ok(&text));
    let one = [40, 181, 47, 253, 0, 72, 77, 0, 0, 16, 97, 97, 1, 0, 39, 42, 192, 2];
    let entry = [0, 0, 0, 0, 0, 0, 0, 0, 12, 0, 0, 0, 0, 0, 0, 0, 44, 1, 0, 0, 18, 0, 0, 0];
    let table = [&entry[..], &[1, 0, 0, 0], &checksum(&one).to_le_bytes()].concat();
    let kept = [b"CLpk\x2c\x01\0\0\0\0\0\0", &one[..], &table, &checksum(&table).to_le_bytes()];
    assert_eq!(unpack_object(&kept.concat(), 300), Ok(vec![b'a'; 300]));

    for length in [0, 170_999, 171_001, u64::MAX] {
        assert!(unpack_object(&packed, length).is_err(), "{length}");
    }
    for at in (0..packed.len()).step_by(7) {
        assert!(unpack_object(&packed[..at], 171_000).is_err(), "{at}");
        let mut damaged = packed.clone();
        damaged[at] ^= 1;
        assert!(unpack_object(&damaged, 171_000).is_err(), "{at}");
    }
}

#[test]
fn every_flipped_bit_of_the_header_is_detected() {
    let mut block = vec![0; HEADER_BYTES];
    header().encode(&mut block);
    assert_eq!(PackedHeader::decode(&block), Ok(header()));
    for bit in 0..block.len() * 8 {
        block[bit / 8] ^= 1 << (bit % 8);
        assert!(PackedHeader::decode(&block).is_err(), "bit {bit} was not detected");
        block[bit / 8] ^= 1 << (bit % 8);
    }
    for (wrong, why) in [
        (PackedHeader { segment: 0, ..header() }, "segment"),
        (PackedHeader { segment_bytes: u64::MAX, ..header() }, "segment_bytes"),
        (PackedHeader { table_at: 12288, ..header() }, "table_at"),
        (PackedHeader { table_at: 1, ..header() }, "table_at in the header"),
        (PackedHeader { parity_at: u64::MAX, ..header() }, "parity_at"),
        (PackedHeader { frame_count: u32::MAX, ..header() }, "frame_count"),
        (PackedHeader { removed: [1; 40], ..header() }, "removed"),
    ] {
        wrong.encode(&mut block);
        assert_eq!(PackedHeader::decode(&block), Err(Fault::Field), "{why}");
    }
}

#[test]
fn frames_of_every_length_round_trip() {
    for seed in 0..60 {
        let bytes = 1 + usize::try_from(seed * seed * 18).unwrap();
        let text = "a record ".repeat(bytes / 9 + 1).into_bytes();
        for (plain, kind) in [(&text, FrameKind::Zstd), (&noise(seed, bytes), FrameKind::Plain)] {
            let plain = &plain[..bytes.min(FRAME_BYTES)];
            let (frame, packed) = pack(plain, 512 * seed);
            assert!(frame.kind == kind || bytes < 100, "{seed}");
            assert!(packed.len() <= plain.len());
            assert_eq!(frame.unpack(&packed).as_deref(), Ok(plain));
        }
    }
}

/// FRAMES-1, with lengths and bytes that a valid checksum covers.
#[test]
fn damaged_frames_are_refused() {
    let (frame, packed) = pack(&b"a record ".repeat(900), 0);
    for bit in 0..packed.len() * 8 {
        let mut damaged = packed.clone();
        damaged[bit / 8] ^= 1 << (bit % 8);
        assert_eq!(frame.unpack(&damaged), Err(Fault::Checksum));
        let forged = Frame { checksum: checksum(&damaged), ..frame };
        assert!(forged.unpack(&damaged).map_or(true, |plain| plain.len() == 8100));
    }
    for plain_bytes in [1, 8099, 8101, 65_536] {
        assert_eq!(Frame { plain_bytes, ..frame }.unpack(&packed), Err(Fault::Body));
    }
    // A longer frame is sparse, so its content must be batches.
    let content = Frame { plain_bytes: u32::MAX, ..frame }.unpack(&packed).unwrap();
    let batches = crate::sparse_frame::batches_in(&content, 0..u32::MAX.into());
    assert_eq!(batches.err(), Some(Fault::Magic));
    // 100 MiB of zeros, as a short frame.
    let bomb = Compressor::new(1).unwrap().compress(&vec![0; 100 << 20]).unwrap();
    let bytes = to_u32(bomb.len());
    let checksum = checksum(&bomb);
    let forged = Frame { plain_bytes: 100 << 20, bytes, checksum, ..frame };
    assert_eq!(forged.unpack(&bomb), Err(Fault::Body));
    for seed in 0..2000 {
        let bytes = noise(seed, usize::try_from(seed % 90).unwrap());
        let forged =
            Frame { bytes: to_u32(bytes.len()), checksum: super::checksum(&bytes), ..frame };
        assert!(forged.unpack(&bytes).is_err(), "{seed}");
    }
}

/// FRAMES-2.
#[test]
fn impossible_tables_are_refused() {
    let first = pack(&[1; 4096], 0).0;
    let second = Frame { offset: 8192, place: first.place + 100, ..first };
    let decode = |frames: &[Frame]| header().decode_table(&table(frames));
    assert_eq!(decode(&[first, second]), Ok(vec![first, second]));
    let wrong = [
        Frame { offset: 4095, ..second },
        Frame { offset: u64::MAX, ..second },
        Frame { offset: 1 << 20, ..second },
        Frame { place: 4095, ..second },
        Frame { place: 9000, ..second },
        Frame { place: u64::MAX, ..second },
        Frame { plain_bytes: 0, ..second },
        Frame { plain_bytes: u32::MAX, ..second },
        Frame { bytes: 0, ..second },
        Frame { bytes: 4097, ..second },
    ];
    for wrong in wrong {
        assert_eq!(decode(&[first, wrong]), Err(Fault::Field), "{wrong:?}");
    }
    let mut bytes = table(&[first, second]);
    assert_eq!(header().decode_table(&bytes[1..]), Err(Fault::Short));
    for bit in 0..bytes.len() * 8 {
        bytes[bit / 8] ^= 1 << (bit % 8);
        assert_eq!(header().decode_table(&bytes), Err(Fault::Checksum));
        bytes[bit / 8] ^= 1 << (bit % 8);
    }
}

#[test]
fn a_packed_file_has_a_length_of_its_own() {
    for parity_at in (8192..(64 << 20)).step_by(4096) {
        let header = PackedHeader { parity_at, ..header() };
        assert!(may_be_packed(header.tail_at() + to_u64(header.tail(&[]).len())));
    }
    assert!([0, 4096, 65536, 64 << 20, 4 << 30, 5000].iter().all(|bytes| !may_be_packed(*bytes)));
}

#[test]
fn damage_in_an_object_costs_at_most_one_frame() {
    let plain: Vec<u8> = noise(3, 3 * FRAME_BYTES).iter().map(|byte| byte % 16 + 1).collect();
    let plain_bytes = to_u64(plain.len());
    assert_eq!(unpack_intact_frames(&plain, plain_bytes), None);

    let object = pack_object(&plain).unwrap();
    let table_at = object.len() - 3 * ENTRY_BYTES - CHECKSUM_BYTES;
    for at in [0, 5, 20, object.len() / 2].into_iter().chain(table_at..object.len()) {
        let mut damaged = object.clone();
        damaged[at] ^= 1;
        let found = unpack_intact_frames(&damaged, plain_bytes).unwrap();
        let frames = found.chunks(FRAME_BYTES).zip(plain.chunks(FRAME_BYTES));
        let lost: Vec<_> = frames.filter(|(found, original)| found != original).collect();
        assert!(lost.len() <= 1, "{at}");
        assert!(lost.iter().all(|(found, _)| found.iter().all(|byte| *byte == 0)), "{at}");
    }
}
