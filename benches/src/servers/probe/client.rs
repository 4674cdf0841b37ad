//! The client of the probe: keeps appends in flight on one connection, and measures them.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use bytes::Bytes;
use cairnlog_benches::Result;
use cairnlog_benches::latency::{Latencies, Recorder};
use cairnlog_benches::load::{Outcome, SAMPLES_MAX, record_of};

use super::link;
use crate::target::WARM_UP;
use crate::workload::Workload;

/// Runs `workload` on the leader at `port` for `WARM_UP`, and then measures it for `duration`.
pub(super) async fn load(port: u16, workload: Workload, duration: Duration) -> Result<Outcome> {
    let Workload { record_bytes, in_flight, .. } = workload;
    let records = Bytes::from(record_of(record_bytes * in_flight));
    let mut recorder = Recorder::new(SAMPLES_MAX);
    let endpoint = link::bind(0)?;
    let (mut sender, mut acks) = link::connect(&endpoint, port).await?;

    let mut submitted: VecDeque<Instant> = VecDeque::with_capacity(in_flight);
    let mut acknowledged = 0;
    let mut appends = 0;
    let mut now = Instant::now();
    let started = now + WARM_UP;
    while now < started + duration || appends == 0 {
        let missing = in_flight - submitted.len();
        submitted.resize(in_flight, now);
        sender.write_chunk(records.slice(..missing * record_bytes)).await?;

        let durable_bytes = acks.receive().await?;
        let durable = usize::try_from(durable_bytes)? / record_bytes;
        now = Instant::now();
        for since in submitted.drain(..durable - acknowledged) {
            if now >= started {
                recorder.record((now - since).as_nanos());
                appends += 1;
            }
        }
        acknowledged = durable;
    }
    Ok(Outcome { appends, elapsed: now - started, latencies: Latencies::merge(vec![recorder]) })
}
