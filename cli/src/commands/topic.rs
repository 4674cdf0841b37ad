//! `topic`: list, create, change and delete whole topics. A server does the work.

mod preview;
mod undo;

use std::collections::BTreeMap;

use cairnlog_kafka::operator::topics::{
    ChangeTopic, DescribeTopic, ListTopics, TopicChange, TopicDescription, TopicSummary,
};
use serde_json::json;

use super::confirmation::end_preview;
use super::operator::ask;
use super::{erase, transaction};
use crate::args::{Format, NamedTopic, Servers, TopicCommand};
use crate::completeness::Completeness;
use crate::exit::Failure;
use crate::output::human::{or_dash, seconds, size};
use crate::output::{print, print_as, print_json, print_message, table};

pub(crate) fn run(command: &TopicCommand, completeness: &Completeness) -> Result<(), Failure> {
    let (topic, change) = match command {
        TopicCommand::List { prefix, servers } => return list(prefix, servers),
        TopicCommand::Describe { topic } => return describe(topic),
        TopicCommand::Erase { topic, flags } => {
            return erase::run_for_topic(topic, flags, completeness);
        }
        TopicCommand::Create { topic, partitions, settings } => {
            let settings = settings.by_name(&[])?;
            (topic, TopicChange::Create { partitions: *partitions, settings })
        }
        TopicCommand::Set { topic, settings, unset, force, .. } => {
            let set = settings.by_name(unset)?.into_iter().map(|(name, value)| (name, Some(value)));
            let given: BTreeMap<_, _> =
                set.chain(unset.iter().map(|name| (name.clone(), None))).collect();
            (topic, if *force { TopicChange::Force(given) } else { TopicChange::Configure(given) })
        }
        TopicCommand::Grow { topic, partitions, add, confirm, dry_run } => {
            let added = add.unwrap_or(0);
            let change = partitions.map_or(TopicChange::GrowBy(added), TopicChange::Grow);
            if !confirm {
                return end_preview(preview::growth(topic, &change), *dry_run);
            }
            (topic, change)
        }
        TopicCommand::Trim { topic, before, partition, .. } => {
            (topic, TopicChange::Trim { before: *before, partitions: partition.clone() })
        }
        TopicCommand::Delete { topic, .. } => (topic, TopicChange::Delete),
    };
    if command.is_dry_run() {
        return preview::dry_run(topic, &change);
    }
    let before = preview::look_before(topic, &change)?;
    let request = ChangeTopic { topic: topic.name.clone(), change };
    let changed = ask(&topic.servers.cluster, &request)?;
    if let Some(before) = before {
        preview::report(&request, before);
    }
    let text = match request.change {
        TopicChange::Delete => {
            print_message(
                "stop the consumers of this topic before you create it again: a running consumer \
                 keeps its offsets, and would skip the first records of the new topic",
            );
            if let Some(text) = undo::advice(&topic.servers.cluster, &changed.summary) {
                print_message(text);
            }
            let TopicSummary { name, bytes, .. } = &changed.summary;
            let records = record_count(&changed.summary);
            format!("deleted the topic {name}, with {records} records ({})\n", size(*bytes))
        }
        TopicChange::Trim { .. } => partition_table(&changed),
        _ => summary_table(std::slice::from_ref(&changed.summary)),
    };
    print_with_warnings(&changed, &text, topic.servers.format)
}

/// The number of records, marked if it is only an upper bound.
pub(super) fn record_count(topic: &TopicSummary) -> String {
    let sign = if topic.may_count_markers { "<=" } else { "" };
    format!("{sign}{}", topic.records)
}

fn list(prefix: &str, servers: &Servers) -> Result<(), Failure> {
    let topics = ask(&servers.cluster, &ListTopics { prefix: prefix.to_owned() })?;
    match servers.format {
        Format::Json => topics.iter().try_for_each(|topic| print_json(&json!(topic))),
        Format::Text => print(&summary_table(&topics)),
    }
}

fn describe(topic: &NamedTopic) -> Result<(), Failure> {
    let found = ask(&topic.servers.cluster, &DescribeTopic { topic: topic.name.clone() })?;
    let mut settings = vec![["setting", "value"].map(str::to_owned)];
    settings.extend(found.settings.iter().map(|(name, value)| [name.clone(), value.clone()]));
    let summary = summary_table(std::slice::from_ref(&found.summary));
    let mut tables = vec![summary, partition_table(&found), table(&settings)];
    if let Some(oldest) = &found.oldest_transaction {
        tables.push(transaction::to_table("oldest open transaction", std::slice::from_ref(oldest)));
    }
    print_with_warnings(&found, &tables.join("\n"), topic.servers.format)
}

fn print_with_warnings(
    topic: &TopicDescription,
    text: &str,
    format: Format,
) -> Result<(), Failure> {
    for warning in &topic.warnings {
        print_message(format_args!("warning: {warning}"));
    }
    if topic.partitions_by_name > topic.summary.partitions {
        print_message(format_args!(
            "warning: streams that are named like partitions of {}, up to ~{}, are not known to \
             belong to it, and are left out",
            topic.summary.name,
            topic.partitions_by_name - 1
        ));
    }
    print_as(format, text, &json!(topic))
}

fn summary_table(topics: &[TopicSummary]) -> String {
    let heads = ["topic", "partitions", "records", "size", "keep-for", "keep-bytes", "log"];
    let mut rows = vec![heads.map(str::to_owned)];
    for topic in topics {
        let partitions = match topic.missing_partitions.len() {
            0 => topic.partitions.to_string(),
            missing => format!("{} ({missing} missing)", topic.partitions),
        };
        rows.push([
            topic.name.clone(),
            partitions,
            record_count(topic),
            size(topic.bytes),
            or_dash(topic.retain_seconds.map(seconds)),
            or_dash(topic.retain_bytes.map(size)),
            topic.log.to_string(),
        ]);
    }
    table(&rows)
}

fn partition_table(topic: &TopicDescription) -> String {
    let mut by_index = BTreeMap::new();
    for index in &topic.summary.missing_partitions {
        let number = index.to_string();
        let row = [number.as_str(), "(missing)", "-", "-", "-", "-", "-"];
        by_index.insert(*index, row.map(str::to_owned));
    }
    for found in &topic.streams {
        let row = [
            found.partition.to_string(),
            found.stream.clone(),
            found.first.to_string(),
            found.next.to_string(),
            size(found.bytes),
            or_dash(found.retain_seconds.map(seconds)),
            or_dash(found.retain_bytes.map(size)),
        ];
        by_index.insert(found.partition, row);
    }
    let heads = ["partition", "stream", "first", "next", "size", "keep-for", "keep-bytes"];
    let mut rows = vec![heads.map(str::to_owned)];
    rows.extend(by_index.into_values());
    table(&rows)
}
