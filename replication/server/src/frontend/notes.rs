//! The state that front ends keep in the cluster, such as basins and issued tokens.
//!
//! Each item is a `Note`: a named text. It has a stream of its own, `__cairnlog/FOLDER/NAME` in log
//! 1, which has no records and keeps the text in its options. So it is replicated, is part of
//! checkpoints and backups, and keeps no segment from being deleted.
//!
//! Invariants
//!  NOTES-1. Only this module and `leader_notes` reach such streams: the engine refuses other
//!      appends to them, and descriptions and lists leave them out.
//!      Test: `the_state_of_the_server_is_hidden` in cli/tests/http/s2/tokens.rs.
//!  NOTES-2. A read includes every change that was acknowledged before it began, on any node.
//!
//! Bounds: a folder has at most 100,000 notes, and a text at most 4 KiB.

use cairnlog_client::client::error::ClientError;
use cairnlog_client::client::options::Ack;
use cairnlog_engine::Lsn;
use cairnlog_engine::streams::server::{ConsumerFilter, LOSS_NOTE, TEXT_NOTE, is_server_stream};
use cairnlog_engine::streams::{
    OptionsChange, RESERVED_PREFIX, StreamAppend, StreamError, StreamInfo, StreamSettings,
};

use super::NodeStreams;
use super::log_handle::LogHandle;
use super::route::with_time_limit;

/// The key in a stream's `options.notes` under which a [`Note`] keeps its version.
const VERSION: &str = "version";

/// One item of the state that front ends keep.
#[derive(Clone, Debug)]
pub(super) struct Note {
    /// The name within the folder.
    pub(super) name: String,
    pub(super) text: String,
    pub(super) created_ms: u64,
    /// The id of the stream, which tells this note from a later one with the same name.
    pub(super) stream_id: Lsn,
    /// The LSN of the last loss that may have undone a change, or 0. Only stored tokens have it.
    pub(super) loss_lsn: u64,
    /// How often the text was replaced.
    version: u64,
}

/// The notes of one folder.
pub(super) struct Notes<'a> {
    log: &'a LogHandle,
    /// The prefix of the streams, which ends with `/`.
    prefix: String,
}

impl NodeStreams {
    /// The notes below `__cairnlog/FOLDER/`. The engine must know the folder, to hide it.
    pub(super) fn notes(&self, folder: &str) -> Notes<'_> {
        self.notes_below(&format!("{RESERVED_PREFIX}{folder}/"))
    }

    /// Like [`NodeStreams::notes`], with the whole prefix of the folder.
    pub(super) fn notes_below(&self, prefix: &str) -> Notes<'_> {
        debug_assert!(is_server_stream(prefix), "{prefix} is not hidden");
        Notes { log: self.first_log(), prefix: prefix.to_owned() }
    }
}

impl Notes<'_> {
    pub(super) async fn get(&self, name: &str) -> Result<Option<Note>, ClientError> {
        // A name sorts before all other names that begin with it.
        let mut first = self.list(name, None, 1).await?;
        Ok(first.pop().filter(|note| note.name == name))
    }

    /// Up to `max` notes whose names begin with `prefix` and sort after `after`, ordered by name.
    pub(super) async fn list(
        &self,
        prefix: &str,
        after: Option<&str>,
        max: usize,
    ) -> Result<Vec<Note>, ClientError> {
        let prefix = self.stream_name(prefix);
        let mut after = after.map(|after| self.stream_name(after));
        let mut notes = Vec::new();
        with_time_limit(async {
            // Concurrent readers on a follower share the request for the read index.
            let read_index = self.log.read_index_lsn().await?;
            loop {
                let missing = max.saturating_sub(notes.len());
                let consumers = ConsumerFilter::None;
                let page =
                    self.log.list_page(read_index, &prefix, after, missing, &consumers).await?;
                after = page.continue_after().map(str::to_owned);
                for info in page.streams {
                    notes.push(self.to_note(info)?);
                }
                if after.is_none() {
                    return Ok(notes);
                }
            }
        })
        .await
    }

    /// Creates a note, which is deleted at `expire_at_ms` if that is given. Returns the time of its
    /// creation, if the leader has reported it.
    ///
    /// # Errors
    /// [`StreamError::Exists`], or [`StreamError::TooMany`] if the folder is full.
    pub(super) async fn create(
        &self,
        name: &str,
        text: &str,
        expire_at_ms: Option<u64>,
    ) -> Result<Option<u64>, ClientError> {
        let stream = self.stream_name(name);
        let create = StreamAppend::to(&stream)
            .creating_new(StreamSettings::default().expire_at_ms(expire_at_ms))
            .configuring(OptionsChange::default().note(TEXT_NOTE, text));
        Ok(self.log.append(&[create.reserved()], Ack::Quorum).await?.time_ms)
    }

    /// Replaces the text of a note. Returns false if the note was changed or deleted since it was
    /// read.
    pub(super) async fn replace(&self, note: &Note, text: &str) -> Result<bool, ClientError> {
        let stream = self.stream_name(&note.name);
        // The version is also the mark of the append. A stream accepts a mark only if it sorts
        // after all earlier ones, so only one writer can store each version.
        let version = format!("{:020}", note.version + 1);
        let change = OptionsChange::default().note(TEXT_NOTE, text).note(VERSION, &version);
        let replace = StreamAppend::to(&stream).marked(&version).configuring(change);
        self.change(note, replace).await
    }

    /// Deletes a note. Returns false if it was deleted since it was read.
    pub(super) async fn delete(&self, note: &Note) -> Result<bool, ClientError> {
        let stream = self.stream_name(&note.name);
        self.change(note, StreamAppend::to(&stream).deleting()).await
    }

    /// Appends `change` to the stream of `note`. Returns false if that stream is gone, or another
    /// writer has already stored the version.
    async fn change(&self, note: &Note, change: StreamAppend<'_>) -> Result<bool, ClientError> {
        let change = change.identified(note.stream_id).reserved();
        match self.log.append(&[change], Ack::Quorum).await {
            Ok(_) => Ok(true),
            Err(ClientError::Stream(
                StreamError::Mark { .. }
                | StreamError::Unknown(_)
                | StreamError::Deleted(_)
                | StreamError::Expired(_),
            )) => Ok(false),
            Err(error) => Err(error),
        }
    }

    pub(super) fn stream_name(&self, name: &str) -> String {
        format!("{}{name}", self.prefix)
    }

    fn to_note(&self, mut info: StreamInfo) -> Result<Note, ClientError> {
        let Some(text) = info.options.notes.remove(TEXT_NOTE) else {
            let name = info.name;
            return Err(ClientError::retryable(format!("{name:?} was read without its note")));
        };
        let version = info.options.notes.get(VERSION).and_then(|version| version.parse().ok());
        let loss_lsn = info.options.notes.get(LOSS_NOTE).and_then(|lsn| lsn.parse().ok());
        Ok(Note {
            name: info.name.strip_prefix(&self.prefix).unwrap_or_default().to_owned(),
            text,
            created_ms: info.created_ms,
            stream_id: info.id,
            loss_lsn: loss_lsn.unwrap_or(0),
            version: version.unwrap_or(0),
        })
    }
}
