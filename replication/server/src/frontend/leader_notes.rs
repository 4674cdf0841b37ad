//! [`LeaderNotes`]: state that a front end on the leader of log 1 leaves for the next leader, such
//! as the members of Kafka's groups.
//!
//! A note is a named text, which is stored in a hidden stream below `__cairnlog/`.
//!
//! Unlike in `notes`, a write is never forwarded or retried. So a deposed leader cannot overwrite
//! what its successor has read.

use std::collections::BTreeMap;

use cairnlog_client::client::error::ClientError;
use cairnlog_engine::answers::Epoch;
use cairnlog_engine::streams::server::{ConsumerFilter, TEXT_NOTE};
use cairnlog_engine::streams::{OptionsChange, StreamAppend, StreamError, StreamSettings};

use super::NodeStreams;
use super::log_handle::LogHandle;
use super::notes::Notes;
use super::route::with_time_limit;

const PAGE_NOTES: usize = 1000;

/// The notes of one folder, for the leader of one epoch. A text has at most 4 KiB. Changes have no
/// time limit.
pub struct LeaderNotes<'a> {
    log: &'a LogHandle,
    notes: Notes<'a>,
    epoch: Epoch,
}

impl NodeStreams {
    /// The notes below `__cairnlog/FOLDER/`, while this node leads log 1 in `epoch`.
    #[must_use]
    pub fn leader_notes(&self, folder: &str, epoch: Epoch) -> LeaderNotes<'_> {
        LeaderNotes { log: self.first_log(), notes: self.notes(folder), epoch }
    }

    /// Whether the replica of this node has the note `__cairnlog/FOLDER/NAME`. It asks no leader.
    pub async fn has_leader_note(&self, folder: &str, name: &str) -> bool {
        let stream = self.notes(folder).stream_name(name);
        let Ok(node) = self.first_log().node() else { return false };
        let Some(replica) = node.log() else { return false };
        let found = replica
            .committed_view(move |streams| streams.info_with(&stream, &ConsumerFilter::None).0);
        matches!(with_time_limit(async { Ok(found.await?) }).await, Ok(Some(_)))
    }

    /// Waits for the next change of the leader of log 1. Never returns if that log is not open.
    pub async fn leader_changed(&self) {
        let leaders = self.first_log().node().ok().and_then(|node| Some(node.log()?.leaders()));
        if let Some(mut leaders) = leaders {
            leaders.mark_unchanged();
            if leaders.changed().await.is_ok() {
                return;
            }
        }
        std::future::pending::<()>().await;
    }
}

impl LeaderNotes<'_> {
    /// The epoch that precedes this one in the log, if it is known.
    #[must_use]
    pub fn previous_epoch(&self) -> Option<Epoch> {
        let node = self.log.node().ok()?;
        let newest = node.log()?.replica().epochs(2);
        newest.iter().map(|boundary| boundary.epoch).rfind(|epoch| *epoch < self.epoch)
    }

    /// The text of each note, by its name.
    ///
    /// # Errors
    /// The log has no leader, or cannot be read.
    pub async fn read(&self) -> Result<BTreeMap<String, String>, ClientError> {
        let mut texts = BTreeMap::<String, String>::new();
        loop {
            let after = texts.keys().next_back().map(String::as_str);
            let page = self.notes.list("", after, PAGE_NOTES).await?;
            if page.is_empty() {
                return Ok(texts);
            }
            texts.extend(page.into_iter().map(|note| (note.name, note.text)));
        }
    }

    /// Creates or replaces notes atomically.
    ///
    /// # Errors
    /// The epoch has ended, or the log refuses the append.
    pub async fn write(&self, texts: &BTreeMap<String, String>) -> Result<(), ClientError> {
        let streams: Vec<String> = texts.keys().map(|name| self.notes.stream_name(name)).collect();
        let mut parts = Vec::new();
        for (stream, text) in streams.iter().zip(texts.values()) {
            let part = StreamAppend::to(stream).creating(StreamSettings::default());
            parts.push(part.configuring(OptionsChange::default().note(TEXT_NOTE, text)).reserved());
        }
        self.log.append_as_leader(self.epoch, parts).await
    }

    /// Deletes a note, if it exists. This works even on a full disk.
    ///
    /// # Errors
    /// As for [`LeaderNotes::write`].
    pub async fn delete(&self, name: &str) -> Result<(), ClientError> {
        let stream = self.notes.stream_name(name);
        let parts = vec![StreamAppend::to(&stream).deleting().reserved()];
        match self.log.append_as_leader(self.epoch, parts).await {
            Err(ClientError::Stream(StreamError::Unknown(_) | StreamError::Deleted(_))) => Ok(()),
            result => result,
        }
    }
}
