//! The erasure of a key in a [`StreamLog`]. `streams::key_erasure` finds its records.

use super::StreamLog;
use crate::streams::cleaning::CleaningStep;
use crate::streams::compaction::Erasure;
use crate::streams::error::StreamError;
use crate::streams::key_erasure::{KeySearch, KeyStep};

impl StreamLog {
    /// Removes all records with this key from a stream, also its tombstones, and then calls
    /// [`StreamLog::erase`]. The other records keep their sequence numbers. Records that are
    /// appended meanwhile stay.
    ///
    /// If the newest record has the key, the stream first gets a
    /// [`Command::Trim`](crate::streams::Command::Trim) that trims nothing. After an
    /// interruption, call this again, and [`StreamLog::erase`] if no record has the key any more.
    ///
    /// ```
    /// # use cairnlog_engine::streams::{StreamError, StreamLog};
    /// # fn example(log: &StreamLog) -> Result<(), StreamError> {
    /// let erasure = log.erase_key("customers", b"42")?;
    /// if !erasure.is_complete() {
    ///     eprintln!("the records are not erased everywhere: {erasure:?}");
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`StreamError::KeyNotErased`], or as for [`StreamLog::read`] and [`StreamLog::erase`]. If a
    /// repair has discarded records of the stream, the rest is erased before that is reported.
    pub fn erase_key(&self, stream: &str, key: &[u8]) -> Result<Erasure, StreamError> {
        let found = self.finish_search(KeySearch::new(stream), key)?;
        if found.found_records() == 0 {
            let loss = found.describe_loss().map(|loss| format!(". Also, {loss}"));
            return Err(found.refusal(format!(
                "no record has the key. Removed records may have it: `erase` without a key removes \
                 those from the files{}",
                loss.unwrap_or_default()
            )));
        }
        self.finish_search(found.removing(), key)?;
        let erasure = self.erase()?;
        match found.describe_loss() {
            None => Ok(erasure),
            Some(loss) => {
                Err(found.refusal(format!("its readable records are removed, but {loss}")))
            }
        }
    }

    fn finish_search(&self, mut search: KeySearch, key: &[u8]) -> Result<KeySearch, StreamError> {
        while !search.is_done() {
            search = self.search_key(&search, key)?;
        }
        Ok(search)
    }
}

/// # For servers
///
/// These methods may change in any release.
impl StreamLog {
    /// Takes one step of a search, and returns its new state when that is durable.
    ///
    /// # Errors
    /// As for [`StreamLog::erase_key`].
    pub fn search_key(&self, search: &KeySearch, key: &[u8]) -> Result<KeySearch, StreamError> {
        let shared = self.log().shared();
        let refusals = shared.state.lock().refusal_count();
        shared.sync(Some(refusals))?;
        self.streams.follow()?;
        let next = match search.step(&self.streams, key)? {
            KeyStep::Next(next) => next,
            KeyStep::NeedsMarker => {
                self.change(search.marker())?;
                search.clone()
            }
            KeyStep::Remove { mut removal, next } => loop {
                match removal.step(&self.streams)? {
                    CleaningStep::Done { .. } => break next,
                    CleaningStep::Cancelled => break search.clone(),
                    step => self.carry_out(&step)?,
                }
            },
        };
        shared.sync(Some(refusals))?;
        Ok(next)
    }
}
