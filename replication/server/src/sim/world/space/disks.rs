//! The sizes of the disks and segments in a run with fixed disks.
//!
//! Blocks have an eighth of their default size, and so has the first segment. So a segment reserves
//! as many blocks as in a server.

use cairnlog_engine::Config;

use crate::sim::random::Random;
use crate::sim::world::machine::BLOCK_BYTES;
use crate::tables::Pacing;

/// The default sizes are this many times as large as the simulated ones.
const SCALE: u64 = 8;
/// The share of runs whose disks are equal.
const EQUAL_PER_MILLE: u64 = 400;
/// The share of runs that pack their segments.
const PACKS_PER_MILLE: u64 = 500;

/// How a log divides its records into files.
#[derive(Clone, Copy, Debug)]
pub(in crate::sim::world) struct Layout {
    pub(in crate::sim::world) segment_bytes: u64,
    pub(super) block_bytes: u32,
    pub(super) starts_small: bool,
    pub(super) packs: bool,
}

impl Layout {
    /// The defaults, to scale. The disk is full before a segment has the full length.
    const GROWING: Layout = Layout {
        segment_bytes: (64 << 20) / SCALE,
        block_bytes: BLOCK_BYTES,
        starts_small: true,
        packs: false,
    };
    /// The fourth segment has the full length. The first one has 257 blocks, which cannot be
    /// halved.
    pub(super) const GROWN: Layout =
        Layout { segment_bytes: 8 * 257 * BLOCK_BYTES as u64, ..Layout::GROWING };

    /// The settings of a server, to scale.
    pub(in crate::sim::world) fn config(self) -> Config {
        let mut config = Config::with_segment_bytes(self.segment_bytes);
        config.starts_small = Some(self.starts_small);
        config.block_bytes = self.block_bytes;
        config.packs_by_default = self.packs;
        config.prewrite_bytes /= SCALE;
        config.batch_bytes_max = config.batch_bytes_max.min(128 << 10);
        config.feed_bytes_max = usize::try_from(self.window_bytes()).expect("the window is small");
        config.fork_bytes_max = u64::MAX;
        config
    }

    pub(in crate::sim::world) fn pacing(self) -> Pacing {
        Pacing { every_bytes: self.segment_bytes / 4, ..Pacing::SERVER }
    }

    pub(super) fn window_bytes(self) -> u64 {
        self.segment_bytes.min(1 << 20)
    }
}

/// The disks of a cluster.
pub(super) struct Disks {
    pub(super) layout: Layout,
    /// One for each node.
    pub(super) capacities: Vec<u64>,
}

impl Disks {
    /// The smallest disk has `disk_bytes`, or else from one to two times the documented minimum:
    /// 16 MiB with growing segments, to scale, and four segments of a chosen length.
    pub(super) fn pick(nodes: u64, disk_bytes: Option<u64>, random: &mut Random) -> Disks {
        let (layout, bytes_min) = random.pick(&[
            (Layout::GROWING, (16 << 20) / SCALE),
            (Layout::GROWING, (32 << 20) / SCALE),
            (Layout::GROWN, 4 * Layout::GROWN.segment_bytes),
        ]);
        let layout = Layout { packs: random.per_mille(PACKS_PER_MILLE), ..layout };
        let smallest_bytes = disk_bytes.unwrap_or(bytes_min + random.below(bytes_min));
        let mut capacities: Vec<u64> = (0..nodes).map(|_| smallest_bytes).collect();
        if !random.per_mille(EQUAL_PER_MILLE) {
            for bytes in &mut capacities[1..] {
                *bytes += random.pick(&[0, 1, 1]) * random.below(smallest_bytes / 2);
            }
            let first = random.index(capacities.len());
            capacities.rotate_left(first);
        }
        Disks { layout, capacities }
    }

    pub(super) fn smallest_bytes(&self) -> u64 {
        self.capacities.iter().copied().min().expect("a cluster has a node")
    }
}
