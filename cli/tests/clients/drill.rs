//! The short form of the disaster drill in `programs/drill/`. `.ci/deep drill` has the long one.

use std::path::Path;
use std::process::{Command, Stdio};

use crate::common::needs;
use crate::take_processors;

#[test]
#[ignore = "long: needs root and outside clients"]
fn the_recovery_procedures_of_the_manual_work_on_the_same_disks() {
    needs::root();
    let _processors = take_processors();
    let drill = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/programs/drill/drill.py");
    let mut python = Command::new(needs::clients().join("venv/bin/python"));
    python.arg("-B").arg(drill).arg(env!("CARGO_BIN_EXE_cairnlog"));
    python.args(["--scenarios", "node+successor", "cluster+kill"]);

    let output = python.stdin(Stdio::null()).output().unwrap();
    let said = String::from_utf8_lossy(&output.stdout);
    eprintln!("{said}{}", String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success() && said.ends_with("passed\n"));
}
