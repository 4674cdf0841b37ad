//! Copies a log for a swap, which stores the resulting head itself, when all logs are ready.

use super::{CachedManifest, Copier, Progress, Saving};
use crate::BackupError;
use crate::manifest::Head;
use crate::source::{Source, SourceError, SourceState};

impl Copier {
    /// Uploads the committed records and the checkpoints that `head` lacks, and returns the head
    /// that lists them. `head` must have all its entries. The source must not change meanwhile.
    pub(crate) fn copy_unsaved(
        &mut self,
        head: Head,
        source: &mut dyn Source,
        state: &SourceState,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<Head, BackupError> {
        self.saving = Saving::Never;
        self.cached = Some(CachedManifest { head, version: None, stored_removed_count: 0 });
        self.manifest().cell.clone_from(&state.cell);
        self.prepare_span(source, state)?;
        self.copy_batches(source, state, progress)?;
        if self.manifest().end_place().is_none_or(|end| end.lsn != state.commit_lsn) {
            return Err(SourceError::Moved.into());
        }
        self.copy_horizon_checkpoint(source)?;
        if let Some(checkpoint) = source.checkpoint()? {
            self.copy_checkpoint(checkpoint, state.first_lsn)?;
        }
        if let Some(horizon_lsn) = self.uncovered_horizon() {
            return Err(BackupError::NoCheckpoint(horizon_lsn));
        }
        self.update_times(state, state.complete_ms.unwrap_or(0));
        Ok(self.cached.take().expect("the manifest is loaded").head)
    }

    /// Returns and forgets the names of the objects whose upload has begun.
    pub(crate) fn take_uploaded(&mut self) -> Vec<String> {
        std::mem::take(&mut self.uploaded)
    }
}
