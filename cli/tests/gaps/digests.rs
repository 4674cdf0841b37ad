//! Digest files that were written before compaction.

use std::fs;
use std::path::Path;
use std::process::Output;

use super::{compact, write_log, write_streams};
use crate::common::serving::{eventually, serve, text};
use crate::common::{Scratch, append, assert_code, bare, cairnlog, complaint, feed, stdout_of};

fn digest(directory: &Path, file: &Path, flags: &[&str]) -> Output {
    cairnlog("digest", directory).arg("--file").arg(file).args(flags).output().unwrap()
}

fn verify(directory: &Path, file: &Path) -> String {
    text(cairnlog("verify", directory).arg("--against").arg(file).output().unwrap())
}

#[test]
fn compaction_changes_no_digest_of_a_stream() {
    let scratch = Scratch::new();
    let file = scratch.path().join("digests");
    write_log(&scratch.log());
    let before = text(digest(&scratch.log(), &file, &["--stream", "kept"]));
    compact(&scratch.log());

    assert!(verify(&scratch.log(), &file).contains("kept: 1 of 1 digests match\n"));
    assert_eq!(text(digest(&scratch.log(), &file, &["--stream", "kept"])), before);
    let node = serve(&scratch, &[]);
    let mut remote = bare("verify");
    remote.args(["--server", &node.quic, "--against"]).arg(&file);
    assert!(text(remote.output().unwrap()).contains("kept: 1 of 1 digests match\n"));
    node.stop();
}

#[test]
fn a_new_file_leaves_out_operations() {
    let scratch = Scratch::new();
    let file = scratch.path().join("digests");
    write_log(&scratch.log());
    assert!(text(digest(&scratch.log(), &file, &[])).starts_with("cairnlog-digests 3 "));
    compact(&scratch.log());
    append(&scratch.log(), "later\n");
    assert_code(&digest(&scratch.log(), &file, &[]), 0);
    let verified = verify(&scratch.log(), &file);
    assert!(verified.contains("2 of 2 digests match\n"), "{verified}");

    // A gap is no excuse for a line that does not match.
    let content = fs::read_to_string(&file).unwrap();
    fs::write(&file, content.replacen("\n1 ", "\n2 ", 1)).unwrap();
    let changed = cairnlog("verify", &scratch.log()).arg("--against").arg(&file).output().unwrap();
    assert_eq!(changed.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&changed.stdout).contains("do not match"), "{changed:?}");
}

#[test]
fn a_line_of_an_older_file_is_partly_kept() {
    let scratch = Scratch::new();
    let file = scratch.path().join("digests");
    append(&scratch.log(), "plain\n");
    assert!(text(digest(&scratch.log(), &file, &[])).starts_with("cairnlog-digests 1 "));
    write_streams(&scratch.log());
    let before = text(digest(&scratch.log(), &file, &[]));
    compact(&scratch.log());

    let verified = verify(&scratch.log(), &file);
    let summary = "1 of 2 digests match, 1 not checked (records partly kept)";
    assert!(verified.contains(summary), "{verified}");
    let refused = digest(&scratch.log(), &file, &[]);
    assert!(complaint(&refused).contains("use a new --file"), "{refused:?}");
    assert_eq!(fs::read_to_string(&file).unwrap(), before);
}

/// COMPARE-1.
#[test]
fn a_trim_fails_the_verification() {
    let scratch = Scratch::new();
    let (log, file) = (scratch.log(), scratch.path().join("digests"));
    for _ in 0..2 {
        assert_code(&feed(&mut cairnlog("append --stream audit --create", &log), b"a\nb\n"), 0);
        assert_code(&digest(&log, &file, &["--stream", "audit"]), 0);
    }
    // These limits are too wide to explain the trim.
    stdout_of(&mut cairnlog("stream set audit --keep-for 7d --keep-bytes 1GiB", &log));
    stdout_of(&mut cairnlog("stream trim audit --before 2", &log));

    let compare = |flags: &[&str]| {
        cairnlog("verify", &log).arg("--against").arg(&file).args(flags).output().unwrap()
    };
    let refused = compare(&[]);
    assert_eq!(refused.status.code(), Some(1));
    let said = String::from_utf8(refused.stdout).unwrap();
    assert!(said.starts_with("verdict   changed\n") && said.contains("records 0 to 1"), "{said}");
    assert_code(&compare(&["--since", "2100-01-01"]), 0);
}

#[test]
fn retention_explains_a_removal() {
    let scratch = Scratch::new();
    let file = scratch.path().join("digests");
    let node = serve(&scratch, &[]);
    assert_code(&feed(&mut node.client("append --stream audit --create"), b"a\nb\n"), 0);
    stdout_of(node.client("digest --stream audit").arg("--file").arg(&file));
    stdout_of(&mut node.client("stream set audit --keep-for 1s"));
    eventually("the expiry", || {
        let said = text(node.client("verify").arg("--against").arg(&file).output().unwrap());
        if said.contains("no longer kept") { Ok(()) } else { Err(said) }
    });
}
