//! Everything that is known about the restore of one log before a byte is written: which objects
//! and checkpoint it uses, and the geometry of its segments.
//!
//! Bounds: the entries of the objects to restore, and the outline of the others.

use cairnlog_engine::replica::SegmentLengths;
use cairnlog_engine::{Config, Lsn};
use cairnlog_format::living::LivingRecords;
use cairnlog_format::segment::SegmentHeader;

use super::suffix::{cold_lsns, shorten};
use super::{RestoreError, read_object, unavailable_error};
use crate::BackupError;
use crate::logs::LogStore;
use crate::manifest::{Checkpoint, Manifest};
use crate::omitted::{is_still_listed, load_listing};
use crate::outline::Outline;
use crate::plan::Plan;
use crate::store::Store;

/// The restore of one log.
pub(super) struct Job<'a> {
    pub(super) log: u32,
    pub(super) store: LogStore<&'a dyn Store>,
    /// The manifest, with all objects that a restore up to `end_lsn` reads. It may lack other
    /// objects, and lacks the damaged checkpoints that the restore passes over.
    pub(super) manifest: Manifest,
    /// The log ends before this record.
    pub(super) end_lsn: Lsn,
    /// Whether to continue after a damaged object.
    pub(super) salvages: bool,
    /// Has the block size and the lengths of the segments of the source.
    pub(super) config: Config,
    /// The damaged parts of the checkpoints that the restore passes over.
    pub(super) damaged_checkpoints: Vec<String>,
    /// Whether the log needs a checkpoint, and the backup has no intact one.
    pub(super) lacks_checkpoint: bool,
    /// Whether the log is tiered, and its older records stay in the backup.
    pub(super) has_cold_records: bool,
    /// Set if dead records are left out.
    pub(super) thinning: Option<Thinning>,
}

/// The checkpoint by which dead records are left out. It is the only one of [`Job::manifest`].
pub(super) struct Thinning {
    pub(super) checkpoint_lsn: Lsn,
    pub(super) checkpoint: Vec<u8>,
    /// `None` if only whole segments at the start of the log are left out.
    pub(super) compaction: Option<Compaction>,
}

/// Which segments are compacted, and what they keep.
pub(super) struct Compaction {
    pub(super) live: LivingRecords,
    pub(super) last_segment: u64,
}

impl<'a> Job<'a> {
    /// Plans the restore of log number `log` up to `end_lsn`, or fails if the backup cannot provide
    /// that. `backup` is the store of the whole backup, not that of this log.
    pub(super) fn new(
        backup: &'a dyn Store,
        log: u32,
        outline: &Outline,
        end_lsn: Lsn,
        salvages: bool,
    ) -> Result<Job<'a>, RestoreError> {
        let manifest = outline.sparse.clone();
        if manifest.plan(end_lsn).is_none() {
            return Err(unavailable_error(&manifest, end_lsn));
        }
        let mut job = Job {
            log,
            store: LogStore::new(backup, log),
            manifest,
            end_lsn,
            salvages,
            config: Config::default(),
            damaged_checkpoints: Vec::new(),
            lacks_checkpoint: false,
            has_cold_records: false,
            thinning: None,
        };
        let passed = job.pass_over_damaged_checkpoints();
        // SHORTRESTORE-2. An older checkpoint may need the skipped pages.
        if outline.skipped.is_some() && !job.damaged_checkpoints.is_empty() {
            let mut whole = load_listing(&job.store, salvages)?.outline;
            shorten(&mut whole);
            return Job::new(backup, log, &whole, end_lsn, salvages);
        }
        passed?;
        // The checkpoint decides which objects the plan has.
        let mut outline = outline.clone();
        outline.sparse = job.manifest;
        outline.expand_plan(&job.store, end_lsn)?;
        job.has_cold_records = cold_lsns(&outline, end_lsn).is_some();
        job.manifest = outline.sparse;
        job.adopt_geometry()?;
        Ok(job)
    }

    pub(super) fn plan(&self) -> Plan<'_> {
        self.manifest.plan(self.end_lsn).expect("the manifest of a job has a plan")
    }

    /// The uncompressed size of the objects to restore.
    pub(super) fn bytes(&self) -> u64 {
        self.plan().objects.iter().map(|object| object.bytes).sum()
    }

    /// Whether a running copier or prune has replaced an object since the job began.
    pub(super) fn was_replaced(&self, name: &str) -> Result<bool, BackupError> {
        Ok(is_still_listed(&self.store, self.salvages, name)? == Some(false))
    }

    /// Removes damaged checkpoints from the manifest, newest first, until the plan has an intact
    /// one or needs none. The records after an older checkpoint lead to the same state, if the
    /// backup has them all. If none is left, only a job that salvages goes on.
    fn pass_over_damaged_checkpoints(&mut self) -> Result<(), RestoreError> {
        let mut manifest = self.manifest.clone();
        let mut first_error = None;
        while let Some(plan) = manifest.plan(self.end_lsn) {
            let newest = plan.checkpoints.last().cloned();
            let checked = match &newest {
                Some(newest) => self.check_checkpoint(newest),
                None if plan.start.is_some() && first_error.is_some() => break,
                None => Ok(()),
            };
            match checked {
                Ok(()) => {
                    self.manifest = manifest;
                    return Ok(());
                }
                Err(RestoreError::Damaged { name, fault }) if !self.was_replaced(&name)? => {
                    self.damaged_checkpoints.push(name.clone());
                    first_error.get_or_insert(RestoreError::Damaged { name, fault });
                }
                Err(error) => return Err(error),
            }
            for span in &mut manifest.spans {
                span.checkpoints.retain(|checkpoint| Some(checkpoint) != newest.as_ref());
            }
        }
        self.lacks_checkpoint = true;
        match first_error {
            Some(error) if !self.salvages => Err(error),
            _ => Ok(()),
        }
    }

    fn check_checkpoint(&self, checkpoint: &Checkpoint) -> Result<(), RestoreError> {
        checkpoint.part_refs().try_for_each(|part| read_object(&self.store, part).map(drop))
    }

    /// Takes the block size and the length of segments from the newest intact segment header. The
    /// log adopts the length of each segment, but prepares the next file by this setting.
    fn adopt_geometry(&mut self) -> Result<(), RestoreError> {
        let Some(header) = self.newest_segment_header()? else { return Ok(()) };
        self.config.block_bytes = header.block_bytes;
        // A log with the default length begins with short segments.
        if header.segment_bytes != SegmentLengths::of(&self.config).bytes(header.segment) {
            self.config.segment_bytes = header.segment_bytes;
            self.config.starts_small = Some(false);
        }
        Ok(())
    }

    fn newest_segment_header(&self) -> Result<Option<SegmentHeader>, RestoreError> {
        let mut damage = None;
        let objects = self.plan().objects.iter().rev();
        for object in objects.filter(|object| object.end.segment > object.start.segment) {
            match read_object(&self.store, object.to_ref()) {
                Ok(content) => {
                    return Ok(Some(SegmentHeader::decode(&content).map_err(BackupError::from)?));
                }
                Err(error @ RestoreError::Damaged { .. }) => damage = Some(error),
                Err(error) => return Err(error),
            }
        }
        match damage {
            Some(error) if !self.salvages => Err(error),
            _ => Ok(None),
        }
    }
}
