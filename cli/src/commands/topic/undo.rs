//! Tells how a deleted topic comes back from the backup, and for how long.

use cairnlog_client::Restorability;
use cairnlog_kafka::operator::topics::TopicSummary;

use crate::args::Cluster;
use crate::commands::connecting;
use crate::commands::erase::quoted;
use crate::output::human::seconds;

/// `None` unless the servers report a backup that can restore the log of the topic. A failed
/// request is no error, because the deletion has succeeded.
pub(super) fn advice(cluster: &Cluster, deleted: &TopicSummary) -> Option<String> {
    let first_log = Cluster { log: None, ..cluster.clone() };
    let status = connecting::run(async {
        let client = connecting::connect(&first_log).await?;
        let status = connecting::status_of_replica(&client).await;
        client.close().await;
        status
    })
    .ok()?;

    let (_, own_log) = status.all_logs().find(|(number, _)| *number == deleted.log)?;
    // A restore takes the address of log 1, and finds the other logs through it.
    let first = status.backup.as_ref()?;
    for backup in [first, own_log.backup.as_ref()?] {
        if backup.state != Some(Restorability::Restorable) || !backup.gaps.is_empty() {
            return None;
        }
    }
    let period = match first.keep_seconds {
        Some(count) => format!("for {}", seconds(count)),
        None => "until the backup is pruned".to_owned(),
    };
    Some(format!(
        "`cairnlog restore --topic {} --from {}` can bring it back {period}",
        deleted.name,
        quoted(&first.url)
    ))
}
