//! The *head* of a manifest: the content of `manifest.json`. No I/O.
//!
//! A span is a part of the log that the backup has without gaps. The entries of its oldest objects,
//! checkpoints and epochs are in *pages*: separate objects, which the head only names.
//!
//! Invariants
//!  HEAD-1. The head keeps the newest entry of each list, and all objects that a copier may still
//!          merge into a new one. So a copier needs no page to continue the backup.
//!          Test: `a_round_writes_and_reads_little` in pages/tests.rs.

use std::fmt;

use cairnlog_datadir::dates_ahead::NotedDates;
use cairnlog_engine::Lsn;
use serde::{Deserialize, Serialize};

use super::{COPY_SUFFIX, Manifest, PAGES, digest};

/// The end of the name of a removal list: an object with names that are due for deletion.
const REMOVAL_LIST_SUFFIX: &str = "-removed";
/// Length of a digest in the name of a page, in hexadecimal digits.
const PAGE_DIGEST_DIGITS: usize = 16;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Head {
    /// How often a prune, an erasure or a swap has changed the manifest. A copier does not count.
    pub(crate) generation: u64,
    /// The manifest without the entries that are in pages.
    pub(crate) recent: Manifest,
    /// The pages of each span. A span that was added since the last save has no entry.
    pub(crate) pages: Vec<SpanPages>,
    /// `None` if no server has written the backup, or an older version has replaced the manifest.
    pub(crate) lease: Option<Lease>,
    /// The periods in which records were dated ahead of the clock. An older version ignores them,
    /// and drops them if it replaces the manifest.
    pub(crate) dates_ahead: NotedDates,
}

/// Names the server that writes a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    /// An id that a clone of the server does not share.
    pub writer: String,
    /// When the writer last saved the manifest, in milliseconds since 1970.
    pub renewed_ms: u64,
    /// The writer saves the manifest again within this time. 0 if it has stopped.
    pub duration_ms: u64,
}

/// The pages of one span, oldest first, and what a copier has to know of their content.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SpanPages {
    pub(crate) objects: Vec<PageId>,
    pub(crate) checkpoints: Vec<PageId>,
    pub(crate) epochs: Vec<PageId>,
    /// The greatest horizon of the objects in the pages; 0 if none is compacted. A horizon is the
    /// LSN of the checkpoint by which an object was compacted.
    pub(crate) horizon_lsn: u64,
    /// A lower bound for the size of the objects after the newest checkpoint.
    pub(crate) bytes_after_checkpoint: u64,
}

/// Identifies a page, a removal list or the list of a fork, and describes its content.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub(crate) struct PageId {
    /// The generation of the first head that listed the page.
    pub(crate) generation: u64,
    pub(crate) bytes: usize,
    digest: u64,
}

impl Head {
    /// A head that has all entries of the manifest.
    pub(crate) fn new(manifest: Manifest) -> Head {
        Head {
            generation: 0,
            recent: manifest,
            pages: Vec::new(),
            lease: None,
            dates_ahead: NotedDates::default(),
        }
    }

    pub(crate) fn page_ids(&self) -> impl Iterator<Item = PageId> {
        let lists =
            self.pages.iter().flat_map(|span| [&span.objects, &span.checkpoints, &span.epochs]);
        lists.flatten().copied()
    }

    /// Whether this is the name of one of the head's pages, or of the spare copy of one.
    pub(crate) fn lists_page(&self, name: &str) -> bool {
        let name = name.strip_suffix(COPY_SUFFIX).unwrap_or(name);
        let Some(id) = PageId::of_page(name) else { return false };
        // Parsing accepts other spellings of the numbers, which are the names of other files.
        id.name() == name && self.page_ids().any(|listed| listed == id)
    }

    pub(crate) fn pages_of_last_span(&mut self) -> Option<&mut SpanPages> {
        self.pages.get_mut(self.recent.spans.len().checked_sub(1)?)
    }

    /// The greatest horizon of the objects of the last span; 0 if none is compacted.
    pub(crate) fn last_horizon_lsn(&self) -> Lsn {
        let Some(span) = self.recent.spans.last() else { return Lsn::NONE };
        let pages = self.pages.get(self.recent.spans.len() - 1);
        span.horizon_lsn().max(pages.map_or(Lsn::NONE, |pages| Lsn::new(pages.horizon_lsn)))
    }
}

impl PageId {
    pub(crate) fn of(generation: u64, content: &[u8]) -> PageId {
        let digest = u64::from_str_radix(&digest(content)[..PAGE_DIGEST_DIGITS], 16)
            .expect("a digest is hexadecimal");
        PageId { generation, bytes: content.len(), digest }
    }

    /// The inverse of [`PageId::name`].
    pub(crate) fn of_page(name: &str) -> Option<PageId> {
        PageId::parse(name.strip_prefix(PAGES)?.strip_prefix('/')?)
    }

    /// The inverse of [`PageId::removal_list_name`].
    pub(crate) fn of_removal_list(name: &str) -> Option<PageId> {
        PageId::of_page(name.strip_suffix(REMOVAL_LIST_SUFFIX)?)
    }

    fn parse(text: &str) -> Option<PageId> {
        let (generation, rest) = text.split_once('-')?;
        let (bytes, digest) = rest.split_once('-')?;
        Some(PageId {
            generation: generation.parse().ok()?,
            bytes: bytes.parse().ok()?,
            digest: u64::from_str_radix(digest, 16).ok()?,
        })
    }

    pub(crate) fn name(self) -> String {
        format!("{PAGES}/{self}")
    }

    /// The names of the page and of its spare copy.
    pub(crate) fn names(self) -> [String; 2] {
        [self.name(), self.name() + COPY_SUFFIX]
    }

    pub(crate) fn removal_list_name(self) -> String {
        self.name() + REMOVAL_LIST_SUFFIX
    }
}

impl fmt::Display for PageId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}-{:016x}", self.generation, self.bytes, self.digest)
    }
}

impl From<PageId> for String {
    fn from(id: PageId) -> String {
        id.to_string()
    }
}

impl TryFrom<String> for PageId {
    type Error = &'static str;

    fn try_from(text: String) -> Result<PageId, &'static str> {
        PageId::parse(&text).ok_or("not the name of a page")
    }
}
