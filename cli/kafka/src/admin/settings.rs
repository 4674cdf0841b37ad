//! Responds to the requests that describe and change the settings of topics and brokers.

use std::collections::BTreeSet;

use super::{Contradictions, given_value, outcome};
use crate::broker::Client;
use crate::cluster::Address;
use crate::config_names::{DEFAULTS, ValueType, default_of, type_of};
use crate::configs::{Configs, Edit};
use crate::names::signed;
use crate::partitions::Partitions;
use crate::refusal::Refusal;
use crate::topics::log_retention;
use crate::wire::ErrorCode;
use crate::wire::messages::{
    AlterConfigsRequest, AlterConfigsResourceResponse, AlterConfigsResponse,
    DescribeConfigsRequest, DescribeConfigsResource, DescribeConfigsResourceResult,
    DescribeConfigsResponse, DescribeConfigsResult, IncrementalAlterConfigsRequest,
    IncrementalAlterConfigsResponse, IncrementalAlterableConfig,
};

/// Kafka's numbers for what a request is about.
const RESOURCE_TOPIC: i8 = 2;
const RESOURCE_BROKER: i8 = 4;
const RESOURCE_GROUP: i8 = 32;

/// Kafka's numbers for where the value of a setting comes from.
const SOURCE_TOPIC: i8 = 1;
const SOURCE_BROKER: i8 = 4;
pub(super) const SOURCE_DEFAULT: i8 = 5;

/// Kafka's numbers for the changes of IncrementalAlterConfigs. The last two apply to lists.
const OPERATION_SET: i8 = 0;
const OPERATION_DELETE: i8 = 1;
const OPERATION_APPEND: i8 = 2;
const OPERATION_SUBTRACT: i8 = 3;

/// The limit for the changes of one topic in a request. More settings than this cannot be stored.
const CHANGES_MAX: usize = 1000;
/// All settings of a topic have at most this size, so a longer list cannot be stored.
const LIST_BYTES_MAX: usize = 4096;

/// The names under which a broker reports the defaults of topics.
const BROKER_NAMES: [(&str, &str); 8] = [
    ("compression.type", "compression.type"),
    ("log.cleanup.policy", "cleanup.policy"),
    ("log.message.timestamp.type", "message.timestamp.type"),
    ("log.retention.bytes", "retention.bytes"),
    ("log.segment.bytes", "segment.bytes"),
    ("message.max.bytes", "max.message.bytes"),
    ("min.insync.replicas", "min.insync.replicas"),
    ("unclean.leader.election.enable", "unclean.leader.election.enable"),
];

/// A setting as it is reported.
pub(super) struct Entry {
    pub(super) name: String,
    pub(super) value: String,
    pub(super) source: i8,
    value_type: ValueType,
}

/// The settings of a topic, with the defaults of those that were not given.
pub(super) fn entries_of(configs: &Configs) -> impl Iterator<Item = Entry> {
    let entry = |name: &str, value: &str, source| Entry {
        name: name.to_owned(),
        value: value.to_owned(),
        source,
        value_type: type_of(name),
    };
    let given = configs.0.iter().map(move |(name, value)| entry(name, value, SOURCE_TOPIC));
    let defaults = DEFAULTS.into_iter().filter(|(name, ..)| !configs.0.contains_key(*name));
    given.chain(defaults.map(move |(name, value, _)| entry(name, value, SOURCE_DEFAULT)))
}

/// The settings of this node, with the address of the broker with the id `name`.
fn broker_entries(client: &Client, name: &str) -> Vec<Entry> {
    let entry = |name: &str, value: String, value_type| Entry {
        name: name.to_owned(),
        value,
        source: SOURCE_BROKER,
        value_type,
    };
    let config = &client.broker.config;
    let view = client.view();
    let id: i32 = name.parse().unwrap_or(view.own_id);
    let of_log = log_retention(&client.broker, 1);
    let seconds = config.keep_seconds.into_iter().chain(of_log.seconds).min();
    let retention_ms = seconds.map_or(-1, |seconds| signed(seconds.saturating_mul(1000)));
    let mut entries = vec![
        entry("auto.create.topics.enable", config.creates_by_use.to_string(), ValueType::Boolean),
        entry("broker.id", id.to_string(), ValueType::Int),
        entry("default.replication.factor", view.replicas_of(1).len().to_string(), ValueType::Int),
        entry("delete.topic.enable", true.to_string(), ValueType::Boolean),
        entry("log.retention.ms", retention_ms.to_string(), ValueType::Long),
        entry("num.partitions", config.partitions.to_string(), ValueType::Int),
    ];
    if let Some(Address { host, port }) = view.brokers.get(&id) {
        let host = if host.contains(':') { format!("[{host}]") } else { host.clone() };
        // This is the name of the listener. Its port also serves TLS and SASL.
        let listener = format!("PLAINTEXT://{host}:{port}");
        entries.push(entry("advertised.listeners", listener, ValueType::String));
    }
    for (name, of_topic) in BROKER_NAMES {
        let value = default_of(of_topic).unwrap_or_default().to_owned();
        entries.push(entry(name, value, type_of(of_topic)));
    }
    entries
}

pub(crate) async fn describe_configs(
    client: &Client,
    request: DescribeConfigsRequest,
) -> DescribeConfigsResponse {
    let mut results = Vec::new();
    let mut seen = BTreeSet::new();
    for resource in request.resources {
        // A repeated resource would multiply the size of the response.
        if !seen.insert((resource.resource_type, resource.resource_name.clone())) {
            continue;
        }
        let described = describe(client, &resource).await;
        let keys = resource.configuration_keys.unwrap_or_default();
        let entries = described.iter().flatten();
        let entries = entries.filter(|entry| keys.is_empty() || keys.contains(&entry.name));
        let configs = entries.map(|entry| DescribeConfigsResourceResult {
            name: entry.name.clone(),
            value: Some(entry.value.clone()),
            read_only: entry.source == SOURCE_BROKER,
            config_source: entry.source,
            config_type: entry.value_type as i8,
            ..Default::default()
        });
        let configs = configs.collect();
        let (error_code, error_message) = outcome(described.map(drop));
        results.push(DescribeConfigsResult {
            error_code,
            error_message,
            resource_type: resource.resource_type,
            resource_name: resource.resource_name,
            configs,
        });
    }
    DescribeConfigsResponse { throttle_time_ms: 0, results }
}

async fn describe(
    client: &Client,
    resource: &DescribeConfigsResource,
) -> Result<Vec<Entry>, Refusal> {
    match resource.resource_type {
        RESOURCE_TOPIC => {
            let partitions = Partitions::describe(client, &resource.resource_name).await?;
            let mut entries: Vec<Entry> = entries_of(&partitions.configs(&client.broker)).collect();
            for entry in &mut entries {
                // Tools copy a topic's own settings to other clusters, where they delete records.
                if partitions.inherits(&client.broker, &entry.name) {
                    entry.source = SOURCE_DEFAULT;
                }
            }
            Ok(entries)
        }
        RESOURCE_BROKER => {
            client.check_cluster()?;
            Ok(broker_entries(client, &resource.resource_name))
        }
        RESOURCE_GROUP => Err(no_group_settings()),
        _ => Err(Refusal::new(ErrorCode::INVALID_REQUEST, "only topics and brokers have settings")),
    }
}

fn no_group_settings() -> Refusal {
    let text = "a group has no settings of its own: `cairnlog serve --kafka-session-timeout` sets \
                the session timeout of all groups";
    Refusal::new(ErrorCode::INVALID_REQUEST, text)
}

/// Replaces all settings of each topic.
pub(crate) async fn alter_configs(
    client: &Client,
    request: AlterConfigsRequest,
) -> AlterConfigsResponse {
    let mut responses = Vec::new();
    let contradictions = Contradictions::among(&request.resources, |one| &one.resource_name);
    for resource in request.resources {
        let replace = |configs: &mut Configs| {
            contradictions.check(&resource.resource_name)?;
            Contradictions::among(&resource.configs, |set| &set.name).check_all()?;
            configs.0.clear();
            for setting in resource.configs {
                let value = given_value(&setting.name, setting.value)?;
                configs.0.insert(setting.name, value);
            }
            Ok(Edit::Replacing)
        };
        let kind = resource.resource_type;
        let name = resource.resource_name.clone();
        responses.push(alter(client, kind, name, replace, request.validate_only).await);
    }
    AlterConfigsResponse { throttle_time_ms: 0, responses }
}

/// Changes only the named settings of each topic.
pub(crate) async fn incremental_alter_configs(
    client: &Client,
    request: IncrementalAlterConfigsRequest,
) -> IncrementalAlterConfigsResponse {
    let mut responses = Vec::new();
    let contradictions = Contradictions::among(&request.resources, |one| &one.resource_name);
    for resource in request.resources {
        let names: Vec<String> = resource.configs.iter().map(|set| set.name.clone()).collect();
        let edit = |configs: &mut Configs| {
            contradictions.check(&resource.resource_name)?;
            apply_all(configs, resource.configs).map(|()| Edit::Incremental(&names))
        };
        let kind = resource.resource_type;
        let name = resource.resource_name.clone();
        responses.push(alter(client, kind, name, edit, request.validate_only).await);
    }
    IncrementalAlterConfigsResponse { throttle_time_ms: 0, responses }
}

/// Changes the settings of one topic. `edit` turns the present settings into the new ones.
async fn alter<'a>(
    client: &Client,
    resource_type: i8,
    resource_name: String,
    edit: impl FnOnce(&mut Configs) -> Result<Edit<'a>, Refusal>,
    is_dry_run: bool,
) -> AlterConfigsResourceResponse {
    let altered = async {
        if resource_type == RESOURCE_GROUP {
            return Err(no_group_settings());
        }
        if resource_type != RESOURCE_TOPIC {
            let text =
                "only the settings of topics can be changed: use the flags of `cairnlog serve`";
            return Err(Refusal::new(ErrorCode::INVALID_REQUEST, text));
        }
        let partitions = Partitions::find(client, &resource_name).await?;
        let before = partitions.configs(&client.broker);
        let mut after = before.clone();
        let edit = edit(&mut after)?;
        partitions.configure(client, &before, &after, edit, is_dry_run).await
    };
    let (error_code, error_message) = outcome(altered.await);
    AlterConfigsResourceResponse { error_code, error_message, resource_type, resource_name }
}

fn apply_all(
    configs: &mut Configs,
    changes: Vec<IncrementalAlterableConfig>,
) -> Result<(), Refusal> {
    let count = changes.len();
    if count > CHANGES_MAX {
        let text = format!(
            "the request has {count} changes for the topic, and exceeds the limit of \
             {CHANGES_MAX}: send one change for each setting"
        );
        return Err(Refusal::new(ErrorCode::INVALID_CONFIG, text));
    }
    // Several additions to one list do not contradict each other.
    let replacements: Vec<_> = changes
        .iter()
        .filter(|change| matches!(change.config_operation, OPERATION_SET | OPERATION_DELETE))
        .collect();
    Contradictions::among(&replacements, |change| &change.name).check_all()?;
    changes.into_iter().try_for_each(|change| apply(configs, change))
}

fn apply(configs: &mut Configs, change: IncrementalAlterableConfig) -> Result<(), Refusal> {
    let operand = match (change.config_operation, change.value) {
        (OPERATION_DELETE, _) => {
            configs.0.remove(&change.name);
            return Ok(());
        }
        (OPERATION_SET, Some(value)) => {
            configs.0.insert(change.name, value);
            return Ok(());
        }
        (OPERATION_APPEND | OPERATION_SUBTRACT, Some(value)) => value,
        _ => {
            let text = "a change of a setting has an unknown operation, or lacks its value";
            return Err(Refusal::new(ErrorCode::INVALID_REQUEST, text));
        }
    };

    if type_of(&change.name) != ValueType::List {
        let text = format!("{:.64} is not a list: set it, or delete it", change.name);
        return Err(Refusal::new(ErrorCode::INVALID_CONFIG, text));
    }
    let default = default_of(&change.name);
    let current = configs.0.get(&change.name).map(String::as_str).or(default).unwrap_or_default();
    let list_bytes = current.len().max(operand.len());
    if list_bytes > LIST_BYTES_MAX {
        let text = format!(
            "a list has {list_bytes} bytes, and exceeds the limit of {LIST_BYTES_MAX} bytes for \
             the settings of a topic"
        );
        return Err(Refusal::new(ErrorCode::INVALID_CONFIG, text));
    }

    let operands: BTreeSet<&str> = items_of(&operand).collect();
    let mut items: Vec<&str> = items_of(current).filter(|item| !operands.contains(item)).collect();
    if change.config_operation == OPERATION_APPEND {
        items.extend(operands);
    }
    let list = items.join(",");
    configs.0.insert(change.name, list);
    Ok(())
}

fn items_of(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim).filter(|item| !item.is_empty())
}
