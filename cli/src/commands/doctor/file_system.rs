//! The type of the file system that holds a directory.

use std::io;
use std::path::Path;
#[cfg(target_os = "linux")]
use std::path::PathBuf;

/// The type of the directory's file system, from the kernel's list of mounts.
#[cfg(target_os = "linux")]
pub(super) fn type_of(directory: &Path) -> io::Result<String> {
    let directory = directory.canonicalize()?;
    let mounts = std::fs::read_to_string("/proc/self/mountinfo")?;
    // The deepest mount point counts. Among mounts on the same point, the last one hides the
    // earlier ones, and `max_by_key` returns the last maximum.
    let mount = mounts
        .lines()
        .filter_map(parse_mount)
        .filter(|(point, _)| directory.starts_with(point))
        .max_by_key(|(point, _)| point.components().count());
    Ok(mount.map_or("unknown", |(_, kind)| kind).to_owned())
}

/// The type of the directory's file system, such as `apfs`.
#[cfg(target_os = "macos")]
pub(super) fn type_of(directory: &Path) -> io::Result<String> {
    let name = rustix::fs::statfs(directory)?.f_fstypename;
    let letters = name.iter().take_while(|byte| **byte != 0);
    Ok(letters.map(|byte| char::from(byte.cast_unsigned())).collect())
}

/// Parses the mount point and file system type from a `mountinfo` line. See proc(5).
#[cfg(target_os = "linux")]
fn parse_mount(line: &str) -> Option<(PathBuf, &str)> {
    let (front, back) = line.split_once(" - ")?;
    let point = front.split(' ').nth(4)?;
    // The kernel escapes space, tab, newline and backslash in octal.
    let point = point.replace("\\040", " ").replace("\\011", "\t").replace("\\012", "\n");
    Some((PathBuf::from(point.replace("\\134", "\\")), back.split(' ').next()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(target_os = "linux")]
    #[test]
    fn mounts_are_parsed() {
        let line =
            r"36 35 98:0 /mnt1 /mnt\0402 rw,noatime master:1 - ext3 /dev/root rw,errors=continue";
        assert_eq!(parse_mount(line), Some((PathBuf::from("/mnt 2"), "ext3")));
        assert_eq!(parse_mount(""), None);
        assert_eq!(parse_mount("1 2 - x"), None);
    }

    #[test]
    fn the_root_is_mounted() {
        assert_ne!(type_of(Path::new("/")).unwrap(), "unknown");
    }
}
