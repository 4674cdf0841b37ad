//! Serves JoinGroup, SyncGroup, Heartbeat and LeaveGroup: the requests of members of the classic
//! protocol. Each function converts a request for the coordinator, and its result for the client.

use super::{Groups, code_of_result};
use crate::broker::Client;
use crate::coordinator::{GroupResponse, Join, MemberRef, NAME_BYTES_MAX, SyncRequest};
use crate::refusal::Refusal;
use crate::wire::messages::{
    HeartbeatRequest, HeartbeatResponse, JoinGroupRequest, JoinGroupResponse,
    JoinGroupResponseMember, LeaveGroupRequest, LeaveGroupResponse, MemberResponse,
    SyncGroupRequest, SyncGroupResponse,
};
use crate::wire::{ErrorCode, RequestHeader};

/// From this version of JoinGroup on, a new member gets its id before it joins.
const MEMBER_ID_VERSION: i16 = 4;
/// From this version of JoinGroup on, a leader can be told to make no assignments.
const SKIP_ASSIGNMENT_VERSION: i16 = 9;
/// From this version of LeaveGroup on, a request has a list of members.
const MEMBER_LIST_VERSION: i16 = 3;

pub(super) fn report_invalid_name(client: &Client, group: &str) -> Refusal {
    let text = format!(
        "the name of a group must have 1 to {NAME_BYTES_MAX} bytes and no control character: \
         {group:?}"
    );
    client.deny(ErrorCode::INVALID_GROUP_ID, text)
}

impl Groups {
    pub(crate) async fn join(
        &self,
        client: &Client,
        header: &RequestHeader,
        request: JoinGroupRequest,
    ) -> JoinGroupResponse {
        let join = Join {
            group: request.group_id.clone(),
            member_id: request.member_id.clone(),
            instance_id: request.group_instance_id,
            client_id: header.client_id.clone(),
            client_host: format!("/{}", client.peer),
            session_timeout_ms: request.session_timeout_ms,
            rebalance_timeout_ms: request.rebalance_timeout_ms,
            protocol_type: request.protocol_type,
            protocols: request.protocols.into_iter().map(|one| (one.name, one.metadata)).collect(),
            requires_member_id: header.version >= MEMBER_ID_VERSION,
            can_skip_assignment: header.version >= SKIP_ASSIGNMENT_VERSION,
        };
        let response =
            self.handle_and_wait(client, &request.group_id, |coordinator, ticket, now| {
                coordinator.handle_join(ticket, join, now);
            });
        let refused = |error_code, member_id| JoinGroupResponse {
            error_code,
            member_id,
            generation_id: -1,
            ..Default::default()
        };
        match response.await {
            Ok(GroupResponse::Joined {
                generation,
                protocol_type,
                protocol_name,
                leader,
                member_id,
                members,
                skip_assignment,
            }) => {
                let members = members.into_iter().map(|member| JoinGroupResponseMember {
                    member_id: member.member_id,
                    group_instance_id: member.instance_id,
                    metadata: member.metadata,
                });
                JoinGroupResponse {
                    generation_id: generation,
                    protocol_type: Some(protocol_type),
                    protocol_name: Some(protocol_name),
                    leader,
                    skip_assignment,
                    member_id,
                    members: members.collect(),
                    ..Default::default()
                }
            }
            Ok(GroupResponse::MemberIdRequired { member_id }) => {
                refused(ErrorCode::MEMBER_ID_REQUIRED, member_id)
            }
            Ok(_) => refused(ErrorCode::UNKNOWN_SERVER_ERROR, request.member_id),
            Err(code) => {
                if code == ErrorCode::INVALID_GROUP_ID {
                    report_invalid_name(client, &request.group_id);
                }
                refused(code, request.member_id)
            }
        }
    }

    pub(crate) async fn sync(
        &self,
        client: &Client,
        request: SyncGroupRequest,
    ) -> SyncGroupResponse {
        let assignments = request.assignments.into_iter();
        let sync = SyncRequest {
            member: MemberRef {
                group: &request.group_id,
                member_id: &request.member_id,
                instance_id: request.group_instance_id.as_deref(),
                generation: request.generation_id,
            },
            protocol_type: request.protocol_type.as_deref(),
            protocol_name: request.protocol_name.as_deref(),
            assignments: assignments.map(|one| (one.member_id, one.assignment)).collect(),
        };
        let response =
            self.handle_and_wait(client, &request.group_id, |coordinator, ticket, now| {
                coordinator.handle_sync(ticket, sync, now);
            });
        match response.await {
            Ok(GroupResponse::Synced { protocol_type, protocol_name, assignment }) => {
                SyncGroupResponse {
                    protocol_type: Some(protocol_type),
                    protocol_name: Some(protocol_name),
                    assignment,
                    ..Default::default()
                }
            }
            other => {
                let error_code = other.err().unwrap_or(ErrorCode::UNKNOWN_SERVER_ERROR);
                SyncGroupResponse { error_code, ..Default::default() }
            }
        }
    }

    pub(crate) async fn heartbeat(
        &self,
        client: &Client,
        request: HeartbeatRequest,
    ) -> HeartbeatResponse {
        let member = MemberRef {
            group: &request.group_id,
            member_id: &request.member_id,
            instance_id: request.group_instance_id.as_deref(),
            generation: request.generation_id,
        };
        let result = self.handle(client, member.group, |coordinator, now| {
            coordinator.handle_heartbeat(member, now)
        });
        HeartbeatResponse { throttle_time_ms: 0, error_code: code_of_result(result.await) }
    }

    pub(crate) async fn leave(
        &self,
        client: &Client,
        version: i16,
        request: LeaveGroupRequest,
    ) -> LeaveGroupResponse {
        let group = request.group_id.as_str();
        let mut members = Vec::new();
        let result = self.handle(client, group, |coordinator, now| {
            let mut leave = |member_id: &str, instance_id: Option<&str>| {
                coordinator
                    .handle_leave(MemberRef { group, member_id, instance_id, generation: -1 }, now)
            };
            if version < MEMBER_LIST_VERSION {
                return leave(&request.member_id, None);
            }
            for member in request.members {
                let left = leave(&member.member_id, member.group_instance_id.as_deref());
                members.push(MemberResponse {
                    member_id: member.member_id,
                    group_instance_id: member.group_instance_id,
                    error_code: code_of_result(left.map_err(|error| self.code_of(error))),
                });
            }
            Ok(())
        });
        let mut result = result.await;
        if result.is_ok()
            && let Some(term_id) = self.with_term(|term, _| term.id)
        {
            result = self.wait_until_kept(term_id, group, None).await;
        }
        let error_code = code_of_result(result);
        LeaveGroupResponse { throttle_time_ms: 0, error_code, members }
    }
}
