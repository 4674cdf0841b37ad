//! Row 1: a consumer at the end of a partition of the history gets a new record.
//!
//! Where the server pushes the record, the cost includes the append.

use cairnlog_benches::Result;
use cairnlog_benches::cluster::command;
use cairnlog_engine::streams::StreamAppend;
use serde_json::json;

use super::{forbid_reads, in_turn, limit_cpu_by_new_log, operations, start};
use crate::cost::Cost;
use crate::generator::ORDERS;
use crate::kafka::{LATEST, NO_PRODUCER};
use crate::records::Random;
use crate::server::Server;
use crate::setup::Setup;
use crate::table::Line;

const RECORDS: u64 = 100;

pub(super) fn measure(setup: &Setup) -> Result<Vec<Line>> {
    let servers = setup.for_each_size(|size| start(setup, size, ""))?;
    let events = |server: &Server<'_>| follow(server, "Accept: text/event-stream");
    let session = |server: &Server<'_>| follow(server, "Content-Type: s2s/proto");
    let mut groups = [
        in_turn(setup, "Fetch of a new record in each of 100 partitions", &servers, fetch)?,
        in_turn(setup, "append, and delivery by SSE", &servers, events)?,
        in_turn(setup, "append, and delivery in a session", &servers, session)?,
        in_turn(setup, "append, and delivery to the Rust client", &servers, rust_client)?,
        in_turn(setup, "append, claim and commit", &servers, claim)?,
    ];
    for lines in &mut groups {
        forbid_reads(lines);
        limit_cpu_by_new_log(lines);
    }
    Ok(groups.into_iter().flatten().collect())
}

/// Measures single Fetches without their Produce, and returns the one with the median CPU time.
fn fetch(server: &Server<'_>) -> Result<Cost> {
    let mut kafka = server.kafka(ORDERS)?;
    let mut positions = kafka.positions(0..100, LATEST)?;
    let mut random = Random(server.setup.seed);
    let mut costs = Vec::new();
    for _ in 0..operations(server.setup, 11) {
        kafka.produce(0..100, NO_PRODUCER, &mut random)?;
        costs.push(server.repeat(1, || kafka.consume(&mut positions, 100).map(drop))?);
    }
    costs.sort_by(|one, other| one.cpu_ns.total_cmp(&other.cpu_ns));
    Ok(costs[costs.len() / 2])
}

fn follow(server: &Server<'_>, header: &str) -> Result<Cost> {
    let path = format!("/v1/streams/{ORDERS}/records?seq_num={}", end_offset(server)?);
    let mut follower = server.http()?.follow(&path, header)?;
    deliver(server, |record| follower.receive(record))
}

fn rust_client(server: &Server<'_>) -> Result<Cost> {
    let mut read = command(&server.setup.program);
    read.args(["read", "--follow", "--server", &server.address, "--stream", ORDERS]);
    read.arg(format!("--from={}", end_offset(server)?));
    // One record before the measured ones, and one that ends the command afterwards.
    read.arg(format!("--count={}", operations(server.setup, RECORDS) + 2));
    let mut reader = server.setup.supervisor.start_helper(&mut read)?;
    let cost = deliver(server, |_| reader.receive().map(drop))?;
    server.http()?.append(ORDERS, &Random(server.setup.seed).record())?;
    reader.receive()?;
    Ok(cost)
}

fn claim(server: &Server<'_>) -> Result<Cost> {
    let skip_history = StreamAppend::to(ORDERS).committing("worker", end_offset(server)?);
    server.writer()?.append(&[skip_history])?;
    let mut http = server.http()?;
    let request = json!({"consumer": "worker", "stream": format!("{ORDERS}~0"), "wait": 30});
    deliver(server, |record| {
        let claim = http.post("/v1/log/claim", &request)?;
        if claim["records"][0]["body"] != record {
            return Err(format!("a claim lacks the new record: {claim}").into());
        }
        http.post("/v1/log/append", &json!([claim["commit"]])).map(drop)
    })
}

/// Appends one record at a time, and lets `receive` wait for it. The first one does not count.
fn deliver(server: &Server<'_>, mut receive: impl FnMut(&str) -> Result<()>) -> Result<Cost> {
    let mut http = server.http()?;
    let mut random = Random(server.setup.seed);
    let mut deliver_one = || {
        let record = random.record();
        http.append(ORDERS, &record)?;
        receive(&record)
    };
    deliver_one()?;
    server.repeat(operations(server.setup, RECORDS), deliver_one)
}

fn end_offset(server: &Server<'_>) -> Result<u64> {
    Ok(server.kafka(ORDERS)?.positions(0..1, LATEST)?[0].offset)
}
