//! Creates, lists and configures basins. `deletion` deletes them.
//!
//! A basin is S2's name for a group of streams: those whose names begin with the basin's name and
//! `/`. Streams can use a basin that was never created. Creating one stores its [`BasinConfig`] in
//! a note: a named text in a hidden stream of log 1 (see `notes`).
//!
//! Invariants
//!  BASINS-1. Creating, changing or deleting a basin needs the permission for all of its streams.
//!      Test: `a_basin_needs_its_whole_prefix` in tests/node_streams/basins.rs.
//!  BASINS-2. A basin takes over existing streams only on request, and [`ROOT_BASIN`] is never
//!      created. Otherwise a client that creates a basin and deletes it again would delete the
//!      streams of others. Test: `only_adoption_takes_over_streams`, in the same file.
//!  BASINS-3. A lookup includes every change that was acknowledged before it began, on any node.
//!      Test: `every_node_has_the_newest_defaults`, in the same file.
//!
//! Bounds: a list reads [`PAGE_BASINS`] notes at a time.

mod deletion;
mod error;

use std::ops::RangeInclusive;

use cairnlog_engine::streams::{KeyOptions, StreamError, TimestampMode};
use serde::{Deserialize, Serialize};

pub use self::error::BasinError;
use cairnlog_client::client::error::ClientError;

use super::notes::Note;
use super::{NodeStreams, Operation, Permissions, ROOT_BASIN, now_ms};
use crate::traffic::changes::{Action, Change, Limit, key_limits};

/// The folder of the notes.
const FOLDER: &str = "basins";
const NAME_BYTES: RangeInclusive<usize> = 8..=48;
const PAGE_BASINS: usize = 1000;
/// How often a change is attempted while other changes of the same basin overtake it.
const ATTEMPTS_MAX: usize = 32;

/// The settings and options of a stream for which a basin has defaults.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct StreamConfig {
    /// As `StreamSettings::retain_seconds`.
    pub retain_seconds: Option<u64>,
    /// As [`StreamOptions::timestamps`](cairnlog_client::StreamOptions::timestamps).
    pub timestamps: TimestampMode,
    /// As [`StreamOptions::uncapped`](cairnlog_client::StreamOptions::uncapped).
    pub uncapped: bool,
    /// As `StreamOptions::delete_empty_seconds`.
    pub delete_empty_seconds: Option<u64>,
    /// Whether S2's clients see the storage class `express`. It has no other effect.
    pub is_express: bool,
    /// As [`StreamOptions::keys`](cairnlog_client::StreamOptions::keys).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keys: Option<KeyOptions>,
}

/// The configuration of a basin. It takes effect only where a front end applies it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct BasinConfig {
    /// Copied into a stream at its creation.
    pub stream_defaults: StreamConfig,
    /// Whether an append creates its stream if that is missing.
    pub create_stream_on_append: bool,
    /// Whether a read creates its stream if that is missing.
    pub create_stream_on_read: bool,
}

/// A created basin.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct BasinInfo {
    /// Its name, without a `/`.
    pub name: String,
    /// When it was created, in milliseconds since 1970.
    pub created_ms: u64,
    /// Its configuration.
    pub config: BasinConfig,
}

/// The result of [`NodeStreams::reconfigure_basin`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ReconfiguredBasin {
    /// The basin with its new configuration.
    pub basin: BasinInfo,
    /// False if the basin already had that configuration.
    pub has_changed: bool,
}

impl NodeStreams {
    /// The basin of the stream with this full name. `None` if that basin was not created. The
    /// stream need not exist.
    ///
    /// # Errors
    /// The name begins with a valid name of a basin, and log 1 has no leader.
    pub async fn basin_of_stream(&self, stream: &str) -> Result<Option<BasinInfo>, BasinError> {
        let Some((basin, _)) = stream.split_once('/') else { return Ok(None) };
        self.find_basin_note(basin).await?.as_ref().map(parse).transpose()
    }

    /// The configuration of a created basin, or the default one for [`ROOT_BASIN`].
    ///
    /// # Errors
    /// The client lacks the permission, or the basin was not created.
    pub async fn basin_config(
        &self,
        permissions: &Permissions,
        name: &str,
    ) -> Result<BasinConfig, BasinError> {
        permissions.check_basin(Operation::GetBasinConfig, name)?;
        if name == ROOT_BASIN {
            return Ok(BasinConfig::default());
        }
        Ok(parse(&self.basin_note(name).await?)?.config)
    }

    /// Up to `max` created basins whose names begin with `prefix` and sort after `after`, ordered
    /// by name. Leaves out those that the client may not list.
    ///
    /// # Errors
    /// The client may list no basins, or log 1 has no leader.
    pub async fn list_basins(
        &self,
        permissions: &Permissions,
        prefix: &str,
        after: Option<&str>,
        max: usize,
    ) -> Result<Vec<BasinInfo>, BasinError> {
        permissions.check_list(Operation::ListBasins, prefix)?;
        let mut after = after.map(str::to_owned);
        let mut basins = Vec::new();
        loop {
            let page = self.notes(FOLDER).list(prefix, after.as_deref(), PAGE_BASINS).await?;
            for note in &page {
                if permissions.check_basin(Operation::ListBasins, &note.name).is_ok() {
                    basins.push(parse(note)?);
                }
            }
            if basins.len() >= max || page.len() < PAGE_BASINS {
                basins.truncate(max);
                return Ok(basins);
            }
            after = page.last().map(|note| note.name.clone());
        }
    }

    /// Creates a basin that has no streams yet.
    ///
    /// # Errors
    /// [`BasinError::HasStreams`], or as for [`adopt_basin`](Self::adopt_basin).
    pub async fn create_basin(
        &self,
        permissions: &Permissions,
        name: &str,
        config: BasinConfig,
    ) -> Result<BasinInfo, BasinError> {
        check_may_create(permissions, name)?;
        if self.find_basin_note(name).await?.is_some() {
            return Err(BasinError::Exists(name.to_owned()));
        }
        if !self.list(&prefix_of(name), None, 1).await?.is_empty() {
            return Err(BasinError::HasStreams(name.to_owned()));
        }
        self.adopt_basin(permissions, name, config).await
    }

    /// Creates a basin, even if streams already have its prefix. They keep their settings, and are
    /// deleted with the basin.
    ///
    /// # Errors
    /// The client lacks the permission, the name is invalid, or the basin exists.
    pub async fn adopt_basin(
        &self,
        permissions: &Permissions,
        name: &str,
        config: BasinConfig,
    ) -> Result<BasinInfo, BasinError> {
        check_may_create(permissions, name)?;
        let created = self.notes(FOLDER).create(name, &to_text(config), None).await;
        let time_ms = created.map_err(|error| match error {
            ClientError::Stream(StreamError::Exists(_)) => BasinError::Exists(name.to_owned()),
            ClientError::Stream(StreamError::TooMany(limit)) => BasinError::TooMany(limit),
            error => error.into(),
        })?;
        Ok(BasinInfo { name: name.to_owned(), created_ms: time_ms.unwrap_or_else(now_ms), config })
    }

    /// Replaces the configuration of a basin atomically. `change` gets the current configuration,
    /// and is called again if another client has replaced it in the meantime.
    ///
    /// # Errors
    /// The client lacks the permission, or the basin was not created.
    pub async fn reconfigure_basin(
        &self,
        permissions: &Permissions,
        name: &str,
        change: impl Fn(BasinConfig) -> BasinConfig,
    ) -> Result<ReconfiguredBasin, BasinError> {
        permissions.check_basin(Operation::ReconfigureBasin, name)?;
        self.change_basin(self.basin_note(name).await?, change).await
    }

    /// Changes the basin of this note, but no later basin with the same name.
    async fn change_basin(
        &self,
        mut note: Note,
        change: impl Fn(BasinConfig) -> BasinConfig,
    ) -> Result<ReconfiguredBasin, BasinError> {
        let name = note.name.clone();
        for _ in 0..ATTEMPTS_MAX {
            let current = parse(&note)?;
            let config = change(current.config);
            let has_changed = config != current.config;
            if !has_changed || self.replace_config(&note, current.config, config).await? {
                let basin = BasinInfo { config, ..current };
                return Ok(ReconfiguredBasin { basin, has_changed });
            }
            let newer = self.reread_basin_note(&note).await?;
            note = newer.ok_or_else(|| BasinError::Unknown(name.clone()))?;
        }
        Err(BasinError::Cluster(ClientError::retryable(format!(
            "other requests have changed the basin {name:?} {ATTEMPTS_MAX} times during this one, \
             and nothing was stored: retry the request"
        ))))
    }

    /// Stores `config` in the note, and logs a change of the default limits. Returns false if the
    /// note was changed or deleted since it was read.
    async fn replace_config(
        &self,
        note: &Note,
        current: BasinConfig,
        config: BasinConfig,
    ) -> Result<bool, ClientError> {
        let limits = default_limits(config);
        let mut changes = Vec::new();
        if limits != default_limits(current) {
            changes.push(Change::of_basin(Action::SetDefaults, &note.name).with_limits(&limits));
        }
        let changes = self.begin_changes(changes);
        let result = self.notes(FOLDER).replace(note, &to_text(config)).await;
        match &result {
            Ok(true) => changes.succeed(),
            Ok(false) => changes.discard(),
            Err(error) => changes.fail(error.outcome()),
        }
        result
    }

    /// The note of a basin that must have been created.
    async fn basin_note(&self, name: &str) -> Result<Note, BasinError> {
        if name == ROOT_BASIN {
            return Err(BasinError::Root);
        }
        self.find_basin_note(name).await?.ok_or_else(|| BasinError::Unknown(name.to_owned()))
    }

    /// The present state of a note. `None` if its basin is deleted, even if the name is reused.
    async fn reread_basin_note(&self, note: &Note) -> Result<Option<Note>, ClientError> {
        let current = self.find_basin_note(&note.name).await?;
        Ok(current.filter(|current| current.stream_id == note.stream_id))
    }

    /// The note of a basin; `None` if it was not created. An invalid name is not looked up, so that
    /// case works even if log 1 has no leader.
    async fn find_basin_note(&self, name: &str) -> Result<Option<Note>, ClientError> {
        if !is_valid_name(name) {
            return Ok(None);
        }
        self.notes(FOLDER).get(name).await
    }
}

fn check_may_create(permissions: &Permissions, name: &str) -> Result<(), BasinError> {
    permissions.check_basin(Operation::CreateBasin, name)?;
    if name == ROOT_BASIN {
        return Err(BasinError::Root);
    }
    if !is_valid_name(name) {
        return Err(BasinError::Name(name.to_owned()));
    }
    Ok(())
}

/// Whether S2 accepts the name. Its SDKs refuse to work with any other.
fn is_valid_name(name: &str) -> bool {
    NAME_BYTES.contains(&name.len())
        && name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'))
        && !name.starts_with('-')
        && !name.ends_with('-')
}

/// The prefix of the names of a basin's streams.
fn prefix_of(basin: &str) -> String {
    format!("{basin}/")
}

/// The limits that a basin gives to its new streams.
fn default_limits(config: BasinConfig) -> Vec<Limit> {
    let defaults = config.stream_defaults;
    let mut limits = vec![
        ("retain_seconds", defaults.retain_seconds),
        ("delete_empty_seconds", defaults.delete_empty_seconds),
    ];
    limits.extend(key_limits(defaults.keys));
    limits
}

fn to_text(config: BasinConfig) -> String {
    serde_json::json!(config).to_string()
}

fn parse(note: &Note) -> Result<BasinInfo, BasinError> {
    let name = note.name.clone();
    match serde_json::from_str(&note.text) {
        Ok(config) => Ok(BasinInfo { name, created_ms: note.created_ms, config }),
        Err(_) => Err(BasinError::Unreadable(name)),
    }
}
