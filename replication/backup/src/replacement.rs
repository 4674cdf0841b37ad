//! Tells a node whether the backup stops it: whether a recovery has replaced its cluster.
//!
//! Invariants
//!  REPLACEMENT-1. The backup stops only a lineage that it lists as replaced, and neither a guest
//!      nor a node that cannot read it. Tests: `the_backup_stops_a_replaced_server_in_all_logs` and
//!      `a_guest_and_a_server_without_its_store_continue` in tests/replaced.rs.

use cairnlog_protocol::lineages::Lineages;

use super::store::Store;
use super::{BackupError, Standing, read_standing};

/// What a node passes to log 1, whose ids these are, after it has read the head of the backup.
/// `None` unless that lineage is replaced.
///
/// # Errors
/// The head cannot be read. The node then continues.
pub fn read_replacement(
    store: &dyn Store,
    log_id: u128,
    lineage_id: u128,
) -> Result<Option<Lineages>, BackupError> {
    let (owner_id, replaced_ids) = match read_standing(store, lineage_id)? {
        Standing::Replaced { owner_id, replaced_ids } => (owner_id, replaced_ids),
        Standing::NoBackup | Standing::Owner | Standing::Guest => return Ok(None),
    };
    // These two come first, so that others are left out if there are too many.
    let mut lineages = Lineages { log_id, known: [(owner_id, false), (lineage_id, true)].into() };
    for replaced_id in replaced_ids {
        lineages.give_up(replaced_id);
    }
    Ok(Some(lineages))
}
