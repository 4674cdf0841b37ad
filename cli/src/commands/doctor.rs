//! `doctor`: check whether a log can run here, and how well. Changes no file of a log.
//!
//! Units: bytes and microseconds.
//! Crash: nothing is left behind. The temporary file has no name, or is unlinked before the first
//! write.

use std::fmt::Display;
use std::fs::{File, read_dir};
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use cairnlog_engine::disk::{
    ALIGNMENT, Aligned, Backend, BackendChoice, DurableWrite, OsDisk, check_locks,
    direct_block_bytes, has_copies,
};
use cairnlog_engine::{Config, LogReader, OpenError, Verdict, leaves_directory_empty};
use indicatif::BinaryBytes;
use rustix::fs::{OFlags, fcntl_setfl};
use rustix::io::{Errno, ReadWriteFlags};
use rustix::process::{Resource, getrlimit};
use serde_json::{Map, Value, json};

use super::server_logs::{LeftOut, note_left_out};
use crate::args::Directory;
use crate::exit::{Exit, Failure};
use crate::output;

/// A durable write above this time gets a warning.
const SLOW_US: f64 = 5000.0;
const OPEN_FILES_MIN: u64 = 256;
/// File systems that lose everything at a power cut.
const VOLATILE: [&str; 2] = ["tmpfs", "ramfs"];
/// File systems whose durability depends on another machine or program.
const REMOTE: [&str; 8] = ["nfs", "nfs4", "cifs", "smb3", "9p", "ceph", "fuse", "virtiofs"];
/// Blocks to write before the measurement, so that the measured writes change no metadata.
const BLOCKS: u64 = 128;
const ROUNDS_MIN: u64 = 5;
const MEASURE_MAX: Duration = Duration::from_millis(1500);

pub(crate) fn run(directory: &Directory) -> Result<(), Failure> {
    note_left_out(&directory.path, LeftOut::UseDirectory);
    let mut report = Report::default();
    report.examine(&directory.path);
    output::print_as(directory.format, &report.as_text(), &report.as_json())?;
    Exit::Failed.unless(report.worst() < FAIL)
}

/// The rating of a finding, the worst one last.
type Mark = (u8, &'static str);
const OK: Mark = (0, "OK");
/// A log runs, but not as well as it could.
const WARN: Mark = (1, "WARN");
/// A log cannot run.
const FAIL: Mark = (2, "FAIL");

/// All findings as text, and the measured values for JSON.
#[derive(Default)]
struct Report {
    findings: Vec<(Mark, &'static str, String)>,
    values: Map<String, Value>,
}

impl Report {
    fn examine(&mut self, directory: &Path) {
        let kernel = rustix::system::uname().release().to_string_lossy().into_owned();
        self.value("kernel", kernel.as_str());
        self.note(OK, "kernel", kernel);
        let Some(existing) = self.examine_directory(directory) else { return };
        self.examine_file_system(&existing);
        self.examine_writes(&existing);
        self.examine_driver(&existing);
        self.examine_limits();
    }

    fn note(&mut self, mark: Mark, name: &'static str, text: impl Into<String>) {
        self.findings.push((mark, name, text.into()));
    }

    fn value(&mut self, name: &str, value: impl Into<Value>) {
        self.values.insert(name.to_owned(), value.into());
    }

    /// Returns the directory, or its nearest existing parent. `None` if a log cannot run there.
    fn examine_directory(&mut self, directory: &Path) -> Option<PathBuf> {
        let failed =
            |error: &dyn Display| (FAIL, format!("{}: {error}", directory.display()), None);
        let here = Some(directory.to_owned());
        let (mark, text, existing) = match (LogReader::open(directory), read_dir(directory)) {
            (Ok(reader), _) => {
                let (mark, text) = describe(&reader);
                (mark, text, here)
            }
            (Err(OpenError::NotFound(_)), Ok(mut entries)) => {
                let foreign = entries.find_map(|entry| {
                    let name = entry.ok()?.file_name().to_string_lossy().into_owned();
                    (!leaves_directory_empty(&name) && name != "lock").then_some(name)
                });
                match foreign {
                    Some(name) => {
                        failed(&format_args!("not a log, and not empty: it contains {name:?}"))
                    }
                    None => (OK, "empty: `cairnlog append` creates a log".to_owned(), here),
                }
            }
            (Err(OpenError::NotFound(_)), Err(error))
                if error.kind() == io::ErrorKind::NotFound =>
            {
                let mut parents = directory.ancestors().skip(1).map(or_here);
                let parent = parents.find(|path| path.is_dir())?;
                let text = format!("does not exist yet; checked {} instead", parent.display());
                (OK, text, Some(parent))
            }
            (Err(OpenError::NotFound(_)), Err(error)) => failed(&error),
            (Err(error), _) => failed(&error),
        };
        self.note(mark, "directory", text);
        existing
    }

    fn examine_file_system(&mut self, directory: &Path) {
        let (mark, text) = match file_system(directory) {
            Err(error) => (WARN, format!("unknown: {error}")),
            Ok(kind) => {
                self.value("file_system", kind.as_str());
                if VOLATILE.contains(&&*kind) {
                    (WARN, format!("{kind}: in memory, so nothing survives a power cut"))
                } else if REMOTE.contains(&&*kind) || kind.starts_with("fuse.") {
                    let text = "durability depends on the server of this file system";
                    (WARN, format!("{kind}: {text}"))
                } else {
                    (OK, kind)
                }
            }
        };
        self.note(mark, "file system", text);
        if let Ok(opened) = File::open(directory) {
            if let Err(error) = check_locks(&opened) {
                self.note(FAIL, "locks", error.to_string());
            }
            if has_copies(&opened) {
                let text = "btrfs on several devices: it copies the log's files on write, to know which copy is \
                            current; appends are faster on one device";
                self.note(WARN, "copies", text);
            }
        }
        match free_bytes(directory) {
            Ok(bytes) => self.note_free(bytes),
            Err(error) => self.note(WARN, "free", format!("unknown: {error}")),
        }
    }

    fn note_free(&mut self, bytes: u64) {
        self.value("free_bytes", bytes);
        let segments = bytes / Config::default().segment_bytes;
        // One for appends, one prepared, and two to recycle.
        let mark = if segments < 4 { WARN } else { OK };
        let text = format!(
            "{}: room for {segments} segments of the default size; --segment-bytes makes them smaller",
            BinaryBytes(bytes)
        );
        self.note(mark, "free", text);
    }

    fn examine_writes(&mut self, directory: &Path) {
        let (is_direct, dsync, write_sync) = match measure(directory) {
            Ok(measured) => measured,
            Err(error) => {
                let text = format!("cannot write a file in {}: {error}", directory.display());
                return self.note(FAIL, "writing", text);
            }
        };
        self.value("direct", is_direct);
        if is_direct {
            self.note(OK, "O_DIRECT", "supported");
        } else {
            let text = "not supported by the file system for blocks of 4 KiB: writes go through the page cache";
            self.note(WARN, "O_DIRECT", text);
        }
        self.value("dsync_us", dsync);
        self.value("write_sync_us", write_sync);
        // A log uses the faster method, but RWF_DSYNC only on file systems that are known to honour
        // it.
        let disk = OsDisk::open(directory, false, BackendChoice::Blocking);
        let may_dsync = disk.is_ok_and(|disk| disk.durable_write() == DurableWrite::Dsync);
        let best = dsync.filter(|_| may_dsync).map_or(write_sync, |dsync| dsync.min(write_sync));
        let dsync = dsync.map_or("not supported".to_owned(), |us| format!("{us} µs"));
        let text =
            format!("RWF_DSYNC {dsync}, write and fdatasync {write_sync} µs (medians, 4 KiB)");
        let mark = if best > SLOW_US { WARN } else { OK };
        self.note(mark, "durable write", text);
    }

    fn examine_driver(&mut self, directory: &Path) {
        let disk = match OsDisk::open(directory, false, BackendChoice::Auto) {
            Ok(disk) => disk,
            Err(error) => {
                let text = format!("{}: {error}", directory.display());
                return self.note(FAIL, "backend", text);
            }
        };
        let backend = disk.probe().backend;
        let reason = &*disk.probe().backend_reason;
        let (mark, name, text) = match backend {
            Backend::Uring => (OK, "io_uring", "io_uring".to_owned()),
            _ => (WARN, "blocking", format!("blocking: {reason}")),
        };
        self.value("backend", name);
        self.value("backend_reason", reason);
        self.note(mark, "backend", text);
    }

    fn examine_limits(&mut self) {
        let show = |limit: Option<String>| limit.unwrap_or_else(|| "unlimited".to_owned());
        let files = getrlimit(Resource::Nofile).current;
        self.value("open_files", files);
        let few = files.is_some_and(|files| files < OPEN_FILES_MIN);
        let mark = if few { WARN } else { OK };
        self.note(mark, "open files", show(files.map(|files| files.to_string())));
        let locked = getrlimit(Resource::Memlock).current;
        self.value("memlock_bytes", locked);
        let locked = locked.map(|bytes| BinaryBytes(bytes).to_string());
        self.note(OK, "locked memory", show(locked));
    }

    fn worst(&self) -> Mark {
        self.findings.iter().map(|(mark, ..)| *mark).max().unwrap_or(OK)
    }

    fn as_text(&self) -> String {
        let verdict = match self.worst() {
            OK => "a log runs well here",
            WARN => "a log runs here, with the warnings above",
            _ => "a log cannot run here",
        };
        let line =
            |mark: Mark, name: &str, text: &str| format!("{:<4} {name:<14} {text}\n", mark.1);
        let findings = self.findings.iter().map(|(mark, name, text)| line(*mark, name, text));
        findings.collect::<String>() + &line(self.worst(), "verdict", verdict)
    }

    fn as_json(&self) -> Value {
        let findings = self.findings.iter();
        let findings = findings
            .map(|(mark, name, text)| json!({ "mark": mark.1, "name": name, "text": text }));
        let mut object = self.values.clone();
        object.insert("findings".to_owned(), findings.collect());
        object.insert("verdict".to_owned(), self.worst().1.into());
        Value::Object(object)
    }
}

fn describe(reader: &LogReader) -> (Mark, String) {
    let range = reader.range();
    let records = match range.end.since(range.start) {
        0 => "an empty log".to_owned(),
        count => format!("a log with records {} to {}", range.start, range.start.plus(count - 1)),
    };
    match reader.verdict() {
        Verdict::Clean | Verdict::TornTail { .. } if reader.writer_lives() => {
            (OK, format!("{records}, open in another process"))
        }
        Verdict::Clean => (OK, records),
        Verdict::TornTail { .. } => (OK, format!("{records}; the next append removes a torn tail")),
        verdict => {
            let writer = if reader.writer_lives() { ", open in another process" } else { "" };
            (FAIL, format!("{records}{writer}; {verdict}"))
        }
    }
}

/// The parent of a bare name is the empty path, which means the current directory.
fn or_here(path: &Path) -> PathBuf {
    if path.as_os_str().is_empty() { PathBuf::from(".") } else { path.to_owned() }
}

/// Free bytes for an unprivileged process.
pub(super) fn free_bytes(directory: &Path) -> io::Result<u64> {
    let file_system = rustix::fs::statvfs(directory)?;
    Ok(file_system.f_bavail.saturating_mul(file_system.f_frsize))
}

/// The type of the directory's file system, from the kernel's list of mounts.
fn file_system(directory: &Path) -> io::Result<String> {
    let directory = directory.canonicalize()?;
    let mounts = std::fs::read_to_string("/proc/self/mountinfo")?;
    let mut best: Option<(usize, &str)> = None;
    for line in mounts.lines() {
        let Some((mount, kind)) = parse_mount(line) else { continue };
        let depth = mount.components().count();
        // The last mount on a mount point hides the earlier ones.
        if directory.starts_with(&mount) && best.is_none_or(|(deepest, _)| depth >= deepest) {
            best = Some((depth, kind));
        }
    }
    Ok(best.map_or("unknown", |(_, kind)| kind).to_owned())
}

/// Mount point and type of a line of `mountinfo`, see proc(5).
fn parse_mount(line: &str) -> Option<(PathBuf, &str)> {
    let (front, back) = line.split_once(" - ")?;
    let point = front.split(' ').nth(4)?;
    // The kernel escapes these four characters.
    let point = point.replace("\\040", " ").replace("\\011", "\t").replace("\\012", "\n");
    Some((PathBuf::from(point.replace("\\134", "\\")), back.split(' ').next()?))
}

/// Measures durable writes of one block on a temporary file in the directory. Returns whether they
/// bypass the page cache, and the median times of a `pwritev2` with `RWF_DSYNC`, if that is
/// supported, and of a `pwrite` followed by `fdatasync`.
fn measure(directory: &Path) -> io::Result<(bool, Option<f64>, f64)> {
    let file = tempfile::tempfile_in(directory)?;
    // The flag stays off where a log would not use it: it could make these writes fail.
    let direct = direct_block_bytes(&file).is_some() && fcntl_setfl(&file, OFlags::DIRECT).is_ok();
    let block = Aligned::zeroed(ALIGNMENT);
    let block_bytes = block.len() as u64;
    for number in 0..BLOCKS {
        write(&file, &block, number * block_bytes, ReadWriteFlags::empty())?;
    }
    file.sync_all()?;
    let mut dsync = Some(Vec::new());
    let mut write_sync = Vec::new();
    let begun = Instant::now();
    for round in 0..BLOCKS / 2 {
        if round >= ROUNDS_MIN && begun.elapsed() > MEASURE_MAX {
            break;
        }
        let offset = 2 * round * block_bytes;
        let start = Instant::now();
        if let Some(times) = &mut dsync {
            match write(&file, &block, offset, ReadWriteFlags::DSYNC) {
                Err(error) if error.raw_os_error() == Some(Errno::OPNOTSUPP.raw_os_error()) => {
                    dsync = None;
                }
                written => times.push(written.map(|()| start.elapsed())?),
            }
        }
        let start = Instant::now();
        write(&file, &block, offset + block_bytes, ReadWriteFlags::empty())?;
        file.sync_data()?;
        write_sync.push(start.elapsed());
    }
    Ok((direct, dsync.map(median_us), median_us(write_sync)))
}

fn write(file: &File, block: &[u8], offset: u64, flags: ReadWriteFlags) -> io::Result<()> {
    let written = rustix::io::pwritev2(file, &[io::IoSlice::new(block)], offset, flags)?;
    if written == block.len() { Ok(()) } else { Err(io::ErrorKind::WriteZero.into()) }
}

fn median_us(mut times: Vec<Duration>) -> f64 {
    times.sort_unstable();
    let middle = times.get(times.len() / 2).copied().unwrap_or_default();
    (middle.as_secs_f64() * 1e7).round() / 10.0
}

#[cfg(test)]
mod tests {
    use super::*;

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
        assert_ne!(file_system(Path::new("/")).unwrap(), "unknown");
    }
}
