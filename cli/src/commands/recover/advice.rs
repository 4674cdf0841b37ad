//! Names the next step if `recover` cannot restore from the backup.

use cairnlog_backup::{BackupUrl, RestoreError};

use crate::commands::restore::restore_failure;
use crate::exit::Failure;

/// Turns the error of a restore into a failure with advice. `recover` cannot salvage, so the advice
/// for a corrupt backup names `restore`.
pub(super) fn recovery_failure(url: &BackupUrl, error: RestoreError) -> Failure {
    if !matches!(error, RestoreError::Damaged { .. } | RestoreError::Outdated { .. }) {
        return restore_failure(url, error);
    }
    Failure::no(error.to_string()).with_note(&format!(
        "to continue with the intact records, run `cairnlog restore --salvage --from {url}` into \
         the empty directory of this node, with its --node-id, and then run this command with \
         --from-directory"
    ))
}
