//! Digest files: two runs at once, and unusual names.

use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::path::Path;

use super::{checked, compare, digest};
use crate::common::{SEGMENT, Scratch, assert_code, cairnlog, feed};

fn append_to(log: &Path, stream: &str, records: &str) {
    let mut append = cairnlog("append", log);
    append.args(["--stream", stream, "--create"]).args(SEGMENT);
    assert_code(&feed(&mut append, records.as_bytes()), 0);
}

#[test]
fn two_runs_take_turns() {
    let scratch = Scratch::new();
    let log = &*scratch.log();
    let file = scratch.path().join("digests");
    append_to(log, "sales", "one\n");
    let command = |stream: &str| {
        let mut command = cairnlog("digest", log);
        command.args(["--stream", stream, "--file"]).arg(&file);
        command
    };
    assert_code(&command("misspelt").output().unwrap(), 1);
    assert!(!file.exists());

    let locked = File::create(&file).unwrap();
    locked.lock().unwrap();
    let mut runs = [command("sales").spawn().unwrap(), command("sales").spawn().unwrap()];
    for run in &mut runs {
        let mut said = String::new();
        BufReader::new(run.stderr.as_mut().unwrap()).read_line(&mut said).unwrap();
        assert!(said.contains("waiting for another process"), "{said}");
    }
    append_to(log, "sales", "two\n");
    locked.unlock().unwrap();
    for run in runs {
        assert_code(&run.wait_with_output().unwrap(), 0);
    }
    let text = fs::read_to_string(&file).unwrap();
    assert!(text.lines().count() == 2 && text.contains("\n0 2 "), "{text}");
    assert_eq!(compare(&["--dir", log.to_str().unwrap()], &[&file], &[]).0, 0);
}

#[test]
#[ignore = "needs python3"]
fn both_checkers_accept_a_name_that_ends_with_a_space() {
    let scratch = Scratch::new();
    let log = &*scratch.log();
    let place = ["--dir", log.to_str().unwrap()];
    let file = scratch.path().join("digests");
    append_to(log, "sales ", "one\n");
    let text = digest(&place, "sales ", &file);
    // An editor on another system may have saved it.
    fs::write(&file, text.replace('\n', "\r\n") + "\r\n").unwrap();
    assert_eq!(compare(&place, &[&file], &[]).0, 0);
    assert_eq!(checked(log, "sales ", &file), ["whole"]);
}
