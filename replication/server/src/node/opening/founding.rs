//! Keeps nodes with empty directories from founding a new log 1 while the old one may exist: in the
//! backup, on a node outside their `peer`, or in an unfinished recovery.
//!
//! Invariants, with their tests in tests/founding.rs
//!  FOUNDING-1. A node with a backup founds log 1 only after a read of the store has found no
//!      backup. Test: `no_log_is_founded_beside_a_backup`.
//!  FOUNDING-2. A node that has the log, and dials the empty nodes, reaches them before they found
//!      another one. Test: `empty_nodes_join_a_node_outside_their_peers`.
//!  FOUNDING-3. No server starts beside an unfinished recovery.
//!      Test: `no_server_starts_beside_an_unfinished_recovery`.
//!  FOUNDING-4. An empty node joins a node outside its `peer` only if all nodes in `peer` are
//!      empty. Test: `empty_nodes_wait_for_their_peer_beside_an_old_standby`.
//!  FOUNDING-5. An empty node joins no node that knows that its lineage is given up.
//!      Test: `an_empty_node_does_not_join_a_replaced_node_that_rejoins`.

use std::time::Duration;

use cairnlog_backup::{BackupUrl, has_backup};
use cairnlog_datadir::lineage::recovering;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::store_reads::{STORE_WAIT_MAX, read_store};
use crate::node::config::ServerConfig;
use crate::node::peers::dial;
use crate::node::{LocalNode, ServerError};

/// The pause between two reads of a store that keeps a log from being founded.
const RECHECK_PAUSE: Duration = Duration::from_secs(1);

/// The longest time for which a founder waits for nodes outside `peer`, however slow the links are.
const OUTSIDER_WAIT_MAX: Duration = Duration::from_secs(5);

/// Why the backup keeps a node from founding a log.
#[derive(Debug, thiserror::Error)]
enum Obstacle {
    #[error(
        "the data directory has no log, but {0} has the backup of one. To continue that log, stop \
         this node, and run `cairnlog recover --config FILE`. To start a new log, set another \
         `backup_to`"
    )]
    Backup(BackupUrl),
    #[error("cannot check that {0} has no backup of an earlier log: {1}. Check `backup_to`")]
    Unreadable(BackupUrl, String),
}

/// Fails if `recover` has begun to change the directory, and has not finished (FOUNDING-3).
pub(crate) fn check_no_recovery(config: &ServerConfig) -> Result<(), ServerError> {
    let Some(path) = recovering::unfinished(&config.directory)? else { return Ok(()) };
    Err(ServerError::Config(format!(
        "cannot start: a recovery is unfinished ({} exists). Run the same `cairnlog recover` \
         command again",
        path.display()
    )))
}

/// Whether a node without a log is a single server that may create one at once. If not, it
/// continues with [`wait_until_safe`].
///
/// # Errors
/// It is a single server that has a backup, so waiting would not help.
pub(crate) async fn may_found_alone(config: &ServerConfig) -> Result<bool, ServerError> {
    if config.has_other_replicas() {
        return Ok(false);
    }
    match timeout(STORE_WAIT_MAX, check_backup(config)).await {
        Ok(Ok(())) => Ok(true),
        Ok(Err(obstacle @ Obstacle::Backup(_))) => Err(ServerError::Config(obstacle.to_string())),
        Ok(Err(Obstacle::Unreadable(..))) | Err(_) => Ok(false),
    }
}

/// Waits until a node that has accepted connections since `listening_since` may found its log.
pub(super) async fn wait_until_safe(node: &LocalNode, listening_since: Instant) {
    let config = &node.context.config;
    if node.context.log_number() > 1 {
        return;
    }
    if config.has_other_replicas() {
        // FOUNDING-2: one period for the next attempt to begin, and one for it to succeed.
        let wait = OUTSIDER_WAIT_MAX.min(2 * dial::eager_period(config));
        sleep_until(listening_since + wait).await;
    }
    if let Some(url) = &config.backup {
        node.set_waiting_for(&format!("a response from the backup's store, {url}"));
    }
    while let Err(obstacle) = check_backup(config).await {
        node.report_obstacle(format!("this node founds no new log: {obstacle}"));
        sleep(RECHECK_PAUSE).await;
    }
}

/// FOUNDING-1.
async fn check_backup(config: &ServerConfig) -> Result<(), Obstacle> {
    let Some(url) = config.backup.clone() else { return Ok(()) };
    let read_url = url.clone();
    match read_store(move || has_backup(&read_url, STORE_WAIT_MAX / 2)).await {
        Ok(false) => Ok(()),
        Ok(true) => Err(Obstacle::Backup(url)),
        Err(reason) => Err(Obstacle::Unreadable(url, reason)),
    }
}
