//! Packs the segments of a replica on request.

use super::Replica;
use crate::ChangeError;

impl Replica {
    /// Packs every sealed segment without pauses, even if packing is off or its records are not
    /// committed. A segment stays plain if packing would save too little of it.
    ///
    /// # Errors
    /// [`ChangeError::NotTaken`] if a segment cannot be rewritten.
    pub fn pack_sealed_segments(&self) -> Result<(), ChangeError> {
        let shared = &self.log().shared;
        let _guard = shared.lock_calls();
        shared.seal_now()?;
        shared.compressor.pack_sealed_segments()
    }
}
