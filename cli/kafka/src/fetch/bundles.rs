//! Turns a bundle into one batch of a response, without encoding its records anew.
//!
//! A bundle is the records of a producer's batch, which the log stores compressed. The log offers
//! one only if the consumer would get each of its records.
//!
//! Invariants
//!  KAFKABUNDLES-1. A bundle stays compressed only if its topic specifies that codec. Test:
//!      `a_bundle_has_the_codec_of_its_topic` in tests/kafka.

use cairnlog_server::frontend::StreamBundle;
use cairnlog_server::frontend::bundle::{Bundle, BundleCodec};

use crate::wire::batch::{BatchWriter, Codec, WholeBatch};

/// A bundle, and the form in which a consumer gets it.
pub(super) struct OutgoingBundle<'a> {
    bundle: Bundle<'a>,
    batch: WholeBatch,
}

impl<'a> OutgoingBundle<'a> {
    /// `wanted` is the codec in which the consumer gets its records.
    pub(super) fn new(stored: &'a StreamBundle, wanted: Option<Codec>) -> Self {
        let bundle = stored.bundle();
        let stored_codec = match bundle.head.codec {
            BundleCodec::Lz4 => Codec::Lz4,
            BundleCodec::Zstd => Codec::Zstd,
        };
        let batch = WholeBatch {
            base_offset: stored.sequences.start,
            count: bundle.head.record_count,
            base_timestamp: bundle.head.base_timestamp,
            greatest_timestamp: bundle.head.greatest_timestamp,
            codec: wanted.filter(|codec| *codec == stored_codec),
        };
        OutgoingBundle { bundle, batch }
    }

    pub(super) fn has_several_records(&self) -> bool {
        self.batch.count > 1
    }

    /// Whether the batch has the stored bytes. Otherwise it is written without compression.
    pub(super) fn stays_compressed(&self) -> bool {
        self.batch.codec.is_some()
    }

    /// Whether the batch may be too long for a consumer that asks for responses of this length.
    /// librdkafka applies its limit to what zstd unpacks, and would fail at the batch for ever.
    pub(super) fn unpacks_beyond(&self, response_bytes_max: usize) -> bool {
        self.batch.codec == Some(Codec::Zstd) && self.unpacked_bytes() > response_bytes_max
    }

    /// The length of the records without compression.
    pub(super) fn unpacked_bytes(&self) -> usize {
        self.bundle.head.unpacked_bytes as usize
    }

    /// What [`Self::write_to`] adds.
    pub(super) fn batch_bytes(&self) -> usize {
        if self.stays_compressed() {
            WholeBatch::HEAD_BYTES + self.bundle.compressed().len()
        } else {
            WholeBatch::HEAD_BYTES + self.unpacked_bytes()
        }
    }

    /// Appends the batch. Returns false, and appends nothing, if the bundle is corrupt.
    pub(super) fn write_to(&self, batches: &mut BatchWriter) -> bool {
        let written = batches.push_whole(self.batch, |bytes| {
            if self.stays_compressed() {
                bytes.extend_from_slice(self.bundle.compressed());
                Ok(())
            } else {
                self.bundle.unpack_into(bytes)
            }
        });
        written.is_ok()
    }
}
