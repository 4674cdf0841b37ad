//! Tells clients where to send their requests: Metadata, DescribeCluster and FindCoordinator.
//!
//! Each node that serves Kafka's clients is a broker. A partition is led by the leader of the log
//! that has its stream. Metadata also creates a missing topic, if the client and the server allow
//! that.

use std::collections::{BTreeMap, BTreeSet};

use cairnlog_replication::ClientError;
use cairnlog_server::frontend::{Permission, StreamUse};
use futures_util::future::join_all;
use tokio::sync::OnceCell;

use super::broker::Client;
use super::cluster::View;
use super::configs::Configs;
use super::epochs::epoch_for_metadata;
use super::names::{stream_of_partition, stream_of_topic};
use super::refusal::Refusal;
use super::restoring::restoring_refusal;
use super::topic_ids::{NO_ID, TopicId, id_of};
use super::topic_names::resolve;
use super::topics::{self, Topic};
use super::wire::ErrorCode;
use super::wire::messages::{
    Coordinator, DescribeClusterBroker, DescribeClusterResponse, FindCoordinatorRequest,
    FindCoordinatorResponse, MetadataRequest, MetadataRequestTopic, MetadataResponse,
    MetadataResponseBroker, MetadataResponsePartition, MetadataResponseTopic,
};

/// What FindCoordinator asks about.
const KEY_TYPE_GROUP: i8 = 0;
const KEY_TYPE_TRANSACTION: i8 = 1;

/// Serves Metadata.
///
/// `None` if the list of topics is unavailable. The response has no error code for that, and an
/// empty list would make groups drop their partitions. For the same reason, a topic that no leader
/// can confirm is described from this node's replica.
pub(super) async fn metadata(
    client: &Client,
    version: i16,
    request: MetadataRequest,
) -> Option<MetadataResponse> {
    let mut topics = Vec::new();
    // In version 0, an empty list stands for all topics.
    let mut found = match request.topics.filter(|topics| version > 0 || !topics.is_empty()) {
        Some(wanted) => {
            let names = names_in(client, wanted, &mut topics).await;
            find_or_create(client, names, request.allow_auto_topic_creation).await
        }
        None if client.check_cluster().is_err() => Vec::new(),
        None => {
            let topics = topics::list(client).await.ok()?;
            topics.into_iter().map(|(name, topic)| (name, Ok(topic))).collect()
        }
    };
    for (_, topic) in &mut found {
        if topic.as_ref().is_ok_and(|topic| topic.is_restoring) {
            *topic = Err(restoring_refusal());
        }
    }

    // Partition 0 was looked up with its topic. Find the logs of all other partitions at once.
    let later_streams = found.iter().flat_map(|(_, topic)| topic).flat_map(Topic::later_streams);
    let later_streams: Vec<_> = later_streams.map(Ok).collect();
    let logs =
        topics::summarize_each(client, &later_streams, StreamUse::Look, |info| info.log).await;

    let mut view = client.view_with_leader().await;
    let first_logs = found.iter().flat_map(|(_, topic)| topic).map(|topic| topic.log);
    let numbers = first_logs.chain(logs.iter().flatten().copied()).collect();
    let epochs = epochs_of(client, numbers).await;
    let mut logs = logs.into_iter();
    if client.permissions.is_err() {
        view.brokers.retain(|id, _| *id == view.own_id);
    }
    for (name, topic) in found {
        let described = match topic {
            Ok(topic) => describe_topic(client, &view, &epochs, &topic, &mut logs).await,
            Err(refusal) => Err(refusal),
        };
        let described = described.unwrap_or_else(|refusal| MetadataResponseTopic {
            error_code: code_for_metadata(&refusal),
            ..Default::default()
        });
        topics.push(MetadataResponseTopic { name: Some(name), ..described });
    }
    let brokers = view.brokers.iter().map(|(id, address)| MetadataResponseBroker {
        node_id: *id,
        host: address.host.clone(),
        port: address.port,
        rack: view.rack_of(*id),
    });
    Some(MetadataResponse {
        brokers: brokers.collect(),
        cluster_id: view.cluster_id(),
        controller_id: view.broker_for(1),
        topics,
        ..Default::default()
    })
}

/// The leader epoch of each of these logs.
async fn epochs_of(client: &Client, logs: BTreeSet<u32>) -> BTreeMap<u32, i32> {
    let epochs = join_all(logs.iter().map(|log| epoch_for_metadata(client, *log))).await;
    logs.into_iter().zip(epochs).collect()
}

pub(super) async fn describe_cluster(client: &Client) -> DescribeClusterResponse {
    if let Err(refusal) = client.check_cluster() {
        let error_message = Some(refusal.text);
        let error_code = refusal.code;
        return DescribeClusterResponse { error_code, error_message, ..Default::default() };
    }
    let view = client.view_with_leader().await;
    let brokers = view.brokers.iter().map(|(id, address)| DescribeClusterBroker {
        broker_id: *id,
        host: address.host.clone(),
        port: address.port,
        rack: view.rack_of(*id),
    });
    DescribeClusterResponse {
        cluster_id: view.cluster_id().unwrap_or_default(),
        controller_id: view.broker_for(1),
        brokers: brokers.collect(),
        ..Default::default()
    }
}

/// The names of the wanted topics. An id for which no name is found is added to `refused`.
async fn names_in(
    client: &Client,
    wanted: Vec<MetadataRequestTopic>,
    refused: &mut Vec<MetadataResponseTopic>,
) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    let mut ids = Vec::new();
    for topic in wanted {
        let name = topic.name.unwrap_or_default();
        if name.is_empty() && topic.topic_id != NO_ID {
            ids.push(topic.topic_id);
        } else {
            names.insert(name);
        }
    }
    let found = names_of_ids(client, &ids).await;
    for (topic_id, name) in ids.into_iter().zip(found) {
        match name {
            Ok(name) => {
                names.insert(name);
            }
            Err(refusal) => {
                let error_code = code_for_metadata(&refusal);
                refused.push(MetadataResponseTopic { error_code, topic_id, ..Default::default() });
            }
        }
    }
    names
}

/// The name of the topic or plain stream with each id, if the client may know of it.
async fn names_of_ids(client: &Client, ids: &[TopicId]) -> Vec<Result<String, Refusal>> {
    if ids.is_empty() {
        return Vec::new();
    }
    let names = resolve(client, ids).await;
    let stream_of = |name: &Result<String, Refusal>| {
        let stream = stream_of_topic(name.as_ref().map_err(Refusal::clone)?)?;
        if client.may_describe(&stream) { Ok(stream) } else { Err(Refusal::unknown_id()) }
    };
    let streams: Vec<_> = names.iter().map(stream_of).collect();
    let present_ids =
        topics::summarize_each(client, &streams, StreamUse::Look, |info| id_of(&info));
    let checked = names.into_iter().zip(ids).zip(present_ids.await);
    let checked = checked.map(|((name, id), present_id)| match present_id {
        Ok(present_id) if present_id == *id => name,
        Err(refusal) if !is_unknown(&refusal) => Err(refusal),
        _ => Err(Refusal::unknown_id()),
    });
    checked.collect()
}

/// Looks up each topic. Creates a missing one if the request, the server and the token allow it.
async fn find_or_create(
    client: &Client,
    names: BTreeSet<String>,
    may_create: bool,
) -> Vec<(String, Result<Topic, Refusal>)> {
    let stream_of = |name: &String| {
        let stream = stream_of_topic(name)?;
        client.check_describe(&stream)?;
        Ok(stream)
    };
    let streams: Vec<_> = names.iter().map(stream_of).collect();
    let found = topics::summarize_each(client, &streams, StreamUse::Look, |info| Topic::of(&info));

    let mut results = Vec::new();
    for ((name, stream), mut topic) in names.into_iter().zip(&streams).zip(found.await) {
        let is_unknown = matches!(&topic, Err(refusal) if is_unknown(refusal));
        if let Ok(stream) = stream
            && is_unknown
            && may_create
            && client.broker.config.creates_by_use
            && client.may(Permission::Manage, stream)
        {
            topic = create(client, &name, stream).await;
        } else if let Ok(stream) = stream
            && topic.as_ref().is_err_and(is_unconfirmed)
            && let Some(info) = client.streams().look_in_copy(stream).await
        {
            topic = Ok(Topic::of(&info));
        }
        if let Ok(topic) = &topic {
            client.broker.known_ids.remember(topic.id, Some(&name));
        }
        results.push((name, topic));
    }
    results
}

/// Creates a topic with the default settings. `stream` is that of its partition 0.
async fn create(client: &Client, name: &str, stream: &str) -> Result<Topic, Refusal> {
    // A smaller topic in the place of a damaged one would send keys to other partitions.
    let second = stream_of_partition(stream, 1);
    match client.streams().look(&second, StreamUse::Look).await {
        Err(ClientError::Stream(_)) => {}
        Err(error) => return Err(error.into()),
        Ok(_) => {
            // Another client may have created the topic just now.
            if let Ok(info) = client.streams().look(stream, StreamUse::Look).await {
                return Ok(Topic::of(&info));
            }
            let text = format!(
                "the Kafka topic {name:?} has lost its first partition, the stream {stream:?}: \
                 restore the topic, or see `cairnlog topic describe {name}`"
            );
            client.broker.warn(text.clone());
            return Err(Refusal::new(ErrorCode::LEADER_NOT_AVAILABLE, text));
        }
    }

    let count = client.broker.config.partitions;
    match topics::create(client, name, count, &Configs::default(), false).await {
        Err(refusal) if refusal.code == ErrorCode::TOPIC_ALREADY_EXISTS => {
            Ok(Topic::of(&client.streams().look(stream, StreamUse::Look).await?))
        }
        Err(refusal) if !refusal.is_retriable() => {
            client.broker.warn(format!("cannot create the Kafka topic {name:?}: {}", refusal.text));
            Err(refusal)
        }
        // A client would keep the missing id. After this error, it asks again.
        Ok(topic) if topic.id == NO_ID => {
            Err(Refusal::new(ErrorCode::LEADER_NOT_AVAILABLE, "the topic is being created"))
        }
        result => result,
    }
}

fn is_unknown(refusal: &Refusal) -> bool {
    refusal.code == ErrorCode::UNKNOWN_TOPIC_OR_PARTITION
}

/// Whether a lookup has failed for lack of a leader, or because this node stops.
fn is_unconfirmed(refusal: &Refusal) -> bool {
    refusal.is_retriable() && !is_unknown(refusal)
}

fn code_for_metadata(refusal: &Refusal) -> ErrorCode {
    if is_unconfirmed(refusal) { ErrorCode::LEADER_NOT_AVAILABLE } else { refusal.code }
}

/// The entry of a topic in the response. Takes the log of each partition besides the first one from
/// `logs`, which continues with those of the next topics.
async fn describe_topic(
    client: &Client,
    view: &View,
    epochs: &BTreeMap<u32, i32>,
    topic: &Topic,
    logs: &mut impl Iterator<Item = Result<u32, Refusal>>,
) -> Result<MetadataResponseTopic, Refusal> {
    let logs: Vec<_> = (1..topic.partitions).zip(logs).map(|(_, log)| log).collect();
    if logs.iter().any(|log| log.as_ref().is_err_and(is_unknown)) {
        // The whole topic may have been deleted since partition 0 was looked up.
        let first = client.streams().look(&topic.stream, StreamUse::Look).await?;
        if id_of(&first) != topic.id {
            return Err(Refusal::new(ErrorCode::LEADER_NOT_AVAILABLE, "the topic was replaced"));
        }
    }
    let partitions = partitions_of(client, view, epochs, topic, logs);
    Ok(MetadataResponseTopic { topic_id: topic.id, partitions, ..Default::default() })
}

fn partitions_of(
    client: &Client,
    view: &View,
    epochs: &BTreeMap<u32, i32>,
    topic: &Topic,
    logs: Vec<Result<u32, Refusal>>,
) -> Vec<MetadataResponsePartition> {
    let mut partitions = Vec::new();
    let logs = std::iter::once(Ok(topic.log)).chain(logs);
    for (partition_index, log) in (0..topic.partitions).zip(logs) {
        let replica_nodes = view.replicas_of(topic.log);
        let is_up = |id: &i32| view.brokers.contains_key(id);
        let (isr_nodes, offline_replicas) = replica_nodes.iter().copied().partition(is_up);
        let leader_epoch = epochs[log.as_ref().unwrap_or(&topic.log)];
        let (error_code, leader_id) = match log {
            Ok(log) => (ErrorCode::NONE, view.broker_for(log)),
            Err(refusal) if is_unconfirmed(&refusal) => {
                (ErrorCode::NONE, view.broker_for(topic.log))
            }
            Err(refusal) => {
                if is_unknown(&refusal) {
                    client.broker.warn(format!(
                        "a partition of a Kafka topic is missing: restore the stream \
                         \"{}~{partition_index}\", or see `cairnlog topic describe`",
                        topic.stream
                    ));
                }
                (ErrorCode::LEADER_NOT_AVAILABLE, -1)
            }
        };
        partitions.push(MetadataResponsePartition {
            error_code,
            partition_index,
            leader_id,
            leader_epoch,
            replica_nodes,
            isr_nodes,
            offline_replicas,
        });
    }
    partitions
}

pub(super) async fn find_coordinator(
    client: &Client,
    version: i16,
    request: FindCoordinatorRequest,
) -> FindCoordinatorResponse {
    // Before version 4, a request has one key, and its response one coordinator.
    let keys = if version < 4 { vec![request.key] } else { request.coordinator_keys };
    let leader = OnceCell::new();
    let mut coordinators = Vec::new();
    for key in keys {
        let found = match check_key(client, request.key_type, &key) {
            Ok(()) => leader.get_or_init(|| coordinator(client)).await.clone(),
            Err(refusal) => Err(refusal),
        };
        let coordinator = found.unwrap_or_else(|refusal| Coordinator {
            error_code: refusal.code,
            error_message: Some(refusal.text),
            ..Default::default()
        });
        coordinators.push(Coordinator { key, ..coordinator });
    }
    let first = coordinators.first().cloned().unwrap_or_default();
    FindCoordinatorResponse {
        throttle_time_ms: 0,
        error_code: first.error_code,
        error_message: first.error_message,
        node_id: first.node_id,
        host: first.host,
        port: first.port,
        coordinators,
    }
}

fn check_key(client: &Client, key_type: i8, key: &str) -> Result<(), Refusal> {
    match key_type {
        KEY_TYPE_GROUP => client.check_group(key),
        KEY_TYPE_TRANSACTION => client.check_transactional_id(key),
        _ => {
            let text = format!("coordinators of type {key_type} are not supported");
            Err(client.deny(ErrorCode::INVALID_REQUEST, text))
        }
    }
}

/// The leader of log 1 coordinates all groups and transactions.
async fn coordinator(client: &Client) -> Result<Coordinator, Refusal> {
    let view = client.view_with_leader().await;
    let Some((node_id, address)) = view.leader_of(1).and_then(|id| view.brokers.get_key_value(&id))
    else {
        let text = "log 1 has no leader, or its leader does not run with --kafka";
        return Err(Refusal::new(ErrorCode::COORDINATOR_NOT_AVAILABLE, text));
    };
    Ok(Coordinator {
        node_id: *node_id,
        host: address.host.clone(),
        port: address.port,
        ..Default::default()
    })
}
