//! `doctor`: check whether a log can run here, and how well. Never modifies an existing log.
//!
//! Units: bytes and microseconds.
//! Crash: nothing is left behind. The temporary file has no name, or is unlinked before the first
//! write.

mod durable_writes;
mod file_system;

use std::fs::{File, ReadDir, read_dir};
use std::io;
use std::path::{Path, PathBuf};

use cairnlog_engine::disk::{
    BackendChoice, Disk, DurableWrite, OsDisk, check_locks, free_bytes, has_copies,
};
use cairnlog_engine::errors::OpenError;
use cairnlog_engine::offline::leaves_directory_empty;
use cairnlog_engine::{Config, LogReader, Verdict};
use indicatif::BinaryBytes;
use rustix::process::{Resource, getrlimit};
use serde_json::{Map, Value, json};

use super::server_logs::{LeftOut, report_uncovered_logs};
use crate::args::Directory;
use crate::exit::{Exit, Failure};
use crate::output;
use durable_writes::WriteTimes;
use file_system::type_of;

/// A median durable write slower than this produces a warning.
const SLOW_WRITE_US: f64 = 5000.0;
/// One active segment, one preallocated segment, and two for recycling.
const SEGMENTS_MIN: u64 = 4;
const OPEN_FILES_MIN: u64 = 256;
/// File systems that lose everything at a power cut.
const VOLATILE_FILE_SYSTEMS: [&str; 2] = ["tmpfs", "ramfs"];
/// File systems whose durability depends on another machine or program.
const REMOTE_FILE_SYSTEMS: [&str; 11] =
    ["nfs", "nfs4", "cifs", "smb3", "9p", "ceph", "fuse", "virtiofs", "smbfs", "afpfs", "macfuse"];

pub(crate) fn run(directory: &Directory) -> Result<(), Failure> {
    report_uncovered_logs(&directory.path, LeftOut::UseDirectory);
    let mut report = Report::default();
    report.examine(&directory.path);
    output::print_as(directory.format, &report.as_text(), &report.as_json())?;
    if report.worst() < Rating::Fail { Ok(()) } else { Err(Exit::Failed.into()) }
}

/// The rating of a finding, from best to worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rating {
    Ok,
    /// A log runs, but not as well as it could.
    Warn,
    /// A log cannot run.
    Fail,
}

impl Rating {
    fn label(self) -> &'static str {
        match self {
            Rating::Ok => "OK",
            Rating::Warn => "WARN",
            Rating::Fail => "FAIL",
        }
    }
}

struct Finding {
    rating: Rating,
    name: &'static str,
    text: String,
}

/// All findings as text, and the measured values for JSON.
#[derive(Default)]
struct Report {
    findings: Vec<Finding>,
    values: Map<String, Value>,
}

impl Report {
    fn examine(&mut self, directory: &Path) {
        let kernel = rustix::system::uname().release().to_string_lossy().into_owned();
        self.add_value("kernel", kernel.as_str());
        self.add_finding(Rating::Ok, "kernel", kernel);
        let Some(existing_dir) = self.examine_directory(directory) else { return };
        self.examine_file_system(&existing_dir);
        self.examine_writes(&existing_dir);
        self.examine_io_backend(&existing_dir);
        self.examine_limits();
    }

    fn add_finding(&mut self, rating: Rating, name: &'static str, text: impl Into<String>) {
        self.findings.push(Finding { rating, name, text: text.into() });
    }

    fn add_value(&mut self, name: &str, value: impl Into<Value>) {
        self.values.insert(name.to_owned(), value.into());
    }

    /// Returns the directory, or its nearest existing parent. `None` if a log cannot run there.
    fn examine_directory(&mut self, directory: &Path) -> Option<PathBuf> {
        let error = match LogReader::open(directory) {
            Ok(reader) => {
                let (rating, text) = rate_existing_log(&reader);
                self.add_finding(rating, "directory", text);
                return Some(directory.to_owned());
            }
            Err(OpenError::NotFound(_)) => match read_dir(directory).map(first_foreign_file) {
                Ok(None) => {
                    self.add_finding(
                        Rating::Ok,
                        "directory",
                        "empty: `cairnlog append` creates a log",
                    );
                    return Some(directory.to_owned());
                }
                Ok(Some(name)) => {
                    format!("the directory has no log, but is not empty: it contains {name:?}")
                }
                Err(error) if error.kind() == io::ErrorKind::NotFound => {
                    let mut parents = directory.ancestors().skip(1).map(or_current_directory);
                    let parent = parents.find(|path| path.is_dir())?;
                    let text = format!("does not exist yet; checked {} instead", parent.display());
                    self.add_finding(Rating::Ok, "directory", text);
                    return Some(parent);
                }
                Err(error) => error.to_string(),
            },
            Err(error) => error.to_string(),
        };
        self.add_finding(Rating::Fail, "directory", format!("{}: {error}", directory.display()));
        None
    }

    fn examine_file_system(&mut self, directory: &Path) {
        let (rating, text) = match type_of(directory) {
            Err(error) => (Rating::Warn, format!("unknown: {error}")),
            Ok(kind) => {
                self.add_value("file_system", kind.as_str());
                if VOLATILE_FILE_SYSTEMS.contains(&&*kind) {
                    (Rating::Warn, format!("{kind}: in memory, so nothing survives a power cut"))
                } else if REMOTE_FILE_SYSTEMS.contains(&&*kind) || kind.starts_with("fuse.") {
                    let text = "a network or FUSE file system, so records are durable only if it \
                                honors fsync";
                    (Rating::Warn, format!("{kind}: {text}"))
                } else if kind == "zfs" {
                    let text = "it cannot reserve space, so a full log may need free space from \
                                you before it can free its own";
                    (Rating::Warn, format!("{kind}: {text}"))
                } else {
                    (Rating::Ok, kind)
                }
            }
        };
        self.add_finding(rating, "file system", text);
        if let Ok(opened) = File::open(directory) {
            if let Err(error) = check_locks(&opened) {
                self.add_finding(Rating::Fail, "locks", error.to_string());
            }
            // Detects a file system that may mirror its data across several devices.
            if has_copies(&opened) {
                let text = "btrfs spans several devices, so copy-on-write must stay enabled for \
                            the log's files, which slows down appends. For lower latency, use a \
                            single device";
                self.add_finding(Rating::Warn, "copies", text);
            }
        }
        match free_bytes(directory) {
            Ok(bytes) => self.report_free_space(bytes),
            Err(error) => self.add_finding(Rating::Warn, "free", format!("unknown: {error}")),
        }
    }

    fn report_free_space(&mut self, bytes: u64) {
        self.add_value("free_bytes", bytes);
        let segments = bytes / Config::default().segment_bytes;
        let rating = if segments < SEGMENTS_MIN { Rating::Warn } else { Rating::Ok };
        let text = format!(
            "{}: enough for {segments} segments of the default size (see --segment-bytes)",
            BinaryBytes(bytes)
        );
        self.add_finding(rating, "free", text);
    }

    fn examine_writes(&mut self, directory: &Path) {
        let WriteTimes { is_direct, dsync_us, write_sync_us } =
            match durable_writes::measure(directory) {
                Ok(measured) => measured,
                Err(error) => {
                    let text = format!("cannot write a file in {}: {error}", directory.display());
                    return self.add_finding(Rating::Fail, "writing", text);
                }
            };
        self.add_value("direct", is_direct);
        if is_direct {
            self.add_finding(Rating::Ok, "O_DIRECT", "supported");
        } else {
            let text = "not supported by the file system for blocks of 4 KiB: writes go through \
                        the page cache";
            self.add_finding(Rating::Warn, "O_DIRECT", text);
        }
        self.add_value("dsync_us", dsync_us);
        self.add_value("write_sync_us", write_sync_us);
        // A log uses the faster method, but trusts RWF_DSYNC only on file systems that are known to
        // honour that flag.
        let disk = OsDisk::open(directory, false, BackendChoice::Blocking);
        let may_dsync = disk.is_ok_and(|disk| disk.durable_write() == DurableWrite::Dsync);
        let best_us = match dsync_us {
            Some(dsync_us) if may_dsync => dsync_us.min(write_sync_us),
            _ => write_sync_us,
        };
        let dsync = dsync_us.map_or("not supported".to_owned(), |us| format!("{us} µs"));
        let sync = if cfg!(target_os = "macos") { "F_FULLFSYNC" } else { "fdatasync" };
        let text = format!(
            "median latency for 4 KiB: RWF_DSYNC {dsync}, write + {sync} {write_sync_us} µs"
        );
        let rating = if best_us > SLOW_WRITE_US { Rating::Warn } else { Rating::Ok };
        self.add_finding(rating, "durable write", text);
    }

    fn examine_io_backend(&mut self, directory: &Path) {
        let disk = match OsDisk::open(directory, false, BackendChoice::Auto) {
            Ok(disk) => disk,
            Err(error) => {
                let text = format!("{}: {error}", directory.display());
                return self.add_finding(Rating::Fail, "backend", text);
            }
        };
        let name = disk.backend_name();
        let reason = disk.backend_reason();
        self.add_value("backend", name);
        if name == "io_uring" {
            self.add_finding(Rating::Ok, "backend", name);
        } else {
            let reason = if reason.is_empty() {
                "io_uring is not available on this system, so use Linux in production"
            } else {
                reason
            };
            self.add_finding(Rating::Warn, "backend", format!("{name}: {reason}"));
        }
        self.add_value("backend_reason", reason);
    }

    fn examine_limits(&mut self) {
        let or_unlimited = |limit: Option<String>| limit.unwrap_or_else(|| "unlimited".to_owned());
        let files = getrlimit(Resource::Nofile).current;
        self.add_value("open_files", files);
        let has_few_files = files.is_some_and(|files| files < OPEN_FILES_MIN);
        let rating = if has_few_files { Rating::Warn } else { Rating::Ok };
        self.add_finding(rating, "open files", or_unlimited(files.map(|files| files.to_string())));
        let locked = getrlimit(Resource::Memlock).current;
        self.add_value("memlock_bytes", locked);
        let locked = locked.map(|bytes| BinaryBytes(bytes).to_string());
        self.add_finding(Rating::Ok, "locked memory", or_unlimited(locked));
    }

    fn worst(&self) -> Rating {
        self.findings.iter().map(|finding| finding.rating).max().unwrap_or(Rating::Ok)
    }

    fn as_text(&self) -> String {
        let verdict = match self.worst() {
            Rating::Ok => "this machine and directory are suitable for a log",
            Rating::Warn => "a log can run here, but see the warnings above",
            Rating::Fail => "a log cannot run here",
        };
        let verdict = Finding { rating: self.worst(), name: "verdict", text: verdict.to_owned() };
        let mut lines = String::new();
        for Finding { rating, name, text } in self.findings.iter().chain([&verdict]) {
            lines += &format!("{:<4} {name:<14} {text}\n", rating.label());
        }
        lines
    }

    fn as_json(&self) -> Value {
        let mut findings = Vec::new();
        for Finding { rating, name, text } in &self.findings {
            findings.push(json!({ "mark": rating.label(), "name": name, "text": text }));
        }
        let mut object = self.values.clone();
        object.insert("findings".to_owned(), findings.into());
        object.insert("verdict".to_owned(), self.worst().label().into());
        Value::Object(object)
    }
}

/// The name of the first file that would prevent creating a log in this directory.
fn first_foreign_file(entries: ReadDir) -> Option<String> {
    let mut names = entries.flatten().map(|entry| entry.file_name().to_string_lossy().into_owned());
    names.find(|name| !leaves_directory_empty(name) && name != "lock")
}

fn rate_existing_log(reader: &LogReader) -> (Rating, String) {
    let range = reader.range();
    let records = match range.end.since(range.start) {
        0 => "an empty log".to_owned(),
        count => format!("a log with records {} to {}", range.start, range.start.plus(count - 1)),
    };
    match reader.verdict() {
        Verdict::Clean | Verdict::TornTail { .. } if reader.writer_lives() => {
            (Rating::Ok, format!("{records}, open in another process"))
        }
        Verdict::Clean => (Rating::Ok, records),
        Verdict::TornTail { .. } => {
            let tail = "it ends with an incomplete write, which the next append removes";
            (Rating::Ok, format!("{records}; {tail}"))
        }
        verdict => {
            let writer = if reader.writer_lives() { ", open in another process" } else { "" };
            (Rating::Fail, format!("{records}{writer}; {verdict}"))
        }
    }
}

/// The parent of a bare name is the empty path, which means the current directory.
fn or_current_directory(path: &Path) -> PathBuf {
    if path.as_os_str().is_empty() { PathBuf::from(".") } else { path.to_owned() }
}
