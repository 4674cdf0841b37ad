//! Finds the file or directory that a user may have meant, when a command creates a new one.

use std::fs;
use std::path::{Path, PathBuf, absolute};

use super::similar::closest;

/// The search looks at this many entries of a directory.
const ENTRIES_MAX: usize = 1000;

/// A path that `is_candidate` accepts: with a name like that of `path` in the same directory, or
/// with the same name one directory below or above.
pub(super) fn similar_path(path: &Path, is_candidate: impl Fn(&Path) -> bool) -> Option<PathBuf> {
    let path = absolute(path).ok()?;
    let directory = path.parent()?;
    let name = path.file_name()?.to_str()?;
    let entries = fs::read_dir(directory).into_iter().flatten().take(ENTRIES_MAX).flatten();
    let mut siblings: Vec<String> =
        entries.filter_map(|entry| entry.file_name().into_string().ok()).collect();
    siblings.retain(|sibling| sibling != name);
    siblings.sort_unstable();

    let beside = closest(name, siblings.iter().cloned()).map(|other| directory.join(other));
    let below = siblings.iter().map(|sibling| directory.join(sibling).join(name));
    let above = directory.parent().map(|parent| parent.join(name));
    beside.into_iter().chain(below).chain(above).find(|other| is_candidate(other))
}

/// The path as messages show it. It is absolute, which reveals a wrong working directory.
pub(super) fn full_path(path: &Path) -> String {
    absolute(path).as_deref().unwrap_or(path).display().to_string()
}
