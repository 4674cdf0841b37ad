//! Waits for a continuous backup, which lacks the last changes of a topic that was just deleted.

use std::thread::sleep;
use std::time::{Duration, Instant};

use cairnlog_http::health::replicas_of;
use cairnlog_replication::backup::{LogStore, Store, read_manifest};

use crate::args::{Cluster, RestoreArgs};
use crate::commands::{backup, connecting};
use crate::exit::Failure;

/// The servers may copy rarely, or to another backup.
const WAIT_MAX: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Returns when the backup has what the servers have now, or after [`WAIT_MAX`].
pub(super) fn wait(args: &RestoreArgs, cluster: &Cluster) -> Result<(), Failure> {
    let store = backup::open(&args.backup.url)?;
    let status = connecting::run(async {
        let client = connecting::connect(cluster).await?;
        let text = client.status().await?;
        client.close().await;
        connecting::parse_status(&text)
    })?;
    if status.backup.is_none() {
        return Ok(());
    }
    let start = Instant::now();
    for replica in replicas_of(&status) {
        // A follower stores a record before it learns of the commit.
        let wanted_lsn = replica.status.durable_lsn.max(replica.status.commit_lsn).unwrap_or(0);
        let log_store = LogStore::new(&*store, replica.log);
        while start.elapsed() < WAIT_MAX && ends_before(&log_store, wanted_lsn) {
            sleep(POLL_INTERVAL);
        }
    }
    Ok(())
}

/// `false` for an unreadable manifest, which the restore reports.
fn ends_before(store: &dyn Store, lsn: u64) -> bool {
    let Ok(manifest) = read_manifest(store) else { return false };
    let newest = manifest.spans.last().and_then(|span| span.objects.last());
    newest.map_or(1, |object| object.end.lsn.get()) < lsn
}
