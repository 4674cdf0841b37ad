//! Shortens the undo window over the restore points that a backup has. No I/O or clock.
//!
//! The undo boundary is the LSN from which deletions can still be undone in this directory.
//!
//! Invariants
//!  SHORTWINDOW-1. The boundary passes only points to which the backup restores the log.
//!      Test: `the_boundary_passes_only_what_the_backup_restores`.

use crate::{Lsn, LsnRange};

/// The undo window while a backup has the older restore points. The log keeps only two checkpoints
/// around the boundary, so dead records stay for up to twice this time.
pub(super) const SHORT_UNDO_MS: u64 = 30 * 60 * 1000;
/// The time between two checkpoints meanwhile.
pub(super) const SHORT_CHECKPOINT_INTERVAL_MS: u64 = 5 * 60 * 1000;

/// The LSN up to which a log whose boundary is `undo_lsn` may give up its restore points. The short
/// window begins at `window_start_lsn`. `None` if the backup begins too late.
pub(super) fn boundary_with_backup(
    undo_lsn: Lsn,
    window_start_lsn: Lsn,
    restorable: &LsnRange,
) -> Option<Lsn> {
    (restorable.start <= undo_lsn).then_some(window_start_lsn.min(restorable.end))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_boundary_passes_only_what_the_backup_restores() {
        let boundary = |start, end| {
            boundary_with_backup(Lsn::new(10), Lsn::new(50), &(Lsn::new(start)..Lsn::new(end)))
        };
        assert_eq!(boundary(1, 90), Some(Lsn::new(50)));
        assert_eq!(boundary(10, 90), Some(Lsn::new(50)));
        assert_eq!(boundary(1, 30), Some(Lsn::new(30)), "a late backup");
        assert_eq!(boundary(11, 90), None, "a new or pruned backup");
    }
}
