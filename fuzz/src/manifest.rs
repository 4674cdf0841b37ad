//! Arbitrary text as the manifest of a backup, with its pages and the lists of its forks.
//!
//! Properties
//!  BM1. Decoding never panics.
//!  BM2. A decoded manifest, and the history of a fork, stay the same when stored without pages.

use cairnlog_backup::Manifest;
use cairnlog_backup::fuzzing::decode_unchecked_histories;

/// Checks BM1 and BM2 on the JSON of a head, its pages and its forks' lists, separated by `#`.
pub fn check(bytes: &[u8]) {
    let _ = Manifest::decode(bytes);
    for manifest in decode_unchecked_histories(&String::from_utf8_lossy(bytes)) {
        assert_eq!(Manifest::decode(&manifest.encode()), Ok(manifest), "BM2");
    }
}
