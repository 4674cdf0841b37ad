//! A replicated state: its checkpoints, what a crash leaves of them, and how it fails. One server
//! has several states of the same name here, each of which stands for a node.

use std::io::{self, Read, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use cairnlog_engine::answers::JobStatus;
use cairnlog_engine::{RecordRef, StateMachine};
use cairnlog_replication::frontend::{NodeStreams, ReplicatedState, StreamUse};
use cairnlog_replication::{
    Ack, ClientError, ErrorKind, Server, ServerConfig, StreamAppend, StreamError, StreamInfo,
    StreamSettings,
};
use tokio::time::{sleep, timeout};

use crate::common::clocked::clocked_tests;
use crate::common::{electing, settled_leader, start_cluster, until};

clocked_tests!(
    a_late_state_begins_with_a_checkpoint_of_several_parts,
    the_next_leader_finishes_what_a_crash_has_left,
    a_read_ends_although_checkpoints_outrun_the_restore,
    a_slow_checkpoint_delays_the_next_one,
    a_cancelled_read_applies_no_record_twice,
    a_malformed_record_is_not_stored,
    a_failed_state_serves_nothing,
    a_failed_checkpoint_is_reported_and_trims_nothing,
    a_state_stays_with_its_stream,
    a_failed_state_shows_in_the_status,
    a_follower_takes_the_checkpoint_of_a_failed_leader,
);

const NAME: &str = "text";
const NEVER: u64 = u64::MAX;
/// What a record counts towards the next checkpoint, besides its length.
const BLOCK_BYTES: u64 = 4096;
const SLOW_SAVE: Duration = Duration::from_millis(100);
const SLOW_RESTORE: Duration = Duration::from_secs(1);

/// All records, one after the other.
#[derive(Default)]
struct Text(String);

impl StateMachine for Text {
    fn check_record(record: &[u8]) -> io::Result<()> {
        str::from_utf8(record).map(drop).map_err(io::Error::other)
    }

    fn apply(&mut self, record: &RecordRef<'_>) -> io::Result<()> {
        let text = str::from_utf8(record.bytes()).unwrap();
        self.0 += text;
        match text {
            "error" => return Err(io::Error::other("a bad record")),
            "panic" => panic!("a bad record"),
            "slow" => std::thread::sleep(Duration::from_millis(5)),
            _ => {}
        }
        Ok(())
    }

    fn save(&self, out: &mut dyn Write) -> io::Result<()> {
        if self.0.starts_with("slow save") {
            std::thread::sleep(SLOW_SAVE);
        }
        out.write_all(self.0.as_bytes())?;
        if self.0.contains("unsavable") { Err(io::Error::other("a bad state")) } else { Ok(()) }
    }

    fn restore(&mut self, input: &mut dyn Read) -> io::Result<()> {
        self.0.clear();
        input.read_to_string(&mut self.0)?;
        if self.0.starts_with("slow restore") {
            std::thread::sleep(SLOW_RESTORE);
        }
        Ok(())
    }
}

/// A state on a node with a fault of its own.
struct Broken;

impl StateMachine for Broken {
    fn apply(&mut self, _: &RecordRef<'_>) -> io::Result<()> {
        Err(io::Error::other("a local fault"))
    }

    fn save(&self, _: &mut dyn Write) -> io::Result<()> {
        Ok(())
    }

    fn restore(&mut self, _: &mut dyn Read) -> io::Result<()> {
        Ok(())
    }
}

fn job(server: &Server, name: &str) -> Option<JobStatus> {
    server.status().jobs.into_iter().find(|job| job.name == name)
}

fn config_in(folder: &Path) -> ServerConfig {
    ServerConfig::new(folder.join("log")).with_listen("127.0.0.1:0".parse().unwrap())
}

async fn start_server(folder: &Path) -> Server {
    Server::start(config_in(folder)).await.unwrap()
}

fn start(streams: &NodeStreams, checkpoint_every_bytes: u64) -> ReplicatedState<Text> {
    ReplicatedState::start(streams.clone(), NAME, Text::default(), checkpoint_every_bytes)
}

async fn text_of(state: &ReplicatedState<Text>) -> Result<String, ClientError> {
    state.read(|text| text.0.clone()).await
}

async fn change(streams: &NodeStreams, part: StreamAppend<'_>) {
    streams.append(&[part], Ack::Quorum).await.unwrap();
}

fn create(name: &str) -> StreamAppend<'_> {
    StreamAppend::to(name).creating_new(StreamSettings::default())
}

async fn records(streams: &NodeStreams) -> StreamInfo {
    streams.look(NAME, StreamUse::Look).await.unwrap()
}

fn checkpoint_name(records: &StreamInfo, sequence: u64) -> String {
    format!("{NAME}/checkpoints/{}/{sequence:020}", records.id)
}

/// Waits until the records begin at `from` or later, and only that checkpoint is left.
async fn only_checkpoint(streams: &NodeStreams, from: u64) -> StreamInfo {
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        let records = records(streams).await;
        let name = checkpoint_name(&records, records.sequences.start);
        let listed = streams.list(&format!("{NAME}/"), None, 10).await.unwrap();
        if let [only] = &listed[..]
            && only.name == name
            && records.sequences.start >= from
        {
            return only.clone();
        }
        assert!(Instant::now() < deadline, "{records:?} {listed:?}");
        sleep(Duration::from_millis(10)).await;
    }
}

async fn a_late_state_begins_with_a_checkpoint_of_several_parts() {
    let folder = tempfile::tempdir().unwrap();
    let mut config = config_in(folder.path());
    // A part of a checkpoint is half as long as the longest record.
    config.engine.record_bytes_max = 2048;
    let server = Server::start(config).await.unwrap();
    let streams = server.streams();
    let first = start(&streams, 5 * BLOCK_BYTES);
    let second = start(&streams, NEVER);

    let write =
        async |writer: &ReplicatedState<Text>, reader: &ReplicatedState<Text>, tag: char| {
            for number in 0..30 {
                let record = format!("{tag}{number:099}");
                writer.append(&record).await.unwrap();
                assert_eq!(text_of(reader).await.unwrap().matches(&record).count(), 1);
            }
        };
    tokio::join!(write(&first, &second, 'a'), write(&second, &first, 'b'));

    let checkpoint = only_checkpoint(&streams, 55).await;
    assert!(checkpoint.is_closed && checkpoint.sequences.end >= 5, "{checkpoint:?}");
    let text = text_of(&start(&streams, NEVER)).await.unwrap();
    assert_eq!(text.len(), 60 * 100);
    assert_eq!(text_of(&first).await.unwrap(), text);
    assert_eq!(text_of(&second).await.unwrap(), text);
    drop((first, second));
    server.shutdown().await.unwrap();
}

async fn the_next_leader_finishes_what_a_crash_has_left() {
    let folder = tempfile::tempdir().unwrap();
    let server = start_server(folder.path()).await;
    let streams = server.streams();
    change(&streams, create(NAME).records(&["a", "b", "c", "d"])).await;
    let info = records(&streams).await;

    // The checkpoint in use, a complete one without its trim, and an incomplete one.
    change(&streams, create(&checkpoint_name(&info, 1)).record("a").closing()).await;
    change(&streams, StreamAppend::to(NAME).trimming(1)).await;
    change(&streams, create(&checkpoint_name(&info, 3)).records(&["ab", "c"]).closing()).await;
    change(&streams, create(&checkpoint_name(&info, 4)).record("ab")).await;
    assert_eq!(text_of(&start(&streams, NEVER)).await.unwrap(), "abcd");

    let leader = start(&streams, 2 * BLOCK_BYTES);
    assert_eq!(only_checkpoint(&streams, 3).await.name, checkpoint_name(&info, 3));
    assert_eq!(text_of(&start(&streams, NEVER)).await.unwrap(), "abcd");

    leader.append("e").await.unwrap();
    assert_eq!(only_checkpoint(&streams, 4).await.name, checkpoint_name(&info, 5));
    assert_eq!(text_of(&start(&streams, NEVER)).await.unwrap(), "abcde");
    drop(leader);
    server.shutdown().await.unwrap();
}

async fn a_read_ends_although_checkpoints_outrun_the_restore() {
    let folder = tempfile::tempdir().unwrap();
    let server = start_server(folder.path()).await;
    let streams = server.streams();
    let leader = start(&streams, 1);
    leader.append("slow restore").await.unwrap();
    only_checkpoint(&streams, 1).await;

    let write = async {
        let deadline = Instant::now() + 20 * SLOW_RESTORE;
        while Instant::now() < deadline {
            leader.append(".").await.unwrap();
        }
    };
    let read = async {
        leader.append("acknowledged").await.unwrap();
        text_of(&start(&streams, NEVER)).await.unwrap()
    };
    tokio::select! {
        () = write => panic!("the read does not end while appends continue"),
        text = read => assert!(text.contains("acknowledged"), "{text}"),
    }
    drop(leader);
    server.shutdown().await.unwrap();
}

async fn a_slow_checkpoint_delays_the_next_one() {
    let folder = tempfile::tempdir().unwrap();
    let server = start_server(folder.path()).await;
    let streams = server.streams();
    let state = start(&streams, 1);
    let started = Instant::now();
    state.append("slow save").await.unwrap();
    only_checkpoint(&streams, 1).await;
    state.append("a").await.unwrap();
    only_checkpoint(&streams, 2).await;
    assert!(started.elapsed() >= 10 * SLOW_SAVE, "{:?}", started.elapsed());
    drop(state);
    server.shutdown().await.unwrap();
}

async fn a_cancelled_read_applies_no_record_twice() {
    let folder = tempfile::tempdir().unwrap();
    let server = start_server(folder.path()).await;
    let streams = server.streams();
    let state = start(&streams, NEVER);
    assert_eq!(text_of(&state).await.unwrap(), "");
    for round in 1..=10 {
        change(&streams, StreamAppend::to(NAME).records(&["slow"; 4])).await;
        let _ = timeout(Duration::from_millis(2 * round), text_of(&state)).await;
    }
    assert_eq!(text_of(&state).await.unwrap(), "slow".repeat(40));
    drop(state);
    server.shutdown().await.unwrap();
}

async fn a_malformed_record_is_not_stored() {
    let folder = tempfile::tempdir().unwrap();
    let server = start_server(folder.path()).await;
    let state = start(&server.streams(), NEVER);
    assert_eq!(state.append([0xff_u8]).await.unwrap_err().kind(), ErrorKind::Invalid);
    state.append("a").await.unwrap();
    assert_eq!(text_of(&state).await.unwrap(), "a");
    drop(state);
    server.shutdown().await.unwrap();
}

async fn a_failed_state_serves_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let server = start_server(folder.path()).await;
    let streams = server.streams();
    for bad in ["error", "panic"] {
        change(&streams, create(NAME).records(&["a", bad, "b"])).await;
        let state = start(&streams, 1);
        let error = text_of(&state).await.unwrap_err();
        assert!(matches!(error, ClientError::Final(_)), "{error}");
        assert!(error.to_string().contains("the record at offset 1"), "{error}");
        assert_eq!(state.append("c").await, Err(error.clone()));
        assert_eq!(text_of(&state).await, Err(error));
        assert_eq!(records(&streams).await.sequences, 0..3);
        change(&streams, StreamAppend::to(NAME).deleting()).await;
    }
    server.shutdown().await.unwrap();
}

async fn a_failed_checkpoint_is_reported_and_trims_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let server = start_server(folder.path()).await;
    let streams = server.streams();
    let warnings = || {
        let events = server.status().events;
        events.iter().find(|(name, _)| *name == "warning").map_or(0, |(_, count)| *count)
    };
    let before = warnings();
    let state = start(&streams, 1);
    state.append("unsavable").await.unwrap();
    until("the checkpoint has failed twice", || warnings() >= before + 2).await;
    let error = job(&server, "replicated_state").unwrap().last_error.unwrap();
    assert!(error.contains("a bad state"), "{error}");
    assert!(server.status().is_ready && state.health().is_ok());

    state.append("!").await.unwrap();
    assert_eq!(text_of(&state).await.unwrap(), "unsavable!");
    assert_eq!(records(&streams).await.sequences, 0..2);
    drop(state);
    server.shutdown().await.unwrap();
}

async fn a_state_stays_with_its_stream() {
    let folder = tempfile::tempdir().unwrap();
    let server = start_server(folder.path()).await;
    let streams = server.streams();
    let old = start(&streams, 1);
    old.append("old").await.unwrap();
    only_checkpoint(&streams, 1).await;

    change(&streams, StreamAppend::to(NAME).deleting()).await;
    change(&streams, create(NAME).records(&["a", "b"])).await;
    let deleted = ClientError::Stream(StreamError::Deleted(NAME.to_owned()));
    assert_eq!(text_of(&old).await, Err(deleted.clone()));
    assert_eq!(old.append("c").await, Err(deleted));

    // The checkpoint at this offset belongs to the deleted stream.
    change(&streams, StreamAppend::to(NAME).trimming(1)).await;
    let error = text_of(&start(&streams, NEVER)).await.unwrap_err();
    assert!(matches!(error, ClientError::Stream(StreamError::Unknown(_))), "{error}");
    drop(old);
    server.shutdown().await.unwrap();
}

async fn a_failed_state_shows_in_the_status() {
    let folder = tempfile::tempdir().unwrap();
    let server = start_server(folder.path()).await;
    let healthy = start(&server.streams(), NEVER);
    let broken = ReplicatedState::start(server.streams(), NAME, Broken, NEVER);
    assert_eq!(broken.health(), Ok(()));
    healthy.append("a").await.unwrap();
    let error = broken.failed().await;
    assert!(error.to_string().contains("a local fault"), "{error}");
    assert_eq!(broken.health(), Err(error));
    assert_eq!(healthy.health(), Ok(()));

    let status = server.status();
    assert!(!status.is_ready && status.not_ready_because.unwrap().contains("a local fault"));
    let last_error = || job(&server, "replicated_state")?.last_error;
    until("the job has the error", || last_error().is_some_and(|e| e.contains("local fault")))
        .await;

    drop(broken);
    until("the node is ready without the state", || server.status().is_ready).await;
    drop(healthy);
    until("the job has ended", || job(&server, "replicated_state").is_none()).await;
    server.shutdown().await.unwrap();
}

async fn a_follower_takes_the_checkpoint_of_a_failed_leader() {
    let folder = tempfile::tempdir().unwrap();
    let servers = start_cluster(&electing(folder.path(), 3)).await;
    let leader = settled_leader(&servers).await;
    let broken = ReplicatedState::start(servers[leader].streams(), NAME, Broken, 1);
    let [first, second] = [1, 2].map(|step| servers[(leader + step) % 3].streams());
    let followers = [start(&first, 1), start(&second, 1)];
    for record in ["a", "b", "c"] {
        followers[0].append(record).await.unwrap();
    }
    broken.failed().await;

    only_checkpoint(&first, 3).await;
    assert_eq!(text_of(&start(&servers[leader].streams(), NEVER)).await.unwrap(), "abc");
    drop((broken, followers));
    for server in servers {
        server.shutdown().await.unwrap();
    }
}
