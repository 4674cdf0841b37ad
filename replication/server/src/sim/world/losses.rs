//! Drives the clients that must learn what a failover has lost: writers below `quorum` (`writers`),
//! and readers at each visibility (`readers`).
//!
//! A run ends only when each writer knows the fate of all its acknowledged appends, and each reader
//! has exactly the committed records.

mod readers;
mod writers;

use cairnlog_protocol::node_id::NodeId;

use self::readers::Reader;
use self::writers::Writers;
use super::{CLIENTS_START_MS, Event, World};
use crate::sim::{Broken, LossReport};

/// The longest time between two turns of the clients.
const CLIENT_INTERVAL_MS_MAX: u64 = 40;

/// The state of a run of [`World::run_with_losses`]. In other runs it has no clients.
#[derive(Default)]
pub(super) struct LossRun {
    report: LossReport,
    writers: Writers,
    readers: Vec<Reader>,
}

impl World {
    /// Runs the cluster to the end, with further writers at `local` and `buffered`, and with
    /// readers at each visibility. The log then has no retention. It must not be compacted.
    ///
    /// # Errors
    /// Returns the first guarantee that was violated.
    pub fn run_with_losses(mut self) -> Result<LossReport, Broken> {
        self.log_settings.retain_bytes = None;
        let producers = self.clients.add_asynchronous_producers();
        self.losses.writers = Writers::new(producers);
        self.losses.readers = Reader::at_each_visibility();
        self.schedule(CLIENTS_START_MS, Event::LookForLosses);
        self.run_to_end()?;
        self.check_verdicts()?;
        Ok(self.losses.report)
    }

    /// One turn of the writers and the readers.
    pub(super) fn look_for_losses(&mut self) -> Result<(), Broken> {
        let next_ms = self.now_ms + 1 + self.random.below(CLIENT_INTERVAL_MS_MAX);
        self.schedule(next_ms, Event::LookForLosses);
        self.advance_writers()?;
        self.advance_readers()
    }

    /// Checks that no writer and no reader still waits.
    pub(super) fn check_losses_are_known(&self) -> Result<(), Broken> {
        self.check_writers_are_done()?;
        self.check_readers_are_done()
    }

    /// One of the nodes that claim to lead, and are not paused. It may have been deposed.
    fn pick_claimed_leader(&mut self) -> Option<NodeId> {
        let claiming = self.processes().filter(|(_, process)| process.progress().led.is_some());
        let leaders: Vec<NodeId> =
            claiming.map(|(id, _)| id).filter(|id| self.is_awake(*id)).collect();
        (!leaders.is_empty()).then(|| self.random.pick(&leaders))
    }
}
