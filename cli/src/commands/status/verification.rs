//! Says when the servers last verified their backup.

use cairnlog_health::replicas_of;
use cairnlog_replication::Status;

use crate::commands::backup::local_time;

/// A paragraph with the oldest time that the leader of any log reports. Empty without a backup.
pub(super) fn to_text<'a>(nodes: impl Iterator<Item = &'a Status>) -> String {
    let leaders = nodes.flat_map(replicas_of).filter(|replica| replica.status.is_leader());
    let backups: Vec<_> = leaders.filter_map(|replica| replica.status.backup.as_ref()).collect();
    if backups.iter().any(|backup| backup.listing_only) {
        let listed_ms = backups.iter().map(|backup| backup.listed_ms).min().flatten();
        let time = listed_ms.and_then(local_time);
        let when = time.map(|time| format!(", last at {time}")).unwrap_or_default();
        return format!(
            "\nOnly the listing of the backup is verified{when}. To download and verify its \
             objects, set `backup_verify_interval_seconds`, for example to 30d.\n"
        );
    }
    let Some(verified_ms) = backups.iter().map(|backup| backup.verified_ms).min() else {
        return String::new();
    };
    let Some(time) = verified_ms.and_then(local_time) else {
        return "\nThe backup has not been verified yet.\n".to_owned();
    };
    let has_cold = backups.iter().any(|backup| backup.cold_objects > 0);
    let except = if has_cold { ", except for objects in cold storage" } else { "" };
    format!("\nThe backup was last verified at {time}{except}.\n")
}
