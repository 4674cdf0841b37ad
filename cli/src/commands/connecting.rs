//! Connects to servers, and runs the asynchronous client inside of a synchronous command.

pub(super) mod outage;

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Once;
use std::time::Duration;

use cairnlog_replication::{
    CertificateStatus, Client, ClientConfig, ClientError, SlowConnect, certificates_in,
};
use parking_lot::Mutex;
use serde_json::Value;
use tokio::runtime::{Builder, Runtime};

use crate::args::Cluster;
use crate::exit::{Context, Failure};
use crate::output::print_message;

/// Time limit for a request to a server that may be down.
pub(super) const REQUEST_MAX: Duration = Duration::from_secs(5);

/// Runs the future on this thread. A second thread would cost more in switches than it gains.
pub(super) fn run<T>(work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    run_with(&mut Builder::new_current_thread(), |runtime| runtime.block_on(work))
}

/// Runs the future with a second thread for the network, for work that may block on standard output
/// or on processes.
pub(super) fn run_apart<T>(work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    run_with(Builder::new_multi_thread().worker_threads(1), |runtime| runtime.block_on(work))
}

/// Runs work of several threads. The network makes progress while this one waits for a future.
pub(super) fn run_with<T>(
    builder: &mut Builder,
    work: impl FnOnce(&Runtime) -> Result<T, Failure>,
) -> Result<T, Failure> {
    let runtime = builder.enable_all().build();
    let runtime = runtime.context("cannot start the network runtime")?;
    let ended = work(&runtime);
    // Do not wait for remaining tasks: the process is about to end.
    runtime.shutdown_background();
    ended
}

/// The client configuration for these servers.
pub(super) fn config(cluster: &Cluster) -> ClientConfig {
    if let Some(folder) = &cluster.tls_dir {
        // Once, because some commands connect several times.
        static ONCE: Once = Once::new();
        let warn = |warning| print_message(format_args!("warning: {warning}"));
        ONCE.call_once(|| certificate_warnings(folder).into_iter().for_each(warn));
    }
    let mut config = ClientConfig::new(&cluster.servers).on_slow_connect(print_slow_connect);
    config.tls_folder.clone_from(&cluster.tls_dir);
    config.log = cluster.log.unwrap_or(1);
    if let Some(ms) = cluster.round_trip_ms {
        config.round_trip = Duration::from_millis(ms);
    }
    config
}

/// Sentences about certificates in a folder that end soon, or are not valid today.
pub(super) fn certificate_warnings(folder: &Path) -> Vec<String> {
    // Connecting reports files that are missing or damaged.
    let certificates = certificates_in(folder).unwrap_or_default();
    let warnings = certificates.iter().filter_map(CertificateStatus::warning);
    warnings.map(|warning| format!("{}: {warning}", folder.display())).collect()
}

/// Prints each server once, because some commands connect several times.
pub(super) fn print_slow_connect(slow: &SlowConnect) {
    static PRINTED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    if PRINTED.lock().insert(slow.server.clone()) {
        print_message(slow);
    }
}

pub(super) async fn connect(cluster: &Cluster) -> Result<Client, Failure> {
    connect_with(config(cluster)).await
}

pub(super) async fn connect_with(config: ClientConfig) -> Result<Client, Failure> {
    let has_certificates = config.tls_folder.is_some();
    // `cert` makes a folder with one folder for each node, and one for clients.
    let for_clients = config.tls_folder.as_ref().map(|folder| folder.join("client"));
    let for_clients = for_clients.filter(|folder| folder.join("ca.pem").exists());
    Client::connect(config).await.map_err(|error| {
        let is_refused = matches!(error, ClientError::Unreachable { is_refused: true, .. });
        let failure = match error {
            // The text says what to correct.
            ClientError::Final(why) => why.text.into(),
            error => Failure::from(error),
        };
        if let Some(folder) = &for_clients {
            return failure.and(&format!("use --tls-dir {}", folder.display()));
        }
        if is_refused && !has_certificates {
            return failure.and(
                "if the server uses certificates, give --tls-dir DIR (the directory `client`)",
            );
        }
        failure
    })
}

/// Connects to one server, with `deadline` as the time limit of each request.
pub(super) async fn connect_to(
    cluster: &Cluster,
    server: &str,
    deadline: Duration,
) -> Result<Client, Failure> {
    let mut config = config(cluster);
    config.servers = vec![server.to_owned()];
    config.deadline = deadline.max(10 * config.round_trip);
    if !cluster.servers.iter().any(|named| named == server) {
        // The user has not named it, and does not wait for it alone.
        config = config.on_slow_connect(|_| ());
    }
    connect_with(config).await
}

/// Parses an answer in JSON.
pub(super) fn parse(text: &str) -> Result<Value, Failure> {
    serde_json::from_str(text).context("the server's answer is not valid JSON")
}
