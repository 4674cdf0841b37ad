//! Lets the fuzzer decode a manifest with its pages, without having to guess their digests.

use super::{Head, Manifest, PageTexts, objects_in};

/// Decodes the JSON of a head, and the pages that follow it, each after a `#`. `None` if they are
/// refused.
#[must_use]
pub fn decode_unchecked_manifest(text: &str) -> Option<Manifest> {
    let mut parts = text.split('#');
    let head = Head::from_json(parts.next()?.as_bytes()).ok()?;
    let texts: PageTexts = head.page_ids().zip(parts.map(str::to_owned)).collect();
    head.join(&texts, &mut |id, start| objects_in(texts.get(&id)?, start)).ok()
}
