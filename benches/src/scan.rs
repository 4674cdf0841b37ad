//! Reads a whole log, with the engine or with a bare loop.
//!
//! The bare loops read the same files as bytes. `direct` has one thread for each of
//! `READS_IN_FLIGHT` requests, and bypasses the page cache. `read-with-crc` is one thread that
//! reads the segments through the page cache, and computes their CRC.
//!
//! A cold scan starts with an empty page cache. The host of a virtual disk may still cache the
//! files.

use std::fs::File;
use std::hint::black_box;
use std::io::Read;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use rustix::fs::{Mode, OFlags, open};
use rustix::io::pread;

use crate::aligned::AlignedBuffer;
use crate::machine::{drop_cache, files_below};
use crate::target::Kind;
use crate::workload::{Cache, SCAN_RECORD_BYTES};
use crate::{Result, approximate};

const READ_BYTES: usize = 1 << 20;
const READS_IN_FLIGHT: usize = 4;
/// Small enough that the bytes are still in the processor's cache when the CRC reads them.
const CRC_READ_BYTES: usize = 256 << 10;

/// Writes the log to scan.
pub fn prepare(dir: &Path, payload_bytes: u64) -> Result<()> {
    crate::engine::write_log(dir, SCAN_RECORD_BYTES, payload_bytes)
}

/// Scans the log in `dir`, which holds `payload_bytes`. Returns bytes per second.
pub fn bytes_per_second(kind: Kind, cache: Cache, dir: &Path, payload_bytes: u64) -> Result<f64> {
    match cache {
        Cache::Warm => {
            scan(kind, cache, dir)?;
        }
        Cache::Cold => drop_cache(dir)?,
    }
    let (read_bytes, elapsed) = scan(kind, cache, dir)?;
    let expected_bytes = payload_bytes - payload_bytes % u64::try_from(SCAN_RECORD_BYTES)?;
    if kind == Kind::Engine && read_bytes != expected_bytes {
        return Err(format!("the scan read {read_bytes} of {expected_bytes} bytes").into());
    }
    Ok(approximate(read_bytes) / elapsed.as_secs_f64())
}

fn scan(kind: Kind, cache: Cache, dir: &Path) -> Result<(u64, Duration)> {
    match kind {
        Kind::Engine if cache == Cache::Warm => crate::engine::scan_after_open(dir),
        Kind::Engine => crate::engine::open_and_scan(dir),
        Kind::Direct => read_files(dir),
        Kind::ReadWithCrc => read_segments_with_crc(dir),
        other => Err(format!("{} has no scan", other.name()).into()),
    }
}

/// Reads all segments below `dir` and computes their CRC. Returns the number of bytes and the time.
fn read_segments_with_crc(dir: &Path) -> Result<(u64, Duration)> {
    let mut segments = files_below(dir)?;
    segments.retain(|path| path.extension().is_some_and(|extension| extension == "seg"));
    let mut buffer = AlignedBuffer::new(CRC_READ_BYTES);

    let started = Instant::now();
    let mut read_bytes = 0;
    for path in segments {
        let mut file = File::open(path)?;
        loop {
            let length = file.read(&mut buffer)?;
            if length == 0 {
                break;
            }
            black_box(crc32fast::hash(&buffer[..length]));
            read_bytes += u64::try_from(length)?;
        }
    }
    Ok((read_bytes, started.elapsed()))
}

/// Reads all files below `dir` without the page cache. Returns the number of bytes and the time.
fn read_files(dir: &Path) -> Result<(u64, Duration)> {
    let started = Instant::now();
    let mut read_bytes = 0;
    for path in files_below(dir)? {
        let length_bytes = File::open(&path)?.metadata()?.len();
        let flags = OFlags::RDONLY | OFlags::DIRECT | OFlags::CLOEXEC;
        let file = open(&path, flags, Mode::empty())?;
        read_bytes += read_file(&file, length_bytes)?;
    }
    Ok((read_bytes, started.elapsed()))
}

fn read_file(file: &OwnedFd, length_bytes: u64) -> Result<u64> {
    let next_offset = AtomicU64::new(0);
    let read_share = || -> Result<u64> {
        let mut buffer = AlignedBuffer::new(READ_BYTES);
        let mut share_bytes = 0;
        loop {
            let offset = next_offset.fetch_add(READ_BYTES as u64, Ordering::Relaxed);
            if offset >= length_bytes {
                return Ok(share_bytes);
            }
            share_bytes += pread(file, &mut *buffer, offset)? as u64;
        }
    };
    thread::scope(|scope| {
        let readers: Vec<_> = (0..READS_IN_FLIGHT).map(|_| scope.spawn(read_share)).collect();
        let shares =
            readers.into_iter().map(|reader| reader.join().map_err(|_| "a reader panicked")?);
        shares.sum()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bare_loop_reads_every_byte() {
        let dir = std::env::temp_dir().join(format!("cairnlog-scan-{}", std::process::id()));
        std::fs::create_dir_all(dir.join("below")).expect("the temporary directory is writable");
        std::fs::write(dir.join("below/long"), vec![1; 3 * READ_BYTES + 100]).expect("room");
        std::fs::write(dir.join("short"), [1; 10]).expect("room");
        let (read_bytes, _elapsed) = read_files(&dir).expect("readable");
        std::fs::remove_dir_all(&dir).expect("this test made it");
        assert_eq!(read_bytes, 3 * (1 << 20) + 100 + 10);
    }
}
