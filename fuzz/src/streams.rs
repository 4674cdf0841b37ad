//! A log with streams whose table, index, last operation or next append has arbitrary bytes.
//!
//! Properties
//!  S1. A table that opens can be used: no call panics, and the log opens again.
//!  S2. With any index, reads return the records of the stream in order, or an error.
//!  S3. No description of an append causes a panic, or sequence numbers that do not ascend.
//!  S4. A new instance of a transactional id leaves none of its records open.
//!  S5. Each operation that decodes is replayed, and leaves a table that can be used.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use cairnlog_engine::Log;
use cairnlog_engine::replica::Replica;
use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::streams::server::{
    ClientConnection, InTransaction, ProducerEpoch, TransactionRequest,
};
use cairnlog_engine::streams::{
    ProducerBatch, StreamAppend, StreamLog, StreamSettings, is_operation,
};

use crate::forge;
use crate::model::{BLOCK_BYTES as LOG_BLOCK_BYTES, config};

const NAMES: [&str; 3] = ["a", "b", "c"];
const RECORDS: u64 = 12;
/// Bytes of the header of an index file.
const HEADER_BYTES: usize = 4096;
/// Bytes of a block of the index. The last 12 are its number and checksum.
const BLOCK_BYTES: usize = 1024;
/// Streams and records that are read.
const READS_MAX: usize = 16;
const TRANSACTIONAL_ID: &str = "x";
const PRODUCER: ProducerEpoch = ProducerEpoch { producer: 7, epoch: 0 };

/// Checks S1, S2, S5, or S3 and S4, as the first bytes say.
pub fn check(bytes: &[u8]) {
    match bytes.split_first() {
        _ if bytes.starts_with(br#"{"operation":"#) => check_operation(bytes),
        Some((0, table)) => check_table(table),
        Some((b'{', _)) => check_append(&String::from_utf8_lossy(bytes)),
        Some((_, edits)) => check_index(edits),
        None => {}
    }
}

/// The files of a log at level 10, in which the streams take turns.
fn image() -> &'static BTreeMap<String, Vec<u8>> {
    static FILES: OnceLock<BTreeMap<String, Vec<u8>>> = OnceLock::new();
    FILES.get_or_init(|| {
        let disk = SimDisk::new(7);
        let log = open(&disk).expect("nothing fails");
        for sequence in 0..RECORDS {
            for name in NAMES {
                let record = record(name, sequence);
                let append = StreamAppend::to(name).record(&record);
                let append = append.creating(StreamSettings::default());
                log.append_all(&[append]).expect("nothing fails");
            }
        }
        log.close().expect("nothing fails");
        let (replica, _) =
            Replica::open_on(Arc::new(disk.clone()), config()).expect("nothing fails");
        replica.raise_to_level_10().expect("nothing fails");
        replica.close().expect("nothing fails");
        disk.files().into_iter().map(|name| (name.clone(), disk.read_file(&name))).collect()
    })
}

fn record(name: &str, sequence: u64) -> String {
    format!("{name} {sequence} {}", "-".repeat(3000))
}

fn open(disk: &SimDisk) -> Option<StreamLog> {
    StreamLog::open_on(Arc::new(disk.clone()), config()).ok()
}

/// Aborts the open transaction of the id, if it has one.
fn new_instance() -> StreamAppend<'static> {
    let request = TransactionRequest::Init {
        timeout_ms: u32::MAX,
        new_producer: PRODUCER.producer,
        known: None,
    };
    StreamAppend::to_transactional_id(TRANSACTIONAL_ID, request)
}

fn begin_transaction(log: &StreamLog) {
    let begin = TransactionRequest::Add(PRODUCER, ClientConnection::default());
    let transaction = InTransaction { id: TRANSACTIONAL_ID.to_owned(), producer: PRODUCER };
    for part in [
        new_instance(),
        StreamAppend::to_transactional_id(TRANSACTIONAL_ID, begin),
        StreamAppend::to("b").creating(StreamSettings::default()),
        StreamAppend::to("b").record("open").in_transaction(&transaction),
    ] {
        log.append_all(&[part]).expect("nothing fails");
    }
}

fn disk_with(change: impl Fn(&str, &mut Vec<u8>)) -> SimDisk {
    let disk = SimDisk::new(7);
    for (name, bytes) in image().iter().filter(|(name, _)| *name != "fork.reserve") {
        let mut bytes = bytes.clone();
        change(name, &mut bytes);
        disk.write_file(name, &bytes);
    }
    disk
}

/// Checks S1: a checkpoint has these bytes after the magic number of a table.
fn check_table(bytes: &[u8]) {
    let disk = disk_with(|_, _| {});
    let (log, _) = Log::open_on(Arc::new(disk.clone()), config()).expect("nothing is damaged");
    let lsn = log.append(b"after the last checkpoint").expect("there is room");
    let save = |out: &mut dyn std::io::Write| {
        out.write_all(b"CLstrm\0\x01")?;
        out.write_all(bytes)
    };
    log.checkpoint(lsn.next(), save).expect("there is room");
    log.close().expect("nothing fails");
    let Some(log) = open(&disk) else { return };
    use_and_reopen(log, &disk);
}

/// Checks S5: the last operation of a log, a long mark, is overwritten with these bytes.
fn check_operation(bytes: &[u8]) {
    let mark = "m".repeat(1000);
    let stored = format!(r#"{{"operation":"mark","stream":"a","mark":"{mark}"}}"#).into_bytes();
    if bytes.len() > stored.len() {
        return;
    }
    let mut operation = bytes.to_vec();
    operation.resize(stored.len(), b' ');

    let written = disk_with(|_, _| {});
    let log = open(&written).expect("nothing is damaged");
    // The operation may continue or forget this producer.
    let batch = ProducerBatch::new(PRODUCER.producer, PRODUCER.epoch, 0, 1);
    log.append_all(&[StreamAppend::to("a").record("batch").with_batch(batch)])
        .expect("there is room");
    // A later watermark would have the checksum of the overwritten batch.
    let watermark = written.read_file("watermark");
    log.append_all(&[StreamAppend::to("a").marked(&mark)]).expect("there is room");
    let disk = SimDisk::new(7);
    for name in written.files().into_iter().filter(|name| name != "fork.reserve") {
        let mut file = written.read_file(&name);
        if let Some(at) = file.windows(stored.len()).position(|window| window == stored) {
            file[at..][..stored.len()].copy_from_slice(&operation);
            let block_bytes = LOG_BLOCK_BYTES as usize;
            forge::seal_any(&mut file, at / block_bytes * block_bytes, block_bytes);
        }
        disk.write_file(&name, if name == "watermark" { &watermark } else { &file });
    }
    let log = open(&disk);
    assert_eq!(log.is_some(), is_operation(&operation), "S5");
    if let Some(log) = log {
        use_and_reopen(log, &disk);
    }
}

fn use_and_reopen(log: StreamLog, disk: &SimDisk) {
    let listed = log.list("", None, READS_MAX).unwrap_or_default();
    for (number, stream) in listed.iter().enumerate() {
        let name = &stream.name;
        if let Ok(records) = log.read(name, stream.sequences.start) {
            let _ = records.take(READS_MAX).count();
        }
        let _ = log.sequence_at_time(name, stream.created_ms);
        let _ = log.append(name, &["more"]);
        let batch = ProducerBatch::new(PRODUCER.producer, 0, 0, 1);
        let _ = log.append_all(&[StreamAppend::to(name).record("batch").with_batch(batch)]);
        let _ = log.clean(name);
        let _ = log.append_all(&[new_instance()]);
        let _ = log.commit(name, "consumer", stream.sequences.start);
        let _ = match number % 3 {
            0 => log.trim(name, stream.sequences.end),
            1 => log.delete(name),
            _ => log.close_stream(name),
        };
    }
    let _ = log.create("new", StreamSettings::default());
    let streams = log.stream_count();
    if log.close().is_ok() {
        let again = open(disk).expect("S1: it opens again");
        assert_eq!(again.stream_count(), streams, "S1");
    }
}

/// Checks S2. Each four bytes change one byte of the index: its place, the new value, and whether
/// checksums are corrected.
fn check_index(edits: &[u8]) {
    let disk = disk_with(|name, bytes| {
        if !name.ends_with(".streams") {
            return;
        }
        for edit in edits.chunks_exact(4) {
            let at = usize::from(u16::from_le_bytes([edit[0], edit[1]])) % bytes.len();
            bytes[at] = edit[2];
            if edit[3] % 4 > 0 {
                let (header, blocks) = bytes.split_at_mut(HEADER_BYTES);
                forge::seal_root(header);
                for block in blocks.chunks_exact_mut(BLOCK_BYTES) {
                    forge::seal(block, BLOCK_BYTES - 4);
                }
            }
        }
    });
    let log = open(&disk).expect("S2: the index is built again");
    for name in NAMES {
        for from in [0, RECORDS / 2] {
            let records = log.read(name, from).expect("S2: the table has the record");
            for (next, read) in (from..).zip(records) {
                let Ok(read) = read else { break };
                assert_eq!(read.sequence, next, "S2");
                assert!(*read == *record(name, next).as_bytes(), "S2");
            }
        }
    }
}

/// Appends three records with a description, as a client sends it, or else none. The stream `a` is
/// empty, and `b` has an open record.
fn check_append(description: &str) {
    let Ok(part) = StreamAppend::described(description) else { return };
    let log = open(&SimDisk::new(7)).expect("nothing fails");
    let creation = StreamAppend::to("a").creating(StreamSettings::default());
    log.append_all(&[creation]).expect("nothing fails");
    begin_transaction(&log);
    let with_records = part.clone().record("x").record("y").record("z");
    if log.append_all(&[with_records]).or_else(|_| log.append_all(&[part])).is_ok()
        && let Ok(records) = log.read("a", 0)
    {
        let sequences = records.map_while(Result::ok).map(|record| record.sequence);
        assert!(sequences.is_sorted_by(|first, second| first < second), "S3");
    }
    if log.append_all(&[new_instance()]).is_ok() {
        for stream in log.list("", None, READS_MAX).expect("nothing fails") {
            assert_eq!(stream.stable_end(), stream.sequences.end, "S4");
        }
    }
}
