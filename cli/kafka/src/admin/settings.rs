//! Answers the requests that describe and change the settings of topics and brokers.

use std::collections::BTreeSet;

use cairnlog_replication::frontend::StreamUse;

use super::outcome;
use crate::broker::Client;
use crate::configs::{Configs, DEFAULTS};
use crate::names::stream_of_topic;
use crate::refusal::Refusal;
use crate::topics::Partitions;
use crate::wire::ErrorCode;
use crate::wire::messages::{
    AlterConfigsRequest, AlterConfigsResourceResponse, AlterConfigsResponse,
    DescribeConfigsRequest, DescribeConfigsResource, DescribeConfigsResourceResult,
    DescribeConfigsResponse, DescribeConfigsResult, IncrementalAlterConfigsRequest,
    IncrementalAlterConfigsResponse, IncrementalAlterableConfig,
};

const RESOURCE_TOPIC: i8 = 2;
const RESOURCE_BROKER: i8 = 4;

const SOURCE_TOPIC: i8 = 1;
const SOURCE_BROKER: i8 = 4;
const SOURCE_DEFAULT: i8 = 5;

const OPERATION_SET: i8 = 0;
const OPERATION_DELETE: i8 = 1;
const OPERATION_APPEND: i8 = 2;
const OPERATION_SUBTRACT: i8 = 3;

/// The limit for the changes of one topic in a request. More settings than this cannot be stored.
const CHANGES_MAX: usize = 1000;
/// All settings of a topic have at most this size, so a longer list cannot be stored.
const LIST_BYTES_MAX: usize = 4096;

/// The name, the value and the source of a setting.
type Entry = (String, String, i8);

/// The settings of a topic, with the defaults of those that were not given.
pub(super) fn entries_of(configs: &Configs) -> impl Iterator<Item = Entry> {
    let given = configs.0.iter().map(|(name, value)| (name.clone(), value.clone(), SOURCE_TOPIC));
    let defaults = DEFAULTS.into_iter().filter(|(name, _)| !configs.0.contains_key(*name));
    given.chain(defaults.map(|(name, value)| (name.to_owned(), value.to_owned(), SOURCE_DEFAULT)))
}

pub(crate) async fn describe_configs(
    client: &Client,
    request: DescribeConfigsRequest,
) -> DescribeConfigsResponse {
    let mut results = Vec::new();
    let mut seen = BTreeSet::new();
    for resource in request.resources {
        // A repeated resource would multiply the size of the answer.
        if !seen.insert((resource.resource_type, resource.resource_name.clone())) {
            continue;
        }
        let described = describe(client, &resource).await;
        let keys = resource.configuration_keys.unwrap_or_default();
        let entries = described.iter().flatten();
        let entries = entries.filter(|(name, ..)| keys.is_empty() || keys.contains(name));
        let configs = entries.map(|(name, value, source)| DescribeConfigsResourceResult {
            name: name.clone(),
            value: Some(value.clone()),
            read_only: *source == SOURCE_BROKER,
            config_source: *source,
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
            let stream = stream_of_topic(&resource.resource_name)?;
            client.check_describe(&stream)?;
            let info = client.streams().look(&stream, StreamUse::Look).await?;
            Ok(entries_of(&Configs::of(&info)).collect())
        }
        RESOURCE_BROKER => {
            client.check_cluster()?;
            let entry = |name: &str, value: String| (name.to_owned(), value, SOURCE_BROKER);
            Ok(vec![
                entry("default.replication.factor", client.view().replicas_of(1).len().to_string()),
                entry("num.partitions", client.broker.config.partitions.to_string()),
            ])
        }
        _ => Err(Refusal::new(ErrorCode::INVALID_REQUEST, "only topics and brokers have settings")),
    }
}

pub(crate) async fn alter_configs(
    client: &Client,
    request: AlterConfigsRequest,
) -> AlterConfigsResponse {
    let mut responses = Vec::new();
    for resource in request.resources {
        let given = resource.configs.into_iter().filter_map(|set| Some((set.name, set.value?)));
        let replace = |configs: &mut Configs| {
            *configs = Configs(given.collect());
            Ok(())
        };
        let kind = resource.resource_type;
        let name = resource.resource_name;
        responses.push(alter(client, kind, name, replace, request.validate_only).await);
    }
    AlterConfigsResponse { throttle_time_ms: 0, responses }
}

pub(crate) async fn incremental_alter_configs(
    client: &Client,
    request: IncrementalAlterConfigsRequest,
) -> IncrementalAlterConfigsResponse {
    let mut responses = Vec::new();
    for resource in request.resources {
        let edit = |configs: &mut Configs| apply_all(configs, resource.configs);
        let kind = resource.resource_type;
        let name = resource.resource_name;
        responses.push(alter(client, kind, name, edit, request.validate_only).await);
    }
    IncrementalAlterConfigsResponse { throttle_time_ms: 0, responses }
}

async fn alter(
    client: &Client,
    resource_type: i8,
    resource_name: String,
    edit: impl FnOnce(&mut Configs) -> Result<(), Refusal>,
    is_dry_run: bool,
) -> AlterConfigsResourceResponse {
    let altered = async {
        if resource_type != RESOURCE_TOPIC {
            let text =
                "only the settings of topics can be changed: use the flags of `cairnlog serve`";
            return Err(Refusal::new(ErrorCode::INVALID_REQUEST, text));
        }
        let partitions = Partitions::find(client, &resource_name).await?;
        let before = Configs::of(&partitions.first);
        let mut configs = before.clone();
        edit(&mut configs)?;
        // The server's default must not begin to delete records because another setting changes.
        let default_seconds = client.broker.config.keep_seconds.filter(|_| before.has_age_limit());
        partitions.configure(&client.broker, &configs, default_seconds, is_dry_run).await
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

    let default = DEFAULTS.iter().find(|(name, _)| *name == change.name).map(|(_, value)| *value);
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
