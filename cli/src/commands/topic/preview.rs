//! What `topic set`, `topic trim` and `topic delete` remove: in a dry run, and after the change.

use std::collections::BTreeMap;

use cairnlog_kafka::Retention;
use cairnlog_kafka::operator::Request;
use cairnlog_kafka::operator::topics::{
    DescribeTopic, PartitionDescription, PreviewTrim, TopicChange, TopicDescription, TrimPoint,
};

use crate::args::{Cluster, Location, NamedTopic};
use crate::commands::operator::{ask, try_ask};
use crate::commands::removal::{Removal, Stored, report_retention};
use crate::commands::streams::{Access, Streams};
use crate::exit::Failure;
use crate::output::print_message;

/// Prints what the change would remove. The change itself is never sent.
pub(super) fn dry_run(topic: &NamedTopic, change: &TopicChange) -> Result<(), Failure> {
    let cluster = &topic.servers.cluster;
    let before = ask(cluster, &DescribeTopic { topic: topic.name.clone() })?;
    let after = before.with_settings_of(change)?;
    let removal = match change {
        TopicChange::Delete => before.streams.iter().map(|found| Stored::from(found).all()).sum(),
        TopicChange::Trim { before: point, partitions } => {
            count_trimmed(cluster, &before, *point, partitions)?
        }
        _ => count_beyond_limits(cluster, &before, &after)?,
    };
    for warning in &after.warnings {
        print_message(format_args!("warning: {warning}"));
    }
    removal.print_preview(&subject(&before), topic.servers.format)
}

/// The topic before a change whose response does not show what it removes. If the server refuses
/// the description, the change reports the cause, or succeeds without a count.
pub(super) fn describe_before(
    topic: &NamedTopic,
    change: &TopicChange,
) -> Result<Option<TopicDescription>, Failure> {
    match change {
        TopicChange::Configure(_) | TopicChange::Force(_) | TopicChange::Trim { .. } => {
            Ok(try_ask(&topic.servers.cluster, &DescribeTopic { topic: topic.name.clone() })?.ok())
        }
        _ => Ok(None),
    }
}

/// Tells the user what the change has removed.
pub(super) fn report(
    cluster: &Cluster,
    change: &TopicChange,
    before: &TopicDescription,
    after: &TopicDescription,
) {
    if matches!(change, TopicChange::Trim { .. }) {
        let removed = pairs(before, after).map(|(stored, now)| stored.before(now.first));
        removed.sum::<Removal>().report_deleted(&subject(before));
    } else if pairs(before, after).any(|(stored, now)| stored.is_shortened_by(retention_of(now))) {
        report_retention(count_beyond_limits(cluster, before, after), &subject(before));
    }
}

/// Each partition before and after a change.
fn pairs<'a>(
    before: &'a TopicDescription,
    after: &'a TopicDescription,
) -> impl Iterator<Item = (Stored<'a>, &'a PartitionDescription)> {
    before.streams.iter().filter_map(|earlier| {
        let later = after.streams.iter().find(|later| later.partition == earlier.partition)?;
        Some((Stored::from(earlier), later))
    })
}

fn count_beyond_limits(
    cluster: &Cluster,
    before: &TopicDescription,
    after: &TopicDescription,
) -> Result<Removal, Failure> {
    with_streams(cluster, |streams| {
        let counts =
            pairs(before, after).map(|(stored, now)| stored.beyond(retention_of(now), streams));
        let removal = counts.sum::<Result<Removal, Failure>>()?;
        Ok(removal.note_pause(streams))
    })
}

/// The server finds the offsets, with the function that the trim calls.
fn count_trimmed(
    cluster: &Cluster,
    topic: &TopicDescription,
    before: TrimPoint,
    chosen: &[i32],
) -> Result<Removal, Failure> {
    let request =
        PreviewTrim { topic: topic.summary.name.clone(), before, partitions: chosen.to_vec() };
    let first_kept = match try_ask(cluster, &request)? {
        Err(error) if error.text.contains(&format!("`{}`", PreviewTrim::NAME)) => {
            first_kept_without_search(topic, &request)?
        }
        result => {
            let preview = result?;
            for warning in &preview.warnings {
                print_message(format_args!("warning: {warning}"));
            }
            preview.first_kept
        }
    };
    let count = |found: &PartitionDescription| {
        Stored::from(found).before(first_kept.get(&found.stream).copied().unwrap_or(found.first))
    };
    Ok(topic.streams.iter().map(count).sum())
}

/// For a server of version 0.1.4, which does not know [`PreviewTrim`].
fn first_kept_without_search(
    topic: &TopicDescription,
    request: &PreviewTrim,
) -> Result<BTreeMap<String, u64>, Failure> {
    let chosen = &request.partitions;
    let exists = |index: i32| topic.streams.iter().any(|found| found.partition == index);
    if let Some(index) = chosen.iter().find(|index| !exists(**index)) {
        return Err(Failure::no(format!("{} has no partition {index}", subject(topic))));
    }
    let mut first_kept = BTreeMap::new();
    for PartitionDescription { partition, stream, next, .. } in &topic.streams {
        let first = match request.before {
            _ if !chosen.is_empty() && !chosen.contains(partition) => continue,
            TrimPoint::End => *next,
            TrimPoint::Offset(offset) if offset <= *next => offset,
            TrimPoint::Offset(offset) => {
                return Err(Failure::no(format!(
                    "nothing would be trimmed: partition {partition} ends at offset {next}, \
                     before {offset}"
                )));
            }
            TrimPoint::TimeMs(_) => {
                let text = "the server is too old to count what a trim by time deletes: upgrade \
                            it, or trim before an offset";
                return Err(text.to_owned().into());
            }
        };
        first_kept.insert(stream.clone(), first);
    }
    Ok(first_kept)
}

fn with_streams(
    cluster: &Cluster,
    count: impl FnOnce(&Streams<'_>) -> Result<Removal, Failure>,
) -> Result<Removal, Failure> {
    Streams::with(&Location::Servers(cluster.clone()), Access::Read, count)
}

fn retention_of(partition: &PartitionDescription) -> Retention {
    Retention { seconds: partition.retain_seconds, bytes: partition.retain_bytes }
}

fn subject(topic: &TopicDescription) -> String {
    format!("the topic {}", topic.summary.name)
}
