//! The types of the coordinator's settings, requests, responses and errors.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;

/// What a coordinator is told at its start.
#[derive(Clone, Debug)]
pub struct Settings {
    /// A hash of the lineages of the logs, which change at a restore or a rollback. Member ids
    /// begin with it and a `-`, so that a later coordinator recognizes them.
    pub id_prefix: String,
    /// The prefixes from when the cluster had fewer logs. Members with these are adopted too.
    pub earlier_id_prefixes: Vec<String>,
    /// A random number, so that two coordinators give out different ids.
    pub id_seed: u64,
    /// How long members of an earlier coordinator are adopted: accepted although this one does not
    /// know them. May be 0.
    pub adoption_ms: u64,
    /// How long the first rebalance of an empty group waits for a further member.
    pub initial_delay_ms: u64,
    /// The session timeout of the members of the new protocol.
    pub session_ms: u64,
    /// The limit for all groups together.
    pub memory_bytes_max: usize,
}

/// Names a request that waits for its response. The coordinator's caller never uses one twice.
pub type Ticket = u64;

/// Why a request is refused. All but the last three are named after Kafka's errors.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GroupError {
    LoadInProgress,
    IllegalGeneration,
    InconsistentProtocol,
    InvalidGroupId,
    UnknownMemberId,
    InvalidSessionTimeout,
    RebalanceInProgress,
    NonEmptyGroup,
    GroupMaxSizeReached,
    FencedInstanceId,
    FencedMemberEpoch,
    StaleMemberEpoch,
    UnreleasedInstanceId,
    /// The classic members are no plain consumers, so the group cannot get the new protocol.
    NotConvertible,
    TooManyPatterns,
    NoMemory,
}

/// Who the sender of a request says it is.
#[derive(Clone, Copy, Debug)]
pub struct MemberRef<'a> {
    pub group: &'a str,
    pub member_id: &'a str,
    pub instance_id: Option<&'a str>,
    pub generation: i32,
}

/// A JoinGroup request.
#[derive(Clone, Debug)]
pub struct Join {
    pub group: String,
    pub member_id: String,
    pub instance_id: Option<String>,
    pub client_id: String,
    pub client_host: String,
    pub session_timeout_ms: i32,
    /// If negative, the session timeout applies.
    pub rebalance_timeout_ms: i32,
    pub protocol_type: String,
    /// Names with their metadata, the preferred one first.
    pub protocols: Vec<(String, Bytes)>,
    /// Whether the client understands `GroupResponse::MemberIdRequired`, as from version 4.
    pub requires_member_id: bool,
    /// Whether the client can lead without assigning, as from version 9.
    pub can_skip_assignment: bool,
}

/// A SyncGroup request.
#[derive(Clone, Debug)]
pub struct SyncRequest<'a> {
    pub member: MemberRef<'a>,
    pub protocol_type: Option<&'a str>,
    pub protocol_name: Option<&'a str>,
    /// By member id. Only the leader's count.
    pub assignments: Vec<(String, Bytes)>,
}

/// A member as its leader sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinedMember {
    pub member_id: String,
    pub instance_id: Option<String>,
    pub metadata: Bytes,
}

/// The response to a join or a sync.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GroupResponse {
    Joined {
        generation: i32,
        protocol_type: String,
        protocol_name: String,
        leader: String,
        member_id: String,
        /// Empty, except for the leader.
        members: Vec<JoinedMember>,
        /// The leader has replaced a static member, and the assignments stay as they are.
        skip_assignment: bool,
    },
    MemberIdRequired {
        member_id: String,
    },
    Synced {
        protocol_type: String,
        protocol_name: String,
        assignment: Bytes,
    },
    Refused(GroupError),
}

/// A member in DescribeGroups. Metadata and assignment are empty unless the group is stable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberDescription {
    pub member_id: String,
    pub instance_id: Option<String>,
    pub client_id: String,
    pub client_host: String,
    pub metadata: Bytes,
    pub assignment: Bytes,
}

/// A group in DescribeGroups. The protocol's name is empty unless the group is stable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupDescription {
    /// Kafka's name of the state.
    pub state: &'static str,
    pub protocol_type: String,
    pub protocol_name: String,
    /// Only for a group of the new protocol, whose members have no metadata: their topics.
    pub subscribed: Option<BTreeSet<Arc<str>>>,
    pub members: Vec<MemberDescription>,
}

/// A group in ListGroups.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupSummary {
    pub name: String,
    pub state: &'static str,
    pub protocol_type: String,
    pub is_classic: bool,
}
