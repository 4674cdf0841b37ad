//! The network thread of a node of the probe, as leader or as follower.
//!
//! A batch has a header that starts with its length, then the bytes of the client, and zeros up to
//! the next block.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::mem;
use std::task::Poll;

use bytes::Bytes;
use cairnlog_benches::Result;
use cairnlog_benches::aligned::BLOCK_BYTES;
use quinn::{Endpoint, RecvStream, SendStream};
use tokio::sync::{mpsc, watch};

use super::disk::{BATCH_BYTES_MAX, Disk};
use super::link;

/// As in the engine.
pub(super) const HEADER_BYTES: usize = 128;
const LENGTH_BYTES: usize = size_of::<u32>();
/// One batch can cross the network while the disks write another. Further appends wait, and form
/// the next batch.
const BATCHES_IN_FLIGHT_MAX: usize = 2;

/// Where a batch ends.
#[derive(Clone, Copy, Default)]
struct End {
    log_bytes: u64,
    client_bytes: u64,
}

/// Replicates the bytes of one client to the followers on `ports`.
pub(super) async fn lead(endpoint: Endpoint, mut disk: Disk, ports: [u16; 2]) -> Result<()> {
    let (mut first, mut first_acks) = link::connect(&endpoint, ports[0]).await?;
    let (mut second, mut second_acks) = link::connect(&endpoint, ports[1]).await?;
    let (mut responses, mut appends) = link::accept(&endpoint).await?;
    let mut received = vec![0_u8; BATCH_BYTES_MAX - HEADER_BYTES];
    let mut in_flight: VecDeque<End> = VecDeque::new();
    let mut end = End::default();
    let mut durable = [0_u64; 3];
    loop {
        tokio::select! {
            bytes = first_acks.receive() => durable[0] = bytes?,
            bytes = second_acks.receive() => durable[1] = bytes?,
            bytes = next_durable(&mut disk.durable) => durable[2] = bytes?,
            read = appends.read(&mut received), if in_flight.len() < BATCHES_IN_FLIGHT_MAX => {
                let Some(length) = read? else { return Ok(()) };
                let batch = batch_of(&received[..length])?;
                end.log_bytes += u64::try_from(batch.len())?;
                end.client_bytes += u64::try_from(length)?;
                in_flight.push_back(end);
                first.write_chunk(batch.clone()).await?;
                second.write_chunk(batch.clone()).await?;
                // The followers take longer than the own disk, so their packets leave first.
                run_woken_tasks().await;
                disk.batches.send(batch).await?;
            }
        }
        let committed_bytes = durable_on_two(durable);
        let count = in_flight.partition_point(|batch| batch.log_bytes <= committed_bytes);
        let committed = in_flight.drain(..count).next_back();
        if let Some(last) = committed {
            responses.write_all(&last.client_bytes.to_le_bytes()).await?;
        }
    }
}

/// The bytes that at least two of the three nodes have.
pub(super) fn durable_on_two(mut durable: [u64; 3]) -> u64 {
    durable.sort_unstable();
    durable[1]
}

fn batch_of(records: &[u8]) -> Result<Bytes> {
    let length = (HEADER_BYTES + records.len()).next_multiple_of(BLOCK_BYTES);
    let mut batch = Vec::with_capacity(length);
    batch.extend_from_slice(&u32::try_from(length)?.to_le_bytes());
    batch.resize(HEADER_BYTES, 0);
    batch.extend_from_slice(records);
    batch.resize(length, 0);
    Ok(Bytes::from(batch))
}

/// Yields once. `yield_now` of tokio would also poll the sockets, which is a system call.
async fn run_woken_tasks() {
    let mut has_yielded = false;
    poll_fn(|context| {
        if mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

/// Writes and acknowledges the batches of one leader.
pub(super) async fn follow(endpoint: Endpoint, disk: Disk) -> Result<()> {
    let (sender, receiver) = link::accept(&endpoint).await?;
    tokio::select! {
        ended = receive_batches(receiver, disk.batches) => ended,
        ended = acknowledge(sender, disk.durable) => ended,
    }
}

async fn receive_batches(mut leader: RecvStream, disk: mpsc::Sender<Bytes>) -> Result<()> {
    loop {
        let mut start = [0; LENGTH_BYTES];
        leader.read_exact(&mut start).await?;
        let length = usize::try_from(u32::from_le_bytes(start))?;
        if !(BLOCK_BYTES..=BATCH_BYTES_MAX).contains(&length) {
            return Err(format!("no batch has {length} bytes").into());
        }
        let mut batch = vec![0_u8; length];
        batch[..LENGTH_BYTES].copy_from_slice(&start);
        leader.read_exact(&mut batch[LENGTH_BYTES..]).await?;
        disk.send(Bytes::from(batch)).await?;
    }
}

async fn acknowledge(mut leader: SendStream, mut durable: watch::Receiver<u64>) -> Result<()> {
    loop {
        let bytes = next_durable(&mut durable).await?;
        leader.write_all(&bytes.to_le_bytes()).await?;
    }
}

async fn next_durable(durable: &mut watch::Receiver<u64>) -> Result<u64> {
    durable.changed().await?;
    Ok(*durable.borrow_and_update())
}
