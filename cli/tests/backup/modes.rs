//! No copy of the records is more open than its source.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

use crate::common::{Scratch, append, cairnlog, stdout_of};

/// The bits that any file below `folder` has for its group and for other users.
fn open_bits(folder: &Path) -> u32 {
    let mut bits = 0;
    for path in fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()) {
        bits |= if path.is_dir() { open_bits(&path) } else { path.metadata().unwrap().mode() };
    }
    bits & 0o077
}

#[test]
fn the_copies_of_a_private_log_are_private() {
    let scratch = Scratch::new();
    let [shared, private, restored] = ["a", "b", "c"].map(|name| scratch.path().join(name));
    append(&scratch.log(), "salary\n");
    stdout_of(cairnlog("backup", &scratch.log()).arg("--to").arg(&shared));
    assert_eq!(open_bits(&shared) & 0o007, 0);

    for entry in fs::read_dir(scratch.log()).unwrap() {
        fs::set_permissions(entry.unwrap().path(), Permissions::from_mode(0o600)).unwrap();
    }
    stdout_of(cairnlog("backup", &scratch.log()).arg("--to").arg(&private));
    assert_eq!(open_bits(&private), 0);
    stdout_of(cairnlog("restore", &restored).arg("--from").arg(&private));
    assert_eq!(open_bits(&restored), 0);
}
