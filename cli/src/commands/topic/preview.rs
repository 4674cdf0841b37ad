//! Reports what `topic set`, `topic trim` and `topic delete` remove: in a dry run, and after the
//! change. Also previews `topic grow`.

use std::collections::BTreeMap;

use cairnlog_kafka::Retention;
use cairnlog_kafka::operator::preview::{EXPIRY_IS_PAUSED, Preview};
use cairnlog_kafka::operator::topics::{
    ChangeTopic, DescribeTopic, PreviewTopic, PreviewTrim, TopicChange,
};
use serde_json::json;

use crate::args::{Cluster, Location, NamedTopic};
use crate::commands::operator::{ask, try_ask};
use crate::commands::removal::{Counter, Report, Stored, report_deletion, report_retention};
use crate::commands::streams::{Access, Streams};
use crate::exit::Failure;
use crate::output::{print_as, print_message};

/// Prints what the change would remove. The change itself is never sent.
pub(super) fn dry_run(topic: &NamedTopic, change: &TopicChange) -> Result<(), Failure> {
    let preview = try_preview(topic, change)??;
    for warning in &preview.warnings {
        print_message(format_args!("warning: {warning}"));
    }
    if !preview.groups.is_empty() {
        let names = Vec::from_iter(preview.groups.iter().map(|name| format!("{name:?}")));
        print_message(format_args!("these groups read the topic: {}", names.join(", ")));
    }
    preview.removal.print_preview(&subject(&topic.name), topic.servers.format)
}

/// Prints what `topic grow` would do.
pub(super) fn growth(topic: &NamedTopic, change: &TopicChange) -> Result<(), Failure> {
    let preview = try_preview(topic, change)??;
    let before = i32::try_from(preview.partitions).unwrap_or(i32::MAX);
    let after = match change {
        TopicChange::Grow(count) => *count,
        TopicChange::GrowBy(added) => before.saturating_add(*added),
        _ => before,
    };
    // A server of 0.1.5 has not checked this.
    if after <= before {
        return Err(format!("the topic has {before} partitions, and can only get more").into());
    }
    for warning in &preview.warnings {
        print_message(format_args!("warning: {warning}"));
    }
    let name = &topic.name;
    let text = format!(
        "the topic {name} would grow from {before} to {after} partitions, and cannot shrink again\n\
         producers would send most keys to another partition\n"
    );
    let json = json!({"done": false, "partitions": after, "partitions_before": before});
    print_as(topic.servers.format, &text, &json)
}

/// Previews `topic set` or `topic trim` before it is sent: its response does not show what it
/// removes, and afterwards the records cannot be counted. `None` for other changes. A failed
/// preview is the inner error, and does not stop the change.
pub(super) fn look_before(
    topic: &NamedTopic,
    change: &TopicChange,
) -> Result<Option<Result<Preview, Failure>>, Failure> {
    let may_remove = matches!(
        change,
        TopicChange::Configure(_) | TopicChange::Force(_) | TopicChange::Trim { .. }
    );
    may_remove.then(|| try_preview(topic, change)).transpose()
}

/// Tells the user what the change has removed.
pub(super) fn report(request: &ChangeTopic, before: Result<Preview, Failure>) {
    let subject = subject(&request.topic);
    if matches!(request.change, TopicChange::Trim { .. }) {
        report_deletion(before.map(|preview| preview.removal), &subject);
        return;
    }
    match before {
        Ok(preview) if preview.is_shortened => {
            if preview.warnings.iter().any(|warning| warning == EXPIRY_IS_PAUSED) {
                print_message(EXPIRY_IS_PAUSED);
            }
            report_retention(Ok(preview.removal), &subject);
        }
        Ok(_) => {}
        Err(failure) => report_retention(Err(failure), &subject),
    }
}

/// Asks the server what the change would remove. The outer error means that no server was reached,
/// and the inner one that the preview failed.
fn try_preview(
    topic: &NamedTopic,
    change: &TopicChange,
) -> Result<Result<Preview, Failure>, Failure> {
    let cluster = &topic.servers.cluster;
    let request = PreviewTopic(ChangeTopic { topic: topic.name.clone(), change: change.clone() });
    Ok(match try_ask(cluster, &request)? {
        Err(error) if error.is_unknown_request::<PreviewTopic>() => predict(cluster, &request.0),
        result => result.map_err(Failure::from),
    })
}

/// Computes the preview here, for a server of 0.1.5, which does not know [`PreviewTopic`].
fn predict(cluster: &Cluster, request: &ChangeTopic) -> Result<Preview, Failure> {
    let before = ask(cluster, &DescribeTopic { topic: request.topic.clone() })?;
    if matches!(request.change, TopicChange::Grow(_) | TopicChange::GrowBy(_)) {
        return Ok(before.preview_growth());
    }
    let after = before.with_settings_of(&request.change)?;
    let mut preview = Preview { warnings: after.warnings, ..Preview::default() };
    let mut first_kept = BTreeMap::new();
    if let TopicChange::Trim { before: point, partitions } = &request.change {
        let topic = before.summary.name.clone();
        let trim =
            ask(cluster, &PreviewTrim { topic, before: *point, partitions: partitions.clone() })?;
        preview.warnings.extend(trim.warnings);
        first_kept = trim.first_kept;
    }
    Streams::with(&Location::Servers(cluster.clone()), Access::Read, |streams| {
        let counter = Counter::new(streams);
        for partition in &after.streams {
            let info = streams.info(&partition.stream)?;
            let stored = Stored::from(&info);
            let new =
                Retention { seconds: partition.retain_seconds, bytes: partition.retain_bytes };
            let removal = match request.change {
                TopicChange::Delete => stored.all(),
                TopicChange::Trim { .. } => {
                    counter.before(&info, first_kept.get(&info.name).copied().unwrap_or(0))
                }
                _ => counter.beyond(&info, new)?,
            };
            preview.is_shortened |= stored.is_shortened_by(new);
            preview.removal = [preview.removal, removal].into_iter().sum();
        }
        if preview.is_shortened {
            counter.note_pause(preview.removal);
        }
        Ok(preview)
    })
}

fn subject(topic: &str) -> String {
    format!("the topic {topic}")
}
