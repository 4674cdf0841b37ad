//! Compares every API in every version with `kafka-protocol`, and tests the limits of frames.

use std::fmt::Debug;

use bytes::Bytes;
use kafka_protocol::messages::{self as kafka, ApiKey};
use kafka_protocol::protocol::{Decodable, Encodable};

use super::decode::ELEMENTS_MAX;
use super::oracle::{Sample, Sampler, theirs};
use super::*;

const SEEDS: u64 = 12;

fn header(api_key: i16, version: i16) -> RequestHeader {
    RequestHeader { api_key, version, correlation_id: 7, client_id: "plum".to_owned() }
}

/// A frame with a header that is not flexible.
fn frame(api_key: u8, version: u8, body: &[u8]) -> Bytes {
    [&[0, api_key, 0, version, 0, 0, 0, 7, 0, 4], &b"plum"[..], body].concat().into()
}

/// Samplers for each version that both codecs have.
fn samplers(key: ApiKey) -> impl Iterator<Item = Sampler> {
    let api = supported_versions().into_iter().find(|api| api.api_key == key as i16).unwrap();
    let versions = api.min_version.max(key.valid_versions().min)..=api.max_version;
    assert!(!versions.is_empty());
    versions.flat_map(|version| {
        (0..SEEDS).map(move |state| Sampler { state, version, is_nullable: true })
    })
}

fn check_requests<Theirs: Encodable, Ours: Sample<Theirs>>(key: ApiKey, wrap: fn(Ours) -> Request) {
    for mut sampler in samplers(key) {
        let (ours, theirs) = Ours::sample(&mut sampler);
        let (version, mut bytes) = (sampler.version, Vec::new());
        let mut their_header = kafka::RequestHeader::default()
            .with_request_api_key(key as i16)
            .with_request_api_version(version)
            .with_correlation_id(7)
            .with_client_id(Some("plum".into()));
        if key.request_header_version(version) == 2 {
            their_header.unknown_tagged_fields.insert(300, Bytes::from_static(b"unknown"));
        }
        their_header.encode(&mut bytes, key.request_header_version(version)).unwrap();
        theirs.encode(&mut bytes, version).unwrap();

        let length = bytes.len();
        bytes.push(0xff);
        let bytes = Bytes::from(bytes);
        let expected = Ok((header(key as i16, version), wrap(ours)));
        assert_eq!(decode_request(bytes.slice(..length)), expected);
        assert_eq!(decode_request(bytes.clone()), expected);
        for end in 0..length {
            match decode_request(bytes.slice(..end)) {
                Err(error) => assert_eq!(error, DecodeError::Truncated),
                // The layout of sarama is shorter.
                Ok(_) => assert_eq!((key, version), (ApiKey::AlterConfigs, 2)),
            }
        }
    }
}

fn check_responses<Theirs, Ours>(key: ApiKey, layout_version: fn(i16) -> i16)
where
    Theirs: Decodable + Debug + PartialEq,
    Ours: Sample<Theirs> + Response,
{
    for mut sampler in samplers(key) {
        let (ours, theirs) = Ours::sample(&mut sampler);
        let version = sampler.version;
        let mut bytes = Bytes::from(encode_response(&header(key as i16, version), &ours).bytes);
        assert_eq!(bytes.split_to(4)[..], u32::try_from(bytes.len()).unwrap().to_be_bytes());
        let header_version = key.response_header_version(version);
        let their_header = kafka::ResponseHeader::decode(&mut bytes, header_version).unwrap();
        assert_eq!(their_header.correlation_id, 7);
        let decoded = Theirs::decode(&mut bytes, layout_version(version)).unwrap();
        assert_eq!((decoded, bytes.len()), (theirs, 0), "version {version}");
    }
}

macro_rules! compare {
    ($($test:ident: $api:ident, $response:ident;)*) => {$(
        #[test]
        fn $test() {
            check_requests(ApiKey::$api, Request::$api);
            check_responses::<_, $response>(ApiKey::$api, |version| version);
        }
    )*};
}

compare! {
    produce: Produce, ProduceResponse;
    fetch: Fetch, FetchResponse;
    list_offsets: ListOffsets, ListOffsetsResponse;
    metadata: Metadata, MetadataResponse;
    offset_commit: OffsetCommit, OffsetCommitResponse;
    offset_fetch: OffsetFetch, OffsetFetchResponse;
    find_coordinator: FindCoordinator, FindCoordinatorResponse;
    join_group: JoinGroup, JoinGroupResponse;
    heartbeat: Heartbeat, HeartbeatResponse;
    leave_group: LeaveGroup, LeaveGroupResponse;
    sync_group: SyncGroup, SyncGroupResponse;
    describe_groups: DescribeGroups, DescribeGroupsResponse;
    list_groups: ListGroups, ListGroupsResponse;
    sasl_handshake: SaslHandshake, SaslHandshakeResponse;
    api_versions: ApiVersions, ApiVersionsResponse;
    create_topics: CreateTopics, CreateTopicsResponse;
    delete_topics: DeleteTopics, DeleteTopicsResponse;
    delete_records: DeleteRecords, DeleteRecordsResponse;
    init_producer_id: InitProducerId, InitProducerIdResponse;
    offset_for_leader_epoch: OffsetForLeaderEpoch, OffsetForLeaderEpochResponse;
    add_partitions_to_txn: AddPartitionsToTxn, AddPartitionsToTxnResponse;
    add_offsets_to_txn: AddOffsetsToTxn, AddOffsetsToTxnResponse;
    end_txn: EndTxn, EndTxnResponse;
    txn_offset_commit: TxnOffsetCommit, TxnOffsetCommitResponse;
    describe_producers: DescribeProducers, DescribeProducersResponse;
    list_transactions: ListTransactions, ListTransactionsResponse;
    describe_configs: DescribeConfigs, DescribeConfigsResponse;
    alter_configs: AlterConfigs, AlterConfigsResponse;
    describe_log_dirs: DescribeLogDirs, DescribeLogDirsResponse;
    sasl_authenticate: SaslAuthenticate, SaslAuthenticateResponse;
    create_partitions: CreatePartitions, CreatePartitionsResponse;
    delete_groups: DeleteGroups, DeleteGroupsResponse;
    offset_delete: OffsetDelete, OffsetDeleteResponse;
    describe_acls: DescribeAcls, DescribeAclsResponse;
    create_acls: CreateAcls, CreateAclsResponse;
    delete_acls: DeleteAcls, DeleteAclsResponse;
    describe_cluster: DescribeCluster, DescribeClusterResponse;
    consumer_group_heartbeat: ConsumerGroupHeartbeat, ConsumerGroupHeartbeatResponse;
    consumer_group_describe: ConsumerGroupDescribe, ConsumerGroupDescribeResponse;
}

#[test]
fn incremental_alter_configs() {
    let key = ApiKey::IncrementalAlterConfigs;
    check_requests(key, Request::IncrementalAlterConfigs);
    // Its response is that of AlterConfigs in the next version.
    check_responses::<_, IncrementalAlterConfigsResponse>(key, |version| version + 1);
}

#[test]
fn produce_below_version_3_can_be_refused() {
    let partition = PartitionProduceResponse::default();
    let topic = TopicProduceResponse { name: "t".to_owned(), partition_responses: vec![partition] };
    let response = ProduceResponse { responses: vec![topic], throttle_time_ms: 0 };
    for (version, length) in [(0, 33), (1, 37), (2, 45)] {
        let (header, request) =
            decode_request(frame(0, version, &[0, 1, 0, 0, 0, 9, 0, 0, 0, 0])).unwrap();
        let expected = ProduceRequest { acks: 1, timeout_ms: 9, ..Default::default() };
        assert_eq!(request, Request::Produce(expected));
        assert_eq!(encode_response(&header, &response).bytes.len(), length);
    }
}

/// Older releases of sarama send this version without asking.
#[test]
fn offset_commit_has_a_timestamp_in_version_1() {
    let head = [0, 1, b'g', 0, 0, 0, 5, 0, 0, 0, 0, 0, 1, 0, 1, b't', 0, 0, 0, 1];
    let partition = [&[0, 0, 0, 2][..], &9_i64.to_be_bytes(), &[0xff; 8], &[0, 1, b'm']].concat();
    let (_, request) = decode_request(frame(8, 1, &[&head[..], &partition].concat())).unwrap();
    let Request::OffsetCommit(request) = request else { panic!("{request:?}") };
    let found = &request.topics[0].partitions[0];
    assert_eq!((found.committed_offset, found.committed_metadata.as_deref()), (9, Some("m")));
}

#[test]
fn alter_configs_of_sarama_is_understood() {
    let setting = AlterableConfig { name: "retention.ms".to_owned(), value: Some("9".to_owned()) };
    for count in [1_u8, 2, 100] {
        for validate_only in [false, true] {
            let mut body = vec![0, 2, 2, 2, b't', count + 1];
            body.extend(b"\x0dretention.ms\x029".repeat(count.into()));
            body.extend([0, u8::from(validate_only), 0]);
            let resource = AlterConfigsResource {
                resource_type: 2,
                resource_name: "t".to_owned(),
                configs: vec![setting.clone(); count.into()],
            };
            let expected = AlterConfigsRequest { resources: vec![resource], validate_only };
            let (_, request) = decode_request(frame(33, 2, &body)).unwrap();
            assert_eq!(request, Request::AlterConfigs(expected));
        }
    }
}

#[test]
fn the_end_of_the_frame_selects_the_layout_of_alter_configs() {
    let is_validate_only = |end: &[u8]| {
        let start = [0, 2, 2, 2, b't', 2, 2, b'k', 2, b'v'];
        let (_, request) = decode_request(frame(33, 2, &[&start[..], end].concat())).unwrap();
        let Request::AlterConfigs(request) = request else { panic!("{request:?}") };
        request.validate_only
    };
    // A request of sarama is the start of a regular one, whose resource has a tagged field.
    assert!(is_validate_only(&[0, 1, 0]));
    assert!(!is_validate_only(&[0, 1, 0, 0, 0, 0]));
    // A regular request is the start of one in sarama's layout, which ends with a tagged field.
    assert!(is_validate_only(&[0, 0, 1, 0]));
    assert!(!is_validate_only(&[0, 0, 1, 0, 0]));
    // Trailing bytes are ignored if neither layout fills the frame.
    assert!(is_validate_only(&[0, 0, 1, 0, 0, 0]));
}

#[test]
fn only_api_versions_gets_a_response_above_our_versions() {
    assert_eq!(supported_versions().len(), 40);
    let expected = (header(18, 0), Request::UnsupportedApiVersions);
    assert_eq!(decode_request(frame(18, 5, &[])), Ok(expected));
    let error = |key, version| decode_request(frame(key, version, &[])).unwrap_err().to_string();
    for version in [3, 14] {
        let expected = format!("{version} of the request Fetch is not supported, only 4 to 13");
        assert!(error(1, version).contains(&expected), "{}", error(1, version));
    }
    assert!(error(43, 0).contains("ElectLeaders") && error(200, 0).contains("key 200"));
    for key in ApiKey::iter() {
        let decoded = decode_request(frame(u8::try_from(key as i16).unwrap(), 0, &[]));
        if let Err(DecodeError::UnsupportedApi { name: Some(name), .. }) = decoded {
            assert_eq!(name, format!("{key:?}"));
        }
    }
}

#[test]
fn the_arrays_of_a_frame_share_one_budget() {
    let offset_fetch = |partitions: usize| {
        let count = u32::try_from(partitions).unwrap().to_be_bytes();
        let body = [&[0, 0, 0, 0, 0, 1, 0, 0], &count[..], &vec![0; 4 * partitions]].concat();
        decode_request(frame(9, 1, &body))
    };
    assert!(offset_fetch(ELEMENTS_MAX - 1).is_ok());
    assert!(offset_fetch(ELEMENTS_MAX).unwrap_err().to_string().contains("32768"));
    assert_eq!(decode_request(frame(3, 1, &[0xff, 0, 0, 0])), Err(DecodeError::InvalidLength));
}

#[test]
fn strings_are_repaired_and_cut() {
    let expected = SaslHandshakeRequest { mechanism: "a\u{fffd}".to_owned() };
    let (header, request) = decode_request(frame(17, 1, &[0, 2, b'a', 0xff])).unwrap();
    assert_eq!(request, Request::SaslHandshake(expected));

    let mechanisms = vec!["é".repeat(20_000)];
    let bytes =
        encode_response(&header, &SaslHandshakeResponse { mechanisms, ..Default::default() }).bytes;
    let decoded = theirs::SaslHandshakeResponse::decode(&mut &bytes[8..], 1).unwrap();
    assert_eq!(decoded.mechanisms[0].as_str(), "é".repeat(16_383));
}
