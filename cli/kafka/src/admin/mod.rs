//! Responds to the requests that create, grow, delete and measure topics. `settings` responds to
//! those about their settings.

mod settings;

use std::collections::{BTreeMap, BTreeSet};

use cairnlog_server::frontend::{Permission, StreamUse};

pub(super) use self::settings::{alter_configs, describe_configs, incremental_alter_configs};
use super::broker::Client;
use super::configs::Configs;
use super::guards::Guards;
use super::names::{signed, stream_of};
use super::partitions::Partitions;
use super::refusal::{Refusal, code_and_message};
use super::topic_ids::{NO_ID, TopicId, id_of};
use super::topics;
use super::wire::ErrorCode;
use super::wire::messages::{
    CreatableTopic, CreatableTopicConfigs, CreatableTopicResult, CreatePartitionsRequest,
    CreatePartitionsResponse, CreatePartitionsTopicResult, CreateTopicsRequest,
    CreateTopicsResponse, DeletableTopicResult, DeleteTopicsRequest, DeleteTopicsResponse,
    DescribeLogDirsPartition, DescribeLogDirsRequest, DescribeLogDirsResponse,
    DescribeLogDirsResult, DescribeLogDirsTopic,
};

/// Asks for the server's default, in the place of a count.
const DEFAULT_COUNT: i32 = -1;

/// The names for which a request has different entries. None of those entries takes effect.
struct Contradictions(BTreeSet<String>);

impl Contradictions {
    /// Finds the names that have unequal entries. Equal entries may be repeated.
    fn among<T: PartialEq>(entries: &[T], name_of: impl Fn(&T) -> &str) -> Contradictions {
        let mut first_entries = BTreeMap::new();
        let mut names = BTreeSet::new();
        for entry in entries {
            if *first_entries.entry(name_of(entry)).or_insert(entry) != entry {
                names.insert(name_of(entry).to_owned());
            }
        }
        Contradictions(names)
    }

    /// Fails if the request has different entries for this name.
    fn check(&self, name: &str) -> Result<(), Refusal> {
        if !self.0.contains(name) {
            return Ok(());
        }
        let text = format!("the request has different entries for \"{name:.249}\": send only one");
        Err(Refusal::new(ErrorCode::INVALID_REQUEST, text))
    }

    fn check_all(&self) -> Result<(), Refusal> {
        self.0.first().map_or(Ok(()), |name| self.check(name))
    }
}

pub(super) async fn create_topics(
    client: &Client,
    request: CreateTopicsRequest,
) -> CreateTopicsResponse {
    let mut topics = Vec::new();
    let contradictions = Contradictions::among(&request.topics, |topic| &topic.name);
    for topic in request.topics {
        let result = match contradictions.check(&topic.name) {
            Ok(()) => create_topic(client, &topic, request.validate_only).await,
            Err(refusal) => Err(refusal),
        };
        topics.push(result.unwrap_or_else(|refusal| CreatableTopicResult {
            name: topic.name,
            error_code: code_for_admin(&refusal),
            error_message: Some(refusal.text),
            num_partitions: -1,
            replication_factor: -1,
            ..Default::default()
        }));
    }
    CreateTopicsResponse { throttle_time_ms: 0, topics }
}

/// Creates one topic, and describes it for the response. Any positive replication factor is
/// accepted and ignored, because frameworks ask for 3 even on a single node.
async fn create_topic(
    client: &Client,
    topic: &CreatableTopic,
    is_dry_run: bool,
) -> Result<CreatableTopicResult, Refusal> {
    let count = match topic.num_partitions {
        DEFAULT_COUNT if topic.assignments.is_empty() => client.broker.config.partitions,
        DEFAULT_COUNT => i32::try_from(topic.assignments.len()).unwrap_or(i32::MAX),
        count => count,
    };
    let assigned = topic.assignments.len();
    if assigned > 0 && usize::try_from(count) != Ok(assigned) {
        let text = format!("the request asks for {count} partitions, but assigns {assigned}");
        return Err(Refusal::new(ErrorCode::INVALID_REQUEST, text));
    }
    Contradictions::among(&topic.configs, |setting| &setting.name).check_all()?;
    if topic.replication_factor == 0 || i32::from(topic.replication_factor) < DEFAULT_COUNT {
        let text = "the replication factor must be at least 1, or -1 for the default";
        return Err(Refusal::new(ErrorCode::INVALID_REPLICATION_FACTOR, text));
    }
    let mut configs = Configs::default();
    for setting in &topic.configs {
        configs.0.insert(setting.name.clone(), given_value(&setting.name, setting.value.clone())?);
    }
    let created = topics::create(client, &topic.name, count, &configs, is_dry_run).await?;

    let given = configs.clone();
    Guards::wanted_by(&configs, client.broker.config.timestamp_after_ms_max).report(&mut configs);
    let described = settings::entries_of(&configs).map(|entry| CreatableTopicConfigs {
        config_source: if given.0.contains_key(&entry.name) {
            entry.source
        } else {
            settings::SOURCE_DEFAULT
        },
        name: entry.name,
        value: Some(entry.value),
        ..Default::default()
    });
    let replicas = client.view().replicas_of(created.log).len();
    Ok(CreatableTopicResult {
        name: topic.name.clone(),
        topic_id: created.id,
        num_partitions: count,
        replication_factor: i16::try_from(replicas).unwrap_or(i16::MAX),
        configs: Some(described.collect()),
        ..Default::default()
    })
}

/// The value of a setting. Refuses a null, for which a default would apply that the client may not
/// expect.
fn given_value(name: &str, value: Option<String>) -> Result<String, Refusal> {
    value.ok_or_else(|| {
        let text = format!("the value of {name:.64} is null: give one, or leave the setting out");
        Refusal::new(ErrorCode::INVALID_CONFIG, text)
    })
}

/// The error code for an administrative response. Administrative clients expect a timeout where
/// producers expect a change of the leader.
fn code_for_admin(refusal: &Refusal) -> ErrorCode {
    match refusal.code {
        ErrorCode::NOT_LEADER_OR_FOLLOWER => ErrorCode::REQUEST_TIMED_OUT,
        code => code,
    }
}

/// The error code and the message for the response.
fn outcome(result: Result<(), Refusal>) -> (ErrorCode, Option<String>) {
    code_and_message(
        result.map_err(|refusal| Refusal { code: code_for_admin(&refusal), ..refusal }),
    )
}

/// Serves DeleteTopics. Old versions of the request have a list of names. Later ones give a name or
/// an id for each topic.
pub(super) async fn delete_topics(
    client: &Client,
    request: DeleteTopicsRequest,
) -> DeleteTopicsResponse {
    let mut names = request.topic_names;
    let mut ids = Vec::new();
    let mut responses = Vec::new();
    for topic in request.topics {
        match topic.name.filter(|name| !name.is_empty()) {
            None => ids.push(topic.topic_id),
            Some(name) if topic.topic_id == NO_ID => names.push(name),
            name => responses.push(DeletableTopicResult {
                name,
                topic_id: topic.topic_id,
                error_code: ErrorCode::INVALID_REQUEST,
                error_message: Some("specify the name of a topic or its id, not both".to_owned()),
            }),
        }
    }

    let mut wanted: Vec<_> = names.into_iter().map(|name| (Ok(name), NO_ID)).collect();
    let names_of_ids = topics::names_of(client, &ids).await;
    wanted.extend(names_of_ids.into_iter().zip(ids));
    for (name, topic_id) in wanted {
        let deleted = match &name {
            Ok(name) => delete_topic(client, name, topic_id).await,
            Err(refusal) => Err(refusal.clone()),
        };
        let (error_code, error_message) = outcome(deleted);
        let name = name.ok();
        responses.push(DeletableTopicResult { name, topic_id, error_code, error_message });
    }
    DeleteTopicsResponse { throttle_time_ms: 0, responses }
}

/// Deletes the topic `name`. Unless `id` is `NO_ID`, the topic must have that id, which spares one
/// that has taken the name meanwhile.
async fn delete_topic(client: &Client, name: &str, id: TopicId) -> Result<(), Refusal> {
    let partitions = Partitions::find(client, name).await?;
    if id != NO_ID && id != id_of(&partitions.first) {
        return Err(Refusal::unknown_id());
    }
    partitions.delete(client).await
}

pub(super) async fn create_partitions(
    client: &Client,
    request: CreatePartitionsRequest,
) -> CreatePartitionsResponse {
    let mut results = Vec::new();
    let contradictions = Contradictions::among(&request.topics, |topic| &topic.name);
    for topic in request.topics {
        let grown = async {
            contradictions.check(&topic.name)?;
            let partitions = Partitions::find(client, &topic.name).await?;
            partitions.grow(&client.broker, topic.count, request.validate_only).await
        };
        let (error_code, error_message) = outcome(grown.await);
        results.push(CreatePartitionsTopicResult { name: topic.name, error_code, error_message });
    }
    CreatePartitionsResponse { throttle_time_ms: 0, results }
}

/// Reports the size of each partition that the client may read, in one directory.
pub(super) async fn describe_log_dirs(
    client: &Client,
    request: DescribeLogDirsRequest,
) -> DescribeLogDirsResponse {
    let mut result = DescribeLogDirsResult { log_dir: "cairnlog".to_owned(), ..Default::default() };
    let mut wanted = BTreeMap::<String, Vec<i32>>::new();
    match request.topics {
        Some(topics) => wanted.extend(topics.into_iter().map(|one| (one.topic, one.partitions))),
        None => match topics::list(client).await {
            Ok(all) => wanted.extend(
                all.into_iter().map(|(name, topic)| (name, (0..topic.partitions).collect())),
            ),
            Err(refusal) => result.error_code = code_for_admin(&refusal),
        },
    }

    for (name, indices) in wanted {
        let readable = |index: &i32| {
            let stream = stream_of(&name, *index).ok()?;
            client.may(Permission::Read, &stream).then_some((*index, Ok(stream)))
        };
        let (indices, streams): (Vec<_>, Vec<_>) = indices.iter().filter_map(readable).unzip();
        let sizes = topics::summarize_each(client, &streams, StreamUse::Look, |info| info.bytes);
        let partitions =
            indices.into_iter().zip(sizes.await).filter_map(|(partition_index, size)| {
                let partition_size = signed(size.ok()?);
                Some(DescribeLogDirsPartition {
                    partition_index,
                    partition_size,
                    offset_lag: 0,
                    is_future_key: false,
                })
            });
        result.topics.push(DescribeLogDirsTopic { partitions: partitions.collect(), name });
    }
    DescribeLogDirsResponse { results: vec![result], ..Default::default() }
}
