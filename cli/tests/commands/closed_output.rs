//! Commands whose standard output has no reader, as behind `| head` or `| grep -q`.

use std::fs;
use std::process::{Command, Output};

use crate::common::serving::{serve, text};
use crate::common::{
    Scratch, append, assert_code, bare, cairnlog, complaint, feed, lines_of, stdout_of,
};

fn run_unread(command: &mut Command) -> Output {
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    command.stdout(writer).output().unwrap()
}

#[test]
fn a_closed_pipe_hides_no_failure() {
    let scratch = Scratch::new();
    let log = scratch.log();
    append(&log, lines_of(1..10));
    assert_code(&run_unread(&mut cairnlog("verify", &log)), 0);

    for entry in fs::read_dir(&log).unwrap().map(Result::unwrap) {
        if entry.file_name().to_string_lossy().starts_with("superblock") {
            fs::remove_file(entry.path()).unwrap();
        }
    }
    let file = scratch.path().join("file");
    fs::write(&file, "").unwrap();
    for (words, directory, code) in
        [("verify --format json", log, 1), ("doctor", file.join("log"), 2)]
    {
        let output = run_unread(&mut cairnlog(words, &directory));
        assert_eq!(output.status.code(), Some(code), "OUTPUT-1: {words}: {output:?}");
    }
}

#[test]
fn a_closed_pipe_ends_a_watch_but_no_restore() {
    let scratch = Scratch::new();
    let [saved, backup] = ["saved", "backup"].map(|name| scratch.path().join(name));
    text(feed(&mut cairnlog("append --stream a --create", &saved), b"1\n"));
    stdout_of(cairnlog("backup", &saved).arg("--to").arg(&backup));
    let node = serve(&scratch, &[]);

    // In JSON, the first report comes before the copy.
    let mut restore = node.client("restore --stream a --as b --format json");
    assert_code(&run_unread(restore.arg("--from").arg(&backup)), 0);
    assert_eq!(stdout_of(&mut node.client("read --stream b")), b"1\n", "OUTPUT-1");

    assert_code(&run_unread(&mut node.client("status --watch")), 0);
}

#[test]
fn a_secret_that_nobody_reads_is_an_error() {
    let scratch = Scratch::new();
    let file = scratch.path().join("tokens.toml");
    stdout_of(bare("token create first --read a/ --file").arg(&file));

    let output = run_unread(bare("token create shop --read a/ --file").arg(&file));
    assert_code(&output, 2);
    assert!(complaint(&output).contains("the token \"shop\" exists"), "{output:?}");
}
