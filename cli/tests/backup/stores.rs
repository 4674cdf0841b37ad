//! Stores that lack a part of S3 or have moved objects away, and machines without CA certificates.

use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::{back_up, backup, object, refusal, restore};
use crate::common::moto::{BUCKET, Moto};
use crate::common::serving::{serve_short_segments, text};
use crate::common::{Scratch, append, cairnlog, feed, lines_of};

#[test]
#[ignore = "needs moto"]
fn prune_needs_no_bulk_deletion() {
    let moto = Moto::start();
    let scratch = Scratch::new();
    let url = format!("s3://{BUCKET}/pruned");
    let deletions = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&deletions);
    moto.decide(move |head| {
        counted.fetch_add(head.starts_with("DELETE").into(), Ordering::Relaxed);
        head.starts_with("POST").then_some("NotImplemented")
    });
    for _ in 0..2 {
        // A prune removes whole segments.
        let node = serve_short_segments(&scratch.log(), &[]);
        text(feed(&mut node.client("append"), lines_of(0..15_000).as_bytes()));
        // The server takes a checkpoint when it stops.
        node.stop();
        back_up(moto.reached_by(&mut cairnlog("backup", &scratch.log())), &url);
    }
    let mut prune = backup("prune", &url);
    let pruned = object(moto.reached_by(prune.args(["--keep", "1", "--confirm"])), 0);
    let objects = pruned["names"].as_array().unwrap().len();
    assert!(objects > 0 && deletions.load(Ordering::Relaxed) >= objects, "{pruned}");
}

#[test]
#[ignore = "long: needs moto"]
fn verify_notices_a_move_to_cold_storage() {
    let moto = Moto::start();
    let scratch = Scratch::new();
    let url = format!("s3://{BUCKET}/cold");
    append(&scratch.log(), lines_of(1..6));
    back_up(moto.reached_by(&mut cairnlog("backup", &scratch.log())), &url);
    object(moto.reached_by(&mut backup("verify", &url)), 0);
    let skipping = || {
        let mut verify = backup("verify", &url);
        moto.reached_by(verify.arg("--skip-verified"));
        verify
    };
    assert_eq!(object(&mut skipping(), 0)["read_bytes"], 0);
    // S3 still responds to HEAD for such an object, with the same version.
    moto.decide(|head| {
        (head.starts_with("GET") && head.contains("/segments/")).then_some("InvalidObjectState")
    });
    let said = refusal(&mut skipping(), 2);
    assert!(said.contains("cold/segments/") && said.contains("is in cold storage"), "{said}");
}

#[test]
#[ignore = "needs moto"]
fn a_restore_needs_only_the_permission_to_read_objects() {
    let moto = Moto::start();
    let scratch = Scratch::new();
    let url = format!("s3://{BUCKET}/read");
    append(&scratch.log(), lines_of(1..6));
    back_up(moto.reached_by(&mut cairnlog("backup", &scratch.log())), &url);
    let restored = scratch.path().join("restored");
    // A listing that fails for another reason may hide records.
    moto.decide(|head| head.contains("list-type").then_some("SlowDown"));
    for mut command in [backup("verify", &url), restore(&restored, &url)] {
        let said = refusal(moto.reached_by(&mut command), 2);
        assert!(said.contains("cannot list") && said.contains("SlowDown"), "{said}");
    }

    // Without the permission to list, S3 also refuses the names that have no object.
    moto.decide(|head| {
        let reads = head.starts_with("GET") || head.starts_with("HEAD");
        let folders = ["/read/manifest", "/read/segments/", "/read/checkpoints/"];
        let exists = folders.iter().any(|name| head.contains(name));
        (!reads || !exists).then_some("AccessDenied")
    });
    object(moto.reached_by(&mut backup("list", &url)), 0);
    assert_eq!(object(moto.reached_by(&mut restore(&restored, &url)), 0)["end_lsn"], 6);
}

#[test]
#[ignore = "needs moto"]
fn plain_http_needs_no_ca_certificates() {
    let moto = Moto::start();
    let scratch = Scratch::new();
    let url = format!("s3://{BUCKET}/plain");
    let empty = Scratch::new();
    let without_certificates = |mut command: Command| {
        command.env("SSL_CERT_FILE", "/dev/null").env("SSL_CERT_DIR", empty.path());
        moto.reached_by(&mut command);
        command
    };
    append(&scratch.log(), lines_of(1..6));
    assert_eq!(back_up(&mut without_certificates(cairnlog("backup", &scratch.log())), &url), 6);
    assert_eq!(object(&mut without_certificates(backup("verify", &url)), 0)["whole"], true);
}
