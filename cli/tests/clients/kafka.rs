//! Kafka's client libraries with their default settings: each from the creation of a topic to its
//! deletion, and together on three nodes that fail. The programs are in `programs/kafka/`.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::{Command, Stdio};

use serde_json::Value;

use crate::common::serving::Node;
use crate::common::{Scratch, bare, cairnlog, needs};
use crate::{node, take_processors};

fn python(programs: &Path, script: &str) -> Command {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/programs/kafka");
    let mut python = Command::new(programs.join("venv/bin/python"));
    // Without `-B`, imports would leave files among the sources.
    python.arg("-B").arg(folder.join(script));
    python
}

/// Runs a program, and shows what it has said. Returns whether it has passed.
fn passes(command: &mut Command) -> bool {
    let output = command.stdin(Stdio::null()).output().unwrap();
    let said = String::from_utf8_lossy(&output.stdout);
    eprintln!("{command:?}\n{said}{}", String::from_utf8_lossy(&output.stderr));
    output.status.success() && said.ends_with("passed\n")
}

/// The libraries share a server and run side by side, since they mostly wait for their groups.
#[test]
#[ignore = "needs outside clients"]
fn every_library_uses_topics_and_groups() {
    let programs = needs::clients();
    let scratch = Scratch::new();
    let mut serve = cairnlog("serve", &scratch.log());
    serve.args(["--listen", "127.0.0.1:0", "--http", "127.0.0.1:0", "--kafka", "127.0.0.1:0"]);
    let server = Node::start_ready(&mut serve);
    let status: Value = serde_json::from_str(&server.status()).unwrap();
    let address = status["advertised"]["kafka"][0].as_str().unwrap();

    let packages = Scratch::new();
    let script = "with-kafkajs.mjs";
    fs::write(packages.path().join(script), include_str!("../programs/kafka/with-kafkajs.mjs"))
        .unwrap();
    let libraries = [
        python(&programs, "with_confluent.py"),
        python(&programs, "with_kafka_python.py"),
        python(&programs, "with_aiokafka.py"),
        node(&packages, &programs, script),
    ];
    std::thread::scope(|scope| {
        for mut library in libraries {
            library.env("KAFKA_ADDRESS", address);
            library.env("SERVER_URL", format!("http://{}", server.http));
            scope.spawn(move || assert!(passes(&mut library), "{library:?}"));
        }
    });
    server.stop();
}

/// A script that runs three nodes in `scratch`.
fn cluster_driver(programs: &Path, script: &str, scratch: &Scratch) -> Command {
    let serve = bare("serve");
    let mut driver = python(programs, script);
    // The nodes inherit the variables of the driver.
    for (name, _) in serve.get_envs().filter(|(_, value)| value.is_none()) {
        driver.env_remove(name);
    }
    driver.arg(serve.get_program()).arg(scratch.path());
    driver
}

#[test]
#[ignore = "needs outside clients"]
fn groups_of_node_clients_outlast_retention_and_a_failover() {
    let programs = needs::clients();
    let _lock = take_processors();
    let scratch = Scratch::new();
    let script = include_str!("../programs/kafka/node-groups.mjs");
    fs::write(scratch.path().join("node-groups.mjs"), script).unwrap();
    symlink(programs.join("node_modules"), scratch.path().join("node_modules")).unwrap();
    assert!(passes(&mut cluster_driver(&programs, "node_groups.py", &scratch)));
}

#[test]
#[ignore = "needs outside clients"]
fn libraries_read_cleaned_keys_and_quix_rebuilds_its_state() {
    let programs = needs::clients();
    let _lock = take_processors();
    let scratch = Scratch::new();
    let script = include_str!("../programs/kafka/node-keys.mjs");
    fs::write(scratch.path().join("node-keys.mjs"), script).unwrap();
    symlink(programs.join("node_modules"), scratch.path().join("node_modules")).unwrap();
    assert!(passes(cluster_driver(&programs, "keys.py", &scratch).args(["libraries", "quix"])));
}

#[test]
#[ignore = "needs outside clients"]
fn a_consumer_with_a_rack_reads_in_its_zone() {
    let programs = needs::clients();
    let _lock = take_processors();
    let scratch = Scratch::new();
    assert!(passes(&mut cluster_driver(&programs, "zones.py", &scratch)));
}

/// KAFKAEPOCHS-1.
#[test]
#[ignore = "needs outside clients"]
fn consumers_skip_nothing_after_a_loss() {
    let programs = needs::clients();
    let _lock = take_processors();
    let scratch = Scratch::new();
    assert!(passes(cluster_driver(&programs, "losses.py", &scratch).arg("confluent")));
}

fn check_history(programs: &Path, arguments: &[&str]) {
    let _lock = take_processors();
    let scratch = Scratch::new();
    assert!(passes(cluster_driver(programs, "history.py", &scratch).args(arguments)));
}

/// A leader is killed and a leader is paused, before all nodes restart.
#[test]
#[ignore = "needs outside clients"]
fn no_record_is_lost_or_stored_twice() {
    let programs = needs::clients();
    check_history(&programs, &["0"]);
}

#[test]
#[ignore = "deep: takes ten minutes"]
fn no_record_is_lost_or_stored_twice_in_a_long_history() {
    let programs = needs::clients();
    let seconds = std::env::var("CAIRNLOG_KAFKA_SECONDS").unwrap_or_else(|_| "600".to_owned());
    check_history(&programs, &[&seconds, "--cut-off"]);
}

fn check_transactions(programs: &Path, seconds: &str, seed: &str) {
    let scratch = Scratch::new();
    let mut driver = cluster_driver(programs, "txn_history.py", &scratch);
    assert!(passes(driver.args([seconds, "--seed", seed])), "seed {seed}");
}

/// Its clients mostly wait, so it runs beside other tests.
#[test]
#[ignore = "needs outside clients"]
fn transactions_copy_each_number_once() {
    check_transactions(&needs::clients(), "25", "1");
}

#[test]
#[ignore = "deep: takes ten minutes"]
fn transactions_copy_each_number_once_in_long_histories() {
    let programs = needs::clients();
    let _lock = take_processors();
    let seconds = std::env::var("CAIRNLOG_KAFKA_SECONDS").unwrap_or_else(|_| "600".to_owned());
    std::thread::scope(|scope| {
        for seed in ["1", "2", "3", "4", "5"] {
            scope.spawn(|| check_transactions(&programs, &seconds, seed));
        }
    });
}
