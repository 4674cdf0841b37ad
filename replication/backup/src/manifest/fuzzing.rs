//! Lets the fuzzer decode a manifest with its pages and forks, without having to guess their
//! digests.

use super::{Head, Manifest, PageTexts, objects_in};

/// Decodes the JSON of a head, and then its pages and the JSON of its forks' lists, each after a
/// `#`. Returns the present history, and those of the forks that are accepted.
#[must_use]
pub fn decode_unchecked_histories(text: &str) -> Vec<Manifest> {
    let mut parts = text.split('#');
    let Some(Ok(head)) = parts.next().map(|json| Head::from_json(json.as_bytes())) else {
        return Vec::new();
    };
    let texts: PageTexts = head.page_ids().zip(parts.by_ref().map(str::to_owned)).collect();
    let Ok(present) = head.join(&texts, &mut |id, start| objects_in(texts.get(&id)?, start)) else {
        return Vec::new();
    };
    let mut histories = vec![present.clone()];
    for (fork, json) in present.forks.iter().zip(parts) {
        if let Ok(list) = Head::from_json(json.as_bytes()).and_then(Head::into_unpaged) {
            histories.extend(present.join(fork, list).ok());
        }
    }
    histories
}
