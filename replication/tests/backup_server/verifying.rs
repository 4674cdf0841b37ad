//! Servers that verify and repair their own backup.

use std::path::Path;
use std::time::Duration;

use cairnlog_backup::{open_store, read_manifest, verify};
use cairnlog_datadir::wall_clock::now_ms;
use cairnlog_engine::Config;

use super::{alone, append, backup_end, client_of, url_of};
use crate::common::clocked::clocked_tests;
use crate::common::{electing, some_leader, start_again, start_cluster, until};

clocked_tests!(
    what_the_log_no_longer_has_is_reported,
    #[ignore = "slow"]
    a_new_leader_repairs_the_objects_of_the_old_one,
);

const INTERVAL: Duration = Duration::from_millis(200);

fn object_names(folder: &Path) -> Vec<String> {
    let store = open_store(&url_of(folder), Duration::ZERO).unwrap();
    let manifest = read_manifest(&*store).unwrap();
    manifest.all().map(|(name, ..)| name).filter(|name| name.starts_with("segments")).collect()
}

async fn what_the_log_no_longer_has_is_reported() {
    let folder = tempfile::tempdir().unwrap();
    let mut config = alone(folder.path()).with_backup_verify_interval(INTERVAL);
    // Retention drops only whole segments.
    config.engine = Config::with_segment_bytes(1 << 20);
    config.engine.retain_bytes = Some(1 << 20);
    let server = start_again(&config).await;
    let client = client_of(std::slice::from_ref(&server), folder.path()).await;
    append(&client, 600, 10_000).await;
    until("the backup has everything", || backup_end(&server) == 601).await;
    append(&client, 20, 10).await;
    until("the oldest records are deleted", || server.status().first_lsn > 1).await;

    let name = object_names(folder.path()).remove(0);
    let path = folder.path().join("backup").join(&name);
    let aside = folder.path().join("aside");
    std::fs::rename(&path, &aside).unwrap();
    let damage = || server.status().backup.unwrap().damage;
    until("it is reported", || damage() == Some(format!("{name} is missing"))).await;
    std::fs::rename(&aside, &path).unwrap();
    until("the report ends", || damage().is_none()).await;
    client.close().await;
    server.shutdown().await.unwrap();
}

async fn a_new_leader_repairs_the_objects_of_the_old_one() {
    let folder = tempfile::tempdir().unwrap();
    let mut configs = electing(folder.path(), 3);
    for config in &mut configs {
        config.backup = Some(url_of(folder.path()));
        config.backup_interval = Duration::from_millis(50);
        config.backup_verify_interval = Some(INTERVAL);
    }
    let mut servers = start_cluster(&configs).await;
    let client = client_of(&servers, folder.path()).await;
    append(&client, 300, 10_000).await;
    until("a node backs up", || servers.iter().any(|server| backup_end(server) == 301)).await;
    let first = some_leader(&servers).await;
    servers.remove(first).shutdown().await.unwrap();

    let store = open_store(&url_of(folder.path()), Duration::ZERO).unwrap();
    for (index, name) in object_names(folder.path()).iter().enumerate() {
        let result = if index == 1 { store.delete(name) } else { store.put(name, vec![1]) };
        result.unwrap();
    }
    let damaged_ms = now_ms();
    until("all nodes know of a later verification", || {
        // A verification begins with the listing.
        servers.iter().all(|server| {
            let backup = server.status().backup.unwrap();
            backup.listed_ms > Some(damaged_ms) && backup.verified_ms >= backup.listed_ms
        })
    })
    .await;
    let is_whole = || verify(&*store, true, &mut |_| ()).unwrap().damaged.is_empty();
    until("the backup is whole", is_whole).await;
    client.close().await;
    for server in servers {
        server.shutdown().await.unwrap();
    }
}
