//! Why a node cannot read records that only its backup has.

/// Why cold records cannot be read now. It never means that they are gone: read them again.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ColdError {
    /// They are not in the cache, and this thread does not wait for the backup.
    #[error("the records are only in the backup, and are not downloaded yet: try again")]
    NotLoaded,
    /// The backup has not delivered them, for this reason.
    #[error("the records are only in the backup, which cannot be read now: {0}")]
    Unavailable(String),
}
