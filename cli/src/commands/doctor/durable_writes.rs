//! Measures how long a durable write of one block takes, on a temporary file.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};

use cairnlog_engine::disk::{ALIGNMENT, Aligned, direct_block_bytes};

/// The file is first filled with this many blocks, so that the measured writes change no metadata.
const BLOCKS: u64 = 128;
/// The measurement makes at least this many rounds, even if it exceeds [`TIME_LIMIT`].
const ROUNDS_MIN: u64 = 5;
const TIME_LIMIT: Duration = Duration::from_millis(1500);

/// The median times of the two ways to write durably.
pub(super) struct WriteTimes {
    /// Whether the writes bypass the page cache.
    pub(super) is_direct: bool,
    /// A `pwritev2` with `RWF_DSYNC`. `None` if that is not supported.
    pub(super) dsync_us: Option<f64>,
    /// A `pwrite` followed by `fdatasync`.
    pub(super) write_sync_us: f64,
}

pub(super) fn measure(directory: &Path) -> io::Result<WriteTimes> {
    let file = tempfile::tempfile_in(directory)?;
    // Use O_DIRECT only where a log would: elsewhere it could make these writes fail.
    let is_direct = direct_block_bytes(&file).is_some() && use_direct_io(&file).is_ok();
    let block = Aligned::zeroed(ALIGNMENT);
    let block_bytes = block.len() as u64;
    for number in 0..BLOCKS {
        file.write_all_at(&block, number * block_bytes)?;
    }
    file.sync_all()?;

    // Becomes `None` if `RWF_DSYNC` turns out to be unsupported.
    let mut dsync_times = Some(Vec::new());
    let mut write_sync_times = Vec::new();
    let measurement_start = Instant::now();
    // Each round overwrites two blocks, one with each method.
    for round in 0..BLOCKS / 2 {
        if round >= ROUNDS_MIN && measurement_start.elapsed() > TIME_LIMIT {
            break;
        }
        let offset = 2 * round * block_bytes;
        let start = Instant::now();
        if let Some(times) = &mut dsync_times {
            match write_with_dsync(&file, &block, offset) {
                Err(error) if error.kind() == io::ErrorKind::Unsupported => {
                    dsync_times = None;
                }
                Err(error) => return Err(error),
                Ok(()) => times.push(start.elapsed()),
            }
        }
        let start = Instant::now();
        file.write_all_at(&block, offset + block_bytes)?;
        file.sync_data()?;
        write_sync_times.push(start.elapsed());
    }
    Ok(WriteTimes {
        is_direct,
        dsync_us: dsync_times.map(median_us),
        write_sync_us: median_us(write_sync_times),
    })
}

#[cfg(target_os = "linux")]
fn use_direct_io(file: &File) -> io::Result<()> {
    Ok(rustix::fs::fcntl_setfl(file, rustix::fs::OFlags::DIRECT)?)
}

#[cfg(not(target_os = "linux"))]
fn use_direct_io(_file: &File) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

#[cfg(target_os = "linux")]
fn write_with_dsync(file: &File, block: &[u8], offset: u64) -> io::Result<()> {
    use rustix::io::{Errno, ReadWriteFlags, pwritev2};

    match pwritev2(file, &[io::IoSlice::new(block)], offset, ReadWriteFlags::DSYNC) {
        Ok(written) if written == block.len() => Ok(()),
        Ok(_) => Err(io::ErrorKind::WriteZero.into()),
        Err(Errno::OPNOTSUPP) => Err(io::ErrorKind::Unsupported.into()),
        Err(error) => Err(error.into()),
    }
}

#[cfg(not(target_os = "linux"))]
fn write_with_dsync(_file: &File, _block: &[u8], _offset: u64) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

/// The median in microseconds, rounded to one decimal.
fn median_us(mut times: Vec<Duration>) -> f64 {
    times.sort_unstable();
    let middle = times.get(times.len() / 2).copied().unwrap_or_default();
    (middle.as_secs_f64() * 1e7).round() / 10.0
}
