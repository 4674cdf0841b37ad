//! Servers that verify their backup in a bucket.

use std::path::Path;

use serde_json::Value;

use super::{back_up, backup, backup_status, object, serve_command};
use crate::common::moto::{BUCKET, Moto};
use crate::common::releases::{HELD, release_of_format_7, released};
use crate::common::serving::{Node, eventually, text};
use crate::common::{Scratch, cairnlog, feed, lines_of, of_program};

const OFTEN: [&str; 2] = ["--backup-verify-interval-seconds", "1"];

fn serve(scratch: &Scratch, moto: &Moto, url: &str, flags: &[&str]) -> Node {
    let mut command = serve_command(&scratch.log());
    command.args(["--backup-to", url, "--backup-interval-seconds", "1"]).args(flags);
    Node::start_ready(moto.reached_by(&mut command))
}

fn wait_for(node: &Node, what: &str, is_so: impl Fn(&Value) -> bool) -> Value {
    eventually(what, || match backup_status(node) {
        status if is_so(&status) => Ok(status),
        status => Err(status.to_string()),
    })
}

#[test]
#[ignore = "needs moto"]
fn a_bucket_is_repaired_and_cold_storage_is_no_damage() {
    let moto = Moto::start();
    let scratch = Scratch::new();
    let url = format!("s3://{BUCKET}/verified");
    let node = serve(&scratch, &moto, &url, &[]);
    wait_for(&node, "a verification by default", |status| status["verified_ms"].is_u64());
    assert!(text(node.client("status").output().unwrap()).contains("was last verified"));
    // The bucket acknowledges these objects, and then does not have them.
    moto.decide(|head| {
        if head.starts_with("PUT") {
            *head = head.replace("/segments/", "/mislaid/");
        }
        None
    });
    text(feed(&mut node.client("append"), lines_of(1..6).as_bytes()));
    wait_for(&node, "a copy", |status| status["end_lsn"] == 6);
    node.stop();
    assert_eq!(object(moto.reached_by(&mut backup("verify", &url)), 1)["whole"], false);

    // A repair is a conditional write. It is the only way in which an object can come back.
    moto.decide(|head| {
        if head.starts_with("PUT") && !head.to_lowercase().contains("-match:") {
            *head = head.replace("/segments/", "/mislaid/");
        }
        None
    });
    let node = serve(&scratch, &moto, &url, &OFTEN);
    node.wait_for_log(&[" warn backup_repaired: ", "object=segments/"]);
    eventually("a whole backup", || {
        let output = moto.reached_by(&mut backup("verify", &url)).output().unwrap();
        if output.status.success() { Ok(()) } else { Err(format!("{output:?}")) }
    });
    let repaired_ms = cairnlog_datadir::wall_clock::now_ms();
    wait_for(&node, "the end of the repairs", |status| {
        status["listed_ms"].as_u64() > Some(repaired_ms) && status["damage"].is_null()
    });

    moto.decide(|head| {
        (head.starts_with("GET") && head.contains("/segments/")).then_some("InvalidObjectState")
    });
    let cold = wait_for(&node, "cold objects", |status| status["cold_objects"] != 0);
    assert!(cold["damage"].is_null() && cold["error"].is_null(), "{cold}");
    node.stop();
}

#[test]
#[ignore = "needs moto"]
fn a_server_that_may_not_read_its_objects_goes_on_copying() {
    let moto = Moto::start();
    let scratch = Scratch::new();
    let url = format!("s3://{BUCKET}/written");
    let only_lists = ["--backup-verify-interval-seconds", "0"];
    let node = serve(&scratch, &moto, &url, &only_lists);
    text(feed(&mut node.client("append"), lines_of(1..6).as_bytes()));
    wait_for(&node, "a first copy", |status| status["end_lsn"] == 6);
    node.stop();

    let is_read = |head: &str| head.starts_with("GET") || head.starts_with("HEAD");
    moto.decide(move |head| {
        (is_read(head.as_str()) && head.contains("/segments/")).then_some("AccessDenied")
    });
    let node = serve(&scratch, &moto, &url, &only_lists);
    wait_for(&node, "a refused probe", |status| status["state"] == "unreachable");
    text(feed(&mut node.client("append"), lines_of(6..11).as_bytes()));
    let copied = wait_for(&node, "a copy", |status| status["end_lsn"] == 11);
    assert!(copied["damage"].is_null() && copied["error"].is_null(), "{copied}");
    node.stop();
}

#[test]
#[ignore = "needs moto and the last release"]
fn both_versions_verify_a_bucket_of_the_last_release() {
    let released = released();
    let moto = Moto::start();
    let scratch = Scratch::new();
    let url = begin_backup_with(&released, &scratch, &moto);
    verify_with_both(&released, &scratch, &moto, &url);
}

#[test]
#[ignore = "deep: needs release 0.1.2 and moto"]
fn a_bucket_of_an_old_release_is_read_only_on_request() {
    let moto = Moto::start();
    let scratch = Scratch::new();
    let url = begin_backup_with(&release_of_format_7(), &scratch, &moto);

    let node = serve(&scratch, &moto, &url, &HELD);
    let listed = wait_for(&node, "a listing", |status| status["listed_ms"].is_u64());
    assert!(listed["listing_only"] == true && listed["verified_ms"].is_null(), "{listed}");
    let said = text(node.client("status").output().unwrap());
    assert!(said.contains("backup_verify_interval_seconds"), "{said}");
    node.stop();

    verify_with_both(&released(), &scratch, &moto, &url);
}

/// Writes a log, and lets the release copy it. Returns the URL of the backup.
fn begin_backup_with(released: &Path, scratch: &Scratch, moto: &Moto) -> String {
    let url = format!("s3://{BUCKET}/older");
    let node = Node::start_ready(serve_command(&scratch.log()).args(HELD));
    text(feed(&mut node.client("append"), lines_of(1..6).as_bytes()));
    node.stop();
    let mut copy = of_program(released, &cairnlog("backup", &scratch.log()));
    back_up(moto.reached_by(&mut copy), &url);
    url
}

fn verify_with_both(released: &Path, scratch: &Scratch, moto: &Moto, url: &str) {
    let node = serve(scratch, moto, url, &[&OFTEN[..], &HELD].concat());
    wait_for(&node, "a verification", |status| status["verified_ms"].is_u64());
    node.stop();
    let mut verify = of_program(released, &backup("verify", url));
    assert_eq!(object(moto.reached_by(&mut verify), 0)["whole"], true);
}
