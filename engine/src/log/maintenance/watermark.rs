//! Keeps the watermark up to date, the file that says how far the log is durable and committed. It
//! is written soon after records have become durable, and synced when the log has become quiet.
//!
//! Readers in other processes need the write. Only recovery after a power cut needs the sync, as
//! evidence for the last batch: every earlier batch is proven by the header of a later one.

use std::time::Duration;

use super::Maintenance;
use crate::directory::watermark::FILE_NAME;
use crate::format::Watermark;
use crate::log::shared::LogShared;
use crate::sync::Instant;
use crate::{IoFailure, Lsn};

/// The watermark is synced when it has not changed for this long. Until then, the sync of the next
/// append may make it durable for free.
const SYNC_DELAY: Duration = Duration::from_secs(1);

/// What was last written to the watermark.
#[derive(Debug)]
pub(in crate::log) struct StoredWatermark {
    lsn: Lsn,
    commit_lsn: Lsn,
    is_durable: bool,
    /// The time of the last write if that write was not synced; `None` once the watermark is
    /// durable.
    unsynced_write_at: Option<Instant>,
}

impl StoredWatermark {
    /// The initial value: no watermark has been written since the log was opened.
    pub(in crate::log) const NONE: StoredWatermark = StoredWatermark {
        lsn: Lsn::NONE,
        commit_lsn: Lsn::NONE,
        is_durable: false,
        unsynced_write_at: None,
    };
}

/// Whether a write of the watermark waits for the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Durability {
    Lazy,
    Synced,
}

impl LogShared {
    /// Writes the watermark at most once in each `watermark_interval_ms`, and syncs it after
    /// [`SYNC_DELAY`]. A log without threads has no timer, and does both without delay. Returns
    /// true if the watermark needs another round soon.
    pub(super) fn store_watermark_if_due(
        &self,
        maintenance: &mut Maintenance,
    ) -> Result<bool, IoFailure> {
        let stored = &maintenance.stored_watermark;
        // A replica can learn of a commit after its watermark has become durable.
        let lacks_commit = self.reads.commit_lsn().min(stored.lsn) > stored.commit_lsn;
        if self.has_threads && stored.is_durable && lacks_commit {
            write_watermark(maintenance, self.current_watermark(), Durability::Lazy)?;
            return Ok(true);
        }
        let Some(written_at) = stored.unsynced_write_at.filter(|_| self.has_threads) else {
            return self.store_watermark(maintenance);
        };
        let interval = Duration::from_millis(self.config.watermark_interval_ms.into());
        if written_at.elapsed() < interval {
            return Ok(true);
        }

        let current = self.current_watermark();
        if current.durable_lsn != stored.lsn || current.commit_lsn > stored.commit_lsn {
            write_watermark(maintenance, current, Durability::Lazy)?;
            return Ok(true);
        }
        if written_at.elapsed() >= SYNC_DELAY {
            write_watermark(maintenance, current, Durability::Synced)?;
        }
        Ok(false)
    }

    /// Stores the watermark and syncs it. This can take two writes, because `store_watermark` syncs
    /// only a value that has not changed since its previous call.
    pub(super) fn store_watermark_durably(
        &self,
        maintenance: &mut Maintenance,
    ) -> Result<(), IoFailure> {
        // A replica can learn of a commit after its watermark has become durable.
        let stored = &mut maintenance.stored_watermark;
        if self.reads.commit_lsn().min(stored.lsn) > stored.commit_lsn {
            stored.is_durable = false;
        }
        loop {
            let needs_sync = self.store_watermark(maintenance)?;
            if !needs_sync {
                return Ok(());
            }
        }
    }

    /// Writes a new durable LSN to the watermark, or else syncs the old one. Returns true if the
    /// watermark itself is not durable yet.
    fn store_watermark(&self, maintenance: &mut Maintenance) -> Result<bool, IoFailure> {
        let current = self.current_watermark();
        if current.durable_lsn != maintenance.stored_watermark.lsn {
            write_watermark(maintenance, current, Durability::Lazy)?;
            return Ok(true);
        }
        if !maintenance.stored_watermark.is_durable {
            write_watermark(maintenance, current, Durability::Synced)?;
        }
        Ok(false)
    }

    /// The watermark for the durable end of the log.
    fn current_watermark(&self) -> Watermark {
        let durable_end = self.state.lock().writer.durable_end();
        Watermark {
            // Assigned by the watermark store.
            sequence: 0,
            log_id: self.log_id,
            epoch: self.superblock.epoch(),
            durable_lsn: durable_end.lsn,
            commit_lsn: self.reads.commit_lsn().min(durable_end.lsn),
            // The checksum of the last durable batch.
            checksum: durable_end.link,
        }
    }
}

/// Writes the watermark, and notes what was written.
fn write_watermark(
    maintenance: &mut Maintenance,
    watermark: Watermark,
    durability: Durability,
) -> Result<(), IoFailure> {
    let Watermark { durable_lsn, commit_lsn, .. } = watermark;
    let written = match durability {
        Durability::Lazy => maintenance.watermark.write_lazily(watermark),
        Durability::Synced => maintenance.watermark.write_durably(watermark),
    };
    written.map_err(|error| IoFailure::new("write", FILE_NAME, error))?;

    maintenance.stored_watermark = StoredWatermark {
        lsn: durable_lsn,
        commit_lsn,
        is_durable: durability == Durability::Synced,
        unsynced_write_at: (durability == Durability::Lazy).then(Instant::now),
    };
    Ok(())
}

#[cfg(all(test, not(shuttle)))]
mod tests {
    use std::thread::sleep;

    use super::*;
    use crate::directory::watermark::WatermarkStore;
    use crate::disk::sim::{PowerCut, SimDisk};
    use crate::sync::Arc;
    use crate::{Config, Log};

    fn covers(disk: &SimDisk, lsn: Lsn) -> bool {
        let stored = WatermarkStore::read(disk).expect("the disk works");
        stored.is_some_and(|watermark| watermark.durable_lsn > lsn)
    }

    fn wait_until(is_reached: impl Fn() -> bool) {
        let deadline = Instant::now() + Duration::from_secs(60);
        while !is_reached() {
            assert!(Instant::now() < deadline, "the watermark stays behind");
            sleep(Duration::from_millis(10));
        }
    }

    #[test]
    fn the_watermark_is_synced_when_the_log_is_quiet() {
        let disk = SimDisk::new(1);
        let config = Config::with_segment_bytes(64 << 10);
        let (log, _) = Log::open_with_threads_on(Arc::new(disk.clone()), config).unwrap();
        for _ in 0..2 {
            let started = Instant::now();
            let lsn = log.append(b"a lone record").unwrap();
            wait_until(|| covers(&disk, lsn));
            sleep(SYNC_DELAY / 5);
            let is_synced = covers(&disk.after(PowerCut::LosingAll), lsn);
            assert!(!is_synced || started.elapsed() >= SYNC_DELAY, "the sync came too early");
            wait_until(|| covers(&disk.after(PowerCut::LosingAll), lsn));
        }
    }
}
