//! Reports what happens to a log as events of the crate `tracing`, if that feature is on.
//!
//! No event is emitted for a single append or read. None is emitted under the lock that appends
//! need, or before waiting appenders have their result: a subscriber may write to a stalled disk.

use crate::AppendError;
use crate::disk::Disk;

/// Emits an event at a level of `tracing`, with the directory of a [`Disk`], and
/// with fields that implement `Display`. Without the feature, nothing is evaluated.
macro_rules! event {
    ($level:ident, $disk:expr, $message:literal $(, $field:ident = $value:expr)* $(,)?) => {{
        #[cfg(feature = "tracing")]
        tracing::event!(
            target: "cairnlog_engine",
            tracing::Level::$level,
            directory = %$disk.describe(),
            $($field = %$value,)*
            $message
        );
        #[cfg(not(feature = "tracing"))]
        let _unused = || {
            let _ = (&$disk, $(&$value),*);
        };
    }};
}

pub(crate) use event;

/// Reports the error that has poisoned a log, or with which it has refused records.
pub(crate) fn report_failure(disk: &dyn Disk, error: &AppendError) {
    if matches!(error, AppendError::Poisoned(_)) {
        event!(ERROR, disk, "the log has failed", error = error);
    } else {
        event!(WARN, disk, "the log rejected an append", error = error);
    }
}
