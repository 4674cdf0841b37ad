//! Runs at format level 10, in which anonymous clients also append bundles.

use cairnlog_engine::errors::ReadError;
use cairnlog_engine::replica::Replica;
use cairnlog_format::bundle::samples::{SampleRecord, bundle_of};
use cairnlog_format::bundle::{BundleCodec, NewBundle};

use super::World;
use crate::sim::Broken;
use crate::sim::random::Random;

/// The share of anonymous appends that are bundles, in a run with streams and bundles.
pub(super) const BUNDLE_PER_MILLE: u64 = 100;
/// The scratch streams that get bundles, between their other records.
pub(super) const STREAMS_WITH_BUNDLES: [&str; 2] = ["s0", "s1"];
/// Two records with this much padding reach the least length of a bundle.
pub(super) const BUNDLED_PADDING_BYTES: u64 = 4096;

/// A bundle in either codec. Its timestamps are in no order, and some are in the future.
pub(super) fn bundle_with(bodies: &[Vec<u8>], random: &mut Random) -> NewBundle {
    let mut records = Vec::new();
    for body in bodies {
        records.push(SampleRecord {
            timestamp: random.below(1 << 42),
            value: Some(body.clone()),
            ..SampleRecord::default()
        });
    }
    let codec = random.pick(&[BundleCodec::Lz4, BundleCodec::Zstd]);
    bundle_of(&records, codec).expect("the padding is long, and repeats one byte")
}

impl World {
    /// Raises each node to level 10 when it starts. If the run has streams, clients send bundles.
    #[must_use]
    pub fn with_bundles(mut self) -> World {
        self.clients.sends_bundles = true;
        self
    }

    pub(super) fn raise_level_for_bundles(&self, replica: &Replica) {
        if self.clients.sends_bundles {
            // On a full disk this may fail. As a leader, the node then stores ordinary records.
            let _ = replica.raise_to_level_10();
        }
    }

    /// Counts the batches with bundles that a node has at the end of a run.
    pub(super) fn count_bundled_batches(&mut self, replica: &Replica) -> Result<(), Broken> {
        if !self.clients.sends_bundles {
            return Ok(());
        }
        let log = replica.log();
        let counted = log.each_batch(log.first_lsn()..log.durable_lsn(), |batch| {
            let has_bundles = batch.is_ok_and(|(header, _)| header.has_bundles);
            self.report.bundled_batches += u64::from(has_bundles);
            Ok::<(), ReadError>(())
        });
        counted.map_err(|error| Broken(format!("in the end a batch cannot be read: {error}")))
    }
}
