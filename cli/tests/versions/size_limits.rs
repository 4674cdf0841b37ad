//! Size limits of streams, which release 0.1.2 applies only to later records.

use std::process::Command;

use crate::common::releases::release_of_format_7;
use crate::common::serving::{ANY_PORTS, Node, eventually, serve, text};
use crate::common::{Scratch, cairnlog, feed, of_program, stdout_of};

fn set_limit(node: &Node, stream: &str, bytes: &str) -> Command {
    let mut command = node.client("stream set");
    command.args([stream, "--keep-bytes", bytes]);
    command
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
    // Only its own client can talk to a node of that release.
    let release = release_of_format_7();
    let node = Node::start_ready(&mut of_program(&release, command.args(ANY_PORTS)));
    let lines = format!("{}\n", "x".repeat(100)).repeat(100);
    for stream in ["untouched", "repeated", "lowered"] {
        let mut append = of_program(&release, &node.client("append --create"));
        text(feed(append.args(["--stream", stream]), lines.as_bytes()));
        stdout_of(&mut of_program(&release, &set_limit(&node, stream, "2050")));
    }
    node.stop();

    let node = serve(&scratch, &[]);
    stdout_of(&mut set_limit(&node, "repeated", "2050"));
    stdout_of(&mut set_limit(&node, "lowered", "1050"));
    // Retention visits this stream last.
    wait_for_records(&node, "lowered", 11);
    wait_for_records(&node, "untouched", 100);
    wait_for_records(&node, "repeated", 100);
    node.stop();
}
