//! Moves the older entries of a manifest out of its head, `manifest.json`, into separate objects
//! called pages. An entry is finished, and may move, once a copier no longer needs it (HEAD-1).
//!
//! New pages are small, so that the head stays small. They are merged in two steps, so that a
//! reader needs few requests. A copier thus writes an entry into about three pages.
//!
//! Crash: leaves pages that no head lists. The next edit, by a prune or an erasure, deletes them.

use std::collections::BTreeMap;

use super::PageCache;
use crate::BackupError;
use crate::copy::OBJECT_BYTES;
use crate::manifest::{
    Head, MANIFEST, Object, PageId, Span, SpanPages, checkpoint_lines, epoch_lines, object_lines,
};
use crate::outline::{Outline, Part};
use crate::parallel::try_each;
use crate::store::Store;

/// The finished entries of a list leave the head when they have this size.
const SMALL_PAGE_BYTES: usize = 1 << 10;
const MEDIUM_PAGE_BYTES: usize = 48 << 10;
/// A page ends with the entry with which it reaches this size.
const FULL_PAGE_BYTES: usize = 192 << 10;

/// Writes the pages for one new head.
pub(crate) struct PageWriter<'a> {
    store: &'a dyn Store,
    cache: &'a mut PageCache,
    generation: u64,
    /// Stored pages that the new head may list again, by their first line.
    reusable: BTreeMap<String, PageId>,
    /// The pages that were merged into larger ones.
    merged: Vec<PageId>,
    /// False for an edit, which deletes the pages that it replaces at once.
    merges: bool,
}

impl<'a> PageWriter<'a> {
    pub(crate) fn new(store: &'a dyn Store, cache: &'a mut PageCache) -> PageWriter<'a> {
        PageWriter {
            store,
            cache,
            generation: 0,
            reusable: BTreeMap::new(),
            merged: Vec::new(),
            merges: true,
        }
    }

    /// Stores the pages for the result of an edit, and reuses the unchanged ones of the head that
    /// it replaces. `head` has the sparse manifest of `outline`, and no pages yet.
    pub(crate) fn write_edit(
        mut self,
        replaced: &Head,
        outline: &Outline,
        head: &mut Head,
        now_ms: u64,
    ) -> Result<(), BackupError> {
        self.generation = head.generation;
        self.merges = false;
        for id in replaced.page_ids() {
            if let Some(text) = self.cache.texts.get(&id) {
                self.reusable.insert(first_line(text).to_owned(), id);
            }
        }
        for (span, recent) in outline.sparse.spans.iter().zip(&mut head.recent.spans) {
            let mut pages = SpanPages::default();
            recent.objects.clear();
            for part in outline.parts_of(span) {
                match part {
                    Part::Objects(objects) => recent.objects.extend_from_slice(objects),
                    Part::Abridged(page) => {
                        self.write_text(&mut pages.objects, &object_lines(&recent.objects))?;
                        note_objects(&mut pages, span, &std::mem::take(&mut recent.objects));
                        pages.objects.push(page.id);
                        note_objects(&mut pages, span, &page.landmarks);
                    }
                }
            }
            head.pages.push(pages);
        }
        self.shrink(head, now_ms)
    }

    /// Moves finished entries into stored pages. After an error, `head` must not be saved.
    pub(crate) fn shrink(mut self, head: &mut Head, now_ms: u64) -> Result<(), BackupError> {
        self.generation = head.generation;
        head.pages.resize_with(head.recent.spans.len(), SpanPages::default);
        for (span, pages) in head.recent.spans.iter_mut().zip(&mut head.pages) {
            self.shrink_span(span, pages)?;
        }
        head.recent.removed.extend(self.merged.iter().map(|id| (id.name(), now_ms)));
        Ok(())
    }

    /// Moves the finished objects of a span into pages, and all but its newest checkpoint and
    /// epoch.
    fn shrink_span(&mut self, span: &mut Span, pages: &mut SpanPages) -> Result<(), BackupError> {
        let count = count_finished_objects(&span.objects);
        if self.append(&mut pages.objects, object_lines(&span.objects[..count]))? {
            note_objects(pages, span, &span.objects[..count]);
            span.objects.drain(..count);
            span.objects.shrink_to_fit();
        }

        let count = span.checkpoints.len().saturating_sub(1);
        if self.append(&mut pages.checkpoints, checkpoint_lines(&span.checkpoints[..count]))? {
            span.checkpoints.drain(..count);
        }

        let count = span.epochs.len().saturating_sub(1);
        if self.append(&mut pages.epochs, epoch_lines(&span.epochs[..count]))? {
            span.epochs.drain(..count);
        }
        Ok(())
    }

    /// Adds lines to a list of pages. Returns `false` if they are too few to leave the head.
    fn append(&mut self, pages: &mut Vec<PageId>, lines: String) -> Result<bool, BackupError> {
        if lines.len() < SMALL_PAGE_BYTES {
            return Ok(false);
        }
        let mut text =
            if self.merges { self.take_pages_to_merge(pages, lines.len()) } else { String::new() };
        text.push_str(&lines);
        self.write_text(pages, &text)?;
        Ok(true)
    }

    /// Stores lines in pages, and adds those to a list.
    fn write_text(&mut self, pages: &mut Vec<PageId>, text: &str) -> Result<(), BackupError> {
        let mut rest = text;
        while !rest.is_empty() {
            let id = match self.reusable_page_at(rest) {
                Some(id) => id,
                None => self.write_page_at(rest)?,
            };
            pages.push(id);
            rest = &rest[id.bytes..];
        }
        Ok(())
    }

    /// Removes the trailing pages that make a larger page together with `new_bytes`, and returns
    /// their text. Pages that cannot be read, for example in cold storage, stay as they are. The
    /// scrub reports them.
    fn take_pages_to_merge(&mut self, pages: &mut Vec<PageId>, new_bytes: usize) -> String {
        for target_bytes in [FULL_PAGE_BYTES, MEDIUM_PAGE_BYTES] {
            let Some(count) = count_pages_to_reach(target_bytes, pages, new_bytes) else {
                continue;
            };
            let first = pages.len() - count;
            if let Ok(text) = self.read_pages(&pages[first..]) {
                self.merged.extend(pages.drain(first..));
                return text;
            }
        }
        String::new()
    }

    fn read_pages(&mut self, ids: &[PageId]) -> Result<String, BackupError> {
        let mut text = String::new();
        for id in ids {
            text.push_str(self.cache.read(self.store, MANIFEST, *id)?);
        }
        Ok(text)
    }

    /// The stored page with which `text` begins.
    fn reusable_page_at(&self, text: &str) -> Option<PageId> {
        let id = *self.reusable.get(first_line(text))?;
        let page = self.cache.texts.get(&id)?;
        (page.ends_with('\n') && text.starts_with(page.as_str())).then_some(id)
    }

    /// Stores the start of `text` as a page, which ends before the next reusable one.
    fn write_page_at(&mut self, text: &str) -> Result<PageId, BackupError> {
        let mut end = 0;
        for line in text.split_inclusive('\n') {
            end += line.len();
            if end >= FULL_PAGE_BYTES || self.reusable_page_at(&text[end..]).is_some() {
                break;
            }
        }
        let content = &text.as_bytes()[..end];
        let id = PageId::of(self.generation, content);
        if !self.cache.written.contains(&id) {
            let store = self.store;
            try_each(store, &id.names(), &|name| store.put(name, content.to_vec()))?;
            self.cache.written.insert(id);
        }
        Ok(id)
    }
}

/// Updates the totals in `pages` for these objects of `span`, which have moved into pages.
fn note_objects(pages: &mut SpanPages, span: &Span, objects: &[Object]) {
    let checkpoint_lsn = span.checkpoints.last().map_or(0, |newest| newest.lsn);
    for object in objects {
        pages.horizon_lsn = pages.horizon_lsn.max(object.horizon_lsn().get());
        if object.end.lsn.get() > checkpoint_lsn {
            pages.bytes_after_checkpoint =
                pages.bytes_after_checkpoint.saturating_add(object.bytes);
        }
    }
}

/// How many trailing pages of a list a copier may still merge.
pub(super) fn count_mergeable_pages(pages: &[PageId]) -> usize {
    let smaller = pages.iter().rev().take_while(|page| page.bytes < FULL_PAGE_BYTES);
    count_pages_to_reach(FULL_PAGE_BYTES, pages, 0).unwrap_or_else(|| smaller.count())
}

fn first_line(text: &str) -> &str {
    text.lines().next().unwrap_or_default()
}

/// How many of the oldest objects may leave the head (HEAD-1).
fn count_finished_objects(objects: &[Object]) -> usize {
    let Some(last) = objects.last() else { return 0 };
    let mut bytes = 0_u64;
    let absorbable = objects.iter().rev().take_while(|object| {
        bytes = bytes.saturating_add(object.bytes);
        object.end.segment == last.end.segment && bytes <= OBJECT_BYTES as u64
    });
    objects.len() - absorbable.count().max(1)
}

/// How many trailing pages reach `target_bytes` together with `bytes` of new lines. Only smaller
/// pages count. `None` if there are too few.
fn count_pages_to_reach(target_bytes: usize, pages: &[PageId], mut bytes: usize) -> Option<usize> {
    let smaller = pages.iter().rev().take_while(|page| page.bytes < target_bytes);
    for (index, page) in smaller.enumerate() {
        bytes += page.bytes;
        if bytes >= target_bytes {
            return Some(index + 1);
        }
    }
    None
}
