//! Appends of one lane of a client. They are accepted and answered in order.
//!
//! Owns the queue between accepting and answering. `append` gives the records their place in the
//! log, `answers` waits for the ack level, and `group` decides which appends are written together.
//!
//! Invariants
//!  A1. After a refused append, the lane accepts no more appends (`append_all`, test
//!      `grouped_appends_are_answered_one_by_one` in tests/producers.rs).
//!  A2. No task here blocks the thread of the event loop on the disk (test
//!      `d19_a_server_on_a_hung_disk_goes_on` of the command line).
//!  A3. Abandoned appends hold no memory that others need (test `abandoned_appends_hold_no_memory`
//!      in tests/reading.rs).
//!
//! Bounds: [`ANSWERS_MAX`] for pending answers, `memory` for the frames and answers of all clients.

use std::collections::VecDeque;
use std::sync::Arc;

use cairnlog_engine::streams::StreamAppend;
use cairnlog_engine::{Config, OrderedAppender};
use tokio::sync::mpsc::{Receiver, channel};
use tokio::sync::oneshot::{self, error::TryRecvError};

use super::group::Group;
use super::memory::{Client, Holds, RequestBudget};
use super::session::receive;
use crate::node::append::answers::unanswered;
use crate::node::append::{Append, Content};
use crate::node::{Log, failure};
use crate::transport::{LaneReceiver, LaneSender, TransportError};
use crate::wire::request::{Failure, Outcome, Reason, Request, Response};
use crate::wire::request_codec::{decode_request, encode_response};
use crate::wire::streams::StreamPart;

/// Groups of one lane that were accepted and not answered.
const ANSWERS_MAX: usize = 4096;

/// Answers that are sent together.
const ANSWERS_AT_ONCE: usize = 64;

/// A refused group, or an accepted one that waits for its answer, with the number of records of
/// each append.
type PendingAnswer = Result<(Vec<usize>, oneshot::Receiver<Response>), Failure>;

/// Serves a lane for appends, starting with its first request.
pub(super) async fn serve(
    log: &Arc<Log>,
    client: &Arc<Client>,
    (first, held): (Request, RequestBudget),
    sender: LaneSender,
    mut receiver: LaneReceiver,
) -> Result<(), TransportError> {
    let (waiting, answers) = channel(ANSWERS_MAX);
    let answering = tokio::spawn(answer_all(Arc::clone(client), sender, answers));
    let mut ending = log.site.ending.subscribe();
    let limits = &log.site.config.engine;
    let mut next = Some((Group::of(first, limits), held));
    let mut refused: Option<Failure> = None;
    let in_order = log.storage.replica().log().in_order();
    while let Some((group, mut held)) = next {
        let mut behind = None;
        let all = match group {
            Some(mut group) => {
                held.keep_records(group.record_count());
                behind = gather(client, (&mut group, &mut held), limits, &mut receiver)?;
                let all = append_all(log, &in_order, group, &mut refused).await;
                held.keep_for_answers();
                all
            }
            None => {
                let text = "a lane for appends takes no other requests";
                refuse(&mut refused, failure(Outcome::Final, Reason::Invalid, text))
            }
        };
        let last = all.len().saturating_sub(1);
        for (index, taken) in all.into_iter().enumerate() {
            let held =
                if index == last { std::mem::take(&mut held) } else { RequestBudget::default() };
            if waiting.send((taken, held)).await.is_err() {
                // The client has disconnected.
                return Ok(());
            }
        }
        if behind.is_some() {
            next = behind;
            continue;
        }
        let come = tokio::select! {
            _ = ending.wait_for(|ending| *ending) => Ok(None),
            come = receive(client, &mut receiver) => come?,
        };
        next = match come {
            Ok(Some((frame, held))) => Some((decode(&frame, limits)?, held)),
            Ok(None) => None,
            Err(busy) => {
                // Fails only if the client has disconnected.
                let _ = waiting.send((Err(busy), RequestBudget::default())).await;
                None
            }
        };
    }
    // This discards the bytes of refused appends, which fill the window of the connection.
    drop(receiver);
    drop(waiting);
    // It ends with the last answer. A panic in it was reported.
    let _ = answering.await;
    Ok(())
}

/// Decodes an append; `None` for other requests.
fn decode(frame: &[u8], limits: &Config) -> Result<Option<Group>, TransportError> {
    Ok(Group::of(decode_request(frame).map_err(TransportError::Frame)?, limits))
}

/// A request that is not part of the group, perhaps an append, with the memory of its frame.
type NextRequest = (Option<Group>, RequestBudget);

/// Adds the following appends to the group if they have arrived, fit, and find memory. Returns the
/// first request that does not belong to it.
fn gather(
    client: &Client,
    (group, held): (&mut Group, &mut RequestBudget),
    limits: &Config,
    receiver: &mut LaneReceiver,
) -> Result<Option<NextRequest>, TransportError> {
    while let Some(length) = receiver.come_length()? {
        let Some(more) = client.try_request_budget(length) else { break };
        let Some(frame) = receiver.take_come()? else { break };
        let Some(behind) = decode(&frame, limits)? else { return Ok(Some((None, more))) };
        if let Some(behind) = group.join(behind, limits) {
            return Ok(Some((Some(behind), more)));
        }
        held.join(more);
    }
    Ok(None)
}

/// Refuses an append, and remembers the failure for the following ones, so that they are not stored
/// in its place.
fn refuse(refused: &mut Option<Failure>, failure: Failure) -> Vec<PendingAnswer> {
    let behind = Failure { outcome: Outcome::Retryable, ..failure.clone() };
    refused.get_or_insert(behind);
    vec![Err(failure)]
}

/// Appends a group, or after a refusal each of its appends. Nothing is appended after a refused
/// one.
async fn append_all(
    log: &Arc<Log>,
    in_order: &OrderedAppender,
    group: Group,
    refused: &mut Option<Failure>,
) -> Vec<PendingAnswer> {
    let mut all = Vec::new();
    let mut groups = VecDeque::from([group]);
    while let Some(group) = groups.pop_front() {
        let taken = match refused.clone() {
            Some(failure) => Err(failure),
            None => append_group(log, in_order, &group).await,
        };
        let appends = group.counts.len();
        match taken {
            Ok((answer, is_refused)) => {
                if is_refused {
                    let text = "an append to streams before this one was refused";
                    let behind = failure(Outcome::Retryable, Reason::Invalid, text);
                    refused.get_or_insert(behind);
                }
                all.push(Ok((group.counts, answer)));
            }
            // All of them may be in the log.
            Err(failure) if failure.outcome == Outcome::Unknown => {
                let each = (0..appends).flat_map(|_| refuse(refused, failure.clone()));
                all.extend(each);
            }
            Err(_) if appends > 1 => groups.extend(group.split()),
            Err(failure) => all.extend(refuse(refused, failure)),
        }
    }
    all
}

/// Appends the records of a group.
async fn append_group<'a>(
    log: &Arc<Log>,
    lane: &OrderedAppender,
    group: &'a Group,
) -> Result<(oneshot::Receiver<Response>, bool), Failure> {
    let invalid = |text: String| failure(Outcome::Final, Reason::Invalid, text);
    let append = |part: &'a StreamPart| {
        let described = StreamAppend::described(&part.description).map_err(invalid)?;
        if described.sets_logs() {
            return Err(invalid("only `log add` and `log set` change the list of logs".to_owned()));
        }
        Ok(described.records(&part.records))
    };
    let parts = group.parts.iter().map(append).collect::<Result<Vec<_>, Failure>>()?;
    let content = match parts.is_empty() {
        true => Content::Records(&group.records, group.expected_lsn),
        false => Content::Streams(&parts),
    };
    let Group { ack, sequence, bytes, .. } = *group;
    log.submit(&log.answers, lane, Append { ack, sequence, content, bytes }).await
}

/// Answers appends in their order.
async fn answer_all(
    client: Arc<Client>,
    mut sender: LaneSender,
    mut waiting: Receiver<(PendingAnswer, RequestBudget)>,
) -> Result<(), TransportError> {
    // Answers that are ready are sent together.
    let mut answers = Vec::new();
    loop {
        let next = match waiting.try_recv() {
            Ok(next) => Some(next),
            Err(_) => {
                send(&client, &mut sender, &mut answers).await?;
                waiting.recv().await
            }
        };
        let Some((next, _held)) = next else { return sender.finish().await };
        let responses = match next {
            Err(failure) => vec![Response::Failed(failure)],
            Ok((counts, mut answer)) => {
                let answered = match answer.try_recv() {
                    Err(TryRecvError::Empty) => {
                        send(&client, &mut sender, &mut answers).await?;
                        tokio::select! {
                            biased;
                            answered = answer => answered.ok(),
                            // The append holds memory that others need, and a quorum may take long.
                            gone = sender.stopped() => return Err(gone),
                        }
                    }
                    answered => answered.ok(),
                };
                each(answered.unwrap_or_else(|| Response::Failed(unanswered())), &counts)
            }
        };
        answers.extend(responses.iter().map(encode_response));
        if answers.len() >= ANSWERS_AT_ONCE {
            send(&client, &mut sender, &mut answers).await?;
        }
    }
}

/// Sends answers. The appends behind them hold memory until the client reads these.
async fn send(
    client: &Client,
    sender: &mut LaneSender,
    answers: &mut Vec<Vec<u8>>,
) -> Result<(), TransportError> {
    if answers.is_empty() {
        return Ok(());
    }
    client.unless_idle(Holds::Appends, sender.send_all(std::mem::take(answers))).await
}

/// The answers of all appends of a group, which have so many records.
fn each(response: Response, counts: &[usize]) -> Vec<Response> {
    let Response::Appended { lsns, epoch, ack, replicas } = response else {
        return vec![response; counts.len()];
    };
    let mut start = lsns.start;
    let each = counts.iter().map(|count| {
        let lsns = start..start.plus(u64::try_from(*count).unwrap_or(u64::MAX));
        start = lsns.end;
        Response::Appended { lsns, epoch, ack, replicas: replicas.clone() }
    });
    each.collect()
}
