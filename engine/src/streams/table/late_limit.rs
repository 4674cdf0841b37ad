//! Tells whether a stream's `retain_bytes` also applies to the records that it had before that
//! limit was set.
//!
//! Up to release 0.1.2, a limit counted only later records, and such a limit must remove nothing
//! more. So the `set` that adds or lowers a limit is followed by a *confirmation*. That is a
//! `produce` operation without records, by the reserved producer [`LIMIT_PRODUCER`], with the limit
//! as its request number. It has this form because every version with streams applies it alike,
//! keeps it in its checkpoints, and shows it to no client of the stream.

use super::Stream;
use super::producers::LIMIT_PRODUCER;
use super::size_samples::sample_interval_bytes;
use crate::streams::operation::Operation;

/// A confirmed size limit that came after records which its stream still has. The size samples of
/// the table miss these records, or are too far apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::streams) struct LateLimit {
    pub(in crate::streams) bytes_max: u64,
    /// The end of the stream when the limit was set.
    pub(in crate::streams) end_sequence: u64,
}

impl Stream {
    /// The stream's size limit, if it is confirmed and the stream still has records from before it.
    pub(in crate::streams) fn late_limit(&self) -> Option<LateLimit> {
        let bytes_max = self.settings()?.retain_bytes?;
        let confirmation = self.producers()?.get(LIMIT_PRODUCER)?;
        let end_sequence = confirmation.end_sequence;
        (confirmation.number == bytes_max && self.first_sequence < end_sequence)
            .then_some(LateLimit { bytes_max, end_sequence })
    }

    /// The operation that has to follow a `set` with this size limit, if any.
    pub(in crate::streams) fn confirmation_of(
        &self,
        bytes_max: u64,
        time_ms: u64,
    ) -> Option<Operation> {
        let applies = match self.settings().and_then(|settings| settings.retain_bytes) {
            Some(old) if bytes_max == old => false,
            // A higher limit must not remove what the old one has kept.
            Some(old) if bytes_max > old => self.late_limit().is_some(),
            _ => true,
        };
        // A stream may exceed its limit by one interval anyway.
        let is_needed = applies && self.may_exceed(sample_interval_bytes(bytes_max));
        is_needed.then(|| Operation::Produce {
            stream: self.name.to_string(),
            producer: LIMIT_PRODUCER.to_owned(),
            epoch: 0,
            number: bytes_max,
            records: 0,
            time_ms,
        })
    }

    /// Whether the records may have more bytes than this.
    pub(in crate::streams) fn may_exceed(&self, bytes: u64) -> bool {
        let is_estimated = self.first_sequence > 0 || self.inherited().is_some();
        !self.sequences().is_empty() && (is_estimated || self.bytes > bytes)
    }

    /// The bytes of all records that were appended while the stream had a size limit.
    pub(in crate::streams) fn sampled_bytes(&self) -> u64 {
        self.extras.as_ref().map_or(0, |extras| extras.size_samples.bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Lsn;
    use crate::streams::operation::settings::StreamSettings;

    #[test]
    fn a_limit_of_an_older_version_applies_only_once_it_is_lowered() {
        let mut stream = Stream::new(Lsn::FIRST, "a".into(), 0, &StreamSettings::default());
        stream.append(Lsn::new(2), 0, [1000; 8].into_iter());
        assert!(stream.confirmation_of(2000, 0).is_some());

        stream.set_settings(Lsn::new(10), &StreamSettings::default().retain_bytes(2000));
        assert_eq!((stream.late_limit(), stream.size_trim_point()), (None, None));
        assert_eq!(stream.confirmation_of(2000, 0), None);
        assert_eq!(stream.confirmation_of(2001, 0), None);
        assert!(stream.confirmation_of(1999, 0).is_some());
    }
}
