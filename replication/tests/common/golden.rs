//! What nodes and clients send and save stays as it is, so that a cluster can be upgraded node by
//! node.
//!
//! The unit tests of the crates in `replication` include this file.
//!
//! `tests/golden` has a line for each example: its name, then its bytes in hexadecimal digits, or
//! its JSON. Lines of a released version never change. After a new kind of message, add the missing
//! lines:
//!
//! ```text
//! CAIRNLOG_GOLDEN=add cargo test --lib bytes_stay
//! ```

use std::collections::BTreeMap;
use std::fmt::{Debug, Write};
use std::fs;
use std::path::Path;

/// Compares encoded examples with the lines of a golden file. An example is named after its kind.
pub(crate) fn assert_kept<T: Debug>(file: &str, examples: impl IntoIterator<Item = (T, Vec<u8>)>) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/golden").join(file);
    let known = fs::read_to_string(&path).unwrap_or_default();
    let mut kept: BTreeMap<&str, &str> =
        known.lines().filter_map(|line| line.split_once(' ')).collect();
    let mut counts = BTreeMap::new();
    let mut added = String::new();
    for (example, bytes) in examples {
        let debug = format!("{example:?}");
        let kind =
            debug.split(|c: char| !c.is_alphanumeric() && c != '-').find(|kind| !kind.is_empty());
        let kind = kind.expect("a name").to_owned();
        let count = counts.entry(kind.clone()).or_insert(0);
        *count += 1;
        let name = format!("{kind}/{count}");
        let text = text_of(&bytes);
        match kept.remove(&*name) {
            Some(line) => {
                assert_eq!(text, line, "{file}: {name} is not as released versions send or save it")
            }
            None => writeln!(added, "{name} {text}").expect("a string takes all"),
        }
    }
    assert!(kept.is_empty(), "{file}: these lines have no example: {:?}", kept.keys());
    if !added.is_empty() {
        let may_add = std::env::var_os("CAIRNLOG_GOLDEN").is_some_and(|value| value == "add");
        assert!(may_add, "{file} lacks lines; see the head of tests/common/golden.rs:\n{added}");
        fs::write(path, known + &added).expect("the file is written");
    }
}

fn text_of(bytes: &[u8]) -> String {
    match std::str::from_utf8(bytes) {
        Ok(text) if text.starts_with(['{', '[', '"']) && !text.contains('\n') => text.to_owned(),
        _ => bytes.iter().map(|byte| format!("{byte:02x}")).collect(),
    }
}
