//! Finds the partitions of a topic that were not deleted together with partition 0, the *strays*.
//! Each comes back as it was before its own deletion, or at the end of the backup.
//!
//! Bounds: restores the log once for each such deletion, and keeps only the copies that differ.

use std::collections::BTreeMap;

use cairnlog_engine::streams::StreamReader;
use cairnlog_kafka::Topic;

use super::Completeness;
use super::scratch::{Deletion, Deletions, Found, Scratch, find};
use crate::args::RestoreArgs;
use crate::commands::backup::local_time;
use crate::exit::Failure;
use crate::output::print_message;

#[derive(Default)]
pub(super) struct Strays {
    /// The readers of each kept copy of the log.
    copies: Vec<Vec<StreamReader>>,
    /// The index in `copies` for each stray.
    indices: BTreeMap<String, usize>,
}

impl Strays {
    /// `scratch` has partition 0, the stream `first`, and ends before `point` or with the backup.
    pub(super) fn restore(
        args: &RestoreArgs,
        scratch: &mut Scratch,
        first: &str,
        point: Option<Deletion>,
        deletions: &Deletions,
    ) -> Result<Strays, Failure> {
        let readers = scratch.readers()?;
        let Some((_, first)) = find(&readers, first) else { return Ok(Strays::default()) };
        let earlier_topic_end = last_deletion_before(deletions, &first.name, point);
        let mut names_by_point = BTreeMap::<Option<Deletion>, Vec<String>>::new();
        for name in Topic::of(&first).streams().into_iter().skip(1) {
            let own_point = if find(&readers, &name).is_some() {
                let own = deletions.get(&name).into_iter().flatten().copied();
                own.filter(|deletion| !is_before(*deletion, point)).min()
            } else {
                last_deletion_before(deletions, &name, point).or(point)
            };
            if let Some(deletion) = last_deletion_before(deletions, &name, own_point)
                && earlier_topic_end.is_none_or(|end| deletion > end)
            {
                let time = local_time(deletion.time_ms).unwrap_or_default();
                print_message(format_args!(
                    "warning: the partition {name:?} was deleted at {time}, and created again: \
                     restoring its later records. For the earlier ones, use --to-time"
                ));
            }
            if own_point != point {
                names_by_point.entry(own_point).or_default().push(name);
            }
        }
        if names_by_point.is_empty() {
            return Ok(Strays::default());
        }

        let mut strays = Strays { copies: vec![readers], indices: BTreeMap::new() };
        let mut kept = vec![scratch.directory.clone()];
        for (own_point, names) in names_by_point {
            let other = match own_point {
                Some(deletion) => Scratch::before(args, deletion, &kept)?,
                None => Scratch::open(args, &kept)?,
            };
            if matches!(other.completeness, Completeness::RecordsMayBeLost) {
                scratch.completeness = other.completeness;
            }
            let readers = other.readers()?;
            let equal = strays.copies.iter().position(|copy| are_equal(&names, copy, &readers));
            let index = equal.unwrap_or(strays.copies.len());
            if equal.is_none() {
                strays.copies.push(readers);
                kept.push(other.directory);
            }
            strays.indices.extend(names.into_iter().map(|name| (name, index)));
        }
        Ok(strays)
    }

    pub(super) fn find(&self, name: &str) -> Option<Found<'_>> {
        find(&self.copies[*self.indices.get(name)?], name)
    }
}

/// A `point` of `None` is the end of the backup.
fn is_before(deletion: Deletion, point: Option<Deletion>) -> bool {
    point.is_none_or(|point| deletion < point)
}

fn last_deletion_before(
    deletions: &Deletions,
    name: &str,
    point: Option<Deletion>,
) -> Option<Deletion> {
    deletions.get(name)?.iter().copied().rfind(|deletion| is_before(*deletion, point))
}

fn are_equal(names: &[String], one: &[StreamReader], other: &[StreamReader]) -> bool {
    names.iter().all(|name| {
        find(one, name).map(|(_, info)| info) == find(other, name).map(|(_, info)| info)
    })
}
