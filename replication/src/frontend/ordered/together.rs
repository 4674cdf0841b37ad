//! Stores the pieces of many writers with few appends, so that a request for many streams costs
//! what it carries.
//!
//! An append is atomic, but each writer needs its own result. So after a refusal, which has stored
//! nothing, each writer repeats its part alone (ORDERED-2).
//!
//! Bounds: [`JOINT_BYTES_MAX`] and [`PARTS_MAX`] for an append, and [`APPENDS_MAX`] at a time.

use std::collections::HashMap;

use cairnlog_engine::Epoch;
use cairnlog_engine::internals::InTransaction;
use cairnlog_engine::streams::LogList;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;

use super::{GroupResult, OrderedWriter, Piece, empty_part, group_length, join, split_receipt};
use crate::client::options::Ack;
use crate::wire::request::Outcome;

/// A longer append would need a batch of its own in the log, which each of its readers reads whole.
const JOINT_BYTES_MAX: usize = 768 << 10;
const PARTS_MAX: usize = 1024;
const APPENDS_MAX: usize = 64;

/// Writers whose next groups are one append, each with its index among all writers.
struct Joint<'a> {
    writers: Vec<(usize, &'a mut OrderedWriter)>,
    bytes: usize,
    ack: Ack,
    transaction: Option<(InTransaction, Epoch)>,
}

/// How a joint append has ended.
enum Ended<'a> {
    WithResults(Vec<(usize, GroupResult)>),
    /// The writers have their pieces again.
    Refused(Vec<Joint<'a>>),
}

impl OrderedWriter {
    /// Does [`next_receipts`](Self::next_receipts) for each writer, and returns the results in the
    /// same order. The writers must belong to one server, and to different streams. If the future
    /// is dropped, any piece may be lost, or stored without a receipt.
    #[doc(hidden)]
    pub async fn next_receipts_of_all(writers: Vec<&mut OrderedWriter>) -> Vec<GroupResult> {
        let mut results: Vec<GroupResult> = writers.iter().map(|_| Ok(Vec::new())).collect();
        let mut waiting = plan(writers);
        let mut running = FuturesUnordered::new();
        loop {
            while running.len() < APPENDS_MAX
                && let Some(joint) = waiting.pop()
            {
                running.push(joint.append());
            }
            match running.next().await {
                Some(Ended::WithResults(ended)) => {
                    for (index, result) in ended {
                        results[index] = result;
                    }
                }
                Some(Ended::Refused(parts)) => waiting.extend(parts),
                None => return results,
            }
        }
    }

    /// The stored length of the next group. `None` if that group must have an append of its own.
    fn joinable_bytes(&self) -> Option<usize> {
        let is_ready =
            self.in_flight.is_none() && self.pieces_to_retry == 0 && !self.waiting.is_empty();
        let group = self.waiting.iter().take(group_length(&self.waiting));
        let bytes = group.map(|piece| piece.stored_bytes).sum();
        (is_ready && bytes < JOINT_BYTES_MAX).then_some(bytes)
    }

    fn next_transaction(&self) -> Option<&(InTransaction, Epoch)> {
        self.waiting.front()?.transaction.as_ref()
    }
}

/// Divides the writers into appends.
fn plan(writers: Vec<&mut OrderedWriter>) -> Vec<Joint<'_>> {
    let process = writers.first().and_then(|writer| writer.streams.process().ok());
    let logs = process.map(|process| process.logs.list()).unwrap_or_default();
    let mut joints: Vec<Joint<'_>> = Vec::new();
    // The newest joint for each log and shard key.
    let mut open: HashMap<(u32, Option<String>), usize> = HashMap::new();
    for (index, writer) in writers.into_iter().enumerate() {
        let Some(bytes) = writer.joinable_bytes() else {
            joints.push(Joint::of(index, writer, 0));
            continue;
        };
        let key = place_of(writer, &logs);
        match open.get(&key).map(|at| &mut joints[*at]) {
            Some(joint) if joint.has_room_for(writer, bytes) => {
                joint.bytes += bytes;
                joint.writers.push((index, writer));
            }
            _ => {
                open.insert(key, joints.len());
                joints.push(Joint::of(index, writer, bytes));
            }
        }
    }
    joints
}

/// What the streams of one append have in common.
fn place_of(writer: &OrderedWriter, logs: &LogList) -> (u32, Option<String>) {
    (writer.log, logs.shard_key_in(writer.log, &writer.name).map(str::to_owned))
}

impl<'a> Joint<'a> {
    fn of(index: usize, writer: &'a mut OrderedWriter, bytes: usize) -> Joint<'a> {
        let transaction = writer.next_transaction().cloned();
        Joint { bytes, ack: writer.ack, transaction, writers: vec![(index, writer)] }
    }

    fn has_room_for(&self, writer: &OrderedWriter, bytes: usize) -> bool {
        self.bytes + bytes <= JOINT_BYTES_MAX
            && self.writers.len() < PARTS_MAX
            && self.ack == writer.ack
            && self.transaction.as_ref() == writer.next_transaction()
    }

    async fn append(mut self) -> Ended<'a> {
        if let [(index, writer)] = self.writers.as_mut_slice() {
            return Ended::WithResults(vec![(*index, writer.next_receipts().await)]);
        }
        let groups: Vec<Vec<Piece>> =
            self.writers.iter_mut().map(|(_, writer)| writer.take_group()).collect();
        let mut parts = Vec::with_capacity(groups.len());
        for ((_, writer), group) in self.writers.iter().zip(&groups) {
            parts.push(join(empty_part(&writer.name, writer.id), group));
        }
        let streams = self.writers[0].1.streams.clone();
        let appended = streams.append_with_receipt(&parts, self.ack).await;
        drop(parts);

        let mut results = Vec::with_capacity(groups.len());
        match appended {
            Ok(receipt) => {
                for (((index, _), group), part) in
                    self.writers.iter().zip(&groups).zip(&receipt.parts)
                {
                    results.push((*index, Ok(split_receipt(part, group))));
                }
            }
            Err(error) if error.outcome() == Outcome::Final => {
                let mut alone = Vec::with_capacity(groups.len());
                for ((index, writer), group) in self.writers.into_iter().zip(groups) {
                    writer.put_back(group);
                    alone.push(Joint::of(index, writer, 0));
                }
                return Ended::Refused(alone);
            }
            Err(error) => {
                for (index, writer) in self.writers {
                    writer.fail();
                    results.push((index, Err(error.clone())));
                }
            }
        }
        Ended::WithResults(results)
    }
}
