//! Clients that send and do not read, or stop in the middle of a request, cannot take more memory
//! from a server than its limit, and other clients are still served.

use std::time::{Duration, Instant};

use cairnlog_client::transport::{
    ClientConnection, Endpoint, LaneReceiver, LaneSender, Limits, Security, TransportError,
};
use cairnlog_client::wire::messages::{LogRead, Request};
use cairnlog_client::wire::request::{Ack, Visibility};

use crate::common::serving::{ANY_PORTS, Node, eventually, text};
use crate::common::{NO_PACKING, Scratch, bare, cairnlog, feed, stdout_of};

/// The memory of a server with the default settings, according to cli/docs/reference/limits.md.
pub(crate) const SERVER_BYTES_MAX: u64 = 640 << 20;
const BOUND_BYTES: u64 = 192 << 20;
const STORM: usize = 160;
const RECORDS: usize = 500;

/// The peak memory of a process, from the kernel.
pub(crate) fn peak_bytes(node: &Node) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", node.id())).unwrap();
    let line = status.lines().find(|line| line.starts_with("VmHWM:")).unwrap();
    line.split_whitespace().nth(1).unwrap().parse::<u64>().unwrap() << 10
}

fn metric(node: &Node, name: &str) -> u64 {
    let (_, metrics) = node.get("/metrics").unwrap();
    let line = metrics.lines().find_map(|line| line.strip_prefix(name)).unwrap();
    line.trim().parse().unwrap()
}

/// A client that keeps its unfinished requests open.
struct Stormer {
    connection: ClientConnection,
    _lanes: Vec<OpenLane>,
}

struct OpenLane {
    /// `None` if a task owns the sender.
    _sender: Option<LaneSender>,
    _receiver: LaneReceiver,
}

/// Sends the first half of an append, or two reads whose responses it does not take.
async fn storm(
    endpoint: &Endpoint,
    address: &str,
    number: usize,
) -> Result<Stormer, TransportError> {
    let connection = endpoint.connect_server(address).await?;
    let mut lanes = Vec::new();
    if number.is_multiple_of(2) {
        let records = vec![vec![7; 8 << 20]];
        let append =
            Request::Append { ack: Ack::Quorum, expected_lsn: None, sequence: None, records };
        let mut frame = append.encode();
        frame.truncate(4 << 20);
        let (mut sender, receiver) = connection.open().await?.split();
        // The task ends with the connection.
        tokio::spawn(async move {
            let _sent = sender.send(frame).await;
            std::future::pending::<()>().await;
        });
        lanes.push(OpenLane { _sender: None, _receiver: receiver });
    } else {
        for _ in 0..2 {
            let read = Request::Read(LogRead {
                from: None,
                to: None,
                count: None,
                min_lsn: None,
                visibility: Visibility::Committed,
                follows: false,
            });
            let (mut sender, receiver) = connection.open().await?.split();
            sender.send(read.encode()).await?;
            lanes.push(OpenLane { _sender: Some(sender), _receiver: receiver });
        }
    }
    Ok(Stormer { connection, _lanes: lanes })
}

#[test]
#[ignore = "long"]
fn a_storm_stays_below_the_bound() {
    let scratch = Scratch::new();
    let mut command = cairnlog("serve", &scratch.log());
    // The buffers of compression would count as memory that the clients have taken.
    command.args(ANY_PORTS).args(NO_PACKING);
    let bound = BOUND_BYTES.to_string();
    let node = Node::start_ready(command.args(["--client-memory-bytes", &bound]));
    let to = |name: &str| {
        let mut command = bare(name);
        command.args(["--server", &node.quic]);
        command
    };
    let records = format!("{}\n", "x".repeat(100_000)).repeat(RECORDS);
    text(feed(&mut to("append"), records.as_bytes()));
    assert!(stdout_of(&mut to("read")) == records.as_bytes());
    let before = peak_bytes(&node);
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    let security = Security::throw_away().unwrap();
    let stormers = runtime.block_on(async {
        let endpoint = Endpoint::client(&security, &Limits::default()).unwrap();
        let mut stormers = Vec::new();
        while stormers.len() < STORM {
            // On a busy machine, a handshake may take longer than 2 s, and a connection ends after
            // 1.5 s of silence.
            match storm(&endpoint, &node.quic, stormers.len()).await {
                Ok(stormer) => stormers.push(stormer),
                Err(error) => println!("{error}"),
            }
        }
        tokio::time::sleep(Duration::from_secs(3)).await;
        (endpoint, stormers)
    });
    // Well-behaved clients are served: short appends at once, reads of long records when there is
    // space.
    let start = Instant::now();
    text(feed(&mut to("append"), b"one\ntwo\n"));
    let appended = start.elapsed();
    assert!(stdout_of(to("read").args(["--count", "20"])) == records.as_bytes()[..20 * 100_001]);
    println!("appended in {appended:?}, read in {:?}", start.elapsed() - appended);
    assert!(appended < Duration::from_secs(20), "{appended:?}");
    let is_closed = |stormer: &Stormer| {
        runtime.block_on(async {
            tokio::time::timeout(Duration::ZERO, stormer.connection.closed()).await.is_ok()
        })
    };
    node.wait_for_log(&[" warn client_cut_off: ", " address=127.0.0.1:"]);
    eventually("some that were cut off", || {
        let cut_off = stormers.1.iter().filter(|stormer| is_closed(stormer)).count();
        if cut_off > 0 { Ok(()) } else { Err("none".to_owned()) }
    });
    let after = peak_bytes(&node);
    let used = metric(&node, "cairnlog_client_memory_bytes ");
    println!("{} MiB before, {} MiB with the storm, {used} set aside", before >> 20, after >> 20);
    // The limit counts the bytes of requests and responses. The allocator needs a little more.
    assert!(after - before < BOUND_BYTES / 8 * 9, "{before} bytes, and then {after}");
    assert_eq!(metric(&node, "cairnlog_client_memory_max_bytes "), BOUND_BYTES);
    assert!(used > 0 && used <= BOUND_BYTES);
    for stormer in &stormers.1 {
        stormer.connection.close("the storm is over");
    }
    eventually("all client memory to be freed", || {
        match metric(&node, "cairnlog_client_memory_bytes ") {
            0 => Ok(()),
            left => Err(left.to_string()),
        }
    });
    node.stop();
}
