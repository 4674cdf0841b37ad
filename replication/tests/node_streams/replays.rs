//! Reads that are far behind the end of the log, beside live ones.

use std::ops::ControlFlow;
use std::sync::{Arc, RwLock};

use cairnlog_replication::frontend::ReadCursor;
use cairnlog_replication::{Ack, StreamAppend, StreamSettings};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::{create, describe, of, texts};
use crate::common::{electing as configs, start_cluster};

/// REPLAYS-1. Each replay stops inside its read, as it would on a slow disk.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
#[expect(clippy::await_holding_lock, reason = "the lock stands in for the disk")]
async fn a_live_read_passes_waiting_replays() {
    let folder = tempfile::tempdir().unwrap();
    let mut configs = configs(folder.path(), 1);
    configs[0].engine = cairnlog_engine::Config::default();
    let servers = start_cluster(&configs).await;
    let streams = of(&servers).remove(0);
    let filler = vec![vec![7; 1 << 20]];
    let short = vec![b"x".to_vec(); 100];
    for (name, records, appends) in
        [("old", &short, 1), ("filler", &filler, 70), ("new", &short, 1)]
    {
        create(&streams, name, StreamSettings::default()).await;
        for _ in 0..appends {
            streams.append(&[StreamAppend::to(name).records(records)], Ack::Quorum).await.unwrap();
        }
    }

    let disk = Arc::new(RwLock::new(()));
    let stall = disk.write().unwrap();
    let (began, mut beginnings) = mpsc::unbounded_channel();
    let mut replays = JoinSet::new();
    for _ in 0..40 {
        let (streams, disk, began) = (streams.clone(), Arc::clone(&disk), began.clone());
        let old = describe(&streams, "old").await;
        replays.spawn(async move {
            let mut cursor = ReadCursor::at(0);
            let read =
                streams.read_records(&old, &mut cursor, Vec::new(), move |offsets, record| {
                    began.send(()).unwrap();
                    drop(disk.read().unwrap());
                    offsets.push(record.sequence);
                    ControlFlow::Continue(())
                });
            read.await.unwrap().0
        });
    }
    beginnings.recv().await.unwrap();
    // The stalled replays outlast their turns, so they have to continue with new ones.
    tokio::time::sleep(std::time::Duration::from_millis(100)).await;

    assert_eq!(texts(&streams, &describe(&streams, "new").await).await.len(), 100);
    drop(stall);
    for offsets in replays.join_all().await {
        assert!(offsets.into_iter().eq(0..100));
    }
}
