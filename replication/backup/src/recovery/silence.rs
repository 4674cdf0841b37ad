//! Decides whether a server still writes a backup. A recovery beside such a server would start a
//! second cluster.
//!
//! A server saves the head of each manifest at least once within its lease. The caller measures the
//! time, on its monotonic clock: the times in a head come from the clock of another machine.
//!
//! Invariants
//!  SILENCE-1. A backup is silent only if two successful reads, a full lease apart, have found the
//!             same version of each head. Test: `only_two_reads_a_lease_apart_prove_silence`.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::logs::logs_in;
use crate::manifest::{Head, MANIFEST};
use crate::store::{Store, StoreError, Version};

/// The assumed lease of a corrupt head, besides the configured interval of the backup.
const UNKNOWN_LEASE: Duration = Duration::from_secs(32);

/// The heads of a backup at the first read.
#[derive(Clone, Debug)]
pub struct Silence {
    /// By the numbers of the logs.
    versions: BTreeMap<u32, Version>,
    /// The longest lease.
    lease: Duration,
}

/// What a later read of the heads shows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Watched {
    /// No head has changed for a full lease.
    Silent,
    /// No head has changed yet. The lease ends after this time.
    Undecided(Duration),
    /// A head has changed, appeared or disappeared.
    Written,
}

impl Silence {
    /// Reads the heads for the first time. `interval` is the configured interval of the backup.
    ///
    /// # Errors
    /// A head cannot be read.
    pub fn begin(store: &dyn Store, interval: Duration) -> Result<Silence, StoreError> {
        let mut silence = Silence { versions: BTreeMap::new(), lease: Duration::ZERO };
        for (log, store) in logs_in(store)? {
            let Some((bytes, version)) = store.get(MANIFEST)? else { continue };
            let lease = match Head::decode(&bytes) {
                Ok(head) => Duration::from_millis(head.lease.map_or(0, |lease| lease.duration_ms)),
                Err(_) => interval.saturating_add(UNKNOWN_LEASE),
            };
            silence.lease = silence.lease.max(lease);
            silence.versions.insert(log, version);
        }
        Ok(silence)
    }

    /// Reads the heads again. `elapsed` is the time from the end of the first read to this call.
    ///
    /// # Errors
    /// A head cannot be read, so a server may have changed it (SILENCE-1).
    pub fn check(&self, store: &dyn Store, elapsed: Duration) -> Result<Watched, StoreError> {
        let later = Silence::begin(store, Duration::ZERO)?;
        Ok(if later.versions != self.versions {
            Watched::Written
        } else if elapsed < self.lease {
            Watched::Undecided(self.lease.saturating_sub(elapsed))
        } else {
            Watched::Silent
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::logs::LogStore;
    use crate::manifest::{Lease, Manifest};
    use crate::store::LocalStore;

    fn save_head(store: &dyn Store, log: u32, renewed_ms: u64, seconds: u64) {
        let mut head = Head::new(Manifest::new(1, 1));
        let duration_ms = 1000 * seconds;
        head.lease = Some(Lease { writer: "a".to_owned(), renewed_ms, duration_ms });
        LogStore::new(store, log).put(MANIFEST, head.encode()).unwrap();
    }

    /// SILENCE-1
    #[test]
    fn only_two_reads_a_lease_apart_prove_silence() {
        let scratch = tempfile::tempdir().unwrap();
        let store = LocalStore::new(scratch.path());
        let seconds = Duration::from_secs;
        let begin = || Silence::begin(&store, seconds(8)).unwrap();
        save_head(&store, 1, 5, 0);
        assert_eq!(begin().check(&store, seconds(0)).unwrap(), Watched::Silent, "it has stopped");

        // By the wall clock, this lease expired in 1970.
        save_head(&store, 2, 5, 90);
        let silence = begin();
        assert_eq!(silence.check(&store, seconds(89)).unwrap(), Watched::Undecided(seconds(1)));
        assert_eq!(silence.check(&store, seconds(90)).unwrap(), Watched::Silent);
        save_head(&store, 2, 6, 0);
        assert_eq!(silence.check(&store, seconds(90)).unwrap(), Watched::Written);

        store.put(MANIFEST, b"corrupt".to_vec()).unwrap();
        let silence = begin();
        assert_eq!(silence.check(&store, seconds(0)).unwrap(), Watched::Undecided(seconds(40)));
        std::fs::remove_file(scratch.path().join(MANIFEST)).unwrap();
        std::fs::create_dir(scratch.path().join(MANIFEST)).unwrap();
        assert!(silence.check(&store, seconds(90)).is_err());
    }
}
