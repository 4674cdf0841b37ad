//! Repairs a damaged sealed segment with data of other replicas, while the log stays in use.
//!
//! [`SegmentRepair`] writes a new file for one segment. It copies the intact local batches, and
//! replaces the damaged ones with batches from other replicas. It does not use the network: the
//! caller fetches the range that [`SegmentRepair::wanted`] returns. Two other modules also repair:
//! `log::scrubber` fixes the damage that parity can rebuild, and `offline::repair` works on logs
//! that no process has open. `compacted` has what differs if a replica has compacted the segment.
//!
//! Invariants
//!  SEGMENT-REPAIR-1. A batch from another replica is accepted only if it continues this log, by
//!     log id, segment, offset, LSN, checksum, epoch and time.
//!     Test: `batches_that_do_not_fit_are_refused`.
//!  SEGMENT-REPAIR-2. The new file replaces the old one only if it holds what was sealed: the same
//!     last batch, the same trailer and, if known, the same digest.
//!     Test: `batches_of_another_history_are_refused`.
//!  SEGMENT-REPAIR-3. Before the replacement, the new file is synced and read back, and the old
//!     file is backed up, unless the segment already has a backup. Tests:
//!     `a_power_cut_while_a_segment_is_repaired`, `d11_a_lost_write_while_a_segment_is_repaired`.
//!  SEGMENT-REPAIR-4. One segment is repaired at a time.
//!     Test: `one_segment_is_repaired_at_a_time`.
//!
//! Bounds: memory for one read buffer, one write buffer, and the bytes that the caller supplies. On
//! the disk, one copy of the old file for each segment. The local file is read at the pace of the
//! scrub.
//! Crash: a crash leaves the old or the new file, and a temporary file that the next open removes.
//! Threads: the thread of the caller. Reads and appends continue.

mod compacted;

use crate::Lsn;
use crate::directory::file_names::{SEGMENT_REPAIR_SUFFIX, is_replaced};
use crate::directory::files::{LenientFile, remove_if_exists};
use crate::directory::originals::keep;
use crate::disk::{Access, DiskFile};
use crate::epoch_history::EpochHistory;
use crate::error::IoFailure;
use crate::format::version::Fault;
use crate::format::{
    BatchHeader, Cut, DigestWriter, SegmentHeader, TableEntry, file_name, to_u64, to_usize,
};
use crate::log::maintenance::Maintenance;
use crate::log::shared::LogShared;
use crate::segment::batches::Window;
use crate::segment::parity::rebuilt;
use crate::segment::rewriter::{Rewriter, Sealing};
use crate::segment::{Segment, check_header_and_footer, footer, open_segment};
use crate::sync::Arc;
use crate::wal::raw::{RawWrite, copy_unpooled, parse};
use crate::wal::scan::LogPosition;

/// After a read error, the file is read again in chunks of this size.
const RETRY_READ_BYTES: usize = 512;

/// Why a segment could not be repaired, or why supplied data was rejected. The log stays usable,
/// and its file is unchanged.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SegmentRepairError {
    /// The segment is not sealed, or was dropped or truncated, or the log is closed. Check
    /// [`Log::damage`](crate::Log::damage) again.
    #[error(
        "cannot repair segment {0}: the segment is still being written or no longer exists, or \
         the log is closed"
    )]
    NoSuchSegment(u64),
    /// Another segment is being repaired. Wait for it.
    #[error("another segment is being repaired: try again when that repair has finished")]
    Busy,
    /// The supplied data does not continue this log, or does not result in what was sealed. Fetch
    /// the range from another replica, or start again.
    #[error("cannot repair the segment: the data from the other replica failed verification ({0})")]
    Refused(Fault),
    /// The disk failed or is full. Try again later.
    #[error(transparent)]
    Io(#[from] IoFailure),
    /// A replica has compacted the segment, and this one first needs a checkpoint at or after this
    /// LSN as its horizon. Try another replica, or supply the
    /// [wanted checkpoint](crate::replica::Replica::wanted_checkpoint) and start again.
    #[error("cannot repair the compacted segment before this node has a checkpoint at LSN {0}")]
    NeedsCheckpoint(Lsn),
}

/// The range that other replicas have to supply next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Wanted {
    /// The position where the range starts. With offset 0, the header of the segment is missing.
    pub at: LogPosition,
    /// The offset in the same segment at which the range ends.
    pub to: u64,
}

/// The repair of a damaged segment, started by
/// [`Replica::repair_segment`](crate::replica::Replica::repair_segment). While
/// [`SegmentRepair::wanted`] returns a range, fetch it and pass it to [`SegmentRepair::supply`].
/// Then call [`SegmentRepair::finish`]. Dropping an unfinished repair leaves the segment unchanged.
#[derive(Debug)]
pub struct SegmentRepair {
    shared: Arc<LogShared>,
    segment: Arc<Segment>,
    /// A reader for the local file. `None` if that file is missing, failed its digest check, or a
    /// replica has compacted the segment.
    local: Option<Window>,
    /// The new file.
    rewriter: Rewriter,
    /// The header of the segment. If the local one is damaged, `None` until a replica supplies it.
    header: Option<SegmentHeader>,
    digest: DigestWriter,
    wanted: Option<Wanted>,
    /// Bytes of batches from other replicas.
    fetched_bytes: u64,
}

/// Returns a function that attaches the operation and the segment to an I/O error.
fn map_segment_error<'a>(
    operation: &'static str,
    segment: u64,
) -> impl Fn(std::io::Error) -> IoFailure + 'a {
    move |error| IoFailure::new(operation, &file_name(segment), error)
}

fn temporary_name(segment: u64) -> String {
    format!("{}{SEGMENT_REPAIR_SUFFIX}", file_name(segment))
}

impl SegmentRepair {
    /// Starts the repair of a sealed segment, and copies its local batches up to the first damage.
    pub(crate) fn begin(
        shared: &Arc<LogShared>,
        number: u64,
    ) -> Result<SegmentRepair, SegmentRepairError> {
        shared.health.check()?;
        let segment = match shared.reads.segments().get(number) {
            Some(segment) if segment.is_sealed() => segment,
            _ => return Err(SegmentRepairError::NoSuchSegment(number)),
        };
        if !shared.scrubber.try_begin_splice() {
            return Err(SegmentRepairError::Busy);
        }

        let created = SegmentRepair::new(shared, segment);
        if created.is_err() {
            // Dropping a `SegmentRepair` normally ends the splice, which is the scrubber's word for
            // this repair, but none was created.
            shared.scrubber.end_splice();
        }
        let mut repair = created?;
        repair.copy_local_batches()?;
        Ok(repair)
    }

    fn new(
        shared: &Arc<LogShared>,
        segment: Arc<Segment>,
    ) -> Result<SegmentRepair, SegmentRepairError> {
        let number = segment.number();
        let name = temporary_name(number);
        let file = remove_if_exists(&*shared.disk, &name)
            .and_then(|()| shared.disk.create(&name, segment.header.segment_bytes));
        let file = file.map_err(map_segment_error("make a copy of", number))?;
        let local = open_local_file(shared, &segment).map(Window::direct);
        let header = (!segment.header_is_derived).then(|| segment.header.clone());
        Ok(SegmentRepair {
            shared: Arc::clone(shared),
            local,
            rewriter: Rewriter::new(file, &segment.header, Cut::default()),
            header,
            digest: DigestWriter::new(),
            wanted: None,
            fetched_bytes: 0,
            segment,
        })
    }

    /// The number of the segment.
    #[must_use]
    pub fn segment(&self) -> u64 {
        self.segment.number()
    }

    /// The range that is needed next; `None` if nothing is missing.
    #[must_use]
    pub fn wanted(&self) -> Option<Wanted> {
        self.wanted
    }

    /// Supplies bytes that [`Replica::read_range`](crate::replica::Replica::read_range) returned on
    /// another replica: the segment header if that is missing, or else complete batches from the
    /// start of the wanted range. The batches need not cover the whole range.
    ///
    /// # Errors
    /// [`SegmentRepairError::Refused`]: batches before the fault were accepted, so
    /// [`SegmentRepair::wanted`] may have changed.
    pub fn supply(&mut self, bytes: &[u8]) -> Result<(), SegmentRepairError> {
        let result = self.accept(bytes);
        // Even after an error, the wanted range must reflect the batches that were accepted.
        self.copy_local_batches()?;
        result
    }

    /// Adds the supplied segment header or batches to the new file.
    fn accept(&mut self, bytes: &[u8]) -> Result<(), SegmentRepairError> {
        let writes = parse(bytes, self.rewriter.chain.block_bytes, usize::MAX, copy_unpooled);
        let writes = writes.map_err(SegmentRepairError::Refused)?;
        for write in writes {
            match write {
                RawWrite::Segment(header, _) => self.accept_header(header)?,
                RawWrite::Batches(headers, bytes) => {
                    let start = headers.first().map_or(0, |first| first.offset);
                    for header in headers {
                        if header.is_compacted() {
                            // If damage may hide epochs, `finish_compacted` makes this check
                            // instead, after it has read them from the fetched segment
                            // (COMPACTED-REPAIR-3).
                            if !self.shared.may_lack_epochs() {
                                self.require_horizon(header.horizon_lsn())?;
                            }
                            if self.discard_local_batches() {
                                return Ok(());
                            }
                        }
                        let from = to_usize(header.offset.saturating_sub(start));
                        let bytes = bytes.get(from..from + to_usize(header.length.into()));
                        self.accept_batch(&header, bytes.unwrap_or_default())?;
                    }
                }
            }
        }
        Ok(())
    }

    /// Accepts a segment header from another replica. Recovery has reconstructed the damaged local
    /// header, except for its epoch and time, and all reconstructed fields must match.
    fn accept_header(&mut self, header: SegmentHeader) -> Result<(), SegmentRepairError> {
        let mut expected = self.segment.header.clone();
        expected.epoch = header.epoch;
        expected.time_ms = header.time_ms;
        // `prev_end_offset` is reconstructed from the previous segment. The first segment has no
        // predecessor, so any value is accepted there.
        if self
            .shared
            .reads
            .segments()
            .first()
            .is_none_or(|first| first.number() == expected.segment)
        {
            expected.prev_end_offset = header.prev_end_offset;
        }
        if header != expected || self.header.is_some() {
            return Err(SegmentRepairError::Refused(Fault::Misplaced));
        }
        self.fetched_bytes += u64::from(header.block_bytes);
        self.header = Some(header);
        Ok(())
    }

    fn accept_batch(
        &mut self,
        header: &BatchHeader,
        bytes: &[u8],
    ) -> Result<(), SegmentRepairError> {
        // Offset 0 means that the header has to come first.
        if self.wanted.is_none_or(|wanted| wanted.at.offset == 0) {
            return Err(SegmentRepairError::Refused(Fault::Misplaced));
        }
        self.rewriter.chain.accept(header).map_err(SegmentRepairError::Refused)?;
        if header.end_offset() > self.segment.extent().end_offset {
            return Err(SegmentRepairError::Refused(Fault::Misplaced));
        }
        self.write_batch(header, bytes)?;
        self.fetched_bytes += to_u64(bytes.len());
        Ok(())
    }

    /// Copies local batches as long as they are valid, and then stores the next missing range in
    /// `wanted`.
    fn copy_local_batches(&mut self) -> Result<(), SegmentRepairError> {
        self.wanted = None;
        if self.header.is_none() {
            let at = LogPosition { offset: 0, ..self.rewriter.chain.position() };
            self.wanted = Some(Wanted { at, to: u64::from(self.segment.header.block_bytes) });
            return Ok(());
        }
        let end_offset = self.segment.extent().end_offset;
        while self.rewriter.chain.offset < end_offset {
            let Some((header, bytes)) = self.next_local_batch(end_offset) else {
                let to = self.next_local_header_offset(end_offset).unwrap_or(end_offset);
                self.wanted = Some(Wanted { at: self.rewriter.chain.position(), to });
                return Ok(());
            };
            self.write_batch(&header, &bytes)?;
            self.shared.rate_limiter.pace_scrub(
                &self.segment,
                &self.rewriter.file,
                to_u64(bytes.len()),
            );
        }
        Ok(())
    }

    /// The next batch from the local file. `None` if it is unreadable, invalid or past
    /// `end_offset`.
    fn next_local_batch(&mut self, end_offset: u64) -> Option<(BatchHeader, Vec<u8>)> {
        let local = self.local.as_mut()?;
        let Ok(Ok((header, bytes))) = local.next_batch(&self.rewriter.chain) else {
            // A read error and an invalid batch both mean that another replica must supply it.
            return None;
        };
        (header.end_offset() <= end_offset).then(|| (header, bytes.to_vec()))
    }

    /// The offset of the next valid batch header in the local file, which is where the damage ends.
    fn next_local_header_offset(&mut self, end_offset: u64) -> Option<u64> {
        let chain = &self.rewriter.chain;
        let start = chain.offset + u64::from(chain.block_bytes);
        let local = self.local.as_mut()?;
        let Ok(Some(header)) = local.recognize(chain, start, end_offset) else {
            return None;
        };
        Some(header.offset)
    }

    /// Appends a batch to the new file.
    fn write_batch(
        &mut self,
        header: &BatchHeader,
        bytes: &[u8],
    ) -> Result<(), SegmentRepairError> {
        self.digest.add(header, bytes).map_err(SegmentRepairError::Refused)?;
        let written = self.rewriter.put(header, bytes);
        Ok(written.map_err(map_segment_error("make a copy of", header.segment))?)
    }

    /// Abandons the repair and marks the local file as untrusted. Call this if no other replica has
    /// the wanted range, which suggests that the local batches before that range are wrong. The
    /// next repair of the segment fetches everything from other replicas.
    pub fn ignore_local_copy(self) {
        self.shared.scrubber.record_digest_mismatch(&self.segment);
    }

    /// Replaces the damaged file by the new one. A file that turns out to be intact stays.
    ///
    /// # Errors
    /// [`SegmentRepairError::Refused`] if a range is still wanted, or if the result differs from
    /// the segment that this replica sealed. In the second case the next repair of the segment
    /// fetches everything.
    pub fn finish(mut self) -> Result<(), SegmentRepairError> {
        if self.wanted.is_some() {
            return Err(SegmentRepairError::Refused(Fault::Short));
        }
        let sealed_digest = self.sealed_digest()?;
        let header = self.header.take().expect("a missing header is a wanted range");
        let digest = std::mem::replace(&mut self.digest, DigestWriter::new()).finish();
        let extent = self.rewriter.extent;
        if extent.is_compacted() || self.shared.may_have_compacted(&self.segment) {
            return self.finish_compacted(header, digest);
        }
        let (_, trailer) = footer(&header, &extent, &self.rewriter.index);
        let sealed_trailer = self.segment.table_entry().map(|entry| entry.trailer);

        let fault = if extent != self.segment.extent() {
            Some(Fault::Chain)
        } else if sealed_trailer.as_ref() != Some(&trailer) {
            Some(Fault::Field)
        } else if sealed_digest.is_some_and(|sealed| sealed != digest) {
            Some(Fault::Digest)
        } else {
            None
        };
        if let Some(fault) = fault {
            self.shared.scrubber.record_digest_mismatch(&self.segment);
            return Err(SegmentRepairError::Refused(fault));
        }

        if self.fetched_bytes == 0 && self.is_old_file_intact()? {
            self.shared.damage.forget(self.segment.number());
            return Ok(());
        }
        let written = self.rewriter.finish(&header, Sealing::Sealed, &|_| ());
        written.map_err(map_segment_error("make a copy of", header.segment))?;
        self.publish(TableEntry { header, trailer, digest: sealed_digest })?;
        Ok(())
    }

    /// The digest that was computed when the segment was sealed, if it is still known.
    fn sealed_digest(&self) -> Result<Option<[u8; 32]>, IoFailure> {
        if let Some(digest) = self.segment.digest() {
            return Ok(Some(digest));
        }
        self.segment
            .digest_in_parity(&*self.shared.disk)
            .map_err(map_segment_error("read the parity of", self.segment.number()))
    }

    /// Whether the old file can stay, given that it has supplied all batches. False if the segment
    /// has parity, because the reads may then have been rebuilt from it.
    fn is_old_file_intact(&self) -> Result<bool, SegmentRepairError> {
        let number = self.segment.number();
        if self.segment.header_is_derived || self.segment.has_parity() {
            return Ok(false);
        }
        let Ok(file) = open_segment(&*self.shared.disk, number, Access::Read) else {
            return Ok(false);
        };
        let extent = self.segment.extent();
        let index = &self.rewriter.index;
        let fault = check_header_and_footer(&*file, &self.segment.header, &extent, Some(index));
        Ok(matches!(fault, Ok(None)))
    }

    /// Renames the new file over the old one, and updates the open log.
    fn publish(&self, entry: TableEntry) -> Result<(), SegmentRepairError> {
        let shared = &self.shared;
        let number = self.segment.number();
        let name = file_name(number);
        let temporary = temporary_name(number);
        back_up_once(shared, &name).map_err(map_segment_error("keep a copy of", number))?;

        // The scrub must not replace the segment meanwhile.
        let _lock = shared.scrub_lock.lock_first()?;
        let maintenance = shared.maintenance.lock_with_timeout()?;
        // The directory of a closed log may belong to another process.
        if shared.state.lock().closed || !shared.reads.segments().has(&self.segment) {
            return Err(SegmentRepairError::NoSuchSegment(number));
        }
        if self.segment.extent().is_compacted() {
            // It was compacted meanwhile, and the new file has the records that were removed.
            return Err(SegmentRepairError::Refused(Fault::Chain));
        }
        shared.disk.rename(&temporary, &name).map_err(map_segment_error("replace", number))?;
        shared.health.sync_directory().map_err(map_segment_error("replace", number))?;

        if self.segment.header_is_derived {
            shared.reads.segments().replace(&self.segment, entry);
        } else {
            self.segment.handle_replaced();
            shared
                .reads
                .segments()
                .handle_new_file(&self.segment, self.segment.header.segment_bytes);
        }
        self.handle_published(&maintenance);
        Ok(())
    }

    /// Updates the open log after the new file has replaced the old one.
    fn handle_published(&self, maintenance: &Maintenance) {
        let shared = &self.shared;
        shared.find_older_epochs(maintenance, None);
        shared.damage.forget(self.segment.number());
        // Other repairs that need a checkpoint say so at their next attempt.
        shared.horizon.forget_request();

        let mut counters = shared.counters.lock();
        counters.segments_spliced += 1;
        counters.spliced_bytes += self.fetched_bytes;
        drop(counters);
        shared.threads.background.wake();
    }
}

impl Drop for SegmentRepair {
    fn drop(&mut self) {
        // Best effort: the next open removes what is left. The directory of a closed log may belong
        // to another process.
        if !self.shared.state.lock().closed {
            let _ = remove_if_exists(&*self.shared.disk, &temporary_name(self.segment.number()));
        }
        self.shared.scrubber.end_splice();
    }
}

/// Opens the local file of a segment. Damaged blocks are rebuilt from parity, if there is any.
/// `None` if the file is missing, may be compacted, or failed its digest check.
fn open_local_file(shared: &LogShared, segment: &Segment) -> Option<Arc<dyn DiskFile>> {
    if shared.may_have_compacted(segment) {
        return None;
    }
    let number = segment.number();
    if shared.damage.fault_of(number) == Some(Fault::Digest) {
        return None;
    }
    let file = open_segment(&*shared.disk, number, Access::Read).ok()?;
    if segment.has_parity()
        && let Ok(parity) = segment.parity(&*shared.disk)
    {
        return Some(rebuilt(file, parity));
    }
    Some(Arc::new(LenientFile::new(file, RETRY_READ_BYTES)))
}

/// Keeps the old file, unless an earlier copy of this segment exists: repeated damage must not
/// fill the disk.
fn back_up_once(shared: &LogShared, name: &str) -> std::io::Result<()> {
    let entries = shared.disk.list()?;
    if entries.iter().any(|entry| is_replaced(&entry.name, name)) {
        return Ok(());
    }
    keep(&*shared.disk, name).map(drop)
}

impl LogShared {
    /// Whether damage may have hidden the starts of older epochs.
    fn may_lack_epochs(&self) -> bool {
        let first_lsn =
            self.reads.segments().first().map_or(Lsn::FIRST, |first| first.header.base_lsn);
        let epochs = self.epochs.lock();
        // A checkpoint of the engine does not record a gap in its epochs, so both are checked.
        epochs.has_gap() || epochs.may_have_older(first_lsn)
    }

    /// Completes the epoch history with older epochs that damage may have hidden. With `repair`,
    /// its finished file is read instead of the damaged segment. Nothing is truncated while
    /// `maintenance` is held.
    fn find_older_epochs(&self, maintenance: &Maintenance, repair: Option<&SegmentRepair>) {
        if !self.may_lack_epochs() {
            return;
        }
        let first_known_segment = self.epochs.lock().list().first().map(|first| first.segment);
        let first = maintenance.superblock.current().first_epoch;
        let mut history = EpochHistory::of_table(first, Vec::new(), 0..0, Cut::default());
        let progress = || self.health.reset_maintenance_stall_timer();
        for segment in self.reads.segments().all() {
            let header = &segment.header;
            let extent = segment.extent();
            match repair.filter(|repair| Arc::ptr_eq(&repair.segment, &segment)) {
                Some(repair) => {
                    history.read_copy(&repair.rewriter.file, header, &extent, &progress)
                }
                None => _ = history.read_segment(&*self.disk, header, &extent, &progress),
            }
            if first_known_segment == Some(segment.number()) {
                break;
            }
        }
        self.epochs.lock().complete(history);
    }
}
