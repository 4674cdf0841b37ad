//! Release 0.1.0 beside compaction (format level 6).

use super::lead;
use crate::common::releases::release_of_format_4;
use crate::common::replicas::{Cluster, Loopback};
use crate::common::serving::{Node, eventually, serve_short_segments, text};
use crate::common::{Scratch, assert_code, bare, cairnlog, complaint, contents, feed, of_program};
use crate::gaps::{KEPT_RECORDS, compact, gaps_in, lsns_of, write_streams};

#[test]
#[ignore = "deep: needs release 0.1.0"]
fn old_clients_use_the_streams_of_a_compacted_log_and_stop_at_gaps() {
    let released = release_of_format_4();
    let scratch = Scratch::new();
    write_streams(&scratch.log());
    compact(&scratch.log());
    let lsns = lsns_of(&mut cairnlog("read", &scratch.log()));
    let gaps = gaps_in(&lsns);
    // The server continues with the segment size of the prepared log.
    let node = serve_short_segments(&scratch.log(), &[]);
    let old = |command: &str| of_program(&released, bare(command).args(["--server", &node.quic]));

    assert_code(&feed(&mut old("append --stream kept"), b"from the release\n"), 0);
    assert_code(&feed(&mut old("append"), b"plain\n"), 0);
    let mut expected: String = (0..KEPT_RECORDS).map(|number| format!("kept {number}\n")).collect();
    expected += "from the release\n";
    assert_eq!(text(old("read --stream kept").output().unwrap()), expected);
    assert!(text(old("status").output().unwrap()).contains("leader"));

    // To the release, the log begins after a gap.
    assert_eq!(lsns_of(&mut old("read --count 1")), lsns[..1]);
    for gap in &gaps {
        for follow in ["", " --follow"] {
            let from = (gap.start - 1).max(1);
            let refused = old(&format!("read --from {from}{follow}")).output().unwrap();
            assert_code(&refused, 2);
            let said = complaint(&refused);
            let out_of_range = format!(
                "LSN {} is not in the log, which has the LSNs from {} up",
                gap.start, gap.end
            );
            assert!(said.contains(&out_of_range) && said.contains("compaction"), "{gap:?}: {said}");
        }
    }
    let last_gap_end = gaps.last().unwrap().end;
    assert!(
        text(old(&format!("read --from {last_gap_end}")).output().unwrap()).ends_with("plain\n")
    );
    node.stop();
}

#[test]
#[ignore = "deep: needs release 0.1.0"]
fn an_old_release_refuses_a_compacted_directory() {
    let released = release_of_format_4();
    let scratch = Scratch::new();
    write_streams(&scratch.log());
    compact(&scratch.log());

    let before = contents(&scratch.log());
    let serve = "serve --listen 127.0.0.1:0 --http 127.0.0.1:0";
    for command in ["read", "append", "verify", "repair", "unpack", "stream list", serve] {
        let refused = of_program(&released, &cairnlog(command, &scratch.log())).output().unwrap();
        assert!(!refused.status.success(), "{command}: {refused:?}");
        assert!(contents(&scratch.log()) == before, "{command} has changed the log");
    }
}

#[test]
#[ignore = "deep: needs release 0.1.0"]
fn an_old_node_prevents_compaction_until_it_is_upgraded() {
    let released = release_of_format_4();
    let mut cluster = Cluster::prepared(Loopback, &[]);
    cluster.programs.insert(3, released.clone());
    cluster.start_with(1, &["--compact", "on"]);
    cluster.start(2);
    cluster.start(3);
    cluster.nodes.values().for_each(Node::wait_until_ready);
    lead(&cluster, 1);
    eventually("an append to a stream", || {
        let output = feed(&mut cluster.client("append --stream orders --create", &[1]), b"one\n");
        if output.status.success() { Ok(()) } else { Err(format!("{output:?}")) }
    });

    // Both versions read the status of the other, and the new one explains the delay.
    eventually("the reason in the status", || {
        lead(&cluster, 1);
        let output = cluster.client("status", &[1, 2, 3]).output().unwrap();
        let printed = String::from_utf8_lossy(&output.stdout);
        let mut reasons = printed.lines().filter(|line| line.contains("compaction"));
        let is_explained = reasons.any(|line| line.contains("node 3") && line.contains("upgrade"));
        if is_explained && output.status.success() { Ok(()) } else { Err(format!("{output:?}")) }
    });
    eventually("the status in the release", || {
        let output = of_program(&released, &cluster.client("status", &[1, 2, 3])).output().unwrap();
        if output.status.success() { Ok(()) } else { Err(format!("{output:?}")) }
    });
    assert_eq!(cluster.status(1)["compaction"]["on"], false);
    assert!(cluster.status(1)["format_level"].as_u64() < Some(5));

    cluster.nodes.remove(&3).unwrap().stop();
    cluster.programs.clear();
    cluster.start(3);
    eventually("compaction on the upgraded node", || {
        lead(&cluster, 1);
        let status = cluster.status(3);
        if status["compaction"]["on"] == true { Ok(()) } else { Err(status.to_string()) }
    });
}
