//! Names the next step if `recover` cannot restore from the backup.

use cairnlog_backup::{BackupUrl, RestoreError};

use crate::commands::restore::restore_failure;
use crate::exit::Failure;

const BY_HAND: &str = "into the empty directory of this node, with its --node-id, and then run \
                       this command with --from-directory";

/// Turns the error of a restore into a failure with advice. `recover` cannot salvage, or choose an
/// older folder of the backup, so the advice for those cases names `restore`.
pub(super) fn recovery_failure(url: &BackupUrl, error: RestoreError) -> Failure {
    let url_text = url.to_string();
    match (&error, older_folder(&url_text)) {
        (RestoreError::Damaged { .. } | RestoreError::Outdated { .. }, _) => {
            Failure::no(error.to_string()).with_note(&format!(
                "to continue with the intact records, run `cairnlog restore --salvage --from \
                 {url}` {BY_HAND}"
            ))
        }
        (RestoreError::Unavailable(_), Some(older)) => {
            restore_failure(url, error).with_note(&format!(
                "the backup from before that recovery may have the time: restore from {older} \
                 {BY_HAND}"
            ))
        }
        _ => restore_failure(url, error),
    }
}

/// `URL/recovered/1` for `URL/recovered/2`.
fn older_folder(url: &str) -> Option<String> {
    let (root, number) = url.trim_end_matches('/').rsplit_once("/recovered/")?;
    let older = number.parse::<u64>().ok()?.checked_sub(1)?;
    Some(format!("{root}/recovered/{older}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unavailable_time_leads_to_the_older_folder() {
        let said = |url: &str| {
            let error = RestoreError::Unavailable("compacted".to_owned());
            recovery_failure(&url.parse().unwrap(), error).message.unwrap()
        };
        assert!(said("/srv/b/recovered/2").contains("restore from /srv/b/recovered/1 "));
        assert!(!said("/srv/b").contains("recovered"));
    }
}
