//! A front end can append a bundle on every node, as it does if the leader changes meanwhile.

use cairnlog_replication::{Ack, StreamAppend, StreamSettings};
use cairnlog_server::frontend::Bundling;
use cairnlog_server::frontend::bundle::BundleCodec;
use cairnlog_server::frontend::bundle::samples::{SampleRecord, bundle_of};

use super::{create, describe, of, texts};
use crate::common::clocked::clocked_tests;
use crate::common::{electing, some_leader, start_cluster, until};

clocked_tests!(a_follower_forwards_the_records_of_a_bundle);

async fn a_follower_forwards_the_records_of_a_bundle() {
    let folder = tempfile::tempdir().unwrap();
    let servers = start_cluster(&electing(folder.path(), 3)).await;
    let nodes = of(&servers);
    create(&nodes[0], "a", StreamSettings::default()).await;
    let leader = some_leader(&servers).await;
    until("level 10", || nodes[leader].bundling_of("a") != Bundling::Off).await;
    assert_eq!(nodes[(leader + 1) % 3].bundling_of("a"), Bundling::Off);

    let values: Vec<String> = (0..100).map(|number| format!("{number:100}")).collect();
    let record = |value: &String| SampleRecord {
        timestamp: 1000,
        value: Some(value.clone().into_bytes()),
        ..SampleRecord::default()
    };
    let records: Vec<_> = values.iter().map(record).collect();
    let bundle = bundle_of(&records, BundleCodec::Zstd).unwrap();
    for (first, streams) in [0, 100, 200].into_iter().zip(&nodes) {
        let mut part = StreamAppend::to("a");
        part.push_bundle(&bundle);
        let receipt = streams.append_with_receipt(&[part], Ack::Quorum).await.unwrap();
        assert_eq!(receipt.parts[0].sequences, first..first + 100);
        assert_eq!(receipt.parts[0].first_stream_time_ms, Some(1000));
    }
    let info = describe(&nodes[0], "a").await;
    assert_eq!(texts(&nodes[0], &info).await, [&values[..], &values, &values].concat());
}
