//! The commit in `--version` and `status`, and how the build finds it.

use std::fs;

use serde_json::Value;

use super::build_script::commit_of;
use crate::common::serving::{serve, text};
use crate::common::{Scratch, bare};

#[test]
fn version_and_status_have_the_same_commit() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    let json = text(node.client("status").args(["--format", "json"]).output().unwrap());
    let status: Value = serde_json::from_str(&json).unwrap();
    let table = text(node.client("status").output().unwrap());
    let printed = text(bare("--version").output().unwrap());
    let version = env!("CARGO_PKG_VERSION");
    let commit = env!("BUILD_COMMIT");
    if commit.is_empty() {
        assert_eq!(status["build_commit"], Value::Null);
        assert_eq!(printed, format!("cairnlog {version}\n"));
    } else {
        assert_eq!(status["build_commit"], commit);
        assert_eq!(printed, format!("cairnlog {version} ({commit})\n"));
        assert!(table.contains(&format!(" {version}+{commit} ")), "{table}");
    }
}

#[test]
fn a_packaged_crate_has_its_commit_and_an_archive_has_none() {
    let scratch = Scratch::new();
    let package = scratch.path().join("cli");
    fs::create_dir(&package).unwrap();
    assert_eq!(commit_of(&package), None);
    let note = package.join(".cargo_vcs_info.json");
    fs::write(&note, "{\n  \"git\": {\n    \"sha1\": \"0badc0de12345678\"\n  }\n}").unwrap();
    assert_eq!(commit_of(&package).as_deref(), Some("0badc0de"));
    fs::write(&note, "{\"git\": {\"sha1\": \"").unwrap();
    assert_eq!(commit_of(&package), None);
}
