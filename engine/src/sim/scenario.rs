//! The trait of the code that an exploration tests.

use super::SimDisk;

/// Work on a disk, and what must be true after a power cut during it.
///
/// A panic in any method counts as a failure, so assertions can be used.
pub trait Scenario: Sync {
    /// What the code guaranteed to its callers before the power cut: for example the acknowledged
    /// records, and those that may also exist.
    type Evidence;

    /// Does the work on an empty disk until it is finished or the disk returns an error. After the
    /// cut, every operation returns [`POWER_CUT`](super::POWER_CUT). Returns what was promised
    /// until then.
    ///
    /// Must be deterministic: the same seed causes the same operations. It may inject faults.
    fn run(&self, disk: &SimDisk, seed: u64) -> Self::Evidence;

    /// Restarts after a power cut and closes again, without other work. With
    /// `Explorer::second_cuts`, the explorer also cuts the power during this. The default does
    /// nothing, and is an error with second cuts.
    fn recover(&self, disk: &SimDisk) {
        let _ = disk;
    }

    /// Checks the disk after a cut: every promise in `evidence` must be kept. It may continue to
    /// use the disk and cut its power ([`SimDisk::restart_losing_all`]) to check new promises.
    ///
    /// # Errors
    /// A message that names the broken promise.
    fn check(&self, disk: &SimDisk, evidence: &Self::Evidence) -> Result<(), String>;
}
