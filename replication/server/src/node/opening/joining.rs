//! Agrees with the other nodes on the identity of the log, before this node starts. A node with an
//! empty directory *bootstraps*: it creates the log together with the others, or joins theirs. A
//! node with `ServerConfig::adopts` checks whether an operator has recovered the cluster without
//! it, and if so *adopts* the new lineage.
//!
//! A lineage is one history of a log; a recovery or a rollback starts a new one. This file only
//! exchanges the messages. The decisions are in `protocol::bootstrap` and `lineage`.

use std::collections::BTreeSet;
use std::future::pending;
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::time::Duration;

use cairnlog_datadir::lineage::{Adoption, Choice, random, set_aside};
use cairnlog_datadir::lineage_file;
use cairnlog_datadir::storage_error::StorageError;
use cairnlog_protocol::bootstrap::{Bootstrap, Step};
use cairnlog_protocol::divergence::Summary;
use cairnlog_protocol::lineages::Lineages;
use cairnlog_protocol::members::Members;
use cairnlog_protocol::message::Message;
use cairnlog_protocol::node_id::NodeId;
use cairnlog_protocol::rollback_detection::ClusterState;
use tokio::sync::mpsc::{self, UnboundedReceiver};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout, timeout_at};

use super::storage::{NewLog, create, free_bytes, new_lineage_id};
use super::{Opening, founding};
use crate::driver::storage::Storage;
use crate::events::{Event, EventKind};
use crate::node::peers::LogIdentity;
use crate::node::peers::handler::{PeerEvent, PeerHandler};
use crate::node::{ServerError, UNKNOWN_BYTES};

/// If no node reports a newer lineage within this time, a log other than log 1 starts in its
/// current lineage. Log 1 waits indefinitely.
const ADOPTION_TIMEOUT: Duration = Duration::from_secs(30);
/// The pause between two checks of the free space on the disk.
const FREE_SPACE_PAUSE: Duration = Duration::from_secs(5);
const BYTES_PER_MB: u64 = 1_000_000;

/// The log that a node with an empty directory creates.
struct Agreement {
    new_log: NewLog,
    /// Set if a node outside `peer` has the log: the members that it knows.
    members: Option<Members>,
}

impl Opening {
    /// Creates an empty log: either a new log on which all nodes agree, or a replica of the log
    /// that the other nodes already have.
    pub(super) async fn bootstrap(&self) -> Result<Storage, ServerError> {
        let context = &self.node.context;
        self.node.is_empty.store(true, Ordering::Relaxed);
        if context.config.has_other_replicas() {
            self.node.report_waiting_for("the other nodes, to form or join the cluster");
        }
        let mut events = self.receive_peer_events(None);
        let mut ending = context.ending.subscribe();
        let agreement = tokio::select! {
            agreement = self.agree_on_log(&mut events) => Some(agreement?),
            _ = ending.wait_for(|ending| *ending) => None,
        };
        self.node.is_empty.store(false, Ordering::Relaxed);
        // A node that shuts down must not create the log.
        let Some(Agreement { new_log, members }) = agreement else { return pending().await };
        if members.is_some() {
            // The founder must no longer take this node for empty.
            context.peers.refuse_all();
        }
        // If this node may not create a new log, it is about to copy an existing log in full.
        if !self.may_begin {
            self.wait_for_free_space().await;
        }
        // A recovery may have begun while this node waited.
        founding::check_no_recovery(&context.config)?;
        let storage = create(context, new_log).await?;
        let Some(members) = members else { return Ok(storage) };

        // Otherwise all nodes in `peer` would have an empty log without members, and would make
        // themselves the members of a second cluster (FOUNDING-2).
        let state = ClusterState { members, ..ClusterState::default() };
        let saving = spawn_blocking(move || storage.save_cluster_state(&state).map(|_| storage));
        Ok(saving.await.map_err(std::io::Error::other)??)
    }

    /// Lets this task receive the messages of the peers, until the event loop starts.
    fn receive_peer_events(&self, log: Option<LogIdentity>) -> UnboundedReceiver<PeerEvent> {
        let (sender, events) = mpsc::unbounded_channel();
        self.node.context.peers.set_handler(PeerHandler::Joining(sender), log);
        events
    }

    /// Exchanges messages with the peers until this node founds a new log, or learns which log to
    /// join.
    async fn agree_on_log(
        &self,
        events: &mut UnboundedReceiver<PeerEvent>,
    ) -> Result<Agreement, ServerError> {
        let context = &self.node.context;
        let mut configured: BTreeSet<NodeId> = context.config.replicas().collect();
        configured.insert(context.config.node);
        let mut bootstrap = Bootstrap::new(context.config.node, configured);
        let mut is_safe = pin!(founding::wait_until_safe(&self.node, Instant::now()));
        let mut offer: Option<Agreement> = None;
        loop {
            // FOUNDING-4: a node in `peer` may have a later lineage than the node outside.
            if let Some(agreement) = offer.take_if(|_| bootstrap.are_all_empty()) {
                return Ok(agreement);
            }
            let event = tokio::select! {
                biased;
                event = next_event(events) => event,
                () = &mut is_safe, if self.may_begin && bootstrap.is_founder() => {
                    return Ok(Agreement { new_log: self.found()?, members: None });
                }
            };
            let step = match event {
                PeerEvent::Connected(connection) => {
                    connection.send(bootstrap.greeting());
                    continue;
                }
                PeerEvent::Disconnected(peer) => {
                    bootstrap.handle_disconnected(peer);
                    continue;
                }
                PeerEvent::Message { peer, message }
                    if context.config.peers.contains_key(&peer) =>
                {
                    bootstrap.handle_message(peer, &message)
                }
                PeerEvent::Message { message, .. } => {
                    offer = offer_in(*message).or(offer);
                    continue;
                }
            };
            match step {
                Some(Step::Found) if !self.may_begin => {
                    self.node.report_waiting_for("a node that has a replica of this log");
                }
                Some(Step::Join { log_id, lineage_id }) => {
                    return Ok(Agreement { new_log: NewLog { log_id, lineage_id }, members: None });
                }
                Some(Step::Disagrees(peer)) => {
                    let reason = format!(
                        "node {peer}, which has a different list of peers: set the same `peer` \
                         list on all nodes"
                    );
                    self.node.report_waiting_for(&reason);
                }
                Some(Step::Found) | None => {}
            }
        }
    }

    /// Chooses the ids of a new log, and sends them to the other nodes.
    fn found(&self) -> Result<NewLog, ServerError> {
        let context = &self.node.context;
        let log_id = match context.config.engine.log_id {
            Some(configured_id) => configured_id,
            None => random()?,
        };
        let lineage_id = new_lineage_id(&context.config)?;
        context.peers.broadcast(&Message::Found { log_id, lineage_id });
        Ok(NewLog { log_id, lineage_id })
    }

    /// Waits until the disk has space for a replica of the log. If the disk of this log is not
    /// mounted, its directory is on the disk of log 1, which the replica must not fill.
    async fn wait_for_free_space(&self) {
        let context = &self.node.context;
        let mut ending = context.ending.subscribe();
        loop {
            let needed_bytes = self.largest_replica_bytes().await;
            let free_bytes = free_bytes(&context.config.directory);
            if needed_bytes.is_some_and(|needed_bytes| needed_bytes <= free_bytes) {
                return;
            }
            self.node.report_waiting_for(&format!(
                "{} MB of free space in {}, which has only {} MB: mount the log's disk, or free \
                 some space",
                needed_bytes.unwrap_or(0) / BYTES_PER_MB,
                context.config.directory.display(),
                free_bytes / BYTES_PER_MB
            ));
            let is_shutting_down =
                timeout(FREE_SPACE_PAUSE, ending.wait_for(|ending| *ending)).await.is_ok();
            if is_shutting_down {
                // A node that shuts down must not create the log.
                pending::<()>().await;
            }
        }
    }

    /// The size of the largest replica on another node. `None` if no node reports a size.
    async fn largest_replica_bytes(&self) -> Option<u64> {
        let context = &self.node.context;
        let mut largest = None;
        for replica in context.config.other_replicas() {
            if let Some(address) = context.address_of(replica)
                && let Ok(Some(bytes)) = self.node.copied_bytes(&address).await
                && bytes > UNKNOWN_BYTES
            {
                largest = Some(bytes.max(largest.unwrap_or(0)));
            }
        }
        largest
    }

    /// Learns from all other nodes whether one has continued this log in a later lineage. If so,
    /// moves the directory aside, and creates an empty log of that lineage.
    pub(super) async fn adopt(&self, storage: Storage) -> Result<Storage, ServerError> {
        let context = &self.node.context;
        let summary = storage.summary();
        self.node.report_waiting_for(
            "all other nodes, to check whether they have formed a new cluster without this node",
        );
        let own_log = LogIdentity { log_id: summary.log_id, directory: summary.incarnation };
        let mut events = self.receive_peer_events(Some(own_log));
        let deadline = Instant::now() + ADOPTION_TIMEOUT;
        let stored = lineage_file::load(&context.config.directory);
        let mut adoption = Adoption::new(&summary, &stored);
        let greeting = greeting_of_adopter(context.log_number(), &summary, stored);

        let lineage_id = loop {
            let event = if context.log_number() == 1 {
                next_event(&mut events).await
            } else {
                match timeout_at(deadline, events.recv()).await {
                    Ok(Some(event)) => event,
                    // The node was abandoned, and must not start.
                    Ok(None) => pending().await,
                    // No node has reported a newer lineage. Start anyway, because the log may need
                    // this node for its majority.
                    Err(_) => return Ok(storage),
                }
            };
            let (peer, message) = match event {
                PeerEvent::Connected(connection) => {
                    connection.send(greeting.clone());
                    continue;
                }
                PeerEvent::Disconnected(peer) => {
                    adoption.handle_disconnected(peer);
                    continue;
                }
                PeerEvent::Message { peer, message } => (peer, message),
            };
            let Some((lineage_id, lineages)) = lineages_in(*message) else { continue };
            adoption.handle_lineages(peer, lineage_id, &lineages);

            match adoption.choose(context.config.other_replicas()) {
                Choice::Join(lineage_id) => break lineage_id,
                Choice::Stay => return Ok(storage),
                Choice::GiveWay(lineages) => {
                    let lineage_id = summary.lineage_id;
                    context.peers.send(peer, Message::Lineages { lineage_id, lineages });
                }
                Choice::Wait if adoption.is_foreign(peer) => {
                    context.event_sink.emit(Event::new(EventKind::PeerIsStrange).node(peer));
                }
                Choice::Wait => {}
            }
        };

        let new_log = NewLog { log_id: summary.log_id, lineage_id };
        let storage = self.replace_log(storage, new_log).await?;
        lineage_file::save(&context.config.directory, &adoption.lineages)?;
        Ok(storage)
    }

    /// Closes a log, moves its directory aside, and creates an empty log instead.
    async fn replace_log(&self, old: Storage, new_log: NewLog) -> Result<Storage, ServerError> {
        let context = &self.node.context;
        let identity = old.identity();
        old.close().map_err(StorageError::from)?;
        let moved_to = set_aside(&context.config.directory, &identity)?.display().to_string();
        context.event_sink.emit(Event::new(EventKind::SetAside).text("directory", moved_to));
        create(context, new_log).await
    }
}

/// Receives the next event. If the channel has closed, the node was abandoned after a failure and
/// must not start, so this function never returns.
async fn next_event(events: &mut UnboundedReceiver<PeerEvent>) -> PeerEvent {
    match events.recv().await {
        Some(event) => event,
        None => pending().await,
    }
}

/// The first message of a node with `adopt`. An empty node joins the lineage of any summary, so
/// this node sends none if its lineage may be given up (FOUNDING-5).
///
/// A further log is always in doubt, because only log 1 stores a replacement. Log 1 has to send its
/// summary unless it knows better: it waits for all nodes, and an empty one responds only after it
/// has joined.
fn greeting_of_adopter(log_number: u32, summary: &Summary, stored: Lineages) -> Message {
    let lineage_id = summary.lineage_id;
    if stored.is_given_up(lineage_id) {
        Message::Lineages { lineage_id, lineages: stored }
    } else if log_number > 1 {
        Message::Lineages { lineage_id, lineages: Lineages::of(summary) }
    } else {
        Message::Hello { summary: summary.clone(), wants_summary: false }
    }
}

/// The log of a node outside `peer`, if this message shows that it belongs to a formed cluster.
fn offer_in(message: Message) -> Option<Agreement> {
    let Message::Hello { summary, .. } = message else { return None };
    let new_log = NewLog { log_id: summary.log_id, lineage_id: summary.lineage_id };
    (!summary.members.is_empty()).then_some(Agreement { new_log, members: Some(summary.members) })
}

/// The lineage of the sender of a message, and the lineages that it knows.
fn lineages_in(message: Message) -> Option<(u128, Lineages)> {
    match message {
        Message::Hello { summary, .. } => Some((summary.lineage_id, Lineages::of(&summary))),
        Message::Lineages { lineage_id, lineages } => Some((lineage_id, lineages)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// FOUNDING-5.
    #[test]
    fn a_further_log_that_may_adopt_reports_its_lineage_but_is_not_joined() {
        let [adopter, empty] = [2, 3].map(|number| NodeId::new(number).unwrap());
        let summary = Summary::empty(5);
        for (log_number, is_joined) in [(1, true), (2, false)] {
            let greeting = greeting_of_adopter(log_number, &summary, Lineages::default());
            let mut bootstrap = Bootstrap::new(empty, [adopter, empty].into());
            assert_eq!(bootstrap.handle_message(adopter, &greeting).is_some(), is_joined);
            assert_eq!(lineages_in(greeting), Some((summary.lineage_id, Lineages::of(&summary))));
        }
    }
}
