//! What takes space if the user leaves a flag out.

use std::process::Command;

use crate::common::serving::{eventually, serve, serve_in_own_session};
use crate::common::{NO_PACKING, Scratch, assert_code, cairnlog, feed, stdout_of};

#[test]
fn append_warns_if_it_bypasses_the_streams_of_a_log() {
    let check = |append: &dyn Fn() -> Command| {
        let warns = |flags: &[&str]| {
            let output = feed(append().args(flags), b"a line\n");
            assert_code(&output, 0);
            String::from_utf8(output.stderr).unwrap().contains("--stream is not set")
        };
        assert!(!warns(&[]));
        assert!(!warns(&["--stream", "a", "--create"]));
        assert!(!warns(&["--stream", "a"]));
        assert!(warns(&[]));
    };
    let scratch = Scratch::new();
    check(&|| cairnlog("append", &scratch.path().join("embedded")));
    let node = serve(&scratch, &[]);
    check(&|| node.client("append"));
}

#[test]
fn the_file_packing_of_an_earlier_version_is_not_foreign() {
    let scratch = Scratch::new();
    serve(&scratch, &[]).stop();
    std::fs::write(scratch.log().join("packing"), "").unwrap();
    let report = String::from_utf8(stdout_of(&mut cairnlog("verify", &scratch.log()))).unwrap();
    assert!(!report.contains("foreign"), "{report}");
}

#[test]
#[ignore = "slow"]
fn a_server_packs_a_directory_that_was_created_without_packing() {
    let scratch = Scratch::new();
    // The records must complete two segments after the first.
    let flags = ["--segment-bytes", "1MiB"];
    serve(&scratch, &[flags, NO_PACKING].concat()).stop();
    let node = serve_in_own_session(&scratch.log(), &flags);
    let lines = format!("{}\n", "x".repeat(999)).repeat(4000);
    assert_code(&feed(&mut node.client("append"), lines.as_bytes()), 0);
    let segment = scratch.log().join("00000000000000000001.seg");
    eventually("a packed segment", || match segment.metadata().unwrap().len() {
        ..200_000 => Ok(()),
        bytes => Err(format!("it has {bytes} bytes")),
    });
    assert_eq!(stdout_of(&mut node.client("read")), lines.as_bytes());
}
