//! The machine of a simulated node: what survives a crash, and the configuration of its log.

use std::sync::Arc;

use cairnlog_engine::Config;
use cairnlog_engine::disk::Disk;
use cairnlog_engine::replica::Replica;
use cairnlog_engine::sim::SimDisk;
use cairnlog_protocol::lineages::Lineages;

use super::process::Process;
use super::space::Layout;
use crate::sim::random::Random;

/// Segments are small, so that a short run has many.
const SEGMENT_BYTES: u64 = 64 << 10;
/// A routine round compacts only segments that are much longer than an empty packed file.
const COMPACTED_SEGMENT_BYTES: u64 = 128 << 10;
pub(super) const BLOCK_BYTES: u32 = 512;
/// The id of the cluster's log.
pub(super) const LOG_ID: u128 = 0xca1;

pub(super) struct Machine {
    pub(super) disk: SimDisk,
    /// Identifies the data directory. A wiped directory gets a new incarnation.
    pub(super) incarnation: u128,
    /// Whether the free space of the disk is limited.
    pub(super) is_full: bool,
    /// Whether the disk has ever been full.
    pub(super) was_full: bool,
    /// What the node has stored about the log's lineages (its diverging histories).
    pub(super) lineages: Lineages,
    /// Segments before this one may have been trimmed.
    pub(super) first_segment: u64,
    /// An earlier copy of the disk, from which an operator may restore it.
    pub(super) older_copy: Option<SimDisk>,
    /// The simulated time that the clocks of the disk have been advanced by.
    clock_ms: u64,
    /// `None` while the node is down.
    pub(super) process: Option<Process>,
}

impl Machine {
    /// A machine with a new directory, whose node has not started.
    pub(super) fn new(seed: u64, settings: LogSettings) -> Machine {
        let disk = SimDisk::new(seed);
        let opened = Replica::open_on(Arc::new(disk.clone()), settings.config());
        let (replica, _) = opened.expect("an empty disk opens");
        Machine::with_disk(disk, replica.identity().incarnation)
    }

    /// A machine with the directory on `disk`, whose node has not started.
    fn with_disk(disk: SimDisk, incarnation: u128) -> Machine {
        Machine {
            disk,
            incarnation,
            is_full: false,
            was_full: false,
            lineages: Lineages::default(),
            first_segment: 0,
            older_copy: None,
            clock_ms: 0,
            process: None,
        }
    }

    /// Replaces the disk by one whose clocks need no catching up, with another directory.
    pub(super) fn replace_disk(&mut self, disk: SimDisk, incarnation: u128) {
        *self = Machine { clock_ms: self.clock_ms, ..Machine::with_disk(disk, incarnation) };
    }

    /// Limits the size of the disk for good, and lets the log measure its free space.
    pub(super) fn fix_capacity(&mut self, bytes: u64) {
        self.disk.report_space();
        self.disk.set_free_bytes(Some(0));
        let used_bytes = self.disk.space().expect("the disk has a limit").total_bytes;
        self.disk.set_free_bytes(Some(bytes.saturating_sub(used_bytes)));
    }

    /// The free space and the files, in KiB.
    pub(super) fn describe_disk(&self) -> String {
        let mut parts = Vec::new();
        if let Some(space) = self.disk.space() {
            parts.push(format!("free {} of {}", space.free_bytes >> 10, space.total_bytes >> 10));
        }
        for name in self.disk.files() {
            let kib = self.disk.read_file(&name).len() >> 10;
            parts.push(format!("{} {kib}", name.trim_start_matches('0')));
        }
        parts.join(", ")
    }

    /// Lets the time since the last call pass on the clocks of the disk.
    pub(super) fn advance_clock(&mut self, now_ms: u64) {
        self.disk.pass_ms(now_ms - std::mem::replace(&mut self.clock_ms, now_ms));
    }

    /// Records how far the node has trimmed its log, so that this is known while the node is down.
    pub(super) fn update_first_segment(&mut self) {
        if let Some(process) = &self.process {
            self.first_segment = self.first_segment.max(process.storage.replica().first_segment());
        }
    }
}

/// The log settings that vary between runs.
#[derive(Clone, Copy, Debug)]
pub(super) struct LogSettings {
    pub(super) retain_bytes: Option<u64>,
    pub(super) retain_for_followers_bytes: u64,
    /// Whether sealed segments have parity data for repairing corruption.
    pub(super) has_parity: bool,
    /// Whether a scrub packs (compresses) old segments.
    pub(super) packs: bool,
    /// The undo window; `None` if the run does not compact.
    pub(super) undo_seconds: Option<u64>,
    /// The lineage of new directories.
    pub(super) lineage_id: u128,
    /// Set in a run with fixed disks, whose logs have the settings of a server.
    pub(super) layout: Option<Layout>,
}

impl LogSettings {
    /// Half of the runs keep the whole log.
    pub(super) fn pick(random: &mut Random) -> LogSettings {
        let retained_segments = random.pick(&[None, None, Some(2), Some(4)]);
        LogSettings {
            retain_bytes: retained_segments.map(|segments| segments * SEGMENT_BYTES),
            retain_for_followers_bytes: random.pick(&[0, 2, 8]) * SEGMENT_BYTES,
            has_parity: random.per_mille(500),
            packs: false,
            undo_seconds: None,
            lineage_id: LOG_ID,
            layout: None,
        }
    }

    /// Such a run keeps all live records.
    pub(super) fn pick_with_compaction(random: &mut Random) -> LogSettings {
        let undo_seconds = Some(random.pick(&[0, 1, 4]));
        LogSettings { retain_bytes: None, undo_seconds, ..LogSettings::pick(random) }
    }

    pub(super) fn for_fixed_disks(layout: Layout, random: &mut Random) -> LogSettings {
        LogSettings {
            retain_bytes: None,
            retain_for_followers_bytes: 16 * layout.segment_bytes,
            has_parity: true,
            packs: false,
            undo_seconds: Some(random.pick(&[4, 24 * 3600, 24 * 3600])),
            lineage_id: LOG_ID,
            layout: Some(layout),
        }
    }

    fn segment_bytes(self) -> u64 {
        if self.undo_seconds.is_some() { COMPACTED_SEGMENT_BYTES } else { SEGMENT_BYTES }
    }

    pub(super) fn config(self) -> Config {
        let mut config = self.layout.map_or_else(|| self.small_config(), Layout::config);
        config.undo_seconds = self.undo_seconds;
        config.retain_bytes = self.retain_bytes;
        config.trim_needs_checkpoint = true;
        config.parity = self.has_parity;
        config.log_id = Some(LOG_ID);
        config.lineage_id = Some(self.lineage_id);
        config
    }

    fn small_config(self) -> Config {
        let mut config = Config::with_segment_bytes(self.segment_bytes());
        config.block_bytes = BLOCK_BYTES;
        config.record_bytes_max = 20 << 10;
        config.batch_bytes_max = 4 << 10;
        config.inflight_bytes_max = 512 << 10;
        config.feed_bytes_max = 32 << 10;
        config.scrub_bytes_per_second = 0;
        config.fork_reserve_bytes = 0;
        config.pack = self.packs;
        config
    }
}
