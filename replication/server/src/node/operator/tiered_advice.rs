//! Corrects the advice in the errors of a backup, for a tiered log. Several errors end with the
//! advice to begin a new backup, which would lack the cold records.

use cairnlog_client::status::report::Status;

/// How errors name a new backup.
const NEW_BACKUP: [&str; 2] = ["another location", "set another `backup_to`"];
const ADVICE: &str = "This log is tiered, so a new backup would lack its cold records";

/// Replaces the last clause of `error`, if it advises a new backup.
pub(super) fn correct(error: &str) -> String {
    let Some(at) = NEW_BACKUP.into_iter().find_map(|words| error.find(words)) else {
        return error.to_owned();
    };
    let before = &error[..at];
    let clause_start = before.rfind(". ").max(before.rfind(": ")).unwrap_or(at);
    format!("{}. {ADVICE}", &error[..clause_start])
}

/// Corrects all errors of the backup in the status of a tiered log.
pub(super) fn correct_status(status: &mut Status) {
    let of_jobs = status.jobs.iter_mut().map(|job| &mut job.last_error);
    let of_backup =
        status.backup.iter_mut().flat_map(|backup| [&mut backup.error, &mut backup.state_because]);
    for error in of_jobs.chain(of_backup).flatten() {
        *error = correct(error);
    }
}

#[cfg(test)]
mod tests {
    use cairnlog_backup::BackupError;
    use cairnlog_engine::Lsn;

    use super::*;

    #[test]
    fn no_error_advises_a_new_backup() {
        for (error, fact) in [
            (BackupError::Gone, "restore it"),
            (BackupError::AnotherLog(7), "belongs to another log"),
            (BackupError::AnotherLineage, "rolled back"),
            (BackupError::Diverged(Lsn::FIRST), "have diverged"),
            (BackupError::TableDiffers(Lsn::FIRST), "differs from"),
        ] {
            let text = correct(&error.to_string());
            assert!(text.contains(fact) && text.ends_with(ADVICE), "{text}");
            assert!(!text.contains("another location"), "{text}");
        }
        let clone = BackupError::AnotherWriter.to_string();
        assert_eq!(correct(&clone), clone);
    }
}
