//! Serves ConsumerGroupHeartbeat, the only request with which a member of the new protocol
//! (KIP-848) joins, stays in and leaves its group.
//!
//! The request is checked, and passed to the coordinator. The response, which may have a new
//! assignment, waits until the change of the group is stored.

use cairnlog_server::frontend::Permission;

use super::Groups;
use super::members::report_invalid_name;
use crate::broker::Client;
use crate::coordinator::{
    Assignor, GroupError, Heartbeat, HeartbeatOutcome, JOIN_EPOCH, MEMBER_TOPICS_MAX, MEMBERS_MAX,
    PatternState, SUSPEND_EPOCH, TopicName, WAITING_INTERVAL_MS, compile_pattern,
};
use crate::names::stream_of_topic;
use crate::refusal::Refusal;
use crate::wire::messages::{
    AssignedPartitions, ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse,
    HeartbeatAssignment,
};
use crate::wire::{ErrorCode, RequestHeader};

/// From this version on, clients choose their member ids.
const OWN_ID_VERSION: i16 = 1;

/// What is wrong with a request, whatever its group is like.
fn flaw_of(version: i16, request: &ConsumerGroupHeartbeatRequest) -> Option<String> {
    let is_join = request.member_epoch == JOIN_EPOCH;
    let has_subscription =
        request.subscribed_topic_names.is_some() || request.subscribed_topic_regex.is_some();
    let topic_count = request.subscribed_topic_names.as_ref().map_or(0, Vec::len);
    let flaw = if request.group_id.is_empty() {
        "the group id is empty"
    } else if request.member_id.is_empty() && (!is_join || version >= OWN_ID_VERSION) {
        "the member id is empty"
    } else if request.instance_id.as_deref() == Some("") {
        "the instance id is empty"
    } else if request.member_epoch < SUSPEND_EPOCH {
        "the member epoch is invalid"
    } else if is_join && request.rebalance_timeout_ms < 0 {
        "a join needs a rebalance timeout"
    } else if is_join && !has_subscription {
        "a join needs topics or a pattern"
    } else if is_join && request.topic_partitions.as_ref().is_some_and(|list| !list.is_empty()) {
        "a member that joins cannot have partitions"
    } else if topic_count > MEMBER_TOPICS_MAX {
        return Some(format!("a member subscribes to at most {MEMBER_TOPICS_MAX} topics"));
    } else {
        return None;
    };
    Some(flaw.to_owned())
}

/// Checks the fields and the client's permissions, and converts the request for the coordinator.
fn check_request(
    client: &Client,
    header: &RequestHeader,
    request: ConsumerGroupHeartbeatRequest,
) -> Result<Heartbeat, Refusal> {
    client.check_group(&request.group_id)?;
    if let Some(flaw) = flaw_of(header.version, &request) {
        return Err(client.deny(ErrorCode::INVALID_REQUEST, flaw));
    }
    let mut heartbeat = Heartbeat {
        group: request.group_id,
        member_id: request.member_id,
        epoch: request.member_epoch,
        instance_id: request.instance_id,
        ..Heartbeat::default()
    };
    // A member can always leave.
    if heartbeat.epoch < JOIN_EPOCH {
        return Ok(heartbeat);
    }

    if let Some(name) = request.server_assignor {
        let Some(assignor) = Assignor::named(&name) else {
            let text = format!("there is no assignor {name:?}: use `uniform` or `range`");
            return Err(client.deny(ErrorCode::UNSUPPORTED_ASSIGNOR, text));
        };
        heartbeat.assignor = Some(assignor);
    }
    if let Some(names) = request.subscribed_topic_names {
        // No topic has an invalid name, which the client learns from Metadata.
        for stream in names.iter().filter_map(|name| stream_of_topic(name).ok()) {
            client.check(Permission::Read, &stream)?;
        }
        heartbeat.topics = Some(names.into_iter().map(TopicName::from).collect());
    }
    // The partitions that the member says it has, each as the id of its topic and its index.
    let listed = request.topic_partitions.map(|topics| {
        let by_topic =
            topics.iter().map(|topic| topic.partitions.iter().map(|n| (topic.topic_id, *n)));
        by_topic.flatten().collect()
    });
    Ok(Heartbeat {
        rack_id: request.rack_id,
        client_id: header.client_id.clone(),
        client_host: format!("/{}", client.peer),
        rebalance_ms: u64::try_from(request.rebalance_timeout_ms).ok(),
        pattern: request.subscribed_topic_regex,
        listed,
        ..heartbeat
    })
}

fn may_read(client: &Client, topic: &str) -> bool {
    stream_of_topic(topic).is_ok_and(|stream| client.may(Permission::Read, &stream))
}

impl Groups {
    pub(crate) async fn consumer_heartbeat(
        &self,
        client: &Client,
        header: &RequestHeader,
        request: ConsumerGroupHeartbeatRequest,
    ) -> ConsumerGroupHeartbeatResponse {
        let outcome = async {
            self.pass_to_coordinator(client, check_request(client, header, request)?).await
        };
        match outcome.await {
            Ok(outcome) => {
                let assignment = outcome.assignment.map(|topics| {
                    let topics = topics.into_iter();
                    let topics = topics.map(|one| AssignedPartitions {
                        topic_id: one.id,
                        partitions: one.indices,
                    });
                    HeartbeatAssignment { topic_partitions: topics.collect() }
                });
                ConsumerGroupHeartbeatResponse {
                    member_id: Some(outcome.member_id),
                    member_epoch: outcome.epoch,
                    heartbeat_interval_ms: outcome.interval_ms,
                    assignment,
                    ..Default::default()
                }
            }
            Err(Refusal { code, text }) => ConsumerGroupHeartbeatResponse {
                error_code: code,
                error_message: Some(text).filter(|text| !text.is_empty()),
                ..Default::default()
            },
        }
    }

    /// Adds the topics that the member's pattern matches, lets the coordinator decide, and waits
    /// until its change is stored.
    async fn pass_to_coordinator(
        &self,
        client: &Client,
        mut request: Heartbeat,
    ) -> Result<HeartbeatOutcome, Refusal> {
        let without_text = |code| Refusal::new(code, "");
        // `matching` matches a new pattern in the background. Until then, the member asks more
        // often.
        let mut awaits_matches = false;
        match self.with_term(|term, _| term.coordinator.pattern_state(&request)) {
            None | Some(PatternState::None) => {}
            Some(PatternState::Matched(all)) => {
                let readable = all.iter().filter(|topic| may_read(client, topic));
                let matches = request.matches.insert(readable.cloned().collect());
                if matches.len() > MEMBER_TOPICS_MAX {
                    self.broker.warn(format!(
                        "a pattern in the Kafka group {:?} matches more than {MEMBER_TOPICS_MAX} \
                         topics, so the others are not read",
                        request.group
                    ));
                }
            }
            Some(PatternState::Unmatched) => awaits_matches = true,
            Some(PatternState::New) => {
                compile_pattern(request.pattern.as_deref().unwrap_or_default())
                    .map_err(|text| client.deny(ErrorCode::INVALID_REGULAR_EXPRESSION, text))?;
                awaits_matches = true;
            }
        }

        let handled = self.with_lease(|term, now_ms| {
            (term.id, term.coordinator.handle_consumer_heartbeat(&request, now_ms))
        });
        let (term_id, outcome) = handled.await.map_err(without_text)?;
        let mut outcome = outcome.map_err(|error| self.refusal_of(client, &request, error))?;
        self.wait_until_kept(term_id, &request.group, Some(outcome.change))
            .await
            .map_err(without_text)?;
        if awaits_matches {
            outcome.interval_ms = outcome.interval_ms.min(WAITING_INTERVAL_MS);
        }
        Ok(outcome)
    }

    /// Adds a message to the errors that a user can act on.
    fn refusal_of(&self, client: &Client, request: &Heartbeat, error: GroupError) -> Refusal {
        let code = self.code_of(error);
        let group = &request.group;
        match error {
            GroupError::InvalidGroupId => report_invalid_name(client, group),
            GroupError::NotConvertible => client.deny(
                code,
                format!(
                    "the group {group:?} cannot change to the new protocol while it runs: its \
                     members are no consumers, or their assignor sends them data of its own"
                ),
            ),
            GroupError::UnreleasedInstanceId => client.deny(
                code,
                format!("a running member of the group {group:?} has the same instance id"),
            ),
            GroupError::GroupMaxSizeReached => {
                client.deny(code, format!("the group {group:?} has {MEMBERS_MAX} members already"))
            }
            _ => Refusal::new(code, ""),
        }
    }
}
