//! Arbitrary text as the manifest of a backup, with its pages.
//!
//! Properties
//!  BM1. Decoding never panics.
//!  BM2. A decoded manifest stays the same when it is stored without pages.

use cairnlog_backup::Manifest;
use cairnlog_backup::fuzzing::decode_unchecked_manifest;

/// Checks BM1 and BM2 on the JSON of a head and its pages, separated by `#`.
pub fn check(bytes: &[u8]) {
    let _ = Manifest::decode(bytes);
    let Some(manifest) = decode_unchecked_manifest(&String::from_utf8_lossy(bytes)) else { return };
    assert_eq!(Manifest::decode(&manifest.encode()), Ok(manifest), "BM2");
}
