//! Reads the backup's store for a node that starts, and may have to start without a response.

use std::time::Duration;

use cairnlog_backup::points::RestorePoints;
use cairnlog_backup::read_replacement;
use cairnlog_engine::replica::Identity;
use cairnlog_protocol::lineages::Lineages;
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::node::config::ServerConfig;

/// A start waits this long for the store. A failed request is retried for half of that time.
pub(super) const STORE_WAIT_MAX: Duration = Duration::from_secs(2);

/// What the backup knows of the lineages of log 1, if it lists this one as replaced. `None` also if
/// the store fails or is slow: the backup's thread then reports that, and reads again.
pub(crate) async fn replacement_of(config: &ServerConfig, log: Identity) -> Option<Lineages> {
    let url = config.backup.clone()?;
    let read = read_store(move || {
        let points = RestorePoints::read(&url, STORE_WAIT_MAX / 2)?;
        read_replacement(&*points.store(), log.log_id, log.lineage_id)
    });
    timeout(STORE_WAIT_MAX, read).await.ok()?.ok()?
}

/// Runs `read` on a thread of its own. Tokio's pool would not do: a runtime cannot end while one of
/// those threads hangs in a network file system.
pub(super) async fn read_store<T: Send + 'static, E: ToString>(
    read: impl FnOnce() -> Result<T, E> + Send + 'static,
) -> Result<T, String> {
    let (sender, result) = oneshot::channel();
    let thread = std::thread::Builder::new().name("cairnlog-backup".to_owned());
    // The send fails only if the caller no longer waits.
    let started = thread.spawn(move || sender.send(read().map_err(|error| error.to_string())));
    started.map_err(|error| error.to_string())?;
    result.await.map_err(|_| "an internal error has stopped the read".to_owned())?
}
