//! Decides how the restored logs are stored, so that they fit onto their disk.
//!
//! A backup does not tell how much space its source took. A restore chooses the first [`Layout`]
//! that leaves half of the free space to the server, or else the smallest one. It estimates packed
//! sizes by compressing a sample of the objects. Only a lower bound makes it refuse.
//!
//! Bounds: reads [`FEW_PROBES`] objects for each layout that packs. Before a refusal, it reads
//! [`MANY_PROBES`] objects, or [`MEASURED_BYTES_MAX`].

use std::path::Path;

use cairnlog_engine::replica::SegmentLengths;
use cairnlog_format::packed::pack_object;

use super::job::Job;
use super::{Meter, RestoreError, read_object};
use crate::fetch::read_ahead;
use crate::manifest::Object;

/// The size of the sample that chooses a layout.
const FEW_PROBES: u64 = 8;
/// The size of the sample that justifies a refusal.
const MANY_PROBES: u64 = 64;
/// Up to this size, all objects are measured before a refusal.
const MEASURED_BYTES_MAX: u64 = 512 << 20;
/// The size of a packed segment without records.
const PACKED_OVERHEAD_BYTES: u64 = 44 << 10;
/// A log that is being packed has this many plain segments: the one to pack, the one that is
/// written, and the next.
const PLAIN_SEGMENTS: u64 = 3;

/// How the restored logs are stored, from the fastest way to the smallest result.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Layout {
    /// Only compacted segments are packed.
    Plain,
    /// Each segment is packed as soon as it is complete.
    Packed,
    /// Packed, and without dead records.
    Thinned,
}

/// The space that packed logs take.
struct Estimate {
    expected_bytes: u64,
    least_bytes: u64,
}

/// An object of the sample. It represents `bytes` of the objects to restore.
struct Probe<'a> {
    job: &'a Job<'a>,
    object: &'a Object,
    bytes: u64,
}

/// Chooses `least` or a smaller layout, and prepares the jobs for it. `free_bytes` includes what an
/// interrupted restore has written, and is `None` if the file system does not tell.
pub(super) fn choose_layout(
    jobs: &mut [Job<'_>],
    least: Layout,
    directory: &Path,
    free_bytes: Option<u64>,
    meter: &mut Meter<'_>,
) -> Result<Layout, RestoreError> {
    let free_bytes = free_bytes.unwrap_or(u64::MAX);
    if least == Layout::Plain && jobs.iter().map(plain_bytes).sum::<u64>() <= free_bytes / 2 {
        return Ok(Layout::Plain);
    }
    let mut few = estimate(jobs, FEW_PROBES)?;
    if least <= Layout::Packed && few.expected_bytes <= free_bytes / 2 {
        return Ok(Layout::Packed);
    }

    for job in jobs.iter_mut() {
        job.thin(meter)?;
    }
    if jobs.iter().any(|job| job.thinning.is_some()) {
        few = estimate(jobs, FEW_PROBES)?;
    }
    if few.expected_bytes > free_bytes {
        let is_small = jobs.iter().map(Job::bytes).sum::<u64>() <= MEASURED_BYTES_MAX;
        let many = estimate(jobs, if is_small { u64::MAX } else { MANY_PROBES })?;
        if many.least_bytes > free_bytes {
            let directory = directory.to_owned();
            let needed_bytes = many.expected_bytes;
            return Err(RestoreError::NoSpace { directory, needed_bytes, free_bytes });
        }
    }
    Ok(Layout::Thinned)
}

/// The space that a log takes with [`Layout::Plain`].
fn plain_bytes(job: &Job<'_>) -> u64 {
    let lengths = SegmentLengths::of(&job.config);
    let mut bytes = working_bytes(job);
    for objects in job.plan().objects.chunk_by(|one, next| one.end.segment == next.end.segment) {
        let object_bytes: u64 = objects.iter().map(|object| object.bytes).sum();
        bytes += if objects.iter().any(Object::is_compacted) {
            object_bytes + PACKED_OVERHEAD_BYTES
        } else {
            object_bytes.max(lengths.bytes(objects[0].end.segment))
        };
    }
    bytes
}

/// The space for the checkpoint, and for the segments at the end of the log.
fn working_bytes(job: &Job<'_>) -> u64 {
    checkpoint_bytes(job) + PLAIN_SEGMENTS * last_segment_bytes(job)
}

fn checkpoint_bytes(job: &Job<'_>) -> u64 {
    match &job.thinning {
        Some(thinning) => thinning.checkpoint.len() as u64,
        None => job.plan().checkpoints.last().map_or(0, |newest| newest.bytes()),
    }
}

fn last_segment_bytes(job: &Job<'_>) -> u64 {
    let last = job.plan().objects.last();
    last.map_or(0, |last| SegmentLengths::of(&job.config).bytes(last.end.segment))
}

/// Estimates the space of the packed logs from up to `probes_max` objects.
fn estimate(jobs: &[Job<'_>], probes_max: u64) -> Result<Estimate, RestoreError> {
    let mut estimate = Estimate { expected_bytes: 0, least_bytes: 0 };
    let mut sealed = Vec::new();
    for job in jobs {
        let objects = job.plan().objects;
        let (Some(first), Some(last)) = (objects.first(), objects.last()) else { continue };
        let overhead_bytes = (last.end.segment - first.end.segment) * PACKED_OVERHEAD_BYTES;
        estimate.expected_bytes += working_bytes(job) + overhead_bytes;
        estimate.least_bytes += checkpoint_bytes(job) + last_segment_bytes(job);
        let earlier = objects.iter().filter(|object| object.end.segment < last.end.segment);
        sealed.extend(earlier.map(|object| Probe { job, object, bytes: object.bytes }));
    }

    let is_sample = sealed.len() as u64 > probes_max;
    let probes = if is_sample { spread(&sealed, probes_max) } else { sealed };
    let mut sizes: Vec<u64> =
        read_ahead(&probes, &measure, |sizes| sizes.collect::<Result<_, RestoreError>>())?;
    let measured_bytes: u64 = sizes.iter().sum();
    // Parity adds 1/30.
    estimate.expected_bytes += measured_bytes + measured_bytes / 30;
    if is_sample {
        // A sample may have hit more than its share of objects that hardly shrink.
        sizes.sort_unstable();
        sizes.truncate(sizes.len() * 3 / 4);
    }
    // A segment is compressed in other frames than its objects.
    estimate.least_bytes += sizes.iter().sum::<u64>() / 8 * 7;
    Ok(estimate)
}

/// The objects in the middles of `count` equal parts of all bytes.
fn spread<'a>(all: &[Probe<'a>], count: u64) -> Vec<Probe<'a>> {
    let part_bytes = all.iter().map(|probe| probe.bytes).sum::<u64>().div_ceil(count).max(1);
    let mut probes = Vec::new();
    let mut middle = part_bytes / 2;
    let mut end = 0;
    for probe in all {
        end += probe.bytes;
        while middle < end {
            probes.push(Probe { bytes: part_bytes, ..*probe });
            middle += part_bytes;
        }
    }
    probes
}

/// The packed size of the bytes for which a probe stands.
fn measure(&Probe { job, object, bytes }: &Probe<'_>) -> Result<u64, RestoreError> {
    let content = match read_object(&job.store, object.to_ref()) {
        // The build deals with the damage.
        Err(RestoreError::Damaged { .. }) => return Ok(0),
        content => job.without_dead_records(object, content?)?,
    };
    let packed_bytes = pack_object(&content)?.len().min(content.len()) as u64;
    let share = u128::from(bytes) * u128::from(packed_bytes) / u128::from(object.bytes.max(1));
    Ok(u64::try_from(share).unwrap_or(bytes))
}
