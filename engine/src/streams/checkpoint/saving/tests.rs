//! Tests of the chunks in which a table is saved.

use super::*;
use crate::Config;
use crate::disk::sim::SimDisk;
use crate::streams::{StreamLog, StreamSettings};

/// Each write has what was encoded while the table was locked once.
#[derive(Default)]
struct Writes(Vec<Vec<u8>>);

impl Write for Writes {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.push(bytes.to_vec());
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[test]
fn few_long_streams_are_saved_in_many_chunks() {
    let config = Config::with_segment_bytes(4 << 20);
    let log = StreamLog::open_on(Arc::new(SimDisk::new(1)), config).unwrap();
    for number in 0..30 {
        let stream = number.to_string();
        log.create(&stream, StreamSettings::default()).unwrap();
        for consumer in 0..30 {
            let name = format!("{consumer:01000}");
            log.commit(&stream, &name, 0).unwrap();
        }
    }
    let mut writes = Writes::default();
    log.replica_streams().begin_saving().write(&mut writes).unwrap();
    let lengths: Vec<usize> = writes.0.iter().map(Vec::len).collect();
    assert!(lengths.len() > 5, "{lengths:?}");
    assert!(lengths.iter().all(|length| *length < 2 * CHUNK_BYTES_MAX), "{lengths:?}");
    let saved = StreamTable::read(&mut writes.0.concat().as_slice()).unwrap().unwrap();
    assert_eq!(saved.len(), 30);
}
