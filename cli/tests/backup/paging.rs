//! A backup whose manifest has pages, through all commands.

use std::fs;
use std::path::Path;

use super::{back_up, backup, object, refusal, restore};
use crate::common::serving::text;
use crate::common::{SEGMENT, Scratch, bare, cairnlog, feed, stdout_of};
use crate::erasure::search::search;

/// Enough segments for one page.
fn lines_for_a_page() -> String {
    format!("{}\n", "x".repeat(3999)).repeat(300)
}

fn append_to(log: &Path, stream: &str, lines: &str) {
    let mut append = cairnlog("append", log);
    text(feed(append.args(SEGMENT).args(["--stream", stream, "--create"]), lines.as_bytes()));
}

fn assert_kept(directory: &Path, pages: usize) {
    let kept = stdout_of(cairnlog("read", directory).args(["--stream", "kept"]));
    assert!(kept == lines_for_a_page().repeat(pages).as_bytes(), "{} bytes", kept.len());
}

#[test]
#[ignore = "slow"]
fn a_paged_backup_is_verified_pruned_erased_and_restored() {
    let scratch = Scratch::new();
    let log = &*scratch.log();
    let url = &*scratch.path().join("backup");
    append_to(log, "gone", "private\n");
    append_to(log, "kept", &lines_for_a_page());
    back_up(&mut cairnlog("backup", log), url);
    assert!(url.join("pages").exists());
    assert_ne!(search(url, "private"), []);
    assert_eq!(object(&mut backup("verify", url), 0)["whole"], true);

    append_to(log, "kept", &lines_for_a_page());
    back_up(&mut cairnlog("backup", log), url);
    object(backup("prune", url).args(["--keep-for", "1s", "--confirm"]), 0);
    stdout_of(bare("stream erase gone --confirm").arg("--dir").arg(log).arg("--backup").arg(url));
    assert_eq!(search(url, "private"), []);
    assert!(fs::read_dir(url.join("pages")).unwrap().count() >= 2);
    assert_eq!(object(&mut backup("verify", url), 0)["whole"], true);

    let restored = &*scratch.path().join("restored");
    object(&mut restore(restored, url), 0);
    assert_kept(restored, 2);
}

/// BACKUPPAGE-5. The first gap ends at another page, and the second one at the head.
#[test]
#[ignore = "slow"]
fn lost_pages_are_salvaged() {
    let scratch = Scratch::new();
    let log = &*scratch.log();
    let url = &*scratch.path().join("backup");
    let add_page = || {
        append_to(log, "kept", &lines_for_a_page());
        back_up(&mut cairnlog("backup", log), url);
    };
    add_page();
    fs::remove_dir_all(url.join("pages")).unwrap();
    add_page();

    let assert_salvaged = |name: &str| {
        let restored = &*scratch.path().join(name);
        assert_eq!(object(&mut backup("verify", url), 1)["whole"], false);
        assert!(refusal(&mut restore(restored, url), 1).contains("pages/"));
        object(restore(restored, url).arg("--salvage"), 1);
        assert_kept(restored, 2);
    };
    assert_salvaged("without the first page");
    fs::remove_dir_all(url.join("pages")).unwrap();
    assert_salvaged("without any page");
}
