//! Previews the change of a topic. It runs the checks of `handlers`, and stores nothing.

use std::collections::BTreeMap;

use cairnlog_server::frontend::Permission;

use super::handlers::{NewSettings, create, description_of, preview_trim};
use super::{ChangeTopic, PreviewTopic, PreviewTrim, TopicChange};
use crate::broker::Client;
use crate::configs::{ConfigsChange, Edit, Retention};
use crate::groups::Groups;
use crate::names::stream_of_topic;
use crate::operator::OperatorError;
use crate::operator::preview::{KEYS_ARE_NOT_COUNTED, Preview, PreviewBuilder};
use crate::partitions::{Partitions, if_present};
use crate::refusal::Refusal;

pub(in crate::operator) async fn preview(
    groups: &Groups,
    client: &Client,
    request: PreviewTopic,
) -> Result<Preview, OperatorError> {
    let PreviewTopic(ChangeTopic { topic: name, change }) = request;
    let stream = stream_of_topic(&name)?;
    client.check(Permission::Manage, &stream)?;
    let found = Partitions::describe(client, &name).await;
    match change {
        TopicChange::Create { partitions, settings } => {
            let created =
                create(client, &name, if_present(found)?, partitions, settings, true).await?;
            let partitions = usize::try_from(created.partitions).unwrap_or_default();
            Ok(Preview { partitions, warnings: created.warnings, ..Preview::default() })
        }
        TopicChange::Configure(given) => {
            let names: Vec<String> = given.keys().cloned().collect();
            Ok(preview_settings(client, &found?, given, Edit::Incremental(&names)).await?)
        }
        TopicChange::Force(given) => {
            let names: Vec<String> = given.keys().cloned().collect();
            Ok(preview_settings(client, &found?, given, Edit::Forced(&names)).await?)
        }
        TopicChange::Trim { before, partitions } => {
            let topic = found?;
            let trim =
                preview_trim(client, PreviewTrim { topic: name, before, partitions }).await?;
            let mut builder = PreviewBuilder::new(client, &topic.first);
            builder.preview.warnings = trim.warnings;
            for info in topic.existing() {
                builder.add_trim(info, trim.first_kept.get(&info.name).copied().unwrap_or(0)).await;
            }
            Ok(builder.preview)
        }
        TopicChange::Delete => {
            let topic = found?;
            let mut builder = PreviewBuilder::new(client, &topic.first);
            let streams = Vec::from_iter(topic.existing());
            builder.add_deletion(groups, &streams).await?;
            if !client.may(Permission::Read, &stream) {
                builder.preview.groups.clear();
                builder.warn("groups may read the topic: only a token that may read it sees them");
            }
            // The deletion reports this count, which leaves out the markers of transactions.
            let summary = description_of(client, &topic).await?.summary;
            let removal = &mut builder.preview.removal;
            (removal.records, removal.records_before) = (summary.records, summary.records);
            removal.is_estimate = summary.may_count_markers;
            Ok(builder.preview)
        }
        TopicChange::Grow(count) => Ok(preview_growth(client, &found?, count).await?),
        TopicChange::GrowBy(added) => {
            let topic = found?;
            Ok(preview_growth(client, &topic, topic.count.saturating_add(added)).await?)
        }
    }
}

async fn preview_growth(
    client: &Client,
    topic: &Partitions,
    count: i32,
) -> Result<Preview, Refusal> {
    topic.grow(&client.broker, count, true).await?;
    Ok(description_of(client, topic).await?.preview_growth())
}

async fn preview_settings(
    client: &Client,
    topic: &Partitions,
    given: BTreeMap<String, Option<String>>,
    edit: Edit<'_>,
) -> Result<Preview, Refusal> {
    let NewSettings { before, after, warnings } = NewSettings::of(client, topic, given);
    topic.configure(client, &before, &after, edit, true).await?;

    let mut builder = PreviewBuilder::new(client, &topic.first);
    builder.preview.warnings = warnings;
    if after.is_compacted() && !before.is_compacted() {
        builder.warn(KEYS_ARE_NOT_COUNTED);
    }
    let default_seconds = client.broker.config.keep_seconds;
    let change = ConfigsChange { before: &before, after: &after, edit, default_seconds };
    for info in topic.existing() {
        let new = Retention::of(&change.settings(&info.settings)?);
        builder.add_retention(info, new).await?;
    }
    Ok(builder.preview)
}
