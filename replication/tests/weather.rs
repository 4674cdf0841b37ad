//! A bad network: a tenth of all packets is lost, the others are delayed by up to 50 ms. It causes
//! no election (N1, N2).
//!
//! `CAIRNLOG_WEATHER_SECONDS` sets the duration; the default is 10.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use cairnlog_replication::{Coordination, ServerConfig};

use crate::common::clocked::clocked_tests;
use crate::common::relay::{Weather, relay};
use crate::common::{
    append_somewhere, cluster, leader, read_all, settled_leader, some_leader, start_all, until,
};

clocked_tests!(
    #[ignore = "alone: a stall of 200 ms causes an election"]
    loss_and_jitter_cause_no_change_of_leader,
    #[ignore = "slow"]
    distant_nodes_elect_a_leader,
);

const WEATHER: Weather = Weather { lost_per_mille: 100, delay_ms: 0..50 };

/// Puts a relay between each two nodes.
async fn put_between(configs: &mut [ServerConfig], weather: &Weather) {
    let addresses: BTreeMap<_, _> = configs.iter().map(|c| (c.node, c.listen)).collect();
    for config in configs {
        for (peer, address) in addresses.iter().filter(|(peer, _)| **peer != config.node) {
            config.peers.insert(*peer, vec![relay(*address, weather.clone()).await.to_string()]);
        }
    }
}

async fn loss_and_jitter_cause_no_change_of_leader() {
    let seconds =
        std::env::var("CAIRNLOG_WEATHER_SECONDS").map_or(10, |text| text.parse().unwrap());
    let folder = tempfile::tempdir().unwrap();
    let mut configs = cluster(folder.path(), 3);
    configs.iter_mut().for_each(|config| config.coordination = Coordination::Quorum);
    put_between(&mut configs, &WEATHER).await;
    let servers = start_all(&configs).await;
    let led = settled_leader(&servers).await;
    let epoch = servers[led].status().epoch;
    let deadline = Instant::now() + Duration::from_secs(seconds);
    let mut count = 0;
    while Instant::now() < deadline {
        append_somewhere(folder.path(), &servers, &count.to_string()).await;
        count += 1;
    }
    println!("{count} records in {seconds} s");
    assert_eq!((leader(&servers), servers[led].status().epoch), (Some(led), epoch));
    assert_eq!(read_all(folder.path(), &servers[led]).await.len(), count);
    for server in servers {
        server.shutdown().await.unwrap();
    }
}

/// Three nodes, each pair with a round trip of 100 ms.
async fn distant_nodes_elect_a_leader() {
    let folder = tempfile::tempdir().unwrap();
    let mut configs = cluster(folder.path(), 3);
    for config in &mut configs {
        config.coordination = Coordination::Quorum;
        config.round_trip = Duration::from_millis(100);
    }
    put_between(&mut configs, &Weather { lost_per_mille: 0, delay_ms: 48..50 }).await;
    let mut servers = start_all(&configs).await;
    until("all nodes vote", || servers.iter().all(|server| server.status().is_ready)).await;
    append_somewhere(folder.path(), &servers, "0").await;
    servers.remove(some_leader(&servers).await).shutdown().await.unwrap();
    append_somewhere(folder.path(), &servers, "1").await;
    let led = some_leader(&servers).await;
    assert_eq!(read_all(folder.path(), &servers[led]).await, ["0", "1"]);
    for server in servers {
        server.shutdown().await.unwrap();
    }
}
