//! Opens the directory of a buffer, the local log in which `append --buffer` spools unsent lines.
//! Chooses a segment size that fits the disk, and repairs corruption.
//!
//! Invariants
//!  BUFFERDIR-1. A log of another program is never repaired.
//!               Test: `a_damaged_log_that_is_no_buffer_stays` in tests/commands/buffer.rs.
//!  BUFFERDIR-2. The disk has space for two segments, because a segment is dropped only after the
//!               next one has begun. Test: `a_small_disk_is_enough` in tests/commands/buffer.rs.

use std::fs::{self, File};
use std::ops::ControlFlow;
use std::path::{Path, PathBuf, absolute};

use cairnlog_engine::disk::CONTROL_DIRECTORY;
use cairnlog_engine::offline::{Inspected, inspect, repair};
use cairnlog_engine::{Config, Log, Verdict};
use rustix::process::geteuid;

use super::saved::Saved;
use crate::commands::open;
use crate::exit::{Context, Failure};
use crate::output::print_message;

/// Large enough for the longest line. Opening the log reads about this many bytes.
const SEGMENT_BYTES: u64 = 17 << 20;
/// Space for the longest batch of short lines.
const SEGMENT_BYTES_MIN: u64 = 512 << 10;
/// Space for the other files of a log, and for the file system's own needs.
const OTHER_BYTES: u64 = 1 << 20;
/// On a disk that is too small for [`SEGMENT_BYTES`], at least this many segments must fit.
const SEGMENTS_ON_SMALL_DISK: u64 = 4;
const SPACE_BYTES_MIN: u64 = SEGMENTS_ON_SMALL_DISK * SEGMENT_BYTES_MIN;

/// The disk space available to a buffer: the free space plus its own segment files.
#[derive(Clone, Copy, Debug, Default)]
struct Space {
    free_bytes: u64,
    /// The total size of the buffer's existing segment files.
    own_bytes: u64,
    /// The size of the largest segment file.
    longest_bytes: u64,
}

impl Space {
    /// `None` if the file system does not report its size.
    fn of(directory: &Path) -> Option<Space> {
        let path = absolute(directory).ok()?;
        // The directory may not exist yet, so use its nearest existing ancestor.
        let disk = path.ancestors().find_map(|path| rustix::fs::statvfs(path).ok())?;
        if disk.f_blocks == 0 {
            return None;
        }
        // Root may also use the blocks that the file system reserves.
        let free_blocks = if geteuid().is_root() { disk.f_bfree } else { disk.f_bavail };
        let free_bytes = free_blocks.saturating_mul(disk.f_frsize);
        let mut space = Space { free_bytes, ..Space::default() };
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            if entry
                .path()
                .extension()
                .is_some_and(|extension| extension == "seg" || extension == "spare")
            {
                let bytes = entry.metadata().map_or(0, |metadata| metadata.len());
                space.own_bytes = space.own_bytes.saturating_add(bytes);
                space.longest_bytes = space.longest_bytes.max(bytes);
            }
        }
        Some(space)
    }

    fn bytes(self) -> u64 {
        self.free_bytes.saturating_add(self.own_bytes)
    }

    /// The size of new segments. `None` if there is no space for a new buffer. An existing buffer
    /// always gets a size, because its lines must still be sent.
    fn segment_bytes(self) -> Option<u64> {
        if self.bytes() >= 2 * SEGMENT_BYTES + OTHER_BYTES {
            return Some(SEGMENT_BYTES);
        }
        if self.own_bytes == 0 && self.bytes() < SPACE_BYTES_MIN {
            return None;
        }

        // Two new segments must fit next to the largest existing segment, which may still hold
        // lines.
        let half_of_remaining = (self.bytes() - self.longest_bytes) / 2;
        let bytes_max =
            half_of_remaining.min(self.bytes() / SEGMENTS_ON_SMALL_DISK).max(SEGMENT_BYTES_MIN);
        // Round down to a power of two. The size then rarely changes between runs, so existing
        // segment files can be recycled.
        Some(1 << bytes_max.ilog2())
    }
}

/// The engine configuration for a buffer in `directory`.
pub(super) fn config(directory: &Path) -> Result<Config, Failure> {
    let mut config = Config::with_segment_bytes(SEGMENT_BYTES);
    if let Some(space) = Space::of(directory) {
        let name = directory.display();
        let bytes = space.bytes();
        let Some(segment_bytes) = space.segment_bytes() else {
            return Err(format!(
                "{name}: cannot create the buffer: the disk has {bytes} bytes free, and a buffer \
                 needs {SPACE_BYTES_MIN}; free some space, or use another --buffer"
            )
            .into());
        };
        config = Config::with_segment_bytes(segment_bytes);
        if segment_bytes < SEGMENT_BYTES {
            print_message(format_args!(
                "{name}: the disk has only {bytes} bytes for the buffer, so lines longer than {} \
                 bytes are skipped",
                config.record_bytes_max
            ));
        }
    }
    // Spend no disk space on error-correction data, or on saving records that a replica truncates.
    config.parity = false;
    config.fork_reserve_bytes = 0;
    // Most runs need little space, and should not wait until a whole segment is preallocated.
    config.prewrites_segments = false;
    Ok(config)
}

/// Opens the log. A damaged buffer is repaired first: the program that writes the input cannot
/// wait for an operator.
pub(super) fn open(directory: &Path, config: &Config) -> Result<Log, Failure> {
    let failure = match open::log(directory, config.clone()) {
        Ok((log, _)) => return Ok(log),
        Err(failure) => failure,
    };
    if !(is_buffer(directory) && is_damaged(directory)) {
        return Err(failure);
    }
    let name = directory.display();
    let report = repair(directory, true).context(format!("{name}: cannot repair the buffer"))?;
    print_message(format_args!("{name}: the buffer was corrupt, and has been repaired"));
    for kept in report.kept {
        let path = directory.join(kept);
        print_message(format_args!(
            "the corrupt file was saved as {}, which you can delete",
            path.display()
        ));
    }
    let (log, _) = open::log(directory, config.clone())?;
    Ok(log)
}

/// Whether corruption prevents the log from opening. Decided by a dry run of the repair.
fn is_damaged(directory: &Path) -> bool {
    let Ok(plan) = repair(directory, false) else { return false };
    // There is no verdict if the superblock, which holds the log's metadata, is lost.
    matches!(plan.verdict, None | Some(Verdict::Damaged(_) | Verdict::LostDurable { .. }))
}

/// The path of the label: an empty file that identifies a buffer even if its superblock is lost.
fn label_path(directory: &Path) -> PathBuf {
    directory.join(CONTROL_DIRECTORY).join("buffer")
}

pub(super) fn has_label(directory: &Path) -> bool {
    label_path(directory).exists()
}

/// Best effort: a buffer works without its label, and the next start tries again.
pub(super) fn add_label(directory: &Path) {
    if !has_label(directory) {
        let _ = fs::create_dir(directory.join(CONTROL_DIRECTORY));
        let _ = File::create(label_path(directory));
    }
}

/// Whether a log that fails to open is a buffer: it has saved buffer state, or a label.
fn is_buffer(directory: &Path) -> bool {
    let mut has_saved_state = false;
    // A directory that cannot be read does not count as a buffer.
    let _ = inspect(directory, &mut |found| {
        // The superblocks are visited first, and nothing else is needed.
        let Inspected::Superblock { content, .. } = found else {
            return ControlFlow::Break(());
        };
        has_saved_state |=
            content.is_ok_and(|superblock| Saved::decode(&superblock.cell).is_some());
        ControlFlow::Continue(())
    });
    has_saved_state || has_label(directory)
}

#[cfg(test)]
mod tests {
    use cairnlog_engine::RECORD_BYTES_MAX;

    use super::*;
    use crate::commands::append::BATCH_BYTES_MAX;

    #[test]
    fn two_segments_always_fit() {
        for free_bytes in (0..80 << 20).step_by(100_000) {
            match (Space { free_bytes, ..Space::default() }).segment_bytes() {
                Some(bytes) => assert!(2 * bytes + OTHER_BYTES <= free_bytes, "{free_bytes}"),
                None => assert!(free_bytes < SPACE_BYTES_MIN),
            }
            let used = Space { free_bytes, own_bytes: SEGMENT_BYTES, longest_bytes: SEGMENT_BYTES };
            let bytes = used.segment_bytes().unwrap();
            assert!(bytes <= free_bytes.max(SEGMENT_BYTES_MIN), "{free_bytes}");
        }
    }

    #[test]
    fn segments_have_space_for_lines() {
        assert_eq!(Config::with_segment_bytes(SEGMENT_BYTES).record_bytes_max, RECORD_BYTES_MAX);
        assert!(Config::with_segment_bytes(SEGMENT_BYTES_MIN).batch_bytes_max >= BATCH_BYTES_MAX);
    }
}
