//! [`LeaderNotes`]: state that a front end on the leader of log 1 leaves for the next leader.
//!
//! Unlike other notes, these are never forwarded or retried. So a deposed leader cannot overwrite
//! what its successor has read.

use std::collections::BTreeMap;

use cairnlog_engine::Epoch;
use cairnlog_engine::streams::{OptionsChange, StreamAppend, StreamError, StreamSettings};

use super::NodeStreams;
use super::log_handle::{LogHandle, request_permit};
use super::notes::{Notes, TEXT};
use crate::admission::{Append, Content};
use crate::client::error::ClientError;
use crate::client::options::Ack;
use crate::client::streams::appended_from_response;

const PAGE_NOTES: usize = 1000;

/// The notes of one folder, for the leader of one epoch. A text has at most 4 KiB. Changes have no
/// time limit.
#[doc(hidden)]
pub struct LeaderNotes<'a> {
    log: &'a LogHandle,
    notes: Notes<'a>,
    epoch: Epoch,
}

impl NodeStreams {
    /// The notes below `__cairnlog/FOLDER/`, while this node leads log 1 in `epoch`.
    #[doc(hidden)]
    #[must_use]
    pub fn leader_notes(&self, folder: &str, epoch: Epoch) -> LeaderNotes<'_> {
        LeaderNotes { log: self.first_log(), notes: self.notes(folder), epoch }
    }

    /// Waits for the next change of the leader of log 1. Never returns if that log is not open.
    #[doc(hidden)]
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
            parts.push(part.configuring(OptionsChange::default().note(TEXT, text)).reserved());
        }
        self.append(&parts).await
    }

    /// Deletes a note, if it exists. A full disk allows that.
    ///
    /// # Errors
    /// As for [`LeaderNotes::write`].
    pub async fn delete(&self, name: &str) -> Result<(), ClientError> {
        let stream = self.notes.stream_name(name);
        let parts = [StreamAppend::to(&stream).deleting().reserved()];
        match self.append(&parts).await {
            Err(ClientError::Stream(StreamError::Unknown(_) | StreamError::Deleted(_))) => Ok(()),
            result => result,
        }
    }

    async fn append(&self, parts: &[StreamAppend<'_>]) -> Result<(), ClientError> {
        let node = self.log.node()?;
        let _permit = request_permit(&node)?;
        let Some(log) = node.log().filter(|log| log.led() == Some(self.epoch)) else {
            return Err(node.not_leading().into());
        };
        let append = Append {
            ack: Ack::Quorum.into(),
            sequence: None,
            content: Content::Streams(parts),
            bytes: parts.iter().map(StreamAppend::stored_bytes).sum(),
        };
        let responder = self.log.appends.responder(log);
        let timed = log.append(&responder, append).await;
        appended_from_response(timed.response).map(drop)
    }
}
