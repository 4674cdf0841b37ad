//! Streams with holes in a cluster: readers, workers and front ends.

use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use cairnlog_replication::frontend::{ReadCursor, RecordView, StreamUse};
use cairnlog_replication::{
    AppendOptions, ClaimOptions, Client, ClientConfig, ClientError, Command, KeyOptions, NewRecord,
    OptionsChange, Server, ServerConfig, StreamAppend, StreamReadOptions, StreamSettings,
};
use cairnlog_server::frontend::{MergeStep, MergedVisitor, read_many};
use tempfile::TempDir;

use crate::common::clocked::clocked_tests;
use crate::common::{electing, node, start_cluster, until_committed};

clocked_tests!(
    a_client_reads_across_holes,
    claims_lie_between_holes,
    a_claim_spans_holes_and_markers_on_request,
    a_front_end_stops_at_an_end_in_a_hole,
);

/// What a pass leaves of the stream "a". It has enough records to be due at once.
const KEPT: [u64; 4] = [1, 2, 1200, 1202];

struct Nodes {
    servers: Vec<Server>,
    configs: Vec<ServerConfig>,
    client: Client,
    _folder: TempDir,
}

impl Nodes {
    /// Starts nodes with the stream "a", whose bodies are their offsets. Node 3 is a witness.
    async fn start(count: u64) -> Nodes {
        let folder = tempfile::tempdir().unwrap();
        let mut configs = electing(folder.path(), count);
        for config in &mut configs {
            config.witness = (count == 3).then_some(node(3));
        }
        let servers = start_cluster(&configs).await;
        let config = ClientConfig::new(configs.iter().take(2).map(|config| config.listen))
            .with_tls_folder(folder.path().join("tls/client"));
        let client = Client::connect(config).await.unwrap();
        let nodes = Nodes { servers, configs, client, _folder: folder };

        let bodies: Vec<String> = (0..=1202).map(|offset: u64| offset.to_string()).collect();
        let mut part = StreamAppend::to("a").creating(StreamSettings::default());
        for (offset, body) in (0..).zip(&bodies) {
            let key = if KEPT.contains(&offset) { body.as_str() } else { "1202" };
            part = part.whole(NewRecord::new(body.as_str()).key(key));
        }
        nodes.append(part).await.unwrap();
        nodes
    }

    async fn start_cleaned(count: u64) -> Nodes {
        let nodes = Nodes::start(count).await;
        nodes.append(keep_last_per_key()).await.unwrap();
        let deadline = Instant::now() + Duration::from_secs(60);
        while nodes.client.stream_info("a").await.unwrap().kept_records() > KEPT.len() as u64 {
            assert!(Instant::now() < deadline, "no pass has run");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        until_committed(&nodes.servers[..nodes.servers.len().min(2)]).await;
        nodes
    }

    async fn append(&self, part: StreamAppend<'_>) -> Result<(), ClientError> {
        self.client.append_to_streams(&[part], AppendOptions::default()).await.map(drop)
    }

    async fn offsets(&self, options: StreamReadOptions) -> Vec<u64> {
        let mut reader = self.client.read_stream("a", options).await.unwrap();
        let mut offsets = Vec::new();
        while let Some(next) = reader.next_record().await.unwrap() {
            assert_eq!(next.record.bytes(), next.sequence.to_string().as_bytes());
            offsets.push(next.sequence);
        }
        offsets
    }

    async fn stop(&mut self) {
        for server in self.servers.drain(..) {
            server.shutdown().await.unwrap();
        }
    }
}

fn keep_last_per_key() -> StreamAppend<'static> {
    let keys = KeyOptions::default().lag_seconds(0);
    StreamAppend::to("a").configuring(OptionsChange::default().keys(keys))
}

async fn a_client_reads_across_holes() {
    let mut nodes = Nodes::start_cleaned(1).await;
    let all = StreamReadOptions::default;
    assert_eq!(nodes.offsets(all()).await, KEPT);
    assert_eq!(nodes.offsets(all().with_count(3)).await, [1, 2, 1200]);
    assert_eq!(nodes.offsets(all().with_from(7)).await, [1200, 1202]);
    assert_eq!(nodes.offsets(all().with_to(7)).await, [1, 2]);
    assert_eq!(nodes.offsets(all().with_to(1200).with_follow(true)).await, [1, 2]);
    assert!(nodes.offsets(all().with_from(5).with_to(7)).await.is_empty());
    nodes.append(StreamAppend::to("a").committing("c", 3)).await.unwrap();
    assert_eq!(nodes.offsets(all().with_consumer("c")).await, [1200, 1202]);

    let mut reader = nodes.client.read_stream("a", all().with_follow(true)).await.unwrap();
    assert_eq!(reader.next_record().await.unwrap().unwrap().sequence, 1);
    nodes.stop().await;
    nodes.servers = start_cluster(&nodes.configs).await;
    nodes.append(StreamAppend::to("a").record("1203")).await.unwrap();
    for offset in [2, 1200, 1202, 1203] {
        assert_eq!(reader.next_record().await.unwrap().unwrap().sequence, offset);
    }
    nodes.stop().await;
}

/// WORK-3.
async fn claims_lie_between_holes() {
    let mut nodes = Nodes::start_cleaned(1).await;
    let streams = nodes.servers[0].streams();
    for expected in [1..3, 1200..1201, 1202..1203] {
        let claim = streams.claim(&ClaimOptions::of_stream("near", "a")).await.unwrap().unwrap();
        assert_eq!(claim.first..claim.to, expected);
        nodes.append(claim.commit()).await.unwrap();

        let wanted = ClaimOptions::of_stream("far", "a");
        let (claim, records) = nodes.client.claim(&wanted).await.unwrap().unwrap();
        assert!(records.iter().map(|record| record.sequence).eq(expected));
        assert_eq!(claim.missing(), None);
        nodes.append(claim.commit()).await.unwrap();
    }

    nodes.append(StreamAppend::to("a").trimming(3)).await.unwrap();
    let start = nodes.client.stream_info("a").await.unwrap().sequences.start;
    let wanted = ClaimOptions::of_stream("late", "a");
    let (claim, _) = nodes.client.claim(&wanted).await.unwrap().unwrap();
    assert_eq!((claim.missing(), claim.first), (Some(0..start), 1200));
    nodes.stop().await;
}

/// WORK-3. The witness reads through the other nodes.
async fn a_claim_spans_holes_and_markers_on_request() {
    let mut nodes = Nodes::start_cleaned(3).await;
    let more = StreamAppend::to("a")
        .command(Command::Trim(0), None)
        .record("1204")
        .command(Command::Trim(0), None);
    nodes.append(more).await.unwrap();
    let wanted = |consumer: &str, limit| {
        ClaimOptions::of_stream(consumer, "a").with_limit(limit).with_spans_holes(true)
    };

    for (limit, end) in [(3, 1201), (4, 1204), (5, 1206), (1000, 1206)] {
        let expected: Vec<u64> = KEPT.into_iter().chain([1204]).take(limit).collect();
        let limit = limit as u64;
        let options = wanted(&format!("far{limit}"), limit);
        let (claim, records) = nodes.client.claim(&options).await.unwrap().unwrap();
        assert!(records.iter().map(|record| &record.sequence).eq(&expected));
        assert_eq!((claim.first..claim.to, claim.missing()), (1..end, None));
        nodes.append(claim.commit()).await.unwrap();

        for (index, server) in nodes.servers.iter().enumerate() {
            let options = wanted(&format!("near{limit}-{index}"), limit);
            let claimed = server.streams().claim_with_records(&options).await.unwrap().unwrap();
            assert!(claimed.records.iter().map(|record| &record.sequence).eq(&expected));
            assert_eq!(claimed.claim.to, end);
        }
    }
    nodes.stop().await;
}

struct Offsets(Vec<u64>);

impl MergedVisitor for Offsets {
    fn visit(&mut self, _: usize, record: RecordView<'_>) -> MergeStep {
        self.0.push(record.sequence);
        MergeStep::Continue
    }
}

fn collect(offsets: &mut Vec<u64>, record: RecordView<'_>) -> ControlFlow<()> {
    offsets.push(record.sequence);
    ControlFlow::Continue(())
}

/// The witness reads through the other nodes.
async fn a_front_end_stops_at_an_end_in_a_hole() {
    let mut nodes = Nodes::start_cleaned(3).await;
    for server in &nodes.servers {
        let streams = server.streams();
        let mut info = streams.look("a", StreamUse::Look).await.unwrap();
        let mut cursor = ReadCursor::at(0);
        for (end, expected) in [(7, &KEPT[..2]), (9, &KEPT[..0]), (u64::MAX, &KEPT[2..])] {
            cursor.end_before(end);
            let read = streams.read_records(&info, &mut cursor, Vec::new(), collect);
            let (offsets, progress) = read.await.unwrap();
            assert_eq!(offsets, expected);
            assert_eq!(progress.next_sequence, end.min(1203));
            assert_eq!(progress.is_at_end, end == u64::MAX);
        }

        // As if the description were older than the hole.
        info.sequences.end = 7;
        let (offsets, errors) =
            read_many(&streams, &[(&info, 0)], Offsets(Vec::new())).await.unwrap();
        assert_eq!((offsets.0, errors), (vec![1, 2], Vec::new()));
    }
    nodes.stop().await;
}
