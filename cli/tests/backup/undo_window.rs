//! A topic that was deleted two hours ago comes back with one command, whatever the state of the
//! backup: with `restore` if the node has relied on the backup, and otherwise with `rollback`.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::time::Duration;

use cairnlog_backup::{BackupUrl, Copier, DirectorySource, open_store};
use cairnlog_datadir::wall_clock::{now_ms, utc};
use cairnlog_engine::Config;
use cairnlog_engine::streams::{StreamLog, StreamSettings};
use rustix::process::Signal;
use serde_json::Value;

use super::{back_up, backup, object};
use crate::common::replicas::{Cluster, Loopback, logs_of};
use crate::common::serving::{Node, eventually, serve_short_segments, text};
use crate::common::{NO_PACKING, Scratch, append, bare, cairnlog, stdout_of};

const MINUTE_MS: u64 = 60_000;
const ORDERS: usize = 40;

fn order(number: usize) -> String {
    format!("{number:06000}")
}

fn status_of(node: &Node) -> Value {
    serde_json::from_str(&node.status()).unwrap()
}

/// A log whose oldest segments have only the topic `orders`.
struct Site {
    scratch: Scratch,
    deleted_ms: u64,
}

impl Site {
    fn new() -> Site {
        Site { scratch: Scratch::new(), deleted_ms: now_ms() - 120 * MINUTE_MS }
    }

    fn with_deletion() -> Site {
        let site = Site::new();
        site.write_orders(None);
        site.delete_orders(None);
        site
    }

    fn with_backup() -> Site {
        let site = Site::with_deletion();
        site.make_backup();
        site
    }

    /// Lets a server that keeps its full undo window make a good backup.
    fn make_backup(&self) {
        let node = self.serve(&["--undo-seconds", "1d"]);
        eventually("a verified backup", || {
            let status = status_of(&node);
            let backup = &status["backup"];
            let is_done = backup["end_lsn"] == status["end_lsn"]
                && backup["state"] == "restorable"
                && backup["verified_ms"].is_u64();
            if is_done { Ok(()) } else { Err(status.to_string()) }
        });
        wait_for_window(&node, &["undo_seconds"]);
        node.stop();
    }

    fn url(&self) -> PathBuf {
        self.scratch.path().join("backup")
    }

    /// Opens the log with a clock that stands this long before the deletion.
    fn open(&self, minutes: u64, undo_seconds: Option<u64>) -> StreamLog {
        // Only whole segments are dropped.
        let mut config = Config::with_segment_bytes(64 << 10);
        config.undo_seconds = undo_seconds;
        let log = StreamLog::open(self.scratch.log(), config).unwrap();
        let time_ms = self.deleted_ms - minutes * MINUTE_MS;
        log.log().set_wall_clock(move || time_ms);
        log
    }

    fn write_orders(&self, undo_seconds: Option<u64>) {
        let log = self.open(10, undo_seconds);
        fill(&log, "orders");
        log.close().unwrap();
    }

    fn delete_orders(&self, undo_seconds: Option<u64>) {
        let log = self.open(0, undo_seconds);
        log.delete("orders").unwrap();
        log.checkpoint().unwrap();
        log.create("kept", StreamSettings::default()).unwrap();
        log.close().unwrap();
    }

    fn serve(&self, flags: &[&str]) -> Node {
        let url = self.url();
        let backup = ["--backup-to", url.to_str().unwrap(), "--backup-interval-seconds", "1"];
        serve_short_segments(&self.scratch.log(), &[&backup[..], flags].concat())
    }

    fn before_deletion(&self) -> String {
        utc(self.deleted_ms - MINUTE_MS)
    }

    /// Runs a server with the default undo window until it reports one of these values.
    fn assert_rollback_works(&self, undo_windows: &[&str]) {
        let node = self.serve(&[]);
        wait_for_window(&node, undo_windows);
        self.stop_and_roll_back(node);
    }

    fn stop_and_roll_back(&self, node: Node) {
        // A round of this job follows each chance to drop dead records.
        node.wait_for_round("index");
        node.signal(Signal::TERM);
        // The exit code is 1 if the last copy fails.
        assert!(matches!(node.wait(), Some(0 | 1)));
        let mut rollback = cairnlog("rollback", &self.scratch.log());
        stdout_of(rollback.args(["--to-time", &self.before_deletion()]));
        assert_has_orders(&serve_short_segments(&self.scratch.log(), &[]));
    }
}

fn fill(log: &StreamLog, stream: &str) {
    log.create(stream, StreamSettings::default()).unwrap();
    for number in 0..ORDERS {
        log.append(stream, &[order(number)]).unwrap();
    }
}

fn wait_for_window(node: &Node, undo_windows: &[&str]) {
    eventually("the expected undo window", || {
        let backup = status_of(node)["backup"].take();
        let is_expected = undo_windows.iter().any(|name| backup["undo_window"] == *name);
        if is_expected && backup["state"].is_string() { Ok(()) } else { Err(backup.to_string()) }
    });
}

fn assert_has_orders(node: &Node) {
    let read = text(node.client("read").args(["--stream", "orders"]).output().unwrap());
    assert!(read.lines().map(str::to_owned).eq((0..ORDERS).map(order)), "{} bytes", read.len());
}

#[test]
fn a_good_backup_takes_the_undo_window_over() {
    let site = Site::with_backup();
    let node = site.serve(&[]);
    wait_for_window(&node, &["short"]);
    node.wait_for_log(&[" records_dropped: ", "reason=dead"]);
    let mut restore = node.client("restore");
    restore.arg("--from").arg(site.url()).args(["--topic", "orders"]);
    stdout_of(restore.env("XDG_CACHE_HOME", site.scratch.path()));
    assert_has_orders(&node);
    node.stop();

    let mut rollback = cairnlog("rollback", &site.scratch.log());
    let refused = rollback.args(["--to-time", &site.before_deletion()]).output().unwrap();
    let said = String::from_utf8(refused.stderr).unwrap();
    assert!(!refused.status.success() && refused.stdout.is_empty(), "{said}");
    let printed = said.split('`').find_map(|part| part.strip_prefix("cairnlog recover --config "));
    let (_, flags) = printed.expect(&said).split_once(' ').unwrap();
    let settings = site.scratch.path().join("serve.toml");
    fs::write(&settings, format!("dir = {:?}\nbackup_to = {:?}\n", site.scratch.log(), site.url()))
        .unwrap();
    stdout_of(bare("recover --confirm --config").arg(settings).args(flags.split(' ')));
    assert_has_orders(&site.serve(&[]));
}

#[test]
#[ignore = "slow"]
fn without_a_backup_the_window_stays() {
    let site = Site::with_deletion();
    site.stop_and_roll_back(serve_short_segments(&site.scratch.log(), &[]));
}

#[test]
#[ignore = "slow"]
fn a_backup_without_a_listing_since_the_start_leaves_the_window() {
    let site = Site::new();
    site.write_orders(None);
    // The server made its last copy before the deletion. A lease names it by its directory.
    let boot_id = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap();
    let directory = fs::metadata(site.scratch.log()).unwrap();
    let writer = format!("{}-{:x}-{:x}", boot_id.trim(), directory.dev(), directory.ino());
    let store = open_store(&BackupUrl::Directory(site.url()), Duration::ZERO).unwrap();
    let mut source = DirectorySource::open(&site.scratch.log()).unwrap();
    let mut copier = Copier::new(store).with_lease(writer, Duration::from_secs(1));
    copier.copy(&mut source, true, &mut |_| ()).unwrap();
    drop(source);
    site.delete_orders(None);

    // The store can be read, but takes no new manifest. The scrub runs only after a copy.
    fs::remove_file(site.url().join("lock")).unwrap();
    fs::create_dir(site.url().join("lock")).unwrap();
    site.assert_rollback_works(&["unchecked"]);
}

#[test]
#[ignore = "slow"]
fn a_new_backup_leaves_the_window() {
    let site = Site::new();
    // A backup of a log without its first segments begins at the newest checkpoint.
    let log = site.open(20, None);
    fill(&log, "former");
    log.checkpoint().unwrap();
    log.delete("former").unwrap();
    assert!(log.drop_unused().unwrap().get() > 1);
    log.close().unwrap();
    // The undo window keeps a checkpoint from before the deletion.
    site.write_orders(Some(Config::UNDO_SECONDS_DEFAULT));
    site.delete_orders(Some(Config::UNDO_SECONDS_DEFAULT));
    site.assert_rollback_works(&["too_short"]);
}

#[test]
#[ignore = "slow"]
fn a_pruned_backup_leaves_the_window() {
    let site = Site::new();
    site.write_orders(None);
    // The orders compress to almost nothing, so the prune would leave them.
    back_up(cairnlog("backup", &site.scratch.log()).args(NO_PACKING), site.url());
    site.delete_orders(None);
    // This removes nothing yet, but lets a prune compact the backup.
    assert!(site.open(0, None).compact().unwrap().is_on);
    site.make_backup();
    back_up(&mut cairnlog("backup", &site.scratch.log()), site.url());
    let pruned = object(backup("prune", site.url()).args(["--keep", "1", "--confirm"]), 0);
    assert!(pruned["compacted_objects"].as_u64() > Some(0), "{pruned}");
    site.assert_rollback_works(&["too_short"]);
}

#[test]
#[ignore = "slow"]
fn a_backup_that_keeps_less_than_a_day_leaves_the_window() {
    let site = Site::with_backup();
    let node = site.serve(&["--backup-keep-for", "23h"]);
    wait_for_window(&node, &["too_short"]);
    site.stop_and_roll_back(node);
}

#[test]
#[ignore = "slow"]
fn a_damaged_backup_leaves_the_window() {
    let site = Site::with_backup();
    let objects = fs::read_dir(site.url().join("segments")).unwrap();
    let mut objects: Vec<_> = objects.map(|entry| entry.unwrap().path()).collect();
    objects.sort();
    // The server cannot repair an object in whose place a folder is.
    fs::remove_file(&objects[2]).unwrap();
    fs::create_dir(&objects[2]).unwrap();
    site.assert_rollback_works(&["not_restorable", "damaged"]);
}

#[test]
#[ignore = "slow"]
fn an_emptied_backup_leaves_the_window() {
    let site = Site::with_backup();
    fs::remove_dir_all(site.url()).unwrap();
    fs::create_dir(site.url()).unwrap();
    site.assert_rollback_works(&["not_restorable"]);
}

#[test]
#[ignore = "slow"]
fn an_unreachable_backup_leaves_the_window() {
    let site = Site::with_backup();
    fs::rename(site.url(), site.scratch.path().join("aside")).unwrap();
    fs::write(site.url(), "").unwrap();
    site.assert_rollback_works(&["not_restorable"]);
}

#[test]
#[ignore = "slow"]
fn a_foreign_backup_leaves_the_window() {
    let site = Site::with_deletion();
    let other = site.scratch.path().join("other");
    append(&other, "record\n".repeat(100));
    back_up(&mut cairnlog("backup", &other), site.url());
    site.assert_rollback_works(&["not_restorable"]);
}

#[test]
#[ignore = "slow"]
fn each_node_decides_for_each_log() {
    let scratch = Scratch::new();
    let url = scratch.path().join("backup");
    let flags = ["--backup-to", url.to_str().unwrap(), "--backup-interval-seconds", "1"];
    let cluster = Cluster::automatic(Loopback, &flags);
    cluster.add_log(2, "audit/");
    let wait_for_all = |undo_window: &str| {
        eventually("the same window on all nodes", || {
            let statuses = [1, 2, 3].map(|number| cluster.status(number));
            let logs: Vec<&Value> = statuses.iter().flat_map(logs_of).collect();
            let windows = logs.iter().map(|log| &log["backup"]["undo_window"]);
            let windows: Vec<&Value> = windows.collect();
            let is_done = windows.len() == 6 && windows.iter().all(|one| *one == undo_window);
            if is_done { Ok(()) } else { Err(format!("{windows:?}")) }
        });
    };
    wait_for_all("short");

    // A restore of any log needs the backup of log 1.
    for name in ["manifest.json", "manifest-copy.json"] {
        fs::remove_file(url.join(name)).unwrap();
    }
    wait_for_all("not_restorable");
}
