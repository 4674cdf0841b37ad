//! Digest files that were written before compaction.

use std::fs;
use std::path::Path;
use std::process::Output;

use super::{compact, write_log, write_streams};
use crate::common::serving::{serve, text};
use crate::common::{Scratch, append, assert_code, bare, cairnlog, complaint};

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
