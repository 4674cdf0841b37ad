//! Verifies a log without changing it.
//!
//! [`verify`] reads every batch of every segment, bypassing the page cache. It checks the batch's
//! checksums, its link to the previous batch, and its stored segment number and offset. It
//! compares footers with batches, reports the verdict of recovery, and continues after damage as
//! far as it can. `compacted` also checks the streams of a compacted log.
//!
//! Bounds: memory for one read buffer, and in a compacted log about 100 bytes for each stream.

#[cfg(feature = "streams")]
mod compacted;
#[cfg(not(feature = "streams"))]
mod no_streams;

use std::path::Path;
use std::sync::Arc;

#[cfg(feature = "streams")]
use self::compacted::StreamsCheck;
#[cfg(not(feature = "streams"))]
use self::no_streams::StreamsCheck;
use crate::directory::file_names::{Name, classify, is_unknown};
use crate::directory::files::LenientFile;
use crate::directory::lost_blocks::{Patience, read_reliably};
use crate::directory::superblock::{self, SuperblockStore};
use crate::disk::{Access, Disk, DiskFile, Entry};
use crate::error::{fault_of, is_file_content_error};
use crate::format::entries::{Content, entries};
use crate::format::{BatchHeader, Cut, DigestWriter, Superblock, file_name, to_usize};
use crate::recovery::{
    DirectoryState, observe, open_existing, read_header, read_superblock, read_trailer,
    segment_files,
};
use crate::segment::batches::Window;
use crate::segment::fork;
use crate::segment::open_segment;
use crate::segment::{Extent, Segment, read_index, read_summary};
#[cfg(feature = "streams")]
use crate::streams::server::MissingRecords;
use crate::wal::scan::Chain;
use crate::{Corruption, Fault, IoFailure, Lsn, LsnRange, OpenError, Verdict, checkpoint};

/// What [`verify`] found.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct VerifyReport {
    /// The verdict of recovery on the end of the log. While a writer is active, a torn tail is only
    /// a write in progress.
    pub verdict: Verdict,
    /// The oldest record kept.
    pub first_lsn: Lsn,
    /// The LSN after the last valid record.
    pub end_lsn: Lsn,
    /// Segments of the log.
    pub segments: u64,
    /// Valid batches.
    pub batches: u64,
    /// Records in the valid batches, without removed ones.
    pub records: u64,
    /// Records that compaction has removed.
    pub removed_records: u64,
    /// Compaction may have removed records before this LSN; 0 if it has not.
    pub horizon_lsn: Lsn,
    /// The total length of the valid batches, in bytes.
    pub bytes: u64,
    /// All damage except that in `verdict`. If parity can rebuild a damaged range, readers do not
    /// notice it: see `notes`.
    pub damage: Vec<Corruption>,
    /// Checkpoint files, of both the engine and the application.
    pub checkpoints: u64,
    /// Parity files.
    pub parity_files: u64,
    /// Files with records that truncations discarded. A damaged fork file does not affect the log,
    /// and can be deleted.
    pub forks: u64,
    /// Damaged checkpoint, parity and fork files. Recovery falls back from a damaged checkpoint to
    /// an older one, and the background scrub regenerates parity once the log is open.
    pub damaged_files: Vec<DamagedFile>,
    /// Records that a stream has according to its checkpoint, and that a compacted log lacks.
    #[cfg(feature = "streams")]
    pub missing_records: Vec<MissingRecords>,
    /// Records that an earlier repair marked as lost.
    pub lost: Vec<LsnRange>,
    /// Files that do not belong to the log.
    pub foreign: Vec<String>,
    /// Other findings.
    pub notes: Vec<String>,
    /// Whether a writer had the log open.
    pub writer_lives: bool,
}

/// A damaged checkpoint, parity file or fork.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DamagedFile {
    /// Its name.
    pub name: String,
    /// What is wrong with it.
    pub fault: Fault,
}

impl VerifyReport {
    /// Whether everything that was durable is valid, except for records that a repair marked lost.
    #[must_use]
    pub fn is_whole(&self) -> bool {
        #[cfg(feature = "streams")]
        if !self.missing_records.is_empty() {
            return false;
        }
        let has_no_loss = matches!(self.verdict, Verdict::Clean | Verdict::TornTail { .. });
        has_no_loss && self.damage.is_empty() && self.damaged_files.is_empty()
    }
}

/// Verifies the log in a directory. Calls `progress` with the number of bytes done and the total.
///
/// # Errors
/// If there is no log, if it cannot be read, or if both copies of the superblock are damaged. Other
/// damage is in the report.
pub fn verify(
    directory: &Path,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<VerifyReport, OpenError> {
    verify_on(&open_existing(directory)?, progress)
}

/// Verifies the log on a disk; see [`verify`].
///
/// # Errors
/// As for [`verify`].
pub fn verify_on(
    disk: &dyn Disk,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<VerifyReport, OpenError> {
    Ok(read_reliably(disk, Patience::Brief, &|| (), |disk| verify_once(disk, progress))?.value)
}

/// One attempt at a verification. It reports every failed read as damage, so `verify_on` repeats it
/// unless the disk has really lost those blocks.
fn verify_once(
    disk: &dyn Disk,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<VerifyReport, OpenError> {
    let DirectoryState { superblock, entries, found, verdict, writer_lives } = observe(disk)?;
    #[cfg(not(feature = "streams"))]
    no_streams::refuse_streams(disk)?;
    let foreign = entries.iter().filter(|entry| is_unknown(&entry.name));
    let mut report = VerifyReport {
        verdict,
        first_lsn: found.segments.first().map_or(found.end.lsn, |s| s.header.base_lsn),
        end_lsn: found.end.lsn,
        segments: found.segments.len() as u64,
        batches: 0,
        records: 0,
        removed_records: 0,
        horizon_lsn: read_horizon_lsn(disk)
            .map_err(|error| IoFailure::new("read", superblock::FILE_NAME, error))?,
        bytes: 0,
        damage: Vec::new(),
        checkpoints: 0,
        parity_files: 0,
        forks: 0,
        damaged_files: Vec::new(),
        #[cfg(feature = "streams")]
        missing_records: Vec::new(),
        lost: Vec::new(),
        foreign: foreign.map(|entry| entry.name.clone()).collect(),
        notes: found.notes,
        writer_lives,
    };
    check_superblock_copies(disk, &mut report)?;

    let failed = |error| IoFailure::new("verify", "the streams", error);
    let mut streams = StreamsCheck::begin(disk, &superblock, &mut report).map_err(failed)?;
    verify_segments(disk, &found.segments, superblock.cut, &mut streams, &mut report, progress)?;
    streams.finish(disk, &mut report).map_err(failed)?;
    verify_files(disk, &superblock, &entries, &found.segments, &mut report);
    report_records_after_damage(disk, &superblock, &entries, &mut report)
        .map_err(|error| IoFailure::new("verify", &disk.describe(), error))?;
    Ok(report)
}

/// Rereads the horizon from the superblock: the LSN before which compaction may have removed
/// records. A writer may have raised it.
fn read_horizon_lsn(disk: &dyn Disk) -> std::io::Result<Lsn> {
    let superblock = read_superblock(disk).map_err(std::io::Error::other)?;
    SuperblockStore::read_horizon_lsn(disk, &superblock)
}

/// Verifies all segments, also while a writer drops or compacts them.
fn verify_segments(
    disk: &dyn Disk,
    segments: &[Segment],
    cut: Cut,
    streams: &mut StreamsCheck,
    report: &mut VerifyReport,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<(), OpenError> {
    let total_bytes: u64 = segments.iter().map(|s| s.extent().end_offset).sum();
    let mut done_bytes = 0;
    for segment in segments {
        let mut progress = |bytes| progress(done_bytes + bytes, total_bytes);
        let before = report.writer_lives.then(|| report.clone());
        let mut verified = verify_segment(disk, segment, cut, streams, report, &mut progress);
        if let Some(before) = before.filter(|before| before.damage.len() < report.damage.len()) {
            // The writer may have compacted the segment between two of the reads.
            *report = before;
            report.horizon_lsn = read_horizon_lsn(disk).unwrap_or(report.horizon_lsn);
            segment.handle_replaced();
            verified = verify_segment(disk, segment, cut, streams, report, &mut progress);
        }
        if report.writer_lives && read_superblock(disk)?.first_segment > segment.number() {
            // The writer trimmed this segment meanwhile and may have recycled its file, so any
            // damage found in it is spurious.
            report.damage.retain(|damage| damage.segment != segment.number());
            report.notes.push(format!(
                "segment {} was not verified: retention or a trim deleted it during the check",
                segment.number()
            ));
        } else if let Err(error) = verified {
            if !is_file_content_error(&error) {
                return Err(IoFailure::new("read", &file_name(segment.number()), error).into());
            }
            let is_missing = error.kind() == std::io::ErrorKind::NotFound;
            let fault = if is_missing { Fault::Missing } else { Fault::Unreadable };
            report.damage.push(segment.damage(0, fault));
        }
        done_bytes += segment.extent().end_offset;
    }
    Ok(())
}

/// Adds a note for each damaged copy of the superblock.
fn check_superblock_copies(disk: &dyn Disk, report: &mut VerifyReport) -> Result<(), OpenError> {
    let failed = |error| IoFailure::new("read", superblock::FILE_NAME, error);
    let file = disk.open(superblock::FILE_NAME, Access::Read).map_err(failed)?;
    for (number, copy) in superblock::read_copies(&*file).map_err(failed)?.iter().enumerate() {
        if let Err(fault) = copy {
            let note = format!(
                "copy {number} of the log's metadata (superblock) is corrupt ({fault}), but the \
                 other copy is valid"
            );
            report.notes.push(note);
        }
    }
    Ok(())
}

/// Reads every batch of a segment, and checks the footer against the batches.
fn verify_segment(
    disk: &dyn Disk,
    segment: &Segment,
    cut: Cut,
    streams: &mut StreamsCheck,
    report: &mut VerifyReport,
    progress: &mut dyn FnMut(u64),
) -> std::io::Result<()> {
    let file = segment.file(disk)?;
    let mut window = Window::direct(Arc::clone(&file));
    let mut chain = Chain::at_segment(&segment.header, cut);
    let mut extent = Extent::empty(&segment.header);
    let mut digest = DigestWriter::new();
    let is_before_horizon = segment.is_sealed() && segment.extent().end_lsn <= report.horizon_lsn;
    if is_before_horizon
        && let Some(own) = read_summary(&*file, &segment.header, &segment.extent())?
    {
        // The segment table may describe the file that compaction has replaced.
        segment.set_summary(own);
    }
    let expected = segment.extent();
    let mut damage = Vec::new();

    let on_batch = |batch: &BatchHeader, bytes: &[u8]| {
        extent.extend(batch);
        streams.add(batch, bytes);
        // This fails only if the record lengths in a batch with valid checksums are inconsistent,
        // which only a bug in the writer could cause.
        let _ = digest.add(batch, bytes);
        report.lost.extend(batch.is_lost_range().then(|| batch.base_lsn..batch.end_lsn()));
        report.batches += 1;
        let stored_records = count_stored_records(batch, bytes);
        report.records += stored_records;
        if batch.is_compacted() {
            report.removed_records += batch.end_lsn().since(batch.base_lsn) - stored_records;
        }
        report.bytes += u64::from(batch.length);
        progress(batch.end_offset());
    };
    let on_damage = |chain: &Chain, fault| damage.push(chain.damage(fault));
    window.scan_past_damage(&mut chain, expected.end_offset, on_batch, on_damage)?;

    if extent.horizon_lsn > report.horizon_lsn {
        // With too low a horizon, a rollback could revive streams whose records are gone.
        report.notes.push(format!(
            "segment {} was compacted by the checkpoint at LSN {}, but the log's horizon is LSN {}: \
             the files may come from different copies of the log",
            segment.number(), extent.horizon_lsn, report.horizon_lsn
        ));
        damage.push(segment.damage(0, Fault::Field));
    }
    if !damage.is_empty() {
        // The scanned extent is incomplete, so use the expected one. This keeps `check_footer` from
        // reporting the same damage again.
        extent = expected;
    } else if segment.is_sealed() {
        // The engine's checkpoint and the parity each store the digest from the time of sealing.
        let listed_digest = segment.digest().filter(|_| !is_before_horizon);
        let stored_digests = [listed_digest, segment.digest_in_parity(disk)?];
        let digest = digest.finish();
        if stored_digests.iter().flatten().any(|stored| *stored != digest) {
            damage.push(segment.damage(0, Fault::Digest));
        }
    }
    report.damage.extend(damage);
    check_footer(&*file, segment, extent, report)?;

    let number = segment.number();
    let is_damaged = report.damage.iter().any(|damage| damage.segment == number);
    if is_damaged && segment.parity(disk).is_ok_and(|parity| parity.can_rebuild(&*file)) {
        report.notes.push(format!(
            "segment {number}: the corruption can be repaired from parity data. Run `repair`, or \
             open the log and wait for its background scrub"
        ));
    }
    Ok(())
}

/// The number of records in a batch that compaction has not removed.
fn count_stored_records(header: &BatchHeader, batch: &[u8]) -> u64 {
    if !header.is_compacted() {
        return header.record_count.into();
    }
    let mut count = 0;
    for entry in entries(header, batch) {
        count += match entry.map(|entry| entry.content) {
            Ok(Content::Record(place)) => u64::from(!place.is_removed()),
            Ok(Content::Bundle(bundle)) => bundle.head.kept_count.into(),
            Err(_) => return header.record_count.into(),
        };
    }
    count
}

/// Reads checkpoints, parity files and forks.
fn verify_files(
    disk: &dyn Disk,
    superblock: &Superblock,
    entries: &[Entry],
    segments: &[Segment],
    report: &mut VerifyReport,
) {
    for entry in entries {
        let checked = match classify(&entry.name) {
            Name::Checkpoint(..) | Name::Horizon(_) => {
                report.checkpoints += 1;
                checkpoint::check_file(disk, &entry.name, superblock.log_id, &|| ()).map(drop)
            }
            Name::Parity(number) => {
                report.parity_files += 1;
                match segments.iter().find(|s| s.number() == number && s.is_sealed()) {
                    Some(segment) => check_parity(disk, segment),
                    // The segment was dropped or truncated. The next open removes this file.
                    None => Ok(()),
                }
            }
            Name::Segment(number) => {
                // A packed segment contains its parity.
                let is_reported = report.damage.iter().any(|damage| damage.segment == number);
                match segments.iter().find(|s| s.number() == number && s.packed_bytes().is_some()) {
                    Some(segment) if !is_reported => check_parity(disk, segment),
                    _ => Ok(()),
                }
            }
            Name::Fork(lsn, epoch) => {
                report.forks += 1;
                fork::check(disk, superblock.log_id, lsn, epoch, &|| ())
            }
            _ => Ok(()),
        };
        if let Err(error) = checked
            && error.kind() != std::io::ErrorKind::NotFound
        {
            let name = entry.name.clone();
            let fault = fault_of(&error).unwrap_or(Fault::Unreadable);
            report.damaged_files.push(DamagedFile { name, fault });
        }
    }
}

/// Checks the parity of a segment. A packed file is also compared with its parity, because it has
/// bytes that no batch covers.
fn check_parity(disk: &dyn Disk, segment: &Segment) -> std::io::Result<()> {
    let parity = segment.parity(disk)?;
    let matches = !parity.is_embedded() || parity.matches(&*segment.file(disk)?, &|| ());
    if matches && parity.is_intact() { Ok(()) } else { Err(Fault::Checksum.into()) }
}

/// Checks a sealed segment's header and footer. `scanned` summarizes the batches actually read.
fn check_footer(
    file: &dyn DiskFile,
    segment: &Segment,
    scanned: Extent,
    report: &mut VerifyReport,
) -> std::io::Result<()> {
    let header = &segment.header;
    let expected = segment.extent();
    let trailer = read_trailer(file, header.segment_bytes, header.block_bytes)?;
    let Some(trailer) = trailer.filter(|_| segment.is_sealed()) else { return Ok(()) };
    let footer_damage = |offset, fault| {
        let damage = segment.damage(offset, fault);
        Corruption { lsn: trailer.end_lsn, ..damage }
    };

    if read_header(file, header.block_bytes)?.as_ref() != Ok(header) {
        report.damage.push(segment.damage(0, Fault::Checksum));
    }
    if read_index(file, header, &trailer)?.is_none() {
        report.damage.push(footer_damage(header.data_end(), Fault::Checksum));
    }
    if scanned.end_offset == expected.end_offset && scanned != expected {
        let offset = header.segment_bytes - u64::from(header.block_bytes);
        report.damage.push(footer_damage(offset, Fault::Field));
    }
    Ok(())
}

/// Recovery stops at the damage in its verdict. This adds a note for each segment with valid
/// records after that point.
fn report_records_after_damage(
    disk: &dyn Disk,
    superblock: &Superblock,
    entries: &[Entry],
    report: &mut VerifyReport,
) -> std::io::Result<()> {
    let Verdict::Damaged(corruption) = &report.verdict else { return Ok(()) };
    let damaged_segment = corruption.segment;
    let damaged_offset = corruption.offset;
    for number in segment_files(entries).range(damaged_segment..).map(|(number, _)| number) {
        let file = open_segment(disk, *number, Access::Read)?;
        let bytes = file.len()?;
        let block_bytes = to_usize(u64::from(superblock.block_bytes));
        let file: Arc<dyn DiskFile> = Arc::new(LenientFile::new(file, block_bytes));
        let Ok(header) = read_header(&*file, superblock.block_bytes)? else { continue };
        let belongs_here = header.log_id == superblock.log_id && header.segment == *number;
        if !belongs_here || header.segment_bytes != bytes {
            continue;
        }

        let mut chain = Chain::at_segment(&header, superblock.cut);
        let mut window = Window::direct(file);
        let mut records = 0;
        let mut lsns: Option<LsnRange> = None;
        let on_batch = |batch: &BatchHeader, bytes: &[u8]| {
            if *number > damaged_segment || batch.offset > damaged_offset {
                records += count_stored_records(batch, bytes);
                let first = lsns.as_ref().map_or(batch.base_lsn, |lsns| lsns.start);
                lsns = Some(first..batch.end_lsn());
            }
        };
        window.scan_past_damage(&mut chain, header.data_end(), on_batch, |_, _| {})?;
        if let Some(LsnRange { start: first, end }) = lsns {
            report.notes.push(format!(
                "segment {number} has {records} valid records after the corruption, with LSNs \
                 {first}..{end}: `read --salvage` prints them"
            ));
        }
    }
    Ok(())
}
