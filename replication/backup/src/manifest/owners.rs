//! The owners of a backup and their forks, as its manifest lists them. No I/O.
//!
//! The owner of a backup is a lineage of log 1, which stands for all logs of its cluster. A
//! recovery replaces the owner in the manifest of each log: the swap. The history that the
//! replaced owner leaves stays restorable as a fork.
//!
//! Invariants
//!  OWNER-1. Each object that an owner writes has that owner's tag in its name. So a late upload or
//!           deletion of one owner never hits an object of a later one.
//!           Test: `a_replaced_job_changes_nothing_of_the_new_owner` in owner/tests.rs.

use cairnlog_engine::Lsn;
use cairnlog_engine::replica::LogPosition;

use super::{COPY_SUFFIX, FORKS, Manifest, PageId};

/// The lineage of a log that its owner does not have.
pub(crate) const NO_LINEAGE: u128 = 0;
/// Stands between the name of an object and the tag of its owner.
pub(super) const TAG_SEPARATOR: char = '_';
/// Length of a tag in the name of an object, in hexadecimal digits.
const TAG_DIGITS: usize = 8;

/// A present or replaced owner, as the manifest of one log lists it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Owner {
    /// Its lineage of log 1.
    pub id: u128,
    /// Its lineage of this log; 0 if it has dropped the log.
    pub lineage_id: u128,
    /// The time of its swap, in milliseconds since 1970; 0 if it has begun the backup itself.
    pub since_ms: u64,
    /// The end of the log at its swap.
    pub start_lsn: Lsn,
    /// Ends the names of its objects; 0 if it has begun the backup itself.
    pub(crate) tag: u32,
    /// The lineage of the directory that was recovered, which the swap has replaced too.
    pub(crate) source_lineage_id: u128,
    /// The logs that its swap covers. These include the logs of all earlier swaps.
    pub(crate) logs: Vec<u32>,
}

/// The history that a replaced owner has left in one log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fork {
    /// The [`Owner::id`] of that owner.
    pub owner_id: u128,
    /// When the owner was replaced, in milliseconds since 1970.
    pub replaced_ms: u64,
    /// The history has the records below this LSN.
    pub end_lsn: Lsn,
    /// The history has every record that is dated before this time.
    pub complete_ms: u64,
    /// The object that lists what the fork does not share with the present history.
    pub(crate) list: PageId,
    /// `None` if the fork shares nothing.
    pub(crate) base: Option<Base>,
}

/// How much of the present history a fork shares.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Base {
    /// The end of the last shared object.
    pub(crate) end: LogPosition,
    /// The LSN of the newest shared checkpoint; 0 if there is none.
    pub(crate) checkpoint_lsn: u64,
}

impl Owner {
    /// An owner that has begun the backup of a log itself.
    pub(crate) fn without_swap(id: u128, lineage_id: u128) -> Owner {
        Owner {
            id,
            lineage_id,
            since_ms: 0,
            start_lsn: Lsn::FIRST,
            tag: 0,
            source_lineage_id: NO_LINEAGE,
            logs: Vec::new(),
        }
    }
}

impl Fork {
    /// The records below this LSN are also those of the present history. The histories diverge at
    /// this LSN, or within the object after it.
    #[must_use]
    pub fn shared_lsn(&self) -> Lsn {
        self.base.map_or(Lsn::NONE, |base| base.end.lsn)
    }

    /// Whether the fork has records that the present history may lack.
    #[must_use]
    pub fn has_own_records(&self) -> bool {
        self.end_lsn > self.shared_lsn().max(Lsn::FIRST)
    }

    /// The names of the fork's list and of its spare copy.
    pub(crate) fn list_names(&self) -> [String; 2] {
        let name = format!("{FORKS}/{}", self.list);
        [name.clone(), name + COPY_SUFFIX]
    }
}

impl Manifest {
    /// Whether a recovery has changed the owner, of this log or before its backup began.
    pub(crate) fn is_swapped(&self) -> bool {
        !self.owners.is_empty()
    }

    /// Whether the present owner lacks this log. The manifest then has only forks.
    #[must_use]
    pub fn is_dropped(&self) -> bool {
        self.is_swapped() && self.lineage_id == NO_LINEAGE
    }

    /// The tag of the present owner.
    pub(crate) fn owner_tag(&self) -> u32 {
        self.owners.last().map_or(0, |owner| owner.tag)
    }

    /// Whether the present owner may have written the object with this name.
    pub(crate) fn is_own(&self, name: &str) -> bool {
        tag_in(name) == self.owner_tag()
    }

    /// The owners before the present one.
    pub(crate) fn replaced_owners(&self) -> &[Owner] {
        self.owners.split_last().map_or(&[], |(_, replaced)| replaced)
    }

    /// The lineages of this log that recoveries have replaced, in ascending order.
    pub(crate) fn replaced_lineages(&self) -> Vec<u128> {
        let all = self.owners.iter().flat_map(|owner| [owner.lineage_id, owner.source_lineage_id]);
        let mut lineages: Vec<_> =
            all.filter(|id| ![NO_LINEAGE, self.lineage_id].contains(id)).collect();
        lineages.sort_unstable();
        lineages.dedup();
        lineages
    }

    /// Whether the owners fit the rest of a decoded manifest.
    pub(crate) fn has_consistent_owners(&self) -> bool {
        let is_replaced = |id| self.replaced_owners().iter().any(|owner| owner.id == id);
        let is_present = |owner: &Owner| self.has_level_10 && owner.lineage_id == self.lineage_id;
        self.owners.last().is_none_or(is_present)
            && self.forks.iter().all(|fork| is_replaced(fork.owner_id))
    }

    /// Makes the manifest of a dropped log that of a log which the present owner has.
    pub(crate) fn continue_with(&mut self, log_id: u128, lineage_id: u128) {
        self.log_id = log_id;
        self.lineage_id = lineage_id;
        if let Some(owner) = self.owners.last_mut() {
            owner.lineage_id = lineage_id;
        }
    }
}

/// Appends the tag of an owner to the name of an object.
pub(super) fn with_tag(name: String, tag: u32) -> String {
    if tag == 0 { name } else { format!("{name}{TAG_SEPARATOR}{tag:08x}") }
}

/// The inverse of [`with_tag`]. The name of a temporary file stays as it is.
pub(super) fn without_tag(name: &str) -> &str {
    match name.split_once(TAG_SEPARATOR) {
        Some((untagged, tag)) if tag.len() == TAG_DIGITS => untagged,
        _ => name,
    }
}

/// The tag in the name of an object, or of its temporary file; 0 if it has none.
pub(crate) fn tag_in(name: &str) -> u32 {
    let digits = name.split_once(TAG_SEPARATOR).and_then(|(_, rest)| rest.get(..TAG_DIGITS));
    digits.and_then(|digits| u32::from_str_radix(digits, 16).ok()).unwrap_or(0)
}
