//! Applies a change of settings to the description of a topic, by the rules of the server. A dry
//! run needs this for a server that does not know [`PreviewTopic`](super::PreviewTopic).

use cairnlog_replication::StreamSettings;

use super::{TopicChange, TopicDescription};
use crate::config_names::RETENTION_MS;
use crate::configs::{Configs, ConfigsChange, Edit};
use crate::operator::OperatorError;
use crate::operator::preview::KEYS_ARE_NOT_COUNTED;

impl TopicDescription {
    /// The description with the settings, the limits of the partitions and the warnings that
    /// `change` would cause. The summary stays, and so does everything if no setting changes.
    ///
    /// # Errors
    /// A setting has an invalid value.
    pub fn with_settings_of(&self, change: &TopicChange) -> Result<Self, OperatorError> {
        let mut predicted = self.clone();
        let (TopicChange::Configure(given) | TopicChange::Force(given)) = change else {
            return Ok(predicted);
        };
        let before = Configs(self.settings.clone());
        let mut after = before.clone();
        for (name, value) in given {
            match value {
                Some(value) => after.0.insert(name.clone(), value.clone()),
                None => after.0.remove(name),
            };
        }

        let names: Vec<String> = given.keys().cloned().collect();
        let edit = match change {
            TopicChange::Force(_) => Edit::Forced(&names),
            _ => Edit::Incremental(&names),
        };
        let change = ConfigsChange { before: &before, after: &after, edit, default_seconds: None };
        for partition in &mut predicted.streams {
            let current = StreamSettings::default()
                .retain_seconds(partition.retain_seconds)
                .retain_bytes(partition.retain_bytes);
            let settings = change.settings(&current)?;
            partition.retain_seconds = settings.retain_seconds;
            partition.retain_bytes = settings.retain_bytes;
        }

        predicted.warnings.extend(after.remarks(&before));
        if given.get(RETENTION_MS) == Some(&None) {
            predicted.warnings.push(format!(
                "without {RETENTION_MS}, the server's --kafka-keep-for applies if it is set. What \
                 that deletes is not counted: preview its value with --keep-for"
            ));
        }
        if after.is_compacted() && !before.is_compacted() {
            predicted.warnings.push(KEYS_ARE_NOT_COUNTED.to_owned());
        }
        predicted.settings = after.0;
        Ok(predicted)
    }
}
