//! `demo` proves that no record is lost, and deletes its files.

use std::io::{BufRead as _, BufReader};
use std::process::Stdio;

use rustix::process::{Pid, Signal};

use crate::common::{Scratch, bare, serving::text};

#[test]
#[ignore = "slow"]
fn nothing_is_lost_and_nothing_left() {
    let scratch = Scratch::new();
    let input = scratch.path().join("lines");
    std::fs::write(&input, "one\n\ntwo\nthree without an end").unwrap();
    let mut demo = bare("demo");
    demo.env("TMPDIR", scratch.path()).arg("--input").arg(&input);
    let said = text(demo.output().unwrap());
    let lines: Vec<&str> = said.lines().collect();
    assert!(lines[0].starts_with("RPO 0: all ") && lines[1].starts_with("RTO "), "{said}");
    assert_eq!(lines.len(), 3);
    assert_eq!(std::fs::read_dir(scratch.path()).unwrap().count(), 1, "the input");
}

/// An interrupted demo leaves no servers running.
#[test]
fn an_interrupted_demo_leaves_nothing_behind() {
    let scratch = Scratch::new();
    let mut demo = bare("demo");
    let mut demo = demo.env("TMPDIR", scratch.path()).stderr(Stdio::piped()).spawn().unwrap();
    let mut said = BufReader::new(demo.stderr.take().unwrap()).lines();
    said.next().unwrap().unwrap();
    rustix::process::kill_process(Pid::from_child(&demo), Signal::TERM).unwrap();
    assert_eq!(demo.wait().unwrap().code(), Some(2));
    // Its servers were interrupted too.
    assert!(said.map(Result::unwrap).any(|line| line.contains("interrupted")));
    assert_eq!(std::fs::read_dir(scratch.path()).unwrap().count(), 0);
}
