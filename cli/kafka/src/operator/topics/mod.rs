//! The requests of operators about topics, and their responses. `handlers` serves them.

pub(super) mod handlers;
mod markers;
mod prediction;
pub(super) mod preview;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::preview::Preview;
use super::request::Request;
use super::transactions::TransactionReport;
use crate::configs::Configs;

/// Lists the topics that the client may read, by name.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ListTopics {
    /// The beginning of their names.
    #[serde(default)]
    pub prefix: String,
}

/// Describes a topic that the client may read.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DescribeTopic {
    /// Its name.
    pub topic: String,
}

/// Creates, changes or deletes a topic that the client may manage.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ChangeTopic {
    /// Its name.
    pub topic: String,
    /// What to do.
    pub change: TopicChange,
}

/// Finds what a change would do to a topic that the client may manage, or why it would be
/// refused. It is a request of its own, because a server of 0.1.5 would ignore a new field.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PreviewTopic(pub ChangeTopic);

/// Finds what [`TopicChange::Trim`] would delete from a topic that the client may read or manage.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PreviewTrim {
    /// Its name.
    pub topic: String,
    /// The first record that stays.
    pub before: TrimPoint,
    /// Empty for all partitions.
    pub partitions: Vec<i32>,
}

/// What a trim would do.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct TrimPreview {
    /// The first offset that stays, by the stream of each partition that loses records.
    pub first_kept: BTreeMap<String, u64>,
    /// A sentence for each further consequence, such as an aborted transaction.
    pub warnings: Vec<String>,
}

/// One atomic change of all partitions.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum TopicChange {
    /// Creates the topic, or the missing partitions of a half-deleted one.
    Create {
        /// `None` for the server's default.
        partitions: Option<i32>,
        /// By Kafka's names.
        settings: BTreeMap<String, String>,
    },
    /// Changes those of these settings that differ from the reported ones. They have Kafka's names,
    /// and `None` restores the default.
    Configure(BTreeMap<String, Option<String>>),
    /// Like `Configure`, but also gives all partitions the values that are reported already.
    Force(BTreeMap<String, Option<String>>),
    /// Adds partitions, until there are this many.
    Grow(i32),
    /// Adds this many partitions.
    GrowBy(i32),
    /// Deletes the oldest records.
    Trim {
        /// The first record that stays.
        before: TrimPoint,
        /// Empty for all partitions.
        partitions: Vec<i32>,
    },
    /// Deletes the partitions that exist.
    Delete,
}

/// A position in each partition.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TrimPoint {
    /// This offset.
    Offset(u64),
    /// The first record with at least this timestamp, in milliseconds since 1970.
    TimeMs(u64),
    /// The offset of the next record.
    End,
}

/// The sums and the shortest retention of a topic's partitions.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct TopicSummary {
    /// The name for Kafka's clients.
    pub name: String,
    /// The number of its log.
    pub log: u32,
    /// The number of partitions, including the missing ones.
    pub partitions: i32,
    /// The partitions whose streams were deleted.
    pub missing_partitions: Vec<i32>,
    /// The records that can be read.
    pub records: u64,
    /// Whether `records` is an upper bound, because it may include the markers of transactions.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub may_count_markers: bool,
    /// The size of the records.
    pub bytes: u64,
    /// The shortest age limit.
    pub retain_seconds: Option<u64>,
    /// The smallest size limit.
    pub retain_bytes: Option<u64>,
}

/// A topic with its partitions and settings.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct TopicDescription {
    /// The fields that a list of topics shows too.
    #[serde(flatten)]
    pub summary: TopicSummary,
    /// The partitions that exist.
    pub streams: Vec<PartitionDescription>,
    /// The number of partitions that the names of the streams suggest. It exceeds `partitions` if
    /// partition 0 is missing or was not created as a topic, and other streams have the names of
    /// later partitions.
    pub partitions_by_name: i32,
    /// The settings that were given or have an effect, as DescribeConfigs reports them.
    pub settings: BTreeMap<String, String>,
    /// A sentence for each thing that needs the operator's attention.
    pub warnings: Vec<String>,
    /// The oldest transaction with open records in the topic. Only [`DescribeTopic`] sets it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub oldest_transaction: Option<TransactionReport>,
}

/// One partition.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PartitionDescription {
    /// Its number.
    pub partition: i32,
    /// The name of its stream.
    pub stream: String,
    /// The offset of the oldest record.
    pub first: u64,
    /// The offset of the next record.
    pub next: u64,
    /// The offsets between the two that have a marker, or whose records were removed by key or
    /// aborted.
    #[serde(default)]
    pub removed_records: u64,
    /// The size of its records.
    pub bytes: u64,
    /// Its age limit.
    pub retain_seconds: Option<u64>,
    /// Its size limit.
    pub retain_bytes: Option<u64>,
}

impl TopicDescription {
    /// The preview of adding partitions. Its `partitions` are those that the topic has now.
    #[must_use]
    pub fn preview_growth(&self) -> Preview {
        let TopicSummary { name, partitions, .. } = &self.summary;
        let mut warnings = Vec::new();
        if Configs(self.settings.clone()).is_compacted() {
            warnings.push(format!(
                "the topic {name} is compacted, but only within each partition. The old value of \
                 a key that moves stays for good, even after a tombstone, and a consumer can end \
                 with it. To avoid that, copy the records to a new topic"
            ));
        }
        let partitions = usize::try_from(*partitions).unwrap_or_default();
        Preview { partitions, warnings, ..Preview::default() }
    }
}

impl PartitionDescription {
    fn kept_records(&self) -> u64 {
        (self.next - self.first).saturating_sub(self.removed_records)
    }
}

impl Request for ListTopics {
    const NAME: &'static str = "list_topics";
    const FOR_LEADER: bool = false;
    type Response = Vec<TopicSummary>;
}

impl Request for DescribeTopic {
    const NAME: &'static str = "describe_topic";
    const FOR_LEADER: bool = false;
    type Response = TopicDescription;
}

impl Request for PreviewTrim {
    const NAME: &'static str = "preview_trim";
    const FOR_LEADER: bool = false;
    type Response = TrimPreview;
}

impl Request for PreviewTopic {
    const NAME: &'static str = "preview_topic";
    // The leader makes the change, and knows the members of groups.
    const FOR_LEADER: bool = true;
    type Response = Preview;
}

impl Request for ChangeTopic {
    const NAME: &'static str = "change_topic";
    // Kafka's clients send their changes there too (TOPICS-2).
    const FOR_LEADER: bool = true;
    /// The topic after the change, or before its deletion.
    type Response = TopicDescription;
}
