//! Reports the settings of `serve` that must be the same on all nodes, as far as `ServerConfig`
//! does not contain them. The server adds the others, and compares all with those of its peers.
//!
//! The tests classify every setting of `serve`: it must be the same on all nodes, or may differ.

#[cfg(test)]
mod tests;

use cairnlog_client::status::settings::SharedSettings;
use cairnlog_server::frontend::NodeMonitor;

use crate::args::{Coordination, ServeArgs};

/// Passes the settings to the server.
pub(super) fn share(args: &ServeArgs, monitor: NodeMonitor) {
    // A witness never leads, and stores no streams.
    if args.witness == Some(args.node_id) {
        return;
    }
    monitor.share_settings(settings_of(args));
}

/// The settings as names and values. Their spelling must not change, because nodes of different
/// versions compare them. The suffix `@2` marks a setting whose default has changed, so that old
/// and new nodes do not compare it.
fn settings_of(args: &ServeArgs) -> Vec<(&'static str, String)> {
    let time =
        |seconds: Option<u64>| seconds.map_or("none".to_owned(), |seconds| seconds.to_string());
    let mut settings = vec![
        ("token_file", SharedSettings::switch(args.token_file.is_some())),
        ("client_ca", SharedSettings::switch(args.client_ca.is_some())),
        (SharedSettings::KAFKA, SharedSettings::switch(!args.kafka.is_empty())),
        ("kafka_partitions", args.kafka_partitions.to_string()),
        ("kafka_keep_for", time(args.kafka_keep_for)),
        ("kafka_compact@2", SharedSettings::switch(args.kafka_compact.is_on())),
        ("kafka_timestamp_after_max@2", args.kafka_timestamp_after_max.to_string()),
        ("kafka_no_auto_create", SharedSettings::switch(args.kafka_no_auto_create)),
        ("kafka_session_timeout", args.kafka_session_timeout.to_string()),
        ("kafka_transaction_timeout_max", args.kafka_transaction_timeout_max.to_string()),
    ];
    if !args.kafka.is_empty() {
        settings.push(("kafka_listeners", args.kafka.len().to_string()));
    }
    if matches!(args.coordination(), Ok(Coordination::Etcd)) {
        settings.push(("etcd_key", args.etcd_key.clone()));
    }
    settings
}
