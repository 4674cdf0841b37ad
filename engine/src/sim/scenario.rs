//! [`Scenario`]: the workload and the checks that a crash test provides to the explorer.

use super::SimDisk;

/// A workload on a simulated disk, and the conditions that must hold after a power cut.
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
    /// `Explorer::second_cuts`, the explorer also cuts the power during this recovery. The default
    /// does nothing, so it must be overridden if second cuts are enabled.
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
