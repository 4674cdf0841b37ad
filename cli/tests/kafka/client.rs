//! A client of Kafka's protocol that sends exactly what a test says.
#![allow(clippy::big_endian_bytes, reason = "Kafka's protocol is big-endian")]

use std::collections::VecDeque;
use std::io::{self, Read, Write};
use std::net::TcpStream;

use bytes::{Bytes, BytesMut};
use kafka_protocol::messages::create_topics_request::{CreatableTopic, CreatableTopicConfig};
use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use kafka_protocol::messages::fetch_response::PartitionData;
use kafka_protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::offset_commit_request::{
    OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use kafka_protocol::messages::offset_fetch_request::OffsetFetchRequestTopic;
use kafka_protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use kafka_protocol::messages::{
    CreateTopicsRequest, FetchRequest, ListOffsetsRequest, MetadataRequest, MetadataResponse,
    OffsetCommitRequest, OffsetFetchRequest, ProduceRequest, RequestHeader, ResponseHeader,
    SaslAuthenticateRequest, SaslHandshakeRequest, TopicName,
};
use kafka_protocol::protocol::{Decodable, Encodable, HeaderVersion, StrBytes};
use kafka_protocol::records::{
    Compression, Record, RecordBatchDecoder, RecordBatchEncoder, RecordEncodeOptions, TimestampType,
};
use serde_json::Value;
use tokio_rustls::rustls::{ClientConnection, Stream};

use crate::common::serving::{Node, TIMEOUT};

pub(crate) trait Request: Encodable + HeaderVersion {
    const KEY: i16;
    type Response: Decodable + HeaderVersion;
}

macro_rules! requests {
    ($($key:ident: $request:ident, $response:ident;)*) => {$(
        impl Request for kafka_protocol::messages::$request {
            const KEY: i16 = kafka_protocol::messages::ApiKey::$key as i16;
            type Response = kafka_protocol::messages::$response;
        }
    )*};
}

requests! {
    Produce: ProduceRequest, ProduceResponse;
    Fetch: FetchRequest, FetchResponse;
    ListOffsets: ListOffsetsRequest, ListOffsetsResponse;
    Metadata: MetadataRequest, MetadataResponse;
    OffsetCommit: OffsetCommitRequest, OffsetCommitResponse;
    OffsetFetch: OffsetFetchRequest, OffsetFetchResponse;
    FindCoordinator: FindCoordinatorRequest, FindCoordinatorResponse;
    JoinGroup: JoinGroupRequest, JoinGroupResponse;
    Heartbeat: HeartbeatRequest, HeartbeatResponse;
    SyncGroup: SyncGroupRequest, SyncGroupResponse;
    ListGroups: ListGroupsRequest, ListGroupsResponse;
    DeleteGroups: DeleteGroupsRequest, DeleteGroupsResponse;
    SaslHandshake: SaslHandshakeRequest, SaslHandshakeResponse;
    SaslAuthenticate: SaslAuthenticateRequest, SaslAuthenticateResponse;
    CreateTopics: CreateTopicsRequest, CreateTopicsResponse;
    DeleteTopics: DeleteTopicsRequest, DeleteTopicsResponse;
    CreatePartitions: CreatePartitionsRequest, CreatePartitionsResponse;
    IncrementalAlterConfigs: IncrementalAlterConfigsRequest, IncrementalAlterConfigsResponse;
    DescribeCluster: DescribeClusterRequest, DescribeClusterResponse;
    ApiVersions: ApiVersionsRequest, ApiVersionsResponse;
    InitProducerId: InitProducerIdRequest, InitProducerIdResponse;
    LeaveGroup: LeaveGroupRequest, LeaveGroupResponse;
    DescribeGroups: DescribeGroupsRequest, DescribeGroupsResponse;
    DeleteRecords: DeleteRecordsRequest, DeleteRecordsResponse;
    OffsetForLeaderEpoch: OffsetForLeaderEpochRequest, OffsetForLeaderEpochResponse;
    DescribeConfigs: DescribeConfigsRequest, DescribeConfigsResponse;
    AlterConfigs: AlterConfigsRequest, AlterConfigsResponse;
    OffsetDelete: OffsetDeleteRequest, OffsetDeleteResponse;
    DescribeAcls: DescribeAclsRequest, DescribeAclsResponse;
    CreateAcls: CreateAclsRequest, CreateAclsResponse;
    DeleteAcls: DeleteAclsRequest, DeleteAclsResponse;
    DescribeLogDirs: DescribeLogDirsRequest, DescribeLogDirsResponse;
    AddPartitionsToTxn: AddPartitionsToTxnRequest, AddPartitionsToTxnResponse;
    AddOffsetsToTxn: AddOffsetsToTxnRequest, AddOffsetsToTxnResponse;
    EndTxn: EndTxnRequest, EndTxnResponse;
    TxnOffsetCommit: TxnOffsetCommitRequest, TxnOffsetCommitResponse;
    ListTransactions: ListTransactionsRequest, ListTransactionsResponse;
    ConsumerGroupHeartbeat: ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse;
    ConsumerGroupDescribe: ConsumerGroupDescribeRequest, ConsumerGroupDescribeResponse;
    DescribeProducers: DescribeProducersRequest, DescribeProducersResponse;
}

pub(crate) fn text(text: &str) -> StrBytes {
    StrBytes::from_string(text.to_owned())
}

pub(crate) fn topic(name: &str) -> TopicName {
    text(name).into()
}

/// A record with this value, of a producer that is not idempotent.
pub(crate) fn record(value: &str) -> Record {
    Record {
        transactional: false,
        control: false,
        delete_horizon: false,
        partition_leader_epoch: -1,
        producer_id: -1,
        producer_epoch: -1,
        timestamp_type: TimestampType::Creation,
        offset: 0,
        sequence: -1,
        timestamp: 1000,
        key: None,
        value: Some(Bytes::from(value.to_owned())),
        headers: Default::default(),
    }
}

/// A record of the idempotent producer 7.
pub(super) fn numbered(value: &str, sequence: i32) -> Record {
    Record { producer_id: 7, producer_epoch: 0, sequence, ..record(value) }
}

pub(crate) fn batch_of(record: &Record) -> Vec<u8> {
    let mut bytes = BytesMut::new();
    let options = RecordEncodeOptions { version: 2, compression: Compression::None };
    RecordBatchEncoder::encode(&mut bytes, [record], &options).unwrap();
    bytes.into()
}

pub(crate) fn produce_request(name: &str, partition: i32, batch: Vec<u8>) -> ProduceRequest {
    let data =
        PartitionProduceData::default().with_index(partition).with_records(Some(batch.into()));
    let data = TopicProduceData::default().with_name(topic(name)).with_partition_data(vec![data]);
    ProduceRequest::default().with_acks(-1).with_topic_data(vec![data])
}

/// A request for the partitions 0, 1, ... of a topic, from these offsets on.
pub(crate) fn fetch_request(name: &str, offsets: &[i64], partition_bytes: i32) -> FetchRequest {
    let partitions = (0..).zip(offsets).map(|(index, offset)| {
        let partition = FetchPartition::default().with_partition(index);
        partition.with_fetch_offset(*offset).with_partition_max_bytes(partition_bytes)
    });
    let wanted =
        FetchTopic::default().with_topic(topic(name)).with_partitions(partitions.collect());
    FetchRequest::default().with_topics(vec![wanted])
}

pub(crate) fn records_in(partition: &PartitionData) -> Vec<Record> {
    let sets = RecordBatchDecoder::decode_all(&mut partition.records.clone().unwrap()).unwrap();
    sets.into_iter().flat_map(|set| set.records).collect()
}

pub(crate) fn kafka_address(node: &Node) -> String {
    let status: Value = serde_json::from_str(&node.status()).unwrap();
    status["advertised"]["kafka"][0].as_str().unwrap().to_owned()
}

trait Wire: Read + Write {}
impl<T: Read + Write> Wire for T {}

pub(crate) struct Connection {
    pub(crate) socket: TcpStream,
    tls: Option<ClientConnection>,
    pub(super) client_id: StrBytes,
    /// The versions of the requests without a response.
    versions: VecDeque<i16>,
}

impl Connection {
    pub(crate) fn to(node: &Node) -> Connection {
        Connection::at(&kafka_address(node)).unwrap()
    }

    pub(crate) fn at(address: &str) -> io::Result<Connection> {
        let socket = TcpStream::connect(address)?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        Ok(Connection { socket, tls: None, client_id: text(""), versions: VecDeque::new() })
    }

    /// The handshake happens with the first request.
    pub(crate) fn encrypted(self, tls: ClientConnection) -> Connection {
        Connection { tls: Some(tls), ..self }
    }

    fn wire(&mut self) -> Box<dyn Wire + '_> {
        match &mut self.tls {
            Some(tls) => Box::new(Stream::new(tls, &mut self.socket)),
            None => Box::new(&mut self.socket),
        }
    }

    /// Sends the requests with one write.
    pub(super) fn send<R: Request>(&mut self, version: i16, requests: &[R]) {
        self.try_send(version, requests).unwrap();
    }

    fn try_send<R: Request>(&mut self, version: i16, requests: &[R]) -> io::Result<()> {
        let mut frames = Vec::new();
        for request in requests {
            let mut frame = BytesMut::new();
            let header = RequestHeader::default().with_request_api_key(R::KEY);
            let header = header.with_request_api_version(version);
            let header = header.with_client_id(Some(self.client_id.clone()));
            header.encode(&mut frame, R::header_version(version)).unwrap();
            request.encode(&mut frame, version).unwrap();
            frames.extend(u32::try_from(frame.len()).unwrap().to_be_bytes());
            frames.extend(frame);
            self.versions.push_back(version);
        }
        self.wire().write_all(&frames)
    }

    /// `None` if the server has closed the connection.
    pub(super) fn receive<R: Request>(&mut self) -> Option<R::Response> {
        let version = self.versions.pop_front().unwrap();
        let mut length = [0; 4];
        self.wire().read_exact(&mut length).ok()?;
        let mut frame = vec![0; u32::from_be_bytes(length) as usize];
        self.wire().read_exact(&mut frame).unwrap();
        let mut frame = Bytes::from(frame);
        ResponseHeader::decode(&mut frame, R::Response::header_version(version)).unwrap();
        Some(R::Response::decode(&mut frame, version).unwrap())
    }

    pub(crate) fn call<R: Request>(&mut self, version: i16, request: R) -> R::Response {
        self.send(version, &[request]);
        self.receive::<R>().expect("a response")
    }

    /// `None` if the server has closed the connection.
    pub(crate) fn try_call<R: Request>(&mut self, version: i16, request: R) -> Option<R::Response> {
        self.try_send(version, &[request]).ok()?;
        self.receive::<R>()
    }

    pub(crate) fn log_in(&mut self, secret: &str) -> Result<(), String> {
        self.call(1, SaslHandshakeRequest::default().with_mechanism(text("PLAIN")));
        let credentials = Bytes::from(format!("\0user\0{}", secret.trim()));
        let response =
            self.call(2, SaslAuthenticateRequest::default().with_auth_bytes(credentials));
        if response.error_code == 0 { Ok(()) } else { Err(format!("{response:?}")) }
    }

    /// Returns the error code.
    pub(crate) fn create(&mut self, name: &str, partitions: i32, configs: &[(&str, &str)]) -> i16 {
        let configs = configs.iter().map(|(name, value)| {
            CreatableTopicConfig::default().with_name(text(name)).with_value(Some(text(value)))
        });
        let new = CreatableTopic::default().with_name(topic(name)).with_replication_factor(3);
        let new = new.with_num_partitions(partitions).with_configs(configs.collect());
        self.call(7, CreateTopicsRequest::default().with_topics(vec![new])).topics[0].error_code
    }

    /// Describes one topic without creating it, or all topics.
    pub(super) fn metadata(&mut self, name: Option<&str>) -> MetadataResponse {
        let one = |name| vec![MetadataRequestTopic::default().with_name(Some(topic(name)))];
        let request = MetadataRequest::default().with_topics(name.map(one));
        self.call(11, request.with_allow_auto_topic_creation(false))
    }

    /// Returns the error code and the offset.
    pub(crate) fn produce(&mut self, name: &str, partition: i32, record: &Record) -> (i16, i64) {
        self.send(9, &[produce_request(name, partition, batch_of(record))]);
        self.produced().expect("a response")
    }

    pub(super) fn produced(&mut self) -> Option<(i16, i64)> {
        let response = self.receive::<ProduceRequest>()?;
        let partition = &response.responses[0].partition_responses[0];
        Some((partition.error_code, partition.base_offset))
    }

    pub(crate) fn fetch(&mut self, request: FetchRequest) -> Vec<PartitionData> {
        self.call(12, request).responses.remove(0).partitions
    }

    /// The offset in partition 0 for a time, with the timestamp of its record.
    pub(super) fn offset_at(&mut self, name: &str, time: i64) -> (i64, i64) {
        let partition = ListOffsetsPartition::default().with_timestamp(time);
        let wanted = ListOffsetsTopic::default().with_name(topic(name));
        let request = ListOffsetsRequest::default()
            .with_topics(vec![wanted.with_partitions(vec![partition])]);
        let found = self.call(7, request).topics.remove(0).partitions.remove(0);
        (found.offset, found.timestamp)
    }

    /// Commits an offset in partition 0 for the group `billing`. Returns the error code.
    pub(super) fn commit(&mut self, member: (&str, i32), name: &str, offset: i64) -> i16 {
        let partition = OffsetCommitRequestPartition::default().with_committed_offset(offset);
        let partition = partition.with_committed_metadata(Some(text("note")));
        let offsets = OffsetCommitRequestTopic::default().with_name(topic(name));
        let request = OffsetCommitRequest::default()
            .with_group_id(text("billing").into())
            .with_member_id(text(member.0))
            .with_generation_id_or_member_epoch(member.1)
            .with_topics(vec![offsets.with_partitions(vec![partition])]);
        self.call(8, request).topics[0].partitions[0].error_code
    }

    /// The offset of the group `billing` in partition 0 with its metadata, or the error code.
    pub(crate) fn committed(&mut self, name: &str) -> Result<(i64, String), i16> {
        let wanted = OffsetFetchRequestTopic::default().with_name(topic(name));
        let request = OffsetFetchRequest::default().with_group_id(text("billing").into());
        let request = request.with_topics(Some(vec![wanted.with_partition_indexes(vec![0])]));
        let response = self.call(7, request);
        let partition = &response.topics[0].partitions[0];
        match partition.error_code {
            0 => Ok((partition.committed_offset, partition.metadata.clone().unwrap().to_string())),
            code => Err(code),
        }
    }
}

pub(crate) fn log_in(node: &Node, secret: &str) -> Result<Connection, String> {
    let mut kafka = Connection::to(node);
    kafka.log_in(secret).map(|()| kafka)
}
