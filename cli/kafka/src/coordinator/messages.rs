//! What goes into the coordinator, and what comes out.

use bytes::Bytes;

/// What a coordinator is told at its start.
#[derive(Clone, Debug)]
pub(crate) struct Settings {
    /// A hash of the lineages. Member ids begin with it and a `-`.
    pub(crate) id_prefix: String,
    /// The prefixes from when the cluster had fewer logs. Members with these are adopted too.
    pub(crate) earlier_id_prefixes: Vec<String>,
    /// A random number, so that two coordinators give out different ids.
    pub(crate) id_seed: u64,
    /// How long members of an earlier coordinator are adopted. May be 0.
    pub(crate) adoption_ms: u64,
    /// How long the first rebalance of an empty group waits for a further member.
    pub(crate) initial_delay_ms: u64,
    /// The limit for all groups together.
    pub(crate) memory_bytes_max: usize,
}

/// Names a waiting request. The driver never uses one twice.
pub(crate) type Ticket = u64;

/// Why a request is refused. All but `NoMemory` are named after Kafka's errors.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum GroupError {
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
    NoMemory,
}

/// Who the sender of a request says it is.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MemberRef<'a> {
    pub(crate) group: &'a str,
    pub(crate) member_id: &'a str,
    pub(crate) instance_id: Option<&'a str>,
    pub(crate) generation: i32,
}

/// A JoinGroup request.
#[derive(Clone, Debug)]
pub(crate) struct Join {
    pub(crate) group: String,
    pub(crate) member_id: String,
    pub(crate) instance_id: Option<String>,
    pub(crate) client_id: String,
    pub(crate) client_host: String,
    pub(crate) session_timeout_ms: i32,
    /// If negative, the session timeout applies.
    pub(crate) rebalance_timeout_ms: i32,
    pub(crate) protocol_type: String,
    /// Names with their metadata, the preferred one first.
    pub(crate) protocols: Vec<(String, Bytes)>,
    /// Whether the client understands `Answer::MemberIdRequired`, as from version 4.
    pub(crate) requires_member_id: bool,
    /// Whether the client can lead without assigning, as from version 9.
    pub(crate) can_skip_assignment: bool,
}

/// A SyncGroup request.
#[derive(Clone, Debug)]
pub(crate) struct SyncRequest<'a> {
    pub(crate) member: MemberRef<'a>,
    pub(crate) protocol_type: Option<&'a str>,
    pub(crate) protocol_name: Option<&'a str>,
    /// By member id. Only the leader's count.
    pub(crate) assignments: Vec<(String, Bytes)>,
}

/// A member as its leader sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct JoinedMember {
    pub(crate) member_id: String,
    pub(crate) instance_id: Option<String>,
    pub(crate) metadata: Bytes,
}

/// The answer to a join or a sync.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Answer {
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
pub(crate) struct MemberDescription {
    pub(crate) member_id: String,
    pub(crate) instance_id: Option<String>,
    pub(crate) client_id: String,
    pub(crate) client_host: String,
    pub(crate) metadata: Bytes,
    pub(crate) assignment: Bytes,
}

/// A group in DescribeGroups. The protocol's name is empty unless the group is stable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct GroupDescription {
    /// Kafka's name of the state.
    pub(crate) state: &'static str,
    pub(crate) protocol_type: String,
    pub(crate) protocol_name: String,
    pub(crate) members: Vec<MemberDescription>,
}

/// A group in ListGroups.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct GroupSummary {
    pub(crate) name: String,
    pub(crate) state: &'static str,
    pub(crate) protocol_type: String,
}
