//! The programs of earlier releases. Each function panics if its program is missing.
//!
//! The second tier has only the last release. Earlier ones only write data that this version must
//! open, and their tests are `deep: `.
//! `.ci/deep upgrade` runs every test with the word "release" in the reason of its `#[ignore]`.

use std::path::PathBuf;

/// The flags with which a server keeps its data readable for the last release.
pub(crate) const HELD: [&str; 2] = ["--level-max", "9"];

/// The program of the last release.
pub(crate) fn released() -> PathBuf {
    program_in("RELEASED_CAIRNLOG", ".ci/released FILE")
}

/// The program of release 0.1.2, which has neither compaction by key nor paged backups.
pub(crate) fn release_of_format_7() -> PathBuf {
    program_in("FORMAT_7_CAIRNLOG", ".ci/released FILE 9229a952")
}

/// The program of release 0.1.0, which has neither keys and headers nor compaction.
pub(crate) fn release_of_format_4() -> PathBuf {
    program_in("FORMAT_4_CAIRNLOG", ".ci/released FILE 68c60d38")
}

fn program_in(variable: &str, build: &str) -> PathBuf {
    let program = PathBuf::from(std::env::var_os(variable).unwrap_or_default());
    assert!(program.is_file(), "this test needs a release: run `{build}`, and set {variable}=FILE");
    program
}
