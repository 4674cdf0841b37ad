//! Makes random messages twice, for tests: in our types, and in those of `kafka-protocol`.

use bytes::Bytes;
use kafka_protocol::protocol::StrBytes;

use super::ErrorCode;

/// The structs of `kafka-protocol` under our names.
pub(super) mod theirs {
    pub(crate) use kafka_protocol::messages::consumer_group_describe_response::{
        Assignment as DescribedAssignment, DescribedGroup as DescribedConsumerGroup,
        Member as DescribedConsumer, TopicPartitions as DescribedPartitions,
    };
    pub(crate) use kafka_protocol::messages::consumer_group_heartbeat_request::TopicPartitions as ListedPartitions;
    pub(crate) use kafka_protocol::messages::consumer_group_heartbeat_response::{
        Assignment as HeartbeatAssignment, TopicPartitions as AssignedPartitions,
    };
    pub(crate) use kafka_protocol::messages::incremental_alter_configs_request::{
        AlterConfigsResource as IncrementalAlterConfigsResource,
        AlterableConfig as IncrementalAlterableConfig, IncrementalAlterConfigsRequest,
    };
    pub(crate) use kafka_protocol::messages::offset_for_leader_epoch_response::EpochEndOffset;
    pub(crate) use kafka_protocol::messages::{
        ConsumerGroupDescribeRequest, ConsumerGroupDescribeResponse, ConsumerGroupHeartbeatRequest,
        ConsumerGroupHeartbeatResponse, add_offsets_to_txn_request::*,
        add_offsets_to_txn_response::*, add_partitions_to_txn_request::*,
        add_partitions_to_txn_response::*, alter_configs_request::*, alter_configs_response::*,
        api_versions_request::*, api_versions_response::*, create_acls_request::*,
        create_acls_response::*, create_partitions_request::*, create_partitions_response::*,
        create_topics_request::*, create_topics_response::*, delete_acls_request::*,
        delete_acls_response::*, delete_groups_request::*, delete_groups_response::*,
        delete_records_request::*, delete_records_response::*, delete_topics_request::*,
        delete_topics_response::*, describe_acls_request::*, describe_acls_response::*,
        describe_cluster_request::*, describe_cluster_response::*, describe_configs_request::*,
        describe_configs_response::*, describe_groups_request::*, describe_groups_response::*,
        describe_log_dirs_request::*, describe_log_dirs_response::*, describe_producers_request::*,
        describe_producers_response::*, end_txn_request::*, end_txn_response::*, fetch_request::*,
        fetch_response::*, find_coordinator_request::*, find_coordinator_response::*,
        heartbeat_request::*, heartbeat_response::*, init_producer_id_request::*,
        init_producer_id_response::*, join_group_request::*, join_group_response::*,
        leave_group_request::*, leave_group_response::*, list_groups_request::*,
        list_groups_response::*, list_offsets_request::*, list_offsets_response::*,
        list_transactions_request::*, list_transactions_response::*, metadata_request::*,
        metadata_response::*, offset_commit_request::*, offset_commit_response::*,
        offset_delete_request::*, offset_delete_response::*, offset_fetch_request::*,
        offset_fetch_response::*, offset_for_leader_epoch_request::*,
        offset_for_leader_epoch_response::*, produce_request::*, produce_response::*,
        sasl_authenticate_request::*, sasl_authenticate_response::*, sasl_handshake_request::*,
        sasl_handshake_response::*, sync_group_request::*, sync_group_response::*,
        txn_offset_commit_request::*, txn_offset_commit_response::*,
    };

    /// It has the layout of the other, and ours shares its elements.
    pub(crate) type IncrementalAlterConfigsResponse = AlterConfigsResponse;
}

/// A seeded source of values for one version.
pub(super) struct Sampler {
    pub(super) state: u64,
    pub(super) version: i16,
    /// Whether the current field can be null on the wire.
    pub(super) is_nullable: bool,
}

impl Sampler {
    /// SplitMix64.
    fn next(&mut self) -> u64 {
        self.state = self.state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.state ^ (self.state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    fn bytes<const N: usize>(&mut self) -> [u8; N] {
        std::array::from_fn(|_| self.next().to_le_bytes()[0])
    }

    /// Some texts need two bytes for their length as a varint.
    fn text(&mut self) -> String {
        let repeats = [0, 1, 1, 1, 1, 1, 1, 30][usize::from(self.bytes::<1>()[0] % 8)];
        format!("é{}", self.next() % 10_000).repeat(repeats)
    }
}

/// A type that has the same values as `Theirs`.
pub(super) trait Sample<Theirs>: Sized {
    fn sample(sampler: &mut Sampler) -> (Self, Theirs);
}

/// Fills the fields that the version has. `message!` calls this for each struct.
macro_rules! sample_message {
    // `kafka-protocol` lacks version 1, and so the fourth field.
    (OffsetCommitRequestPartition {
        $a:ident, $b:ident, $c:ident [$versions:pat], commit_timestamp [$old:pat], $e:ident,
    }) => {
        super::super::oracle::sample_message!(OffsetCommitRequestPartition {
            $a, $b, $c[$versions], $e,
        });
    };
    // From version 8 on, `kafka-protocol` has a second struct with the layout of these three.
    (OffsetFetchRequestTopic $fields:tt) => {
        super::super::oracle::sample_message!(
            OffsetFetchRequestTopic as OffsetFetchRequestTopic $fields
        );
        super::super::oracle::sample_message!(
            OffsetFetchRequestTopic as OffsetFetchRequestTopics $fields
        );
    };
    (OffsetFetchResponseTopic $fields:tt) => {
        super::super::oracle::sample_message!(
            OffsetFetchResponseTopic as OffsetFetchResponseTopic $fields
        );
        super::super::oracle::sample_message!(
            OffsetFetchResponseTopic as OffsetFetchResponseTopics $fields
        );
    };
    (OffsetFetchResponsePartition $fields:tt) => {
        super::super::oracle::sample_message!(
            OffsetFetchResponsePartition as OffsetFetchResponsePartition $fields
        );
        super::super::oracle::sample_message!(
            OffsetFetchResponsePartition as OffsetFetchResponsePartitions $fields
        );
    };
    // The response to TxnOffsetCommit has the layout of these two.
    (OffsetCommitResponseTopic $fields:tt) => {
        super::super::oracle::sample_message!(
            OffsetCommitResponseTopic as OffsetCommitResponseTopic $fields
        );
        super::super::oracle::sample_message!(
            OffsetCommitResponseTopic as TxnOffsetCommitResponseTopic $fields
        );
    };
    (OffsetCommitResponsePartition $fields:tt) => {
        super::super::oracle::sample_message!(
            OffsetCommitResponsePartition as OffsetCommitResponsePartition $fields
        );
        super::super::oracle::sample_message!(
            OffsetCommitResponsePartition as TxnOffsetCommitResponsePartition $fields
        );
    };
    ($name:ident $fields:tt) => {
        super::super::oracle::sample_message!($name as $name $fields);
    };
    ($name:ident as $theirs:ident { $($field:ident $([$versions:pat $(, $null:pat)?])?,)* }) => {
        const _: () = {
            use super::super::oracle::{Sample, Sampler, theirs};

            impl Sample<theirs::$theirs> for $name {
                fn sample(sampler: &mut Sampler) -> (Self, theirs::$theirs) {
                    let (mut ours, mut theirs) = (Self::default(), theirs::$theirs::default());
                    $(if first!($(matches!(sampler.version, $versions),)? true) {
                        sampler.is_nullable =
                            first!($($(matches!(sampler.version, $null),)?)? true);
                        (ours.$field, theirs.$field) = Sample::sample(sampler);
                    })*
                    (ours, theirs)
                }
            }
        };
    };
}
pub(super) use sample_message;

macro_rules! integers {
    ($($type:ty),*) => {$(
        impl<Theirs: From<$type>> Sample<Theirs> for $type {
            fn sample(sampler: &mut Sampler) -> (Self, Theirs) {
                let value = Self::from_le_bytes(sampler.bytes());
                (value, value.into())
            }
        }
    )*};
}

integers!(i8, i16, i32, i64);

impl Sample<bool> for bool {
    fn sample(sampler: &mut Sampler) -> (Self, bool) {
        let value = sampler.next() & 1 == 0;
        (value, value)
    }
}

impl Sample<i16> for ErrorCode {
    fn sample(sampler: &mut Sampler) -> (Self, i16) {
        let code = i16::from_le_bytes(sampler.bytes());
        (Self(code), code)
    }
}

impl<Uuid: std::str::FromStr> Sample<Uuid> for [u8; 16] {
    fn sample(sampler: &mut Sampler) -> (Self, Uuid) {
        let id = sampler.bytes();
        (id, format!("{:032x}", u128::from_be_bytes(id)).parse().ok().expect("hex is a UUID"))
    }
}

impl<Theirs: From<StrBytes>> Sample<Theirs> for String {
    fn sample(sampler: &mut Sampler) -> (Self, Theirs) {
        let text = sampler.text();
        (text.clone(), StrBytes::from(text).into())
    }
}

impl Sample<Bytes> for Bytes {
    fn sample(sampler: &mut Sampler) -> (Self, Bytes) {
        let bytes = Self::from(sampler.text());
        (bytes.clone(), bytes)
    }
}

impl<Theirs: Default, T: Sample<Theirs>> Sample<Option<Theirs>> for Option<T> {
    fn sample(sampler: &mut Sampler) -> (Self, Option<Theirs>) {
        if sampler.next() & 3 == 0 {
            return (None, (!sampler.is_nullable).then(Theirs::default));
        }
        let (ours, theirs) = T::sample(sampler);
        (Some(ours), Some(theirs))
    }
}

impl<Theirs, T: Sample<Theirs>> Sample<Vec<Theirs>> for Vec<T> {
    fn sample(sampler: &mut Sampler) -> (Self, Vec<Theirs>) {
        (0..sampler.next() % 3).map(|_| T::sample(sampler)).unzip()
    }
}
