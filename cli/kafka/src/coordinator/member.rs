//! One member of a group: what it said in its join, its timeouts, and its waiting requests.
//!
//! An adopted member is one that an earlier coordinator has admitted. This one knows only its id,
//! and assumes the rest until the member joins again.

use bytes::Bytes;

use super::messages::{GroupError, Join, Ticket};

/// The session timeouts that a member may ask for.
const SESSION_MS_MIN: u64 = 1_000;
const SESSION_MS_MAX: u64 = 1_800_000;
/// A shorter timeout would remove a member before its sync can arrive.
pub(super) const REBALANCE_MS_MIN: u64 = 1_000;
/// Java's defaults, assumed for an adopted member until it joins, unless its id says more.
const ADOPTED_SESSION_MS: u64 = 45_000;
const ADOPTED_REBALANCE_MS: u64 = 300_000;
/// Bounds the work of choosing the protocol that most members prefer. Clients offer a handful.
const PROTOCOLS_MAX: usize = 64;
/// Estimates of what is allocated beside strings and bytes.
const MEMBER_BYTES: usize = 640;
const PROTOCOL_BYTES: usize = 128;

/// What a member said about itself in its last join.
#[derive(Clone, Debug)]
pub(super) struct Profile {
    pub(super) client_id: String,
    pub(super) client_host: String,
    /// The member is removed after this long without a heartbeat.
    pub(super) session_ms: u64,
    /// How long a rebalance waits for the member to join again.
    pub(super) rebalance_ms: u64,
    /// Empty for an adopted member that has not joined, and for one of the new protocol.
    pub(super) protocols: Vec<(String, Bytes)>,
}

impl Profile {
    /// The profile of an adopted member that has not joined.
    pub(super) fn assumed(member_id: &str) -> Profile {
        let session_ms = member_id.rsplit_once('.').and_then(|(_, text)| text.parse().ok());
        let session_ms = session_ms.filter(|ms| (SESSION_MS_MIN..=SESSION_MS_MAX).contains(ms));
        Profile {
            client_id: String::new(),
            client_host: String::new(),
            session_ms: session_ms.unwrap_or(ADOPTED_SESSION_MS),
            rebalance_ms: ADOPTED_REBALANCE_MS,
            protocols: Vec::new(),
        }
    }

    /// Checks a join, and copies from it, so that its frame can be freed.
    pub(super) fn from_join(join: &Join) -> Result<Profile, GroupError> {
        let session_ms = u64::try_from(join.session_timeout_ms).unwrap_or(0);
        if !(SESSION_MS_MIN..=SESSION_MS_MAX).contains(&session_ms) {
            return Err(GroupError::InvalidSessionTimeout);
        }
        if join.protocol_type.is_empty() || !(1..=PROTOCOLS_MAX).contains(&join.protocols.len()) {
            return Err(GroupError::InconsistentProtocol);
        }
        let rebalance_ms = u64::try_from(join.rebalance_timeout_ms).unwrap_or(session_ms);
        let mut protocols = Vec::with_capacity(join.protocols.len());
        for (name, metadata) in &join.protocols {
            protocols.push((name.clone(), Bytes::copy_from_slice(metadata)));
        }
        Ok(Profile {
            client_id: join.client_id.clone(),
            client_host: join.client_host.clone(),
            session_ms,
            rebalance_ms: rebalance_ms.max(REBALANCE_MS_MIN),
            protocols,
        })
    }

    pub(super) fn metadata(&self, protocol: &str) -> Option<&Bytes> {
        self.protocols.iter().find(|(name, _)| name == protocol).map(|(_, metadata)| metadata)
    }

    /// The memory of a member with this profile, without its assignment. Names count again for
    /// each copy that the group may make: of instances, of its leader, and of its protocol.
    pub(super) fn bytes(&self, id: &str, instance_id: Option<&str>) -> usize {
        let mut bytes = MEMBER_BYTES + 3 * id.len() + 2 * instance_id.map_or(0, str::len);
        bytes += self.client_id.len() + self.client_host.len();
        for (name, metadata) in &self.protocols {
            bytes += PROTOCOL_BYTES + 2 * name.len() + metadata.len();
        }
        bytes
    }
}

#[derive(Debug)]
pub(super) struct Member {
    /// Set for a static member, which keeps its place across its restarts.
    pub(super) instance_id: Option<String>,
    pub(super) profile: Profile,
    pub(super) assignment: Bytes,
    /// When its session last began anew.
    pub(super) seen_ms: u64,
    /// The JoinGroup and SyncGroup requests that wait for the other members.
    pub(super) waiting_join: Option<Ticket>,
    pub(super) waiting_sync: Option<Ticket>,
    /// It has not sent a sync in the current generation.
    pub(super) owes_sync: bool,
    /// It comes from an earlier coordinator, and no generation has begun since.
    pub(super) adopted: bool,
    /// It was adopted at some time. An earlier coordinator may have expelled it, so it may hold
    /// records that another member has processed since.
    pub(super) may_be_expelled: bool,
}

impl Member {
    pub(super) fn new(instance_id: Option<String>, profile: Profile, now_ms: u64) -> Member {
        Member {
            instance_id,
            profile,
            assignment: Bytes::new(),
            seen_ms: now_ms,
            waiting_join: None,
            waiting_sync: None,
            owes_sync: false,
            adopted: false,
            may_be_expelled: false,
        }
    }

    /// When its session ends. A member that waits for a response cannot send heartbeats.
    pub(super) fn expiry_ms(&self) -> Option<u64> {
        let waits = self.waiting_join.is_some() || self.waiting_sync.is_some();
        (!waits).then(|| self.seen_ms.saturating_add(self.profile.session_ms))
    }
}
