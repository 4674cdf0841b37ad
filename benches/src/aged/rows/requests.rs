//! Rows 2 and 3: requests about 100 partitions that return no record.

use cairnlog_benches::Result;

use super::{forbid_reads, in_turn, limit_cpu_by_new_log, operations, start, start_empty};
use crate::generator::{ORDERS, add_stopped_groups};
use crate::kafka::{LATEST, NO_PRODUCER};
use crate::records::Random;
use crate::server::Server;
use crate::setup::Setup;
use crate::table::Line;

/// On the aged logs, where retention has dropped the first records of each partition.
pub(super) fn aged(setup: &Setup) -> Result<Vec<Line>> {
    let servers = setup.for_each_size(|size| start(setup, size, "--retain-bytes 1000GB"))?;
    measure(setup, &servers, forbid_reads)
}

/// On logs that differ only in their stopped groups: 1,000 at the full size.
pub(super) fn groups(setup: &Setup) -> Result<Vec<Line>> {
    let servers = setup.for_each_size(|size| {
        let server = start_empty(setup, size, "")?;
        server.kafka(ORDERS)?.produce(0..100, NO_PRODUCER, &mut Random(setup.seed))?;
        add_stopped_groups(&server, size.scale(1000))?;
        server.settle()?;
        Ok(server)
    })?;
    measure(setup, &servers, limit_cpu_by_new_log)
}

fn measure(setup: &Setup, servers: &[Server<'_>], add_goals: fn(&mut [Line])) -> Result<Vec<Line>> {
    let count = operations(setup, 40);
    let fetch = in_turn(setup, "empty Fetch", servers, |server| {
        let mut kafka = server.kafka(ORDERS)?;
        let mut positions = kafka.positions(0..100, LATEST)?;
        server.repeat(count, || kafka.fetch(&mut positions).map(drop))
    })?;
    let metadata = in_turn(setup, "Metadata", servers, |server| {
        let mut kafka = server.kafka(ORDERS)?;
        server.repeat(count, || kafka.metadata())
    })?;
    let list = in_turn(setup, "list over HTTP", servers, |server| {
        let mut http = server.http()?;
        server.repeat(count, || http.get(&format!("/v1/streams?prefix={ORDERS}")).map(drop))
    })?;
    let produce = in_turn(setup, "Produce", servers, |server| {
        let mut kafka = server.kafka(ORDERS)?;
        let mut random = Random(setup.seed);
        server.repeat(count, || kafka.produce(0..100, NO_PRODUCER, &mut random))
    })?;
    let mut lines = Vec::new();
    for mut group in [fetch, metadata, list, produce] {
        add_goals(&mut group);
        lines.extend(group);
    }
    Ok(lines)
}
