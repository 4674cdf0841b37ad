//! What the engine does to the program that embeds it: features of shared dependencies, and errors.
//! Also the calls that only embedders use.

mod appending;
mod dropped;
mod errors;
mod managed;
mod reverse;
mod small_state;

use std::error::Error;
use std::io;
use std::process::Command;
use std::sync::Arc;

use cairnlog_engine::errors::AppendError;
use cairnlog_engine::sim::{OperationKind, SimDisk};
use cairnlog_engine::{Config, Log, Lsn};
use serde_json::Value;

/// The manifest of the engine, with what it inherits from the workspace.
fn manifest() -> Value {
    let output = Command::new(env!("CARGO"))
        .args(["metadata", "--offline", "--no-deps", "--format-version", "1"])
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let metadata: Value = serde_json::from_slice(&output.stdout).unwrap();
    let mut packages = metadata["packages"].as_array().unwrap().iter();
    packages.find(|package| package["name"] == "cairnlog-engine").unwrap().clone()
}

fn texts(list: &Value) -> impl Iterator<Item = &str> {
    list.as_array().unwrap().iter().map(|text| text.as_str().unwrap())
}

/// Cargo turns these features on for the whole program. Before you add one, check that it only adds
/// items, or describe its effect in REFERENCE.md.
#[test]
fn the_engine_turns_on_only_known_features_of_other_crates() {
    let manifest = manifest();
    let mut always = Vec::new();
    for dependency in manifest["dependencies"].as_array().unwrap() {
        let name = dependency["name"].as_str().unwrap();
        if dependency["kind"] != "dev" {
            always
                .extend(texts(&dependency["features"]).map(|feature| format!("{name}/{feature}")));
        }
    }
    // Those of rustix and windows-sys only add modules.
    always
        .retain(|feature| !feature.starts_with("rustix/") && !feature.starts_with("windows-sys/"));
    always.sort();
    always.dedup();
    let expected = [
        "arrayvec/serde",
        "blake3/std",
        "getrandom/std",
        "openraft/serde",
        "openraft/storage-v2",
        "serde/derive",
        "serde_json/raw_value",
        "tracing/std",
    ];
    assert_eq!(always, expected);

    for (name, enabled) in manifest["features"].as_object().unwrap() {
        let of_others: Vec<_> = texts(enabled).filter(|feature| feature.contains('/')).collect();
        let stores_json = name.starts_with("openraft");
        let expected: &[&str] = if stores_json { &["serde_json/float_roundtrip"] } else { &[] };
        assert_eq!(of_others, expected, "feature {name}");
    }
}

fn open(disk: &SimDisk) -> Log {
    Log::open_on(Arc::new(disk.clone()), Config::with_segment_bytes(64 << 10)).unwrap().0
}

/// The kind of the `io::Error` in a chain of sources.
fn kind_of(error: &(dyn Error + 'static)) -> Option<io::ErrorKind> {
    let mut chain = std::iter::successors(Some(error), |error| (*error).source());
    chain.find_map(|error| error.downcast_ref::<io::Error>()).map(io::Error::kind)
}

#[test]
fn errors_lead_to_that_of_the_system() {
    let append_until_error =
        |log: &Log| (0..1000).find_map(|_| log.append(&[1; 4000]).err()).expect("one fails");

    let disk = SimDisk::new(1);
    let log = open(&disk);
    disk.set_free_bytes(Some(0));
    let full = append_until_error(&log);
    assert!(matches!(full, AppendError::Full(_)), "{full:?}");
    assert_eq!(kind_of(&full), Some(io::ErrorKind::StorageFull));

    let disk = SimDisk::new(1);
    let log = open(&disk);
    log.append(b"first").unwrap();
    disk.fail_nth(OperationKind::Write, 1, io::ErrorKind::BrokenPipe);
    let poisoned = append_until_error(&log);
    let AppendError::Poisoned(failure) = &poisoned else { panic!("{poisoned:?}") };
    assert!(poisoned.source().unwrap().is::<io::Error>(), "the chain has two links");
    let no_segment = AppendError::NoSegment(failure.clone());
    let not_trimmed = log.trim(Lsn::FIRST).unwrap_err();
    let errors: [&(dyn Error + 'static); 4] = [&poisoned, failure, &no_segment, &not_trimmed];
    for error in errors {
        assert_eq!(kind_of(error), Some(io::ErrorKind::BrokenPipe), "{error:?}");
    }
}

#[test]
fn the_default_lsn_is_a_valid_start() {
    let log = open(&SimDisk::new(1));
    assert_eq!(log.iter(Lsn::default()..).unwrap().count(), 0);
    log.append_batch(&["one", "two"]).unwrap();
    assert_eq!(log.iter(Lsn::default()..).unwrap().count(), 2);
    assert_eq!(log.tail(Lsn::default()).unwrap().next_lsn(), Lsn::FIRST);
}
