//! Serves the lanes of one client.
//!
//! Owns the dispatch of requests. Any bytes from a client lead to an answer or to the end of the
//! connection, never to a panic.
//!
//! Bounds: the transport limits the lanes of a connection, the log pending appends, and `memory`
//! the memory of all clients.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use super::memory::{Client, Holds, PART_BYTES, RequestBudget};
use super::{Process, appending, copying, reading};
use crate::events::{Event, EventKind};
use crate::node::peers::dial::lifetime;
use crate::node::requests::json;
use crate::node::{Log, failure};
use crate::protocol::lineages::Lineages;
use crate::transport::{
    Accepted, ClientConnection, Lane, LaneReceiver, LaneSender, TransportError,
};
use crate::wire::claims::ClaimRequest;
use crate::wire::prefix::PrefixRequest;
use crate::wire::request::{Failure, Outcome, Reason, Request, Response};
use crate::wire::request_codec::{decode_request, encode_response};
use crate::wire::streams::{Committed, LogChange, StreamRequest};
use crate::wire::timed::take_response_format;

/// Maximum wait of a new lane for memory. Later lanes of the same connection wait behind it.
const LANE_WAIT: Duration = Duration::from_secs(2);
/// A connection that receives nothing for this time, or three round trips, makes no progress.
const STUCK: Duration = Duration::from_millis(200);
/// The first request must arrive within this time.
const FIRST_REQUEST_MAX: Duration = Duration::from_secs(10);

/// Accepts the connections of clients and of other nodes.
pub(super) async fn accept(process: Arc<Process>) {
    let site = &process.node.site;
    while let Some(accepted) = site.endpoint.accept().await {
        match accepted {
            Accepted::Peer(connection) if connection.peer() != site.config.node => {
                let peers = Arc::clone(&process.called_node(connection.log()).site.peers);
                tokio::spawn(async move { peers.serve(connection).await });
            }
            Accepted::Peer(connection) => connection.close(),
            Accepted::Client(connection) => {
                tokio::spawn(serve(Arc::clone(&process), connection));
            }
        }
    }
}

/// Serves a client until its connection or the server ends.
async fn serve(process: Arc<Process>, connection: ClientConnection) {
    let site = &process.node.site;
    let address = connection.remote_addr().to_string();
    let tell = |kind| site.event_sink.emit(Event::new(kind).text("address", address.clone()));
    let Some(client) = process.memory.admit(connection.clone(), &site.event_sink) else {
        tell(EventKind::ClientRefused);
        connection.close("too many clients: try again later");
        return;
    };
    tell(EventKind::ClientConnected);
    let lifetime = lifetime(site.config.connection_lifetime);
    if timeout(lifetime, serve_lanes(&process, &client, &connection)).await.is_err() {
        connection.close("the connection has reached its maximum age: connect again");
    }
    tell(EventKind::ClientGone);
}

async fn serve_lanes(process: &Arc<Process>, client: &Arc<Client>, connection: &ClientConnection) {
    let mut ending = process.node.site.ending.subscribe();
    let log = connection.log();
    let mut wait = LANE_WAIT;
    loop {
        let lane = tokio::select! {
            // Open lanes still get their answers. The connection ends with the endpoint.
            _ = ending.wait_for(|ending| *ending) => return,
            lane = connection.accept() => lane,
        };
        let Ok(lane) = lane else { return };
        let memory = tokio::select! {
            _ = ending.wait_for(|ending| *ending) => return,
            memory = timeout(wait, client.lane()) => memory,
        };
        // Lanes that arrived meanwhile have waited too.
        wait = if memory.is_ok() { LANE_WAIT } else { Duration::ZERO };
        let Ok(memory) = memory else {
            let (mut sender, _) = lane.split();
            let _gone =
                timeout(LANE_WAIT, answer_once(&mut sender, &Response::Failed(busy()))).await;
            continue;
        };
        let process = process.of_log(log);
        let client = Arc::clone(client);
        let connection = connection.clone();
        tokio::spawn(async move {
            let _memory = memory;
            let Ok(_lane) = process.node.site.request_permits.acquire().await else { return };
            if let Err(TransportError::Frame(fault)) = serve_lane(&process, &client, lane).await {
                connection.close(&format!("malformed frame: {fault}"));
            }
        });
    }
}

/// Waits for the next frame and for its memory. `None` if the client has finished.
///
/// The lane must end if there is no memory: its bytes fill the window of the connection, which
/// another lane may need to complete a frame for which it holds memory.
pub(super) async fn receive(
    client: &Client,
    receiver: &mut LaneReceiver,
) -> Result<Result<Option<(Vec<u8>, RequestBudget)>, Failure>, TransportError> {
    let Some(length) = receiver.next_length().await? else { return Ok(Ok(None)) };
    let mut held = pin!(client.request_budget(length));
    let mut held = loop {
        let received = client.connection.received_pieces();
        if let Ok(held) = timeout(STUCK.max(3 * client.connection.round_trip()), &mut held).await {
            break held;
        }
        let is_stuck = client.connection.received_pieces() == received;
        if is_stuck && Arc::strong_count(&client.receiving) > 1 {
            return Ok(Err(busy()));
        }
    };
    let receiving = Arc::clone(&client.receiving);
    loop {
        let part = receiver.receive_part(PART_BYTES);
        if let Some(frame) = client.unless_idle(Holds::Frame, part).await? {
            drop(receiving);
            client.add_records(&mut held, frame.len()).await;
            return Ok(Ok(Some((frame, held))));
        }
    }
}

/// Retryable, because another node may have room.
fn busy() -> Failure {
    failure(Outcome::Retryable, Reason::Busy, "too many requests at once: try again")
}

async fn serve_lane(
    process: &Arc<Process>,
    client: &Arc<Client>,
    lane: Lane,
) -> Result<(), TransportError> {
    let (mut sender, mut receiver) = lane.split();
    if timeout(FIRST_REQUEST_MAX, receiver.next_length()).await.is_err() {
        return Ok(());
    }
    let (mut frame, held) = match receive(client, &mut receiver).await? {
        Ok(Some(first)) => first,
        Ok(None) => return Ok(()),
        Err(busy) => return answer_once(&mut sender, &Response::Failed(busy)).await,
    };
    let format = take_response_format(&mut frame);
    let request = decode_request(&frame).map_err(TransportError::Frame)?;
    drop(frame);
    let Some(log) = process.node.log() else {
        return match without_log(process, &request) {
            Some(response) => answer_once(&mut sender, &response).await,
            None => sender.finish().await,
        };
    };
    let response = match request {
        request @ (Request::Append { .. } | Request::AppendToStreams { .. }) => {
            return appending::serve(log, client, request, held, format, sender, receiver).await;
        }
        Request::Read { from, to, count, min_lsn, visibility, follows } => {
            let wanted = reading::ReadRequest { from, to, count, min_lsn, visibility, follows };
            drop(held);
            reading::response(reading::read(log, client, wanted, &mut sender).await)?
        }
        Request::Streams(request) => {
            drop(held);
            answer_about_streams(process, log, client, &request, &mut sender).await?
        }
        Request::Copy(part) => return copying::serve(log, client, part, &mut sender).await,
        Request::WatchLeader => return watch_leader(log, &mut sender).await,
        Request::NextSequence { producer_id, ack } => {
            let next = while_connected(&sender, log.next_sequence(producer_id, ack)).await?;
            next.map_or_else(Response::Failed, Response::NextSequence)
        }
        Request::Status => status(process),
        Request::Lineages(theirs) => lineages(log, theirs).await,
        Request::ChangeMember(wish) => process.change_member(log, wish).await,
        Request::Promote { dry_run } => log.promote(dry_run).await,
    };
    answer_once(&mut sender, &response).await
}

/// The answer of a node without a log. `None` if it has nothing to tell.
fn without_log(process: &Process, request: &Request) -> Option<Response> {
    if process.is_unknown() {
        let text = format!("there is no log {}", process.node.site.log_number());
        return Some(Response::Failed(failure(Outcome::Final, Reason::Invalid, text)));
    }
    let needs_leader = match request {
        Request::Status => return Some(status(process)),
        Request::Lineages(_) => return Some(Response::Lineages(Lineages::default())),
        Request::WatchLeader => return None,
        Request::Streams(text) => !matches!(serde_json::from_str(text), Ok(StreamRequest::Read(_))),
        Request::Append { .. } | Request::AppendToStreams { .. } | Request::NextSequence { .. } => {
            true
        }
        _ => false,
    };
    let node = &process.node;
    Some(Response::Failed(if needs_leader { node.not_leading() } else { node.no_log() }))
}

fn status(process: &Process) -> Response {
    Response::Json(process.status().to_json().to_string())
}

/// The last answer to a request about streams.
async fn answer_about_streams(
    process: &Arc<Process>,
    log: &Arc<Log>,
    client: &Client,
    request: &str,
    sender: &mut LaneSender,
) -> Result<Response, TransportError> {
    if let Ok(PrefixRequest::ScanPrefix(scan)) = serde_json::from_str(request) {
        let located = while_connected(sender, log.locate(scan, client.read_budget())).await?;
        return Ok(located.map_or_else(Response::from, |located| Response::Json(json(&located))));
    }
    Ok(match serde_json::from_str(request) {
        Ok(StreamRequest::Read(wanted)) => {
            reading::response(reading::read_stream(log, client, wanted, sender).await)?
        }
        Ok(StreamRequest::WatchCommits) => {
            tell_commits(log, sender).await?;
            Response::Failed(log.not_leading())
        }
        Ok(StreamRequest::AddLogs(wish)) => changed(process.add_logs(&wish).await),
        Ok(StreamRequest::SetLog(wish)) => changed(process.set_log(&wish).await),
        Ok(request) => while_connected(sender, log.respond_about_streams(request))
            .await?
            .unwrap_or_else(Response::from),
        Err(error) => match serde_json::from_str::<ClaimRequest>(request) {
            Ok(request) => {
                let asked = log.respond_about_claims(request);
                while_connected(sender, asked).await?.unwrap_or_else(Response::from)
            }
            Err(_) => {
                let text = format!("this version does not know the request: {error}");
                Response::Failed(failure(Outcome::Final, Reason::Invalid, text))
            }
        },
    })
}

fn changed(done: Result<LogChange, Failure>) -> Response {
    done.map_or_else(Response::Failed, |change| Response::Json(json(&change)))
}

/// Tells a follower how far this leader has committed, at once after each commit. The follower has
/// readers that wait.
async fn tell_commits(log: &Log, sender: &mut LaneSender) -> Result<(), TransportError> {
    let mut ending = log.site.ending.subscribe();
    let mut last = None;
    let mut progress = log.ack_progress();
    loop {
        let led = progress.borrow_and_update().led;
        let Some(epoch) = led else { return Ok(()) };
        let lsn = log.committed_lsn();
        if last.replace(lsn) != Some(lsn) {
            let news = Committed { node: log.site.config.node.get(), epoch: epoch.get(), lsn };
            answer(sender, &Response::Json(json(&news))).await?;
        }
        tokio::select! {
            changed = progress.changed() => if changed.is_err() { return Ok(()) },
            _ = ending.wait_for(|ending| *ending) => return Ok(()),
            error = sender.stopped() => return Err(error),
        }
    }
}

/// Sends the leader to a client, now and after each change, until the client disconnects or this
/// node shuts down.
async fn watch_leader(log: &Log, sender: &mut LaneSender) -> Result<(), TransportError> {
    let mut ending = log.site.ending.subscribe();
    let mut leaders = log.leaders();
    loop {
        let led = *leaders.borrow_and_update();
        let address = led.and_then(|(_, node)| log.site.address_of(node));
        if let Some(((epoch, node), address)) = led.zip(address) {
            answer(sender, &Response::Leader { epoch, node, address }).await?;
        }
        tokio::select! {
            changed = leaders.changed() => if changed.is_err() { break },
            _ = ending.wait_for(|ending| *ending) => break,
            error = sender.stopped() => return Err(error),
        }
    }
    sender.finish().await
}

/// Takes what a client knows of the log's lineages, and answers with what this node knows.
async fn lineages(log: &Log, theirs: Lineages) -> Response {
    match log.exchange_lineages(theirs).await {
        Some(known) => Response::Lineages(known),
        None => {
            let text = "this node is shutting down";
            Response::Failed(failure(Outcome::Retryable, Reason::ShuttingDown, text))
        }
    }
}

/// Waits for a result, unless the client disconnects.
pub(super) async fn while_connected<T>(
    sender: &LaneSender,
    doing: impl Future<Output = T>,
) -> Result<T, TransportError> {
    tokio::select! {
        biased;
        done = doing => Ok(done),
        error = sender.stopped() => Err(error),
    }
}

pub(super) async fn answer(
    sender: &mut LaneSender,
    response: &Response,
) -> Result<(), TransportError> {
    sender.send(encode_response(response)).await
}

pub(super) async fn answer_once(
    sender: &mut LaneSender,
    response: &Response,
) -> Result<(), TransportError> {
    answer(sender, response).await?;
    sender.finish().await
}
