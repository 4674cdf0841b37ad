//! Tables for the decisions of `space`.

use cairnlog_health::samples;
use serde_json::{Value, json};

use super::*;

const MIB: u64 = 1 << 20;

/// A follower with full segments of 30 MiB, whose other fields are replaced by `fields`.
fn voter(fields: Value) -> Value {
    let mut status = json!({
        "node_id": 1, "role": "follower", "log_bytes": 300 * MIB, "segment_bytes": 30 * MIB,
        "disk_free_bytes": 500 * MIB, "headroom_bytes": 400 * MIB, "disk_total_bytes": 1000 * MIB,
    });
    let Value::Object(fields) = fields else { panic!("{fields}") };
    status.as_object_mut().unwrap().extend(fields);
    status
}

fn disks(nodes: impl IntoIterator<Item = Value>) -> Vec<VoterDisk> {
    disks_of(&nodes.into_iter().map(samples::status).collect::<Vec<_>>())
}

/// A copy that compresses to a tenth.
fn copy_of(plain_mib: u64) -> CopySize {
    CopySize { plain_bytes: plain_mib * MIB, packed_bytes: plain_mib * MIB / 10 }
}

#[test]
fn a_copy_needs_its_segments_and_a_margin() {
    let packing = json!({"jobs": [{"name": "packing"}]});
    for (fields, plain_mib, usable_mib, needed_mib) in [
        (json!({}), 1, 400, 31 + 30),
        (json!({}), 300, 400, 310 + 30),
        (packing.clone(), 60, 400, 62 + 30),
        (packing, 660, 400, 124 + 30),
        // The log begins the segments of 2 and 4 MiB, and creates those of 4 and 8 MiB.
        (json!({"log_bytes": MIB}), 5, 400, 12 + 16),
    ] {
        let disk = disks([voter(fields.clone())]).remove(0);
        let needed_bytes = disk.bytes_for_copy(&[(1, copy_of(plain_mib))].into());
        assert_eq!(
            (disk.usable_bytes / MIB, needed_bytes / MIB),
            (usable_mib, needed_mib),
            "{fields}"
        );
    }
}

#[test]
fn the_replicas_of_a_disk_add_up() {
    let with_second_log = |first_id: Value, second: Value| {
        let mut second = voter(second);
        second["log"] = json!(2);
        voter(json!({"disk_id": first_id, "logs": [second]}))
    };
    let node =
        |node_id: u64, disk_id: Value| voter(json!({"node_id": node_id, "disk_id": disk_id}));
    for (nodes, expected_mib) in [
        (vec![with_second_log(json!("a"), json!({"disk_id": "a"}))], vec![122]),
        (vec![with_second_log(json!("a"), json!({"disk_id": "b"}))], vec![61, 61]),
        (vec![with_second_log(Value::Null, json!({}))], vec![122]),
        (vec![with_second_log(Value::Null, json!({"disk_total_bytes": 1}))], vec![61, 61]),
        (vec![node(1, json!("a")), node(2, json!("a"))], vec![122]),
        (vec![node(1, Value::Null), node(2, Value::Null)], vec![61, 61]),
        (vec![voter(json!({"role": "learner"})), voter(json!({"disk_free_bytes": null}))], vec![]),
    ] {
        let sizes = [(1, copy_of(1)), (2, copy_of(1))].into();
        let disks = disks(nodes.clone());
        let needed_mib: Vec<u64> =
            disks.iter().map(|disk| disk.bytes_for_copy(&sizes) / MIB).collect();
        assert_eq!(needed_mib, expected_mib, "{nodes:?}");
    }
}

#[test]
fn pending_records_and_the_lag_need_whole_segments() {
    for (pending_mib, behind_mib, needed_mib) in [(1, 0, 30), (30, 0, 30), (31, 0, 60), (1, 70, 90)]
    {
        let follower = json!({"node_id": 1, "durable_lsn": 5, "behind_bytes": behind_mib * MIB});
        let leader = json!({"node_id": 2, "role": "leader", "followers": [follower]});
        let disk = disks([voter(json!({})), leader]).remove(0);
        assert_eq!(disk.bytes_for_pending(&[(1, pending_mib * MIB)].into()), needed_mib * MIB);
        assert_eq!(disk.bytes_for_pending(&[(2, pending_mib * MIB)].into()), 0);
        assert_eq!(disk.has_backlog(), behind_mib > 0);
        assert_eq!(disk.reserved_bytes(), (100 + 30) * MIB);
    }
}
