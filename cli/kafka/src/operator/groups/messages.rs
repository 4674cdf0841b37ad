//! The requests about groups, and their responses.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::operator::Request;

/// Lists the groups.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ListGroups {}

impl Request for ListGroups {
    const NAME: &'static str = "list_groups";
    const FOR_LEADER: bool = true;
    type Response = GroupList;
}

/// Describes a group, with its members and offsets.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DescribeGroup {
    /// The name of the group.
    pub group: String,
}

impl Request for DescribeGroup {
    const NAME: &'static str = "describe_group";
    const FOR_LEADER: bool = true;
    type Response = GroupReport;
}

/// Lists only the Kafka clients in a group.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ListMembers {
    /// The name of the group.
    pub group: String,
}

impl Request for ListMembers {
    const NAME: &'static str = "list_members";
    const FOR_LEADER: bool = true;
    type Response = Vec<GroupMember>;
}

/// Moves the offsets of a group that has no Kafka clients as members.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SeekGroup {
    /// The name of the group.
    pub group: String,
    /// Where the group continues.
    pub to: SeekTarget,
    /// Only these topics and `streams`. If both are empty, all in which the group has offsets.
    #[serde(default)]
    pub topics: Vec<String>,
    /// Only these streams and `topics`.
    #[serde(default)]
    pub streams: Vec<String>,
    /// The offsets that a dry run has shown, by stream. They take precedence over `to`, whose place
    /// may have moved since.
    #[serde(default)]
    pub offsets: BTreeMap<String, u64>,
    /// Reports the change without making it.
    #[serde(default)]
    pub is_dry_run: bool,
}

impl Request for SeekGroup {
    const NAME: &'static str = "seek_group";
    const FOR_LEADER: bool = true;
    type Response = GroupChange;
}

/// Deletes the offsets of a group. If it has Kafka clients as members, the request must name topics
/// or streams to which they have not subscribed.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DeleteGroup {
    /// The name of the group.
    pub group: String,
    /// Only these topics and `streams`. If both are empty, all in which the group has offsets.
    #[serde(default)]
    pub topics: Vec<String>,
    /// Only these streams and `topics`.
    #[serde(default)]
    pub streams: Vec<String>,
}

impl Request for DeleteGroup {
    const NAME: &'static str = "delete_group";
    const FOR_LEADER: bool = true;
    type Response = GroupChange;
}

/// Reports what a [`DeleteGroup`] would delete. It is a request of its own, so that no server can
/// mistake it for a deletion.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PreviewDeleteGroup(pub DeleteGroup);

impl Request for PreviewDeleteGroup {
    const NAME: &'static str = "preview_delete_group";
    const FOR_LEADER: bool = true;
    type Response = GroupChange;
}

/// A place in each stream of a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SeekTarget {
    /// The oldest record.
    Start,
    /// After the newest record.
    End,
    /// This offset, or the nearest one that the stream has.
    Offset(u64),
    /// The first record with this or a later timestamp, or else the end.
    TimeMs(u64),
}

/// The response to [`ListGroups`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct GroupList {
    /// The greatest lag comes first.
    pub groups: Vec<GroupRow>,
    /// The number of entries that did not fit into the list.
    pub omitted: usize,
    /// Why the members of Kafka groups are missing, if they are.
    pub unknown_members: Option<String>,
}

/// A group in a list.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct GroupRow {
    /// Its name.
    pub name: String,
    /// Kafka's name of the state, `Working` if workers hold claims, or `Unknown`.
    pub state: String,
    /// The number of its Kafka clients, or of the claims of its workers.
    pub members: usize,
    /// The number of streams that it reads.
    pub streams: usize,
    /// The records that it has not processed, in all streams.
    pub lag: u64,
    /// The time of the last commit, in milliseconds since 1970.
    pub commit_ms: Option<u64>,
}

/// The response to [`DescribeGroup`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct GroupReport {
    /// Its name.
    pub name: String,
    /// Kafka's name of the state, `Working` if workers hold claims, or `Unknown`.
    pub state: String,
    /// The records that it has not processed, in all streams.
    pub lag: u64,
    /// Its Kafka clients, and a member for each claim of a worker.
    pub members: Vec<GroupMember>,
    /// In the order of the streams. If some do not fit, those with the least lag are left out.
    pub offsets: Vec<GroupOffset>,
    /// The number of entries that did not fit into the list.
    pub omitted: usize,
    /// Why the members of Kafka groups are missing, if they are.
    pub unknown_members: Option<String>,
}

/// A Kafka client in a group, or the claim of a worker.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct GroupMember {
    /// The id from the coordinator, or a description of the claim.
    pub id: String,
    /// The `group.instance.id` of a static member.
    pub instance_id: Option<String>,
    /// Its `client.id`. Empty for a worker.
    pub client_id: String,
    /// Its IP address. Empty for a worker.
    pub host: String,
    /// The streams that are assigned to it.
    pub streams: Vec<String>,
}

/// The progress of a group in one stream.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct GroupOffset {
    /// The name of the stream.
    pub stream: String,
    /// Its topic, if it was created as a partition.
    pub topic: Option<String>,
    /// Its number in that topic.
    pub partition: Option<i32>,
    /// What the group has committed.
    pub offset: Option<i64>,
    /// The offset of the oldest record.
    pub start: u64,
    /// The offset after the newest record.
    pub end: u64,
    /// The records that the group has not processed: all, if it has no offset.
    pub lag: u64,
    /// The time of the last commit, in milliseconds since 1970.
    pub commit_ms: Option<u64>,
    /// The id of the member that reads the stream.
    pub member: Option<String>,
}

/// The response to [`SeekGroup`] and [`DeleteGroup`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct GroupChange {
    /// One entry for each stream.
    pub offsets: Vec<OffsetChange>,
    /// In a dry run, why the change itself would be refused at present.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refusal: Option<String>,
    /// The number of entries that did not fit into the list.
    pub omitted: usize,
}

/// The change of a group in one stream.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct OffsetChange {
    /// The name of the stream.
    pub stream: String,
    /// Its topic, if it is a partition.
    pub topic: Option<String>,
    /// Its number in that topic.
    pub partition: Option<i32>,
    /// The offset that the group had.
    pub before: Option<i64>,
    /// The offset that it has now.
    pub after: Option<u64>,
}
