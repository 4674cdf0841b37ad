//! Row 11: what a continuous backup writes for one small append, apart from the record itself.
//!
//! Each fixture is a new installation with 300 real objects. The larger ones get more entries in
//! their manifest, up to 240,000, whose objects do not exist. A round reads no old object, so it
//! cannot tell. The server itself moves these entries into pages. Its verification reports them
//! missing, so it is limited to one listing, which ends before the first measured round.

use std::collections::HashSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use cairnlog_benches::{Result, approximate};
use cairnlog_datadir::wall_clock::now_ms;
use serde_json::{Value, json};

use crate::records::Random;
use crate::server::{QUIET, Server, WITH_BACKUP, creating};
use crate::setup::{Setup, Size};
use crate::table::Line;

const FLAGS: [&str; 3] = [QUIET, WITH_BACKUP, "--segment-bytes 64KiB"];
const LISTING_ONLY: &str = "--backup-verify-interval-seconds 0";
const REAL_OBJECTS: u64 = 300;
const OBJECT_BYTES: u64 = 8 << 20;

pub(super) fn measure(setup: &Setup) -> Result<Vec<Line>> {
    setup.for_each_size(|size| {
        let objects = if size >= Size::Tenth { size.scale(240_000) } else { REAL_OBJECTS };
        let server = start_with_objects(setup, size, objects)?;
        let backup = server.folder.join("backup");
        let mut costs = Vec::new();
        let mut written = Vec::new();
        for _ in 0..setup.rounds {
            let before = lists_in(&backup)?;
            costs.push(server.repeat(1, || back_up_a_record(&server))?);
            let bytes = lists_in(&backup)?.difference(&before).map(|file| file.bytes).sum();
            written.push(approximate(bytes));
        }
        let mut line = Line::new(&format!("a round with {objects} objects"), size, costs);
        let bytes_max = if objects == REAL_OBJECTS { 16_384.0 } else { 1e6 };
        line.limit_values("bytes of manifests and pages written", bytes_max, written);
        Ok(line)
    })
}

fn start_with_objects(setup: &Setup, size: Size, objects: u64) -> Result<Server<'_>> {
    let folder = setup.empty_folder("backup", size)?;
    back_up_a_record(&Server::start(setup, &folder, &FLAGS)?)?;
    let mut flags = FLAGS.to_vec();
    if objects > REAL_OBJECTS {
        flags.push(LISTING_ONLY);
        add_entries(&folder.join("backup/manifest.json"), objects - REAL_OBJECTS, setup.seed)?;
    }
    let server = Server::start(setup, &folder, &flags)?;
    let writer = server.writer()?;
    // More than half a segment, so each record becomes an object.
    let record = vec![b'x'; 33_000];
    for _ in 0..REAL_OBJECTS {
        writer.append(&[creating("large").record(&record)])?;
    }
    server.wait_for_backup()?;
    back_up_a_record(&server)?;
    server.wait_until("the listing", || Ok(server.rounds_of("backup_verification")? > 0))?;
    server.settle()?;
    Ok(server)
}

fn back_up_a_record(server: &Server<'_>) -> Result<()> {
    server.http()?.append("lone", &Random(server.setup.seed).record())?;
    server.wait_for_backup()
}

/// Adds a first span with the entries that full segments of 64 MiB would have.
fn add_entries(path: &Path, count: u64, seed: u64) -> Result<()> {
    let text = fs::read_to_string(path)?;
    let mut manifest: Value = serde_json::from_str(text.lines().next().unwrap_or_default())?;
    let mut random = Random(seed);
    let first_ms = now_ms() - count * 120_000;
    let entries = (0..count).map(|index| {
        let segment = index / 8 + 1;
        let offset = (index % 8 + 1) * OBJECT_BYTES;
        let end = json!([segment, offset, (index + 1) * 40_000, 1, random.below(1 << 32)]);
        let digest = format!("{:016x}{:016x}", random.below(u64::MAX), random.below(u64::MAX));
        json!([end, first_ms + index * 120_000, OBJECT_BYTES, digest])
    });
    let spans = manifest["spans"].as_array_mut().ok_or("the manifest has no spans")?;
    let mut span = spans.first().ok_or("the backup is empty")?.clone();
    span["objects"] = entries.collect();
    span["checkpoints"] = json!([]);
    spans.insert(0, span);
    let line = manifest.to_string();
    let checksum = blake3::hash(line.as_bytes()).to_hex();
    Ok(fs::write(path, format!("{line}\n{}\n", &checksum[..32]))?)
}

#[derive(PartialEq, Eq, Hash)]
struct FileVersion {
    path: PathBuf,
    modified: SystemTime,
    bytes: u64,
}

/// All files of a backup but those with batches and checkpoints.
fn lists_in(folder: &Path) -> Result<HashSet<FileVersion>> {
    let mut files = HashSet::new();
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        // A temporary file may have just been renamed.
        let Ok(metadata) = fs::metadata(&path) else { continue };
        if metadata.is_file() {
            files.insert(FileVersion {
                path,
                modified: metadata.modified()?,
                bytes: metadata.len(),
            });
        } else if !path.ends_with("segments") && !path.ends_with("checkpoints") {
            files.extend(lists_in(&path)?);
        }
    }
    Ok(files)
}
