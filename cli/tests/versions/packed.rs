//! A node catches up from compressed segments, whatever its version and that of its leader.

use super::lead;
use crate::common::releases::released;
use crate::common::replicas::{Cluster, Loopback};
use crate::common::serving::{Node, eventually};
use crate::common::{SEGMENT, assert_code, feed, stdout_of};

#[test]
#[ignore = "needs the last release"]
fn both_versions_catch_up_from_packed_segments() {
    let mut cluster = Cluster::prepared(Loopback, &SEGMENT);
    cluster.programs.insert(3, released());
    cluster.start_all();
    cluster.nodes.values().for_each(Node::wait_until_ready);
    let mut expected = String::new();
    for (leader, behind) in [(1, 2), (1, 3), (3, 2)] {
        lead(&cluster, leader);
        cluster.kill(behind);
        let packed = || cluster.status(leader)["archive"]["packed"].as_u64().unwrap();
        let packed_before = packed();
        let lines = format!("{leader} {behind} {}\n", "z".repeat(5000)).repeat(200);
        assert_code(&feed(&mut cluster.client("append", &[leader]), lines.as_bytes()), 0);
        expected += &lines;
        eventually("packed segments that the follower lacks", || match packed() - packed_before {
            5.. => Ok(()),
            count => Err(count.to_string()),
        });

        cluster.start(behind);
        cluster.wait_until_equal(leader);
        let read = stdout_of(&mut cluster.client("read", &[behind]));
        assert!(read == expected.as_bytes(), "node {behind} behind node {leader}");
    }
    let leader = cluster.leader();
    assert!(cluster.stop_and_compare(leader) >= 15);
}
