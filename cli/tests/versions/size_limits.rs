//! Size limits of streams, which release 0.1.2 applies only to later records.

use crate::common::releases::release_of_format_7;
use crate::common::serving::{ANY_PORTS, Node, eventually, serve, text};
use crate::common::{Scratch, cairnlog, feed, of_program, stdout_of};

fn set_limit(node: &Node, stream: &str, bytes: &str) {
    stdout_of(node.client("stream set").args([stream, "--keep-bytes", bytes]));
}

fn append(node: &Node, stream: &str, records: usize) {
    let lines = format!("{}\n", "x".repeat(100)).repeat(records);
    text(feed(node.client("append").args(["--stream", stream, "--create"]), lines.as_bytes()));
}

fn wait_for_records(node: &Node, stream: &str, records: usize) {
    eventually(stream, || {
        let output = node.client("read").args(["--stream", stream]).output().unwrap();
        let count = String::from_utf8_lossy(&output.stdout).lines().count();
        if output.status.success() && count == records { Ok(()) } else { Err(count.to_string()) }
    });
}

#[test]
#[ignore = "deep: needs release 0.1.2"]
fn a_size_limit_of_the_release_removes_nothing_more_until_it_is_lowered() {
    let scratch = Scratch::new();
    let mut command = cairnlog("serve", &scratch.log());
    let node = Node::start_ready(&mut of_program(&release_of_format_7(), command.args(ANY_PORTS)));
    for stream in ["untouched", "repeated", "lowered"] {
        append(&node, stream, 100);
        set_limit(&node, stream, "2050");
    }
    node.stop();

    let node = serve(&scratch, &[]);
    set_limit(&node, "repeated", "2050");
    set_limit(&node, "lowered", "1050");
    // Retention visits this stream last.
    wait_for_records(&node, "lowered", 11);
    wait_for_records(&node, "untouched", 100);
    wait_for_records(&node, "repeated", 100);
    node.stop();
}
