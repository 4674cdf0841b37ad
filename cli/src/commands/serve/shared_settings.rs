//! The shared settings of `serve` that its `ServerConfig` does not contain. The server compares
//! them with those of the other nodes, together with its own.
//!
//! The tests classify every setting of `serve`: it must be the same on all nodes, or may differ.

#[cfg(test)]
mod tests;

use std::time::Duration;

use cairnlog_replication::frontend::NodeMonitor;
use cairnlog_replication::internals::SharedSettings;
use tokio::time::sleep;

use crate::args::{Coordination, ServeArgs};

const KAFKA_COMPACT: &str = "kafka_compact";
/// The pause between two checks whether log 1 is open.
const OPEN_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Passes the settings to the server.
pub(super) fn share(args: &ServeArgs, monitor: NodeMonitor) {
    // A witness never leads, and stores no streams.
    if args.witness == Some(args.node_id) {
        return;
    }
    monitor.share_settings(settings_of(args));
    if args.kafka_compact.is_none() {
        tokio::spawn(share_default_of_kafka_compact(monitor));
    }
}

/// The names and the spelling of the values must not change, because nodes of different versions
/// compare them.
fn settings_of(args: &ServeArgs) -> Vec<(&'static str, String)> {
    let time =
        |seconds: Option<u64>| seconds.map_or("none".to_owned(), |seconds| seconds.to_string());
    let mut settings = vec![
        ("token_file", SharedSettings::switch(args.token_file.is_some())),
        ("client_ca", SharedSettings::switch(args.client_ca.is_some())),
        (SharedSettings::KAFKA, SharedSettings::switch(!args.kafka.is_empty())),
        ("kafka_partitions", args.kafka_partitions.to_string()),
        ("kafka_keep_for", time(args.kafka_keep_for)),
        ("kafka_timestamp_after_max", time(args.kafka_timestamp_after_max)),
        ("kafka_no_auto_create", SharedSettings::switch(args.kafka_no_auto_create)),
        ("kafka_session_timeout", args.kafka_session_timeout.to_string()),
        ("kafka_transaction_timeout_max", args.kafka_transaction_timeout_max.to_string()),
    ];
    if !args.kafka.is_empty() {
        settings.push(("kafka_listeners", args.kafka.len().to_string()));
    }
    if let Some(compact) = args.kafka_compact {
        settings.push((KAFKA_COMPACT, SharedSettings::switch(compact.is_on())));
    }
    if matches!(args.coordination(), Ok(Coordination::Etcd)) {
        settings.push(("etcd_key", args.etcd_key.clone()));
    }
    settings
}

/// The default depends on how the cluster was created, which a node knows once log 1 is open.
async fn share_default_of_kafka_compact(monitor: NodeMonitor) {
    while monitor.status().is_some_and(|status| status.log_id.is_none()) {
        sleep(OPEN_CHECK_INTERVAL).await;
    }
    let default = SharedSettings::switch(monitor.was_created_compacting());
    monitor.share_settings(vec![(KAFKA_COMPACT, default)]);
}
