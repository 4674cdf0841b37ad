//! What `status`, the metrics and the web UI report about compaction.

use serde_json::Value;

use super::{compact, write_log};
use crate::common::serving::{eventually, serve, text};
use crate::common::{Scratch, bare};

#[test]
fn operators_see_the_horizon_and_what_compaction_waits_for() {
    let scratch = Scratch::new();
    write_log(&scratch.log());
    compact(&scratch.log());
    let node = serve(&scratch, &["--compact", "off"]);
    let compaction = eventually("a paused compaction", || {
        let status: Value = serde_json::from_str(&node.status()).unwrap();
        let compaction = &status["compaction"];
        if compaction["waits_for"] == "paused" {
            Ok(compaction.clone())
        } else {
            Err(status.to_string())
        }
    });
    let horizon_lsn = compaction["horizon_lsn"].as_u64().unwrap();
    assert!(horizon_lsn > 100 && compaction["on"] == true, "{compaction}");
    assert_eq!(compaction["erased_lsn"], compaction["erase_lsn"]);

    let printed = text(bare("status").args(["--server", &node.quic]).output().unwrap());
    for part in [
        "  live  ",
        &format!("  {horizon_lsn}  "),
        "node 1, log 1: compaction waits: compaction is paused here by compact = false\n",
    ] {
        assert!(printed.contains(part), "{part} in\n{printed}");
    }

    let (_, metrics) = node.get("/metrics").unwrap();
    for line in [
        "cairnlog_compaction_on 1",
        &format!("cairnlog_compaction_horizon_lsn {horizon_lsn}"),
        "cairnlog_compaction_waits{reason=\"paused\"} 1",
        "cairnlog_problem{kind=\"compaction_fails\"} 0",
    ] {
        assert!(metrics.lines().any(|found| found == line), "{line} in\n{metrics}");
    }

    let (_, page) = node.get("/page/api/cluster").unwrap();
    let page: Value = serde_json::from_str(&page).unwrap();
    assert_eq!(page["replicas"][0]["compaction"], compaction);
    node.stop();
}
