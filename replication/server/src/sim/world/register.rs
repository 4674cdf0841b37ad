//! The simulated register, an external store. Its content is always correct. It may be slow or
//! unreachable for some nodes, and its responses may be lost.
//!
//! Also tracks which directories are members, which fault injection needs to know.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::mpsc::Sender;
use std::time::Duration;

use cairnlog_engine::answers::Epoch;
use cairnlog_engine::replica::{LeaderId, Promise};
use cairnlog_protocol::grant::{ActivationResult, EpochGrant, EpochRequest};
use cairnlog_protocol::members::Members;
use cairnlog_protocol::node::Node;
use cairnlog_protocol::node_id::NodeId;
use cairnlog_protocol::register::Register as Content;

use super::{Event, NodeEvent, Work, World};
use crate::driver::node_status::RegisterState;
use crate::driver::register_client::RegisterClient;
use crate::sim::Broken;

/// The longest usual delay of a request or a response.
const DELAY_MS_MAX: u64 = 40;
/// The share of requests and responses that may take much longer.
const SLOW_PER_MILLE: u64 = 50;
const SLOW_DELAY_MS_MAX: u64 = 3000;
/// The share of requests whose response is lost.
const LOST_PER_MILLE: u64 = 60;
/// The share of disturbances that reconnect all nodes, instead of disconnecting one.
const RECONNECT_PER_MILLE: u64 = 400;
/// The id of the log in the register.
const LOG_ID: u128 = 1;

/// The register, and which nodes can reach it.
#[derive(Debug, Default)]
pub(super) struct Register {
    /// The number of changes.
    version: u64,
    content: Content,
    /// The node that each epoch was granted to.
    grants: BTreeMap<Epoch, NodeId>,
    /// The nodes that get no responses.
    disconnected: BTreeSet<NodeId>,
    /// Whether each request and response arrives, after 1 ms.
    is_reliable: bool,
    /// The responses to this many further changes of the members are lost.
    pub(super) changes_without_response: u64,
}

/// A request to the register. To acquire an epoch, a node reads the register and then replaces it.
/// `number` identifies that attempt in the event loop.
#[derive(Debug)]
pub(super) enum RegisterRequest {
    Read {
        number: u64,
        request: EpochRequest,
        leader: LeaderId,
    },
    /// Replaces the content if the register still has this version.
    CompareAndSet {
        number: u64,
        content: Box<Content>,
        version: u64,
    },
    /// Marks an epoch as active.
    Activate(Epoch),
}

/// Queues the requests of an event loop.
pub(super) struct SimRegisterClient {
    pub(super) leader: LeaderId,
    pub(super) requests: Sender<RegisterRequest>,
}

impl RegisterClient for SimRegisterClient {
    fn observe_node(&mut self, _: &Node, _: u64) -> bool {
        false
    }

    fn acquire_epoch(&self, number: u64, request: EpochRequest, _: Promise, _: Duration) {
        // Sending fails only if the process has ended.
        let _ = self.requests.send(RegisterRequest::Read { number, request, leader: self.leader });
    }

    fn activate(&self, epoch: Epoch, _: Duration) {
        let _ = self.requests.send(RegisterRequest::Activate(epoch));
    }

    fn state(&self) -> (RegisterState, Option<u64>) {
        Default::default()
    }
}

impl Register {
    #[cfg(test)]
    pub(super) fn reliable() -> Register {
        Register { is_reliable: true, ..Register::default() }
    }

    /// Whether a single node may have committed records.
    pub(super) fn has_sole_member(&self) -> bool {
        self.content.sets.iter().any(|members| members.len() == 1)
    }

    pub(super) fn reconnect_all(&mut self) {
        self.disconnected.clear();
    }
}

impl World {
    fn register_mut(&mut self) -> &mut Register {
        self.register.as_mut().expect("only a run with a register has requests to it")
    }

    /// When a request or a response that is sent now arrives.
    fn pick_register_arrival_ms(&mut self) -> u64 {
        if self.register_mut().is_reliable {
            return self.now_ms + 1;
        }
        let is_slow = self.random.per_mille(SLOW_PER_MILLE);
        self.now_ms + self.random.below(if is_slow { SLOW_DELAY_MS_MAX } else { DELAY_MS_MAX })
    }

    pub(super) fn send_to_register(
        &mut self,
        node: NodeId,
        process: u64,
        request: RegisterRequest,
    ) {
        let arrival_ms = self.pick_register_arrival_ms();
        self.schedule(arrival_ms, Event::Register { node, process, request });
    }

    /// Handles the request of a process, which may have ended meanwhile.
    pub(super) fn handle_register_request(
        &mut self,
        node: NodeId,
        process: u64,
        request: RegisterRequest,
    ) {
        self.trace(node, || format!("asks the register: {request:?}"));
        let may_be_lost = !self.is_healed() && !self.register_mut().is_reliable;
        let is_lost = (may_be_lost && self.random.per_mille(LOST_PER_MILLE))
            || self.register_mut().disconnected.contains(&node);
        self.report.faults += u64::from(is_lost);

        let response = match request {
            RegisterRequest::Read { number, .. } if is_lost => {
                NodeEvent::EpochResponse { number, grant: EpochGrant::NoResponse }
            }
            RegisterRequest::Read { number, request, leader } => {
                let register = self.register_mut();
                let version = register.version;
                match register.content.claimed(LOG_ID, leader, &request) {
                    Ok(content) => {
                        let content = Box::new(content);
                        let request = RegisterRequest::CompareAndSet { number, content, version };
                        return self.send_to_register(node, process, request);
                    }
                    Err(refusal) => NodeEvent::EpochResponse { number, grant: refusal },
                }
            }
            RegisterRequest::CompareAndSet { number, content, version } => {
                let unanswered = &mut self.register_mut().changes_without_response;
                let is_unanswered = content.sets.members.since == content.epoch && *unanswered > 0;
                *unanswered -= u64::from(is_unanswered);
                let is_lost = is_lost || is_unanswered;
                // If the response is lost, the node has the epoch without knowing it.
                let grant = self.compare_and_set(node, *content, version);
                NodeEvent::EpochResponse {
                    number,
                    grant: if is_lost { EpochGrant::NoResponse } else { grant },
                }
            }
            RegisterRequest::Activate(epoch) => {
                let result = if is_lost { ActivationResult::Unknown } else { self.activate(epoch) };
                NodeEvent::Activated { epoch, result }
            }
        };
        let arrival_ms = self.pick_register_arrival_ms();
        let work = Work::Receive(Box::new(response));
        self.schedule(arrival_ms, Event::Work { node, process, work });
    }

    fn compare_and_set(&mut self, node: NodeId, content: Content, version: u64) -> EpochGrant {
        let register = self.register_mut();
        if register.version != version {
            return EpochGrant::NoResponse;
        }
        let epoch = content.epoch;
        let sets = content.sets.clone();
        register.version += 1;
        register.content = content;
        register.grants.insert(epoch, node);

        self.report.given += 1;
        self.report.changed += u64::from(sets.members.since == epoch);
        let has_late_node = self.machines.keys().any(|id| sets.members.has_placeholder(*id));
        self.compaction_report.epochs_with_late_nodes += u64::from(has_late_node);
        self.later_members.extend(sets.iter().flat_map(|members| members.directories.values()));
        EpochGrant::Granted(epoch, sets)
    }

    fn activate(&mut self, epoch: Epoch) -> ActivationResult {
        let register = self.register_mut();
        if register.content.epoch != epoch {
            return ActivationResult::Superseded;
        }
        register.version += 1;
        register.content = register.content.activated();
        let members = register.content.sets.members.clone();
        self.handle_active_members(&members);
        ActivationResult::Active
    }

    /// Without a register, the members change when a leader starts an epoch.
    pub(super) fn record_members(&mut self, id: NodeId) {
        let node = self.running(id).node();
        if self.register.is_some() || !node.leads() {
            return;
        }
        let members = node.settings.members.clone();
        if node.has_committed() {
            self.handle_active_members(&members);
        }
        self.later_members.extend(members.directories.values());
    }

    /// A new or readmitted directory votes from an active epoch on. Its node is then no longer
    /// lost, so that another one may lose its directory.
    fn handle_active_members(&mut self, members: &Members) {
        self.lost.retain(|id| {
            let is_voter = members.counts(*id, self.machines[id].incarnation);
            // The others may not have noticed yet that the directory is an older copy.
            let is_unnoticed_copy = self
                .restored
                .get(id)
                .is_some_and(|incarnation| members.directories.get(id) == Some(incarnation));
            !is_voter || is_unnoticed_copy
        });
    }

    /// Whether the directory of a node may vote: it is or was a member.
    pub(super) fn was_ever_member(&self, id: NodeId) -> bool {
        let incarnation = self.machines[&id].incarnation;
        self.later_members.contains(&incarnation) || self.first_members.counts(id, incarnation)
    }

    /// With a register, checks that the register granted the leader's epoch.
    pub(super) fn check_granted(&self, id: NodeId, epoch: Epoch) -> Result<(), Broken> {
        match &self.register {
            Some(register) if register.grants.get(&epoch) != Some(&id) => {
                Err(Broken(format!("node {id} leads epoch {epoch}, which it was not granted")))
            }
            _ => Ok(()),
        }
    }

    /// Disconnects a node from the register, or reconnects all.
    pub(super) fn disturb_register(&mut self, id: NodeId) {
        let Some(register) = &mut self.register else { return };
        if self.random.per_mille(RECONNECT_PER_MILLE) {
            register.reconnect_all();
        } else {
            register.disconnected.insert(id);
        }
    }
}
