//! What the scrub of a backup has done and found. It is stored in the backup, so that any leader
//! continues with it.
//!
//! A listing compares the names in the store with the manifest. A pass reads all objects. Pages are
//! the objects that hold the older entries of the manifest.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::probe::Findings;
use crate::manifest::{CHECKPOINTS, SEGMENTS, number_in};
use crate::pages::Cursor;
use crate::store::{Store, StoreError, Version};

pub(super) const STATE: &str = "verification.json";
const HOUR_MS: u64 = 3600 * 1000;
const DAY_MS: u64 = 24 * HOUR_MS;

/// The settings of the server that matter to the scrub.
#[derive(Clone, Copy, Debug, Default)]
pub struct ScrubSettings {
    /// The pause between two passes, if the operator has set one. 0 allows only listings.
    pub interval_ms: Option<u64>,
    /// Whether the backup is in a bucket.
    pub is_bucket: bool,
    /// Whether the server compresses the objects.
    pub is_packed: bool,
}

impl ScrubSettings {
    /// The pause between two passes, if the operator has set none.
    pub const DEFAULT_INTERVAL_MS: u64 = 30 * DAY_MS;
}

/// The content of `STATE`. Times are in milliseconds since 1970.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ScrubState {
    /// Whether passes run in a bucket without a configured interval. Set if the backup was created
    /// by a version that has the scrub.
    pub(super) reads_by_default: bool,
    /// The objects up to here were read once, or the current pass reads them.
    pub(super) read_back: Cursor,
    pub(super) pass: Option<Pass>,
    /// When the last pass ended.
    pub verified_ms: Option<u64>,
    /// When the last listing ended.
    pub listed_ms: Option<u64>,
    /// The number of objects that the last pass could not read, as they are in cold storage.
    pub cold_objects: u64,
    /// The number of pages that the last listing found in cold storage.
    pub(super) cold_pages: u64,
    /// The object at which the last round has failed.
    pub(super) unreadable: Option<Unreadable>,
    /// What could not be repaired, by name.
    pub(super) damaged: BTreeMap<String, Damage>,
    /// Whether more objects are damaged than `damaged` may name.
    pub(super) has_more_damage: bool,
    /// Describes those objects. `None` also if an older version has saved the state.
    pub(super) unnamed: Option<Unnamed>,
    /// At the last listing, a restore to the end needed no segment before this one.
    pub(super) needed_segment: u64,
}

/// A pass that has not ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Pass {
    pub(super) cursor: Cursor,
    pub(super) end: Cursor,
    pub(super) cold_objects: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Damage {
    pub(super) fault: String,
    /// The version that has wrong bytes. It is not downloaded again.
    pub(super) version: Option<String>,
}

/// The damaged objects for which the list of names has no space.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Unnamed {
    /// None of them is in this segment or a later one.
    end_segment: u64,
    /// None of them belongs to a checkpoint at or after this LSN.
    end_checkpoint_lsn: u64,
    /// Whether one of them is damaged and not just missing. Only a read finds that again, not a
    /// listing.
    needs_reading: bool,
}

impl Unnamed {
    const UNKNOWN: Unnamed =
        Unnamed { end_segment: u64::MAX, end_checkpoint_lsn: u64::MAX, needs_reading: true };

    fn of(name: &str, fault: &str) -> Unnamed {
        let empty = Unnamed { needs_reading: fault != "missing", ..Unnamed::default() };
        match folder_and_number_in(name) {
            Some((SEGMENTS, number)) => Unnamed { end_segment: number.saturating_add(1), ..empty },
            Some((CHECKPOINTS, lsn)) => {
                Unnamed { end_checkpoint_lsn: lsn.saturating_add(1), ..empty }
            }
            _ => Unnamed::UNKNOWN,
        }
    }
}

/// An object whose reads fail with an error that may pass.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Unreadable {
    pub(super) name: String,
    pub(super) since_ms: u64,
}

impl Damage {
    pub(super) fn new(fault: &str) -> Damage {
        Damage { fault: fault.to_owned(), version: None }
    }
}

impl ScrubState {
    /// Marks a backup that has just been created.
    pub(crate) fn create(store: &dyn Store) -> Result<(), StoreError> {
        store.put(STATE, ScrubState { reads_by_default: true, ..ScrubState::default() }.encode())
    }

    /// Makes the scrub read these new objects of a recovered log, although it may have passed their
    /// places in the replaced history.
    pub(crate) fn rewind(store: &dyn Store, names: &[String]) -> Result<(), StoreError> {
        let (mut state, version) = ScrubState::load(store)?;
        let cursor = &mut state.read_back;
        for (folder, number) in names.iter().filter_map(|name| folder_and_number_in(name)) {
            let passed =
                if folder == SEGMENTS { &mut cursor.segment } else { &mut cursor.checkpoint_lsn };
            *passed = number.saturating_sub(1).min(*passed);
        }
        state.listed_ms = None;
        store.replace(STATE, state.encode(), version.as_ref()).map(drop)
    }

    /// The stored state and its version. Without a readable one, the scrub starts over.
    pub fn load(store: &dyn Store) -> Result<(ScrubState, Option<Version>), StoreError> {
        Ok(match store.get(STATE)? {
            Some((json, version)) => {
                (serde_json::from_slice(&json).unwrap_or_default(), Some(version))
            }
            None => (ScrubState::default(), None),
        })
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("numbers and strings always serialize")
    }

    /// The pause between two passes. `None` if only the listing is checked.
    pub fn interval_ms(&self, settings: ScrubSettings) -> Option<u64> {
        let default = (self.reads_by_default || !settings.is_bucket)
            .then_some(ScrubSettings::DEFAULT_INTERVAL_MS);
        settings.interval_ms.or(default).filter(|ms| *ms > 0)
    }

    /// Whether a pass is in progress, or the pause after the last one is over.
    pub fn is_pass_due(&self, settings: ScrubSettings, now_ms: u64) -> bool {
        let Some(interval_ms) = self.interval_ms(settings) else { return false };
        self.pass.is_some() || has_passed(interval_ms, self.verified_ms, now_ms)
    }

    /// Whether the objects are to be listed again.
    pub fn is_listing_due(&self, now_ms: u64) -> bool {
        let is_whole = self.damaged.is_empty() && self.cold_pages == 0;
        let interval_ms = if is_whole { DAY_MS } else { HOUR_MS };
        has_passed(interval_ms, self.listed_ms, now_ms)
    }

    /// Records a failed read. Returns whether the reads of this object have failed for a day.
    pub(super) fn stays_unreadable(&mut self, name: &str, now_ms: u64) -> bool {
        let known = self.unreadable.take().filter(|known| known.name == name);
        let since_ms = known.map_or(now_ms, |known| known.since_ms);
        self.unreadable = Some(Unreadable { name: name.to_owned(), since_ms });
        has_passed(DAY_MS, Some(since_ms), now_ms)
    }

    /// Tells the operator why a part of the backup is not verified, if that is so.
    pub fn omission(&self) -> Option<String> {
        (self.cold_pages > 0).then(|| {
            format!(
                "pages of the manifest are in cold storage ({}), so the objects that they list are \
                 not verified. Move `pages/` back to a storage class that can be read, and \
                 restrict the lifecycle rule to `segments/` and `checkpoints/`",
                self.cold_pages
            )
        })
    }

    /// Whether an object is known to be damaged, or in cold storage.
    pub fn has_unreadable_objects(&self) -> bool {
        self.damage().is_some() || self.cold_objects > 0 || self.cold_pages > 0
    }

    /// Whether another listing would add nothing about this damaged object.
    pub fn knows(&self, name: &str) -> bool {
        self.has_more_damage || self.damaged.contains_key(name)
    }

    /// Records damage for which `damaged` has no space.
    pub(super) fn add_unnamed(&mut self, name: &str, fault: &str) {
        let old = self.unnamed_damage();
        let new = Unnamed::of(name, fault);
        self.has_more_damage = true;
        self.unnamed = Some(Unnamed {
            end_segment: old.end_segment.max(new.end_segment),
            end_checkpoint_lsn: old.end_checkpoint_lsn.max(new.end_checkpoint_lsn),
            needs_reading: old.needs_reading || new.needs_reading,
        });
    }

    fn unnamed_damage(&self) -> Unnamed {
        if self.has_more_damage {
            self.unnamed.unwrap_or(Unnamed::UNKNOWN)
        } else {
            Unnamed::default()
        }
    }

    /// Whether a listing finds all damage again that `damaged` has no space for.
    pub(super) fn listing_finds_unnamed(&self) -> bool {
        self.cold_pages == 0 && !self.unnamed_damage().needs_reading
    }

    /// Whether the known damage is harmless: the log can still be restored to each point from
    /// [`Findings::first`] on. A restore passes over a damaged checkpoint, so only the one at that
    /// point matters.
    pub fn spares_all_points(&self, findings: &Findings) -> bool {
        let is_passed_over = |name: &str| match (folder_and_number_in(name), findings.first) {
            (Some((CHECKPOINTS, lsn)), Some(first)) => lsn != first.lsn,
            _ => false,
        };
        // Until the listing, more may be missing than the probe has found.
        findings.missing.as_ref().is_none_or(|name| self.damaged.contains_key(name))
            && !self.has_more_damage
            && self.damaged.keys().all(|name| is_passed_over(name))
    }

    /// Describes damage to something that a restore to the end needs, or may need.
    pub fn fatal_damage(&self, findings: &Findings) -> Option<String> {
        if self.spares_all_points(findings) {
            return None;
        }
        let (needed_segment, needed_lsn) = match findings.checkpoint {
            Some(newest) => (self.needed_segment.max(findings.needed_segment), newest.lsn),
            None => (0, 0),
        };
        let is_needed = |name: &str| match folder_and_number_in(name) {
            Some((SEGMENTS, segment)) => segment >= needed_segment,
            Some((CHECKPOINTS, lsn)) => lsn >= needed_lsn,
            _ => true,
        };
        let known =
            self.damaged.iter().map(|(name, damage)| (name.as_str(), damage.fault.as_str()));
        let mut all = known.chain(findings.missing.as_deref().map(|name| (name, "missing")));
        if let Some((name, fault)) = all.find(|(name, _)| is_needed(name)) {
            return Some(format!("{name} is {fault}"));
        }
        let unnamed = self.unnamed_damage();
        self.damage().filter(|_| {
            unnamed.end_segment > needed_segment || unnamed.end_checkpoint_lsn > needed_lsn
        })
    }

    /// Describes the damage for the operator, if there is any.
    pub fn damage(&self) -> Option<String> {
        let Some((name, Damage { fault, .. })) = self.damaged.first_key_value() else {
            let text = "the last verification found more damaged objects than it could name";
            return self.has_more_damage.then(|| text.to_owned());
        };
        let at_least = if self.has_more_damage { "at least " } else { "" };
        Some(match self.damaged.len() - 1 {
            0 => format!("{name} is {fault}"),
            others => format!("{name} is {fault} (other damaged objects: {at_least}{others})"),
        })
    }
}

/// Splits the name of an object into its folder and its segment number or checkpoint LSN.
fn folder_and_number_in(name: &str) -> Option<(&str, u64)> {
    let (folder, rest) = name.split_once('/')?;
    Some((folder, number_in(rest)?))
}

/// Whether `since_ms` is unset, or at least `interval_ms` away from now. A time that far in the
/// future counts too: it is from a wrong clock, and must not stop the scrub until then.
fn has_passed(interval_ms: u64, since_ms: Option<u64>, now_ms: u64) -> bool {
    since_ms.is_none_or(|since_ms| now_ms.abs_diff(since_ms) >= interval_ms)
}
