//! A client that reads a whole log. The time does not include connecting.

use std::path::Path;
use std::time::Instant;

use cairnlog_benches::Result;
use cairnlog_replication::{Client, ClientConfig, ReadOptions};
use tokio::runtime::Builder;

/// Responds to each line with the bytes of all records, and the nanoseconds.
pub(super) fn run(tls: &Path, server: &str) -> Result<()> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    super::respond_to_lines(|_| runtime.block_on(read(tls, server)))
}

async fn read(tls: &Path, server: &str) -> Result<String> {
    let mut config = ClientConfig::new([server]);
    config.tls_folder = Some(tls.to_path_buf());
    let client = Client::connect(config).await?;
    let started = Instant::now();
    let mut reader = client.read(ReadOptions::default()).await?;
    let mut bytes = 0;
    while let Some(record) = reader.next().await? {
        bytes += record.data.len();
    }
    let elapsed_ns = started.elapsed().as_nanos();
    client.close().await;
    Ok(format!("{bytes} {elapsed_ns}"))
}
