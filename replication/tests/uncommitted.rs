//! Readers and workers of a log with records that were acknowledged below `quorum`.

use std::time::Duration;

use cairnlog_replication::{
    Ack, AppendOptions, ClaimOptions, Client, ClientConfig, ClientError, ErrorKind, Lsn,
    ReadOptions, Reader, Server, ServerConfig, StreamAppend, StreamReadOptions, StreamSettings,
    Visibility,
};
use tempfile::TempDir;

use crate::common::clocked::clocked_tests;
use crate::common::{cluster, promote, start_again, start_cluster, until_committed};

clocked_tests!(
    no_reader_skips_the_records_that_replace_lost_ones,
    a_degraded_leader_serves_what_is_committed,
    #[ignore = "slow"]
    a_lost_commit_gives_its_records_back,
);

/// Two nodes with manual coordination, of which node 1 leads.
struct Pair {
    servers: Vec<Server>,
    configs: Vec<ServerConfig>,
    folder: TempDir,
}

impl Pair {
    async fn start(degrade_after: Option<Duration>) -> Pair {
        let folder = tempfile::tempdir().unwrap();
        let mut configs = cluster(folder.path(), 2);
        for config in &mut configs {
            config.degrade_after = degrade_after;
        }
        Pair { servers: start_cluster(&configs).await, configs, folder }
    }

    async fn client(&self, deadline: Duration) -> Client {
        let mut config = ClientConfig::new(self.configs.iter().map(|config| config.listen))
            .with_tls_folder(self.folder.path().join("tls/client"));
        config.deadline = deadline;
        Client::connect(config).await.unwrap()
    }

    async fn stop_follower(&mut self) {
        until_committed(&self.servers).await;
        self.servers.pop().unwrap().shutdown().await.unwrap();
    }

    /// Node 2 takes over without what it has missed, and node 1 follows it.
    async fn fail_over(&mut self) {
        self.servers.pop().unwrap().shutdown().await.unwrap();
        self.servers.push(start_again(&self.configs[1]).await);
        let promoter = self.client(PATIENCE).await;
        promoter.promote(&self.configs[1].listen.to_string(), false).await.unwrap();
        self.servers.push(start_again(&self.configs[0]).await);
        promote(self.folder.path(), &self.servers, 0).await;
    }

    async fn stop(self) {
        for server in self.servers {
            server.shutdown().await.unwrap();
        }
    }
}

const PATIENCE: Duration = Duration::from_secs(60);

async fn append(client: &Client, stream: &str, records: &[&str], ack: Ack) {
    let part = StreamAppend::to(stream).creating(StreamSettings::default()).records(records);
    client.append_to_streams(&[part], AppendOptions::default().with_ack(ack)).await.unwrap();
}

async fn next_texts(reader: &mut Reader, count: usize) -> Vec<String> {
    let mut texts = Vec::new();
    for _ in 0..count {
        let record = reader.next_record().await.unwrap().unwrap();
        texts.push(String::from_utf8_lossy(&record).into_owned());
    }
    texts
}

/// CLIENT-READER-2.
async fn no_reader_skips_the_records_that_replace_lost_ones() {
    let mut pair = Pair::start(None).await;
    let client = pair.client(PATIENCE).await;
    let lost_lsn = client.append(&["kept"], AppendOptions::default()).await.unwrap().lsns.end;
    pair.stop_follower().await;
    let local = AppendOptions::default().with_ack(Ack::Local);
    client.append(&["lost 1", "lost 2", "lost 3"], local).await.unwrap();

    let follows = ReadOptions::default().with_follow(true);
    let durable = follows.clone().with_visibility(Visibility::Durable);
    let mut committed = client.read(follows).await.unwrap();
    assert_eq!(next_texts(&mut committed, 1).await, ["kept"]);
    let mut beyond = client.read(durable.clone()).await.unwrap();
    assert_eq!(next_texts(&mut beyond, 4).await[3], "lost 3");

    pair.fail_over().await;
    let changed = ErrorKind::HistoryChanged { resume_at: lost_lsn.get() };
    assert_eq!(beyond.next_record().await.unwrap_err().kind(), changed, "the log is too short");
    let new = ["new 1", "new 2", "new 3", "new 4"];
    pair.client(PATIENCE).await.append(&new, AppendOptions::default()).await.unwrap();
    assert_eq!(beyond.next_record().await.unwrap_err().kind(), changed, "the log has grown");
    assert_eq!(next_texts(&mut committed, 4).await, new);

    // A failover that removes nothing ends no read.
    let mut resumed = client.read(durable.with_from(lost_lsn)).await.unwrap();
    assert_eq!(next_texts(&mut resumed, 4).await, new);
    until_committed(&pair.servers).await;
    promote(pair.folder.path(), &pair.servers, 1).await;
    pair.client(PATIENCE).await.append(&["last"], AppendOptions::default()).await.unwrap();
    assert_eq!(next_texts(&mut resumed, 1).await, ["last"]);
    pair.stop().await;
}

/// WORK-4.
async fn a_degraded_leader_serves_what_is_committed() {
    let mut pair = Pair::start(Some(Duration::from_millis(300))).await;
    let client = pair.client(PATIENCE).await;
    append(&client, "jobs", &["0", "1"], Ack::Quorum).await;
    pair.stop_follower().await;
    append(&client, "jobs", &["2"], Ack::Quorum).await;
    append(&client, "later", &["0"], Ack::Quorum).await;

    assert_eq!(client.readable_stream_info("jobs").await.unwrap().sequences, 0..2);
    // A conditional append and the preview of a deletion need the acknowledged end.
    assert_eq!(client.stream_info("jobs").await.unwrap().sequences, 0..3);
    let listed = client.list_streams("", None, 10).await.unwrap();
    let ends: Vec<_> = listed.iter().map(|info| (&*info.name, info.sequences.end)).collect();
    assert_eq!(ends, [("jobs", 2), ("later", 0)]);
    let linearizable = ReadOptions::default().with_visibility(Visibility::Linearizable);
    let mut whole = client.read(linearizable).await.unwrap();
    while whole.next_record().await.unwrap().is_some() {}
    assert_eq!(whole.next_lsn(), Some(Lsn::new(pair.servers[0].status().commit_lsn)));
    // A reader must not start after records that a failover may replace.
    let options = StreamReadOptions::default();
    for start in [options.clone().at_end(), options.with_since_ms(u64::MAX / 2)] {
        let mut reader = client.read_stream("jobs", start).await.unwrap();
        assert!(reader.next_record().await.unwrap().is_none());
        assert_eq!(reader.next_sequence(), Some(2));
    }

    let wanted = ClaimOptions::of_stream("worker", "jobs").with_limit(1);
    let (claim, _) = client.claim(&wanted).await.unwrap().unwrap();
    client.append_to_streams(&[claim.commit()], AppendOptions::default()).await.unwrap();
    let refused = pair.client(Duration::from_secs(1)).await.claim(&wanted).await;
    assert!(matches!(refused, Err(ClientError::Retryable(_) | ClientError::Unknown(_))));

    pair.servers.push(start_again(&pair.configs[1]).await);
    assert_eq!(client.claim(&wanted).await.unwrap().unwrap().0.first, 1);
    pair.stop().await;
}

async fn a_lost_commit_gives_its_records_back() {
    let mut pair = Pair::start(Some(Duration::from_millis(300))).await;
    let client = pair.client(PATIENCE).await;
    append(&client, "jobs", &["0"], Ack::Quorum).await;
    pair.stop_follower().await;
    // Degraded mode begins with an append. Until then, the leader responds only during its lease.
    append(&client, "other", &["0"], Ack::Quorum).await;
    let work = async |client: &Client| {
        let wanted = ClaimOptions::of_stream("worker", "jobs");
        let (claim, _) = client.claim(&wanted).await.unwrap().unwrap();
        assert_eq!((claim.first, claim.attempt), (0, 1));
        let result = StreamAppend::to("results").creating(StreamSettings::default()).record("r");
        let appends = [claim.commit(), result];
        client.append_to_streams(&appends, AppendOptions::default()).await.unwrap().ack
    };
    assert_eq!(work(&client).await, Ack::Local);

    pair.fail_over().await;
    let client = pair.client(PATIENCE).await;
    work(&client).await;
    until_committed(&pair.servers).await;
    assert_eq!(client.stream_info("results").await.unwrap().sequences, 0..1);
    pair.stop().await;
}
