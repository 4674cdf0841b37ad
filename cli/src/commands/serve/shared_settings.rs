//! The shared settings of `serve` that its `ServerConfig` does not contain. The server compares
//! them with those of the other nodes, together with its own.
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

/// The names and the spelling of the values must not change, because nodes of different versions
/// compare them. The module of `SharedSettings` explains the suffix `@2`.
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
